//! Servers that move: what the next one knows, and what it refuses.

use super::*;
use crate::messages::Stale;
use crate::state::{self, PackedTree, StateError};
use crate::tree::Life;
use crate::tree::memory::MemoryTree;

/// What the next server makes of a tree.
pub(super) fn moved(tree: &dyn Tree, config: &TreeConfig) -> Box<dyn Tree> {
    match tree.pack().expect("packed") {
        PackedTree::Memory(bytes) => Box::new(MemoryTree::from_bytes(&bytes).expect("a tree")),
        PackedTree::Host(bytes) => {
            Box::new(HostTree::from_bytes(&bytes, config).expect("a tree").0)
        }
    }
}

fn sharing(folder: &Folder) -> TreeConfig {
    folder.file("project/file", "x");
    let shares = vec![share(&folder.at("project"), "/way/w", ShareMode::ReadWrite)];
    configuration(folder, Image::Directory(folder.folder("image")), shares, own_ids())
}

#[test]
fn a_removed_directory_a_begun_listing_and_a_share_that_was_moved_go_along() {
    let folder = Folder::new("moving");
    let config = sharing(&folder);
    let tree = HostTree::open(&config).expect("a tree");
    let removed = make_directory(&tree, "removed").expect("made").attributes.inode;
    remove_directory(&tree, "removed").expect("removed");
    rename(&tree, "way", "other", 0).expect("renamed");
    let root = tree.open(&CALLER, ROOT, 0).expect("opened").file;
    let listed = tree.read_directory(root, 0, 4096).expect("listed");
    let next = moved(&tree, &config);
    drop(tree);
    let next = moved(&*next, &config);
    assert_eq!(next.attributes(removed).expect("known").attributes.links, 0);
    assert_eq!(next.read_directory(root, 1, 4096).expect("listed"), listed[1..]);
    assert_eq!(read(&*next, "other/w/file"), Ok("x".into()));
    assert_eq!(at(&*next, "way").unwrap_err(), libc::ENOENT);
}

#[test]
fn watched_folders_are_watched_again_and_what_was_known_of_them_is_recalled() {
    let folder = Folder::new("moving-watch");
    let config = sharing(&folder);
    let tree = HostTree::open(&config).expect("a tree");
    list(&tree, "way/w").expect("listed");
    let file = at(&tree, "way/w/file").expect("there");
    if file.life != Life::Watched {
        return println!("SKIPPED: the temporary folder cannot be watched");
    }
    let (next, missed) =
        HostTree::from_bytes(&tree.to_bytes().expect("packed"), &config).expect("a tree");
    assert!(missed.stale.contains(&Stale::Content(file.attributes.inode)));
    assert_eq!(next.attributes(file.attributes.inode).expect("known").life, Life::Watched);
}

#[test]
fn kept_trees_and_other_folders_are_refused() {
    let folders = ["one", "other", "kept"].map(Folder::new);
    let [config, other, kept] = folders.each_ref().map(sharing);
    let bytes = HostTree::open(&config).expect("a tree").to_bytes().expect("packed");
    for config in [other, TreeConfig { shares: Vec::new(), ..config }] {
        assert!(matches!(HostTree::from_bytes(&bytes, &config), Err(StateError::Elsewhere(_))));
    }
    let kept = HostTree::open(&TreeConfig { kept: true, ..kept }).expect("a tree");
    assert!(matches!(kept.pack(), Err(StateError::Stays(_))));
}

#[test]
fn a_state_leads_neither_out_of_the_tree_nor_in_circles() {
    let folder = Folder::new("moving-hostile");
    let config = sharing(&folder);
    let tree = HostTree::open(&config).expect("a tree");
    let [outer, inner] = ["a", "a/b"].map(|path| make_directory(&tree, path).expect("made"));
    let placed = |place| {
        tree.table().get_mut(outer.attributes.inode.number).expect("known").place = place;
        HostTree::from_bytes(&tree.to_bytes().expect("packed"), &config).map(drop)
    };
    placed(Some((ROOT.number, b"a".to_vec()))).expect("as it is");
    for place in [(ROOT.number, b"..".to_vec()), (inner.attributes.inode.number, b"a".to_vec())] {
        assert!(matches!(placed(Some(place)), Err(StateError::Damaged(_))));
    }
    // What has a name is not taken from another process.
    assert!(matches!(placed(None), Err(StateError::Elsewhere(_))));
}

#[test]
fn no_damaged_state_breaks_a_tree() {
    let folder = Folder::new("moving-damaged");
    let image = Image::Directory(folder.folder("image"));
    let config = configuration(&folder, image, Vec::new(), own_ids());
    let tree = HostTree::open(&config).expect("a tree");
    let file = tree.create(&CALLER, ROOT, b"file", 0o644, libc::O_RDWR as u32).expect("made");
    let (mut taken, mut refused) = (0, 0);
    for bytes in state::damaged(&tree.to_bytes().expect("packed")) {
        let Ok((tree, _)) = HostTree::from_bytes(&bytes, &config) else {
            refused += 1;
            continue;
        };
        taken += 1;
        let _ = (list(&tree, ""), read(&tree, "file"), read_open(&tree, file.file));
        tree.close(file.file);
        tree.forget(file.found.attributes.inode, u64::MAX);
    }
    assert!(taken > 100 && refused > 100, "{taken} and {refused}");
}
