//! Damage of the disk is an error, and no change by a program is taken for it.

use super::keeping::furnished;
use super::*;
use crate::messages::AttributeChanges;
use crate::tree::host::checksums::{CHUNK, MAX_UNSYNCED};
use crate::tree::host::recover::Wrong;
use std::os::unix::fs::FileExt;
use std::time::Duration;

/// Does something to a file and gives it its old time back, as a bad disk or a power cut would leave it.
fn unnoticed(path: &Path, change: impl FnOnce(&std::fs::File)) {
    let file = std::fs::File::options().write(true).open(path).unwrap();
    let modified = file.metadata().unwrap().modified().unwrap();
    change(&file);
    file.set_modified(modified).unwrap();
}

pub(super) fn spoil(path: &Path, at: usize) {
    unnoticed(path, |file| file.write_all_at(b"?", at as u64).unwrap());
}

pub(super) fn scan(tree: &HostTree) {
    tree.checksums().unwrap().scan(Duration::ZERO).unwrap();
}

fn opened(tree: &HostTree, path: &str) -> (InodeId, FileToken) {
    let inode = at(tree, path).unwrap().attributes.inode;
    (inode, tree.open(&CALLER, inode, libc::O_RDWR as u32).unwrap().file)
}

#[test]
fn a_spoilt_chunk_is_an_error_that_is_counted_and_named() {
    let (folder, config) = furnished("spoilt");
    let tree = HostTree::open(&config).unwrap();
    write(&tree, "new", &("x".repeat(2 * CHUNK) + "the end")).unwrap();
    scan(&tree);
    rename(&tree, "new", "dir/data", 0).unwrap();
    drop(tree);
    spoil(&folder.at("upper/root/dir/data"), CHUNK + 5);

    let tree = HostTree::open(&config).unwrap();
    scan(&tree);
    let ((_, file), chunk) = (opened(&tree, "dir/data"), CHUNK as u64);
    assert_eq!(tree.read(file, chunk - 2, 2), Ok(b"xx".to_vec()));
    assert_eq!(tree.read(file, chunk - 2, 3), Err(libc::EIO));
    assert_eq!(tree.read(file, 2 * chunk + 4, 100), Ok(b"end".to_vec()));
    assert_eq!(tree.read(file, 9 * chunk + 1, 100), Ok(Vec::new()));
    let copied = tree.copy_range(&CALLER, (file, chunk), (opened(&tree, "a").1, 0), 10);
    assert_eq!(copied.err(), Some(libc::EIO));
    assert_eq!(tree.damage_met(), 2);
    let findings = HostTree::check(&config).unwrap().findings;
    let found: Vec<_> = findings.iter().map(|it| (&it.path[..], it.what)).collect();
    assert_eq!(found, [(&b"dir/data"[..], Wrong::Content { first: chunk, chunks: 1 })]);

    write(&tree, "dir/data", "restored").unwrap();
    assert_eq!(read(&tree, "dir/data"), Ok("restored".into()));
    assert_eq!(HostTree::check(&config).unwrap().wrong, 0);
}

#[test]
fn every_kind_of_change_revokes_the_checksums() {
    let (folder, config) = furnished("revoked");
    let tree = HostTree::open(&config).unwrap();
    let ((inode, file), (_, other)) = (opened(&tree, "a"), opened(&tree, "dir/b"));
    let empty = AttributeChanges { size: Some(0), ..AttributeChanges::default() };
    let punch = (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE) as u32;
    let changes: [&dyn Fn() -> bool; 5] = [
        &|| tree.write(&CALLER, file, Some(0), false, b"!").is_ok(),
        &|| tree.allocate(&CALLER, file, 0, 2, punch).is_ok(),
        &|| tree.copy_range(&CALLER, (other, 0), (file, 0), 2).is_ok(),
        &|| tree.set_attributes(&CALLER, inode, None, &empty).is_ok(),
        &|| tree.open(&CALLER, inode, (libc::O_WRONLY | libc::O_TRUNC) as u32).is_ok(),
    ];
    for (number, change) in changes.into_iter().enumerate() {
        write(&tree, "a", "four").unwrap();
        scan(&tree);
        unnoticed(&folder.at("upper/root/a"), |backing| {
            assert!(change());
            backing.set_len(4).unwrap();
        });
        assert!(read(&tree, "a").is_ok_and(|content| content != "four"), "{number}");
        assert_eq!(HostTree::check(&config).unwrap().wrong, 0, "{number}");
    }
    scan(&tree);
    folder.file("upper/root/a", "by an operator");
    assert_eq!(read(&tree, "a"), Ok("by an operator".into()));
}

#[test]
fn writes_during_scans_and_checks_are_no_damage() {
    let (_folder, config) = furnished("racing");
    let tree = HostTree::open(&config).unwrap();
    write(&tree, "a", &"x".repeat(4 * CHUNK)).unwrap();
    let (_, file) = opened(&tree, "a");
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for round in 0..300_u64 {
                tree.write(&CALLER, file, Some(round * 800), false, b"!").unwrap();
                write(&tree, "passing", "by").and_then(|()| unlink(&tree, "passing")).unwrap();
                std::thread::sleep(Duration::from_micros(round * 20));
            }
        });
        while !writer.is_finished() {
            scan(&tree);
            read_open(&tree, file).unwrap();
            assert_eq!(HostTree::check(&config).unwrap().findings, []);
        }
    });
}

#[test]
fn an_error_that_the_scanner_has_met_is_told_by_the_next_sync() {
    let (folder, config) = furnished("unsynced");
    let tree = HostTree::open(&config).unwrap();
    let [(_, file), (_, other)] = ["a", "dir/b"].map(|path| opened(&tree, path));
    let backing = std::fs::File::open(folder.at("upper/root/a")).unwrap();
    let status = dvs_sys::hostfile::status(std::os::fd::AsFd::as_fd(&backing)).unwrap();
    let checksums = tree.checksums().unwrap();
    checksums.note_unsynced((&status).into(), libc::ENOSPC);
    scan(&tree);
    assert!(checksums.of(&status).is_none(), "nobody knows what is in it");
    let synced = [other, file, file].map(|file| tree.sync(file, true));
    assert_eq!(synced, [Ok(()), Err(libc::ENOSPC), Ok(())]);
    for inode in 0..=MAX_UNSYNCED as u64 {
        let another = dvs_sys::hostfile::Status { inode, born: (0, 0), ..status };
        checksums.note_unsynced((&another).into(), libc::EIO);
    }
    assert_eq!([other, other].map(|file| tree.sync(file, true)), [Err(libc::EIO); 2]);
}
