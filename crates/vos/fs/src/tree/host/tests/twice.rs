//! What is shared twice: which region serves it.

use super::*;
use crate::tree::Life;
use ShareMode::{CopyOnWrite, ReadOnly, ReadWrite};

fn tree_of(folder: &Folder, shares: &[(&str, &str, ShareMode)]) -> (HostTree, Vec<String>) {
    let shares: Vec<Share> =
        shares.iter().map(|(host, path, mode)| share(&folder.folder(host), path, *mode)).collect();
    let tree = open(folder, shares.clone());
    let binds = tree.binds(&shares).into_iter().map(|it| {
        let mode = if it.read_only { " ro" } else { "" };
        format!("{} at {}{mode}", it.source.display(), it.target.display())
    });
    let binds = binds.collect();
    (tree, binds)
}

fn binds(shares: &[(&str, &str, ShareMode)]) -> Vec<String> {
    tree_of(&Folder::new("twice"), shares).1
}

#[test]
fn the_outermost_writable_share_serves() {
    assert_eq!(binds(&[("a", "/x", ReadWrite), ("a", "/y", ReadWrite)]), ["/x at /y"]);
    assert_eq!(binds(&[("a", "/x", ReadOnly), ("a", "/y", ReadWrite)]), ["/y at /x ro"]);
    assert_eq!(
        binds(&[("a/b/c", "/x", ReadOnly), ("a/b", "/y", ReadWrite), ("a", "/z", ReadWrite)]),
        ["/z/b/c at /x ro", "/z/b at /y"]
    );
    assert_eq!(binds(&[("a", "/x", ReadOnly), ("a/b", "/y", ReadWrite)]), ["/y at /x/b ro"]);
}

#[test]
fn what_is_seen_once_is_left_alone() {
    for shares in [
        [("a", "/x", ReadWrite), ("ab", "/y", ReadWrite)],
        [("a", "/x", ReadWrite), ("a/b", "/x/b", ReadOnly)],
        [("a", "/x", ReadOnly), ("a/b", "/x/b", ReadWrite)],
        [("a", "/x", ReadWrite), ("a", "/y", CopyOnWrite)],
        // The daemon's own state, where volumes are, is hidden in the outer one.
        [("", "/x", ReadWrite), ("upper/volume", "/y", ReadWrite)],
    ] {
        assert_eq!(binds(&shares), [""; 0], "{shares:?}");
    }
}

#[test]
fn a_share_within_stays_where_it_was_put() {
    assert_eq!(
        binds(&[("a", "/x", ReadWrite), ("a", "/y", ReadWrite), ("v", "/x/v", ReadWrite)]),
        ["/y at /x", "/x/v at /x/v"]
    );
}

#[test]
fn what_is_bound_outlasts_its_name_on_the_host() {
    let folder = Folder::new("twice-moved");
    let (tree, _) = tree_of(&folder, &[("a", "/x", ReadWrite), ("a/b", "/y", ReadWrite)]);
    let bound = at(&tree, "x/b").unwrap().attributes.inode;
    std::fs::rename(folder.at("a/b"), folder.at("moved")).unwrap();
    for number in 0..3 * crate::tree::host::nodes::MAX_CACHED {
        write(&tree, &format!("tmp/{number}"), "").unwrap();
    }
    assert!(tree.attributes(bound).is_ok());
}

#[test]
fn one_region_alone_relies_on_the_hosts_word_of_a_folder() {
    let folder = Folder::new("twice-watched");
    let (tree, _) = tree_of(&folder, &[("a", "/x", ReadWrite), ("a", "/y", ReadWrite)]);
    let lives = ["x", "y"].map(|path| list(&tree, path).and(at(&tree, path)).unwrap().life);
    assert_eq!(lives, [Life::Watched, Life::Shared]);
}
