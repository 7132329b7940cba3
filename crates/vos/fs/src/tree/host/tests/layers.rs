//! Images that are stacks of folders.

use super::*;
use crate::config::{ConfigError, MAX_LAYERS};
use crate::test_random::Random;
use crate::tree::host::layers::MAX_MERGED;
use std::collections::BTreeMap;
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;

/// A tree over `image`, and these folders over that.
fn stack(folder: &Folder, image: Image, layers: &[&str]) -> TreeConfig {
    let layers = layers.iter().map(|name| folder.folder(name)).collect();
    TreeConfig { layers, ..configuration(folder, image, Vec::new(), own_ids()) }
}

fn open_stack(folder: &Folder, layers: &[&str]) -> HostTree {
    HostTree::open(&stack(folder, Image::Directory(folder.folder("0")), layers)).expect("a tree")
}

/// Paths, each with its file's content; none for a directory.
type Flat = BTreeMap<String, Option<String>>;

const NAMES: [&str; 3] = ["a", "b", "c"];

/// Fills a directory of a layer, and does to `flat` what unpacking that layer would.
fn fill(random: &mut Random, (folder, layer): (&Folder, &str), path: &str, flat: &mut Flat) {
    let own = folder.folder(&format!("{layer}/{path}"));
    let fd = std::fs::File::open(&own).expect("opened");
    let empty =
        |flat: &mut Flat, path: &str| flat.retain(|it, _| !it.starts_with(&format!("{path}/")));
    let opaque = match random.below(10) {
        0 => std::fs::write(own.join(".wh..wh..opq"), "").is_ok(),
        1 => dvs_sys::hostfile::set_xattr(fd.as_fd(), c"user.overlay.opaque", b"y", 0).is_ok(),
        _ => false,
    };
    if opaque {
        empty(flat, path);
    }
    for name in NAMES {
        let (path, depth) = (format!("{path}/{name}"), path.matches('/').count());
        let remove = |flat: &mut Flat| {
            empty(flat, &path);
            flat.remove(&path);
        };
        if random.below(8) == 0 {
            std::fs::write(own.join(format!(".wh.{name}")), "").expect("written");
            remove(flat);
        }
        let c_name = std::ffi::CString::new(name).expect("a name");
        match random.below(10) {
            0 if dvs_sys::hostfile::make_whiteout_at(fd.as_fd(), &c_name).is_ok() => remove(flat),
            1 | 2 => {
                std::fs::write(own.join(name), layer).expect("written");
                remove(flat);
                flat.insert(path, Some(layer.into()));
            }
            3..8 if depth < 3 => {
                flat.insert(path.clone(), None);
                fill(random, (folder, layer), &path, flat);
            }
            _ => {}
        }
    }
}

/// What listings show below a path; lookups must agree with them.
fn flatten(tree: &HostTree, path: &str, flat: &mut Flat) {
    let listed = list(tree, path).expect("listed");
    for name in NAMES.into_iter().chain([".wh.a", ".wh..wh..opq"]) {
        let path = format!("{path}/{name}");
        assert_eq!(at(tree, &path).is_ok(), listed.iter().any(|it| it == name), "{path}");
    }
    for name in listed {
        let path = format!("{path}/{name}");
        let content = read(tree, &path).ok();
        assert_eq!(flat.insert(path.clone(), content.clone()), None, "{path} is listed twice");
        if content.is_none() {
            flatten(tree, &path, flat);
        }
    }
}

#[test]
fn a_stack_shows_what_unpacking_its_layers_gives() {
    let mut random = Random::from_environment("layers");
    for _ in 0..200 {
        let (folder, mut expected, mut shown) = (Folder::new("layers"), Flat::new(), Flat::new());
        for layer in ["0", "1", "2", "3"] {
            fill(&mut random, (&folder, layer), "w", &mut expected);
        }
        flatten(&open_stack(&folder, &["1", "2", "3"]), "w", &mut shown);
        assert_eq!(shown, expected);
    }
}

#[test]
fn changes_over_a_stack_are_kept_and_leave_the_layers_alone() {
    let folder = Folder::new("layers-kept");
    for name in ["0/d/low", "0/d/both", "0/d/gone", "1/d/both", "1/d/.wh.gone", "1/d/e/high"] {
        folder.file(name, name);
    }
    let config = stack(&folder, Image::Directory(folder.folder("0")), &["1"]);
    let config = TreeConfig { kept: true, ..config };
    let tree = HostTree::open(&config).expect("a tree");
    append(&tree, "d/low", "+").expect("written");
    let directory = at(&tree, "d").expect("found").attributes.inode;
    tree.unlink(&CALLER, directory, b"both").expect("removed");
    tree.rename(&CALLER, ROOT, b"d", ROOT, b"moved", 0).expect("renamed");
    drop(tree);
    let tree = HostTree::open(&config).expect("opened again");
    assert_eq!(list(&tree, "moved").expect("listed"), ["e", "low"]);
    assert_eq!(read(&tree, "moved/low").as_deref(), Ok("0/d/low+"));
    assert_eq!(read(&tree, "moved/e/high").as_deref(), Ok("1/d/e/high"));
    assert_eq!(HostTree::check(&config).expect("looked at").findings, []);
    assert_eq!(std::fs::read_to_string(folder.at("0/d/low")).expect("read"), "0/d/low");
    let fewer = HostTree::open(&TreeConfig { layers: Vec::new(), ..config });
    assert!(matches!(fewer, Err(ConfigError::Kept { .. })), "{fewer:?}");
}

#[test]
fn a_layer_opens_up_nothing_that_is_hidden() {
    let folder = Folder::new("layers-hidden");
    let chmod = |name: &str, mode| {
        std::fs::set_permissions(folder.at(name), std::fs::Permissions::from_mode(mode)).unwrap();
    };
    for name in ["0/closed/x", "0/state/x", "0/secret", "1/closed/own", "1/state/own", "1/private"]
    {
        folder.file(name, name);
    }
    std::os::unix::fs::symlink("/etc", folder.at("0/link")).expect("linked");
    folder.file("1/link/own", "");
    chmod("0/closed", 0o700);
    chmod("0/secret", 0o600);
    chmod("1/private", 0o600);
    let config = stack(&folder, Image::Directory(folder.folder("0")), &["1"]);
    let mut tree =
        HostTree::open(&TreeConfig { hidden: vec![folder.at("0/state")], ..config }).unwrap();
    let layers = tree.regions.get_mut(0).and_then(|it| it.lower.as_mut()).expect("layers");
    layers.host_root = true;
    for directory in ["closed", "state", "link"] {
        assert_eq!(list(&tree, directory).expect("listed"), ["own"]);
        assert_eq!(at(&tree, &format!("{directory}/x")).err(), Some(libc::ENOENT));
    }
    assert_eq!(at(&tree, "link/passwd").err(), Some(libc::ENOENT));
    assert_eq!(read(&tree, "secret"), Err(libc::ENOENT));
    assert_eq!(read(&tree, "private").as_deref(), Ok("1/private"));
}

#[test]
fn layers_and_what_is_remembered_of_them_are_bounded() {
    let folder = Folder::new("layers-many");
    let names: Vec<String> = (1..=MAX_LAYERS + 1).map(|number| number.to_string()).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    names.iter().for_each(|name| drop(folder.file(&format!("{name}/d/{name}"), name)));
    let too_many = HostTree::open(&stack(&folder, Image::Host, &names));
    assert!(matches!(too_many, Err(ConfigError::Layers(_))), "{too_many:?}");
    std::fs::remove_dir_all(folder.at("upper")).expect("removed");
    assert_eq!(list(&open_stack(&folder, &names[1..]), "d").map(|it| it.len()), Ok(MAX_LAYERS));

    let folder = Folder::new("layers-wide");
    let tree = open_stack(&folder, &["1"]);
    for number in 0..=MAX_MERGED {
        folder.file(&format!("1/{number}/f"), "");
        at(&tree, &format!("{number}/f")).expect("found");
    }
    assert!(tree.regions[0].lower.as_ref().is_some_and(|it| it.remembered() <= MAX_MERGED));
    assert!(read(&tree, "0/f").is_ok(), "found again without a descriptor");
}
