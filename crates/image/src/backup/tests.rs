use super::header::{Entry, comment};
use super::*;
use dvs_sys::hostfile;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, symlink};
use std::path::Path;
use tar::EntryType;

fn packed(folder: &Path) -> Vec<u8> {
    let mut archive = Vec::new();
    pack(folder, &mut archive, &mut drop).unwrap();
    archive
}

/// Unpacks into a new folder, and returns the error.
fn refusal(archive: &[u8], parent: &Path) -> String {
    let result = unpack(archive, &parent.join("out"), false, &mut drop);
    dvs_store::folders::remove_tree(&parent.join("out")).unwrap();
    result.expect_err("the archive was accepted").to_string()
}

fn small_volume(folder: &Path) {
    fs::create_dir_all(folder.join("directory")).unwrap();
    fs::write(folder.join("directory/file"), "content").unwrap();
    let sparse = File::create(folder.join("sparse")).unwrap();
    sparse.set_len(1 << 30).unwrap();
    sparse.write_all_at(b"end", 1 << 30).unwrap();
}

#[test]
fn unpacking_and_packing_again_gives_the_same_archive() {
    let top = tempfile::tempdir().unwrap();
    let (source, target) = (top.path().join("source"), top.path().join("target"));
    small_volume(&source);
    let odd = source.join(OsStr::from_bytes(&[b"\xff\n= ", &[b'x'; 200][..]].concat()));
    fs::hard_link(source.join("directory/file"), &odd).unwrap();
    fs::hard_link(&odd, source.join("third")).unwrap();
    let file = File::open(&odd).unwrap();
    hostfile::set_xattr(file.as_fd(), c"user.a=%3D", b"\n\0 9 a=b\n", 0).unwrap();
    let early = hostfile::SetTime::To(-2, 250_000_000);
    hostfile::set_times(file.as_fd(), early, early).unwrap();
    let mut deep: std::os::fd::OwnedFd = File::open(&source).unwrap().into();
    for _ in 0..20 {
        let name = std::ffi::CString::new([b'd'; 255]).unwrap();
        hostfile::make_directory_at(deep.as_fd(), &name, 0o750).unwrap();
        deep = hostfile::path_at(deep.as_fd(), &name).unwrap();
    }
    hostfile::link_descriptor(file.as_fd(), deep.as_fd(), c"first").unwrap();
    let archive = packed(&source);
    assert!(archive.len() < 1 << 20, "the hole was stored");
    assert_eq!(unpack(&archive[..], &target, false, &mut drop).unwrap().entries, 26);
    assert!(packed(&target) == archive);
    let restored = hostfile::status(File::open(target.join("third")).unwrap().as_fd()).unwrap();
    assert_eq!((restored.links, restored.modified), (4, (-2, 250_000_000)));
}

#[test]
fn every_cut_and_every_changed_byte_is_refused() {
    let top = tempfile::tempdir().unwrap();
    small_volume(&top.path().join("source"));
    let mut archive = packed(&top.path().join("source"));
    let step = if std::env::var_os("DVS_TEST_FULL").is_some() { 1 } else { 13 };
    for length in (0..archive.len()).filter(|it| it % BLOCK == 0 || it % step == 0) {
        assert!(refusal(&archive[..length], top.path()).contains("cut"), "{length}");
    }
    for at in (0..archive.len()).step_by(step) {
        archive[at] ^= 1 << (at % 8);
        refusal(&archive, top.path());
        archive[at] ^= 1 << (at % 8);
    }
    assert!(refusal(&archive.repeat(2), top.path()).contains("follows its end"));
    assert!(refusal(&comment("dvs-volume-backup 2"), top.path()).contains("upgrade dvs"));
}

fn entry(kind: EntryType, path: &str, target: &str) -> Entry {
    Entry {
        kind,
        path: path.into(),
        target: target.into(),
        owner: (0, 0),
        mode: 0o755,
        accessed: (0, 0),
        modified: (0, 0),
        xattrs: Vec::new(),
        size: 0,
        sparse_size: None,
    }
}

/// An archive with a right checksum.
fn forged(entries: &[Entry]) -> Vec<u8> {
    let root = entry(EntryType::Directory, "./", "").encode().unwrap();
    let mut archive = [comment("dvs-volume-backup 1"), root.clone()].concat();
    archive.extend(entries.iter().flat_map(|it| it.encode().unwrap()));
    archive.extend(
        [comment(&crate::digest_of(&archive).to_string()), root, vec![0; 2 * BLOCK]].concat(),
    );
    archive
}

#[test]
fn a_hostile_archive_reaches_nothing_outside() {
    use EntryType::{Char, Directory, Link, Regular, Symlink};
    let top = tempfile::tempdir().unwrap();
    fs::write(top.path().join("secret"), "secret").unwrap();
    symlink("secret", top.path().join("alias")).unwrap();
    let (up, absolute) = (entry(Symlink, "./up", ".."), format!("{}/new", top.path().display()));
    unpack(&forged(std::slice::from_ref(&up))[..], &top.path().join("out"), false, &mut drop)
        .unwrap();
    fs::remove_dir_all(top.path().join("out")).unwrap();
    let mark = vec![(b"user.dvs.layer".to_vec(), b"x".to_vec())];
    let nested =
        (1..=MAX_DEPTH + 2).map(|it| entry(Directory, &format!("./{}", "d/".repeat(it)), ""));
    for entries in [
        vec![entry(Regular, "./../new", "")],
        vec![entry(Directory, "./../", ""), entry(Regular, "./../new", "")],
        vec![entry(Regular, &absolute, "")],
        vec![up.clone(), entry(Regular, "./up/new", "")],
        vec![up.clone(), entry(Directory, "./up/", ""), entry(Regular, "./up/new", "")],
        vec![entry(Symlink, "./file", "../secret"), entry(Regular, "./file", "")],
        vec![entry(Link, "./link", "./../secret")],
        vec![entry(Link, "./link", &absolute.replace("/new", "/secret"))],
        vec![up, entry(Link, "./link", "./up/secret")],
        vec![entry(Char, "./device", "")],
        vec![Entry { xattrs: mark, ..entry(Regular, "./file", "") }],
        vec![Entry { sparse_size: Some(u64::MAX), ..entry(Regular, "./file", "") }],
        vec![Entry { size: 1 << 60, ..entry(Regular, "./file", "") }],
        nested.collect(),
    ] {
        refusal(&forged(&entries), top.path());
        assert_eq!(top.path().read_dir().unwrap().count(), 2);
        assert_eq!(fs::read(top.path().join("secret")).unwrap(), b"secret");
    }
}
