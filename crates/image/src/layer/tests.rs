use super::headers::Fields;
use super::pack::Entries;
use super::stack::Node;
use super::unpack::{unpack, unpack_within};
use rand::prelude::*;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use tar::EntryType::{self, Char, Directory, Fifo, Link, Regular, Symlink};

/// A stream of (type, name, link target), without the checks of `tar::Builder`.
fn stream(entries: &[(EntryType, &str, &str)]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (kind, name, target) in entries {
        let content = if *kind == Regular { "new" } else { "" };
        let mut header = tar::Header::new_gnu();
        header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
        header.set_link_name_literal(target).unwrap();
        header.set_entry_type(*kind);
        header.set_size(content.len() as u64);
        header.set_mode(0o4510);
        header.set_uid(70);
        header.set_mtime(1000);
        header.set_cksum();
        archive.append(&header, content.as_bytes()).unwrap();
    }
    archive.into_inner().unwrap()
}

fn entries_of(layers: &[PathBuf]) -> Entries {
    let mut entries = Entries::default();
    Node::of_layers(layers).collect(Path::new("/"), &mut entries).unwrap();
    entries
}

#[test]
fn pax_records_may_hold_any_bytes() {
    let (random, top) = (&mut StdRng::seed_from_u64(1), tempfile::tempdir().unwrap());
    let parts: [&[u8]; 6] = [b"\n", b"\n", b"\0", b"=", b"\xff", b"11 path=no\n"];
    for round in 0..200 {
        let value = Vec::from_iter(
            (0..random.random_range(1..8)).flat_map(|_| *parts.choose(random).unwrap()).copied(),
        );
        let mut archive = tar::Builder::new(Vec::new());
        archive
            .append_pax_extensions([("SCHILY.xattr.user.a", &*value), ("path", b"two\nlines")])
            .unwrap();
        let mut bytes = stream(&[(Regular, "first", "")])[..1024].to_vec();
        bytes.extend(archive.get_ref().iter().chain(&stream(&[(Regular, "short", "")])));
        let folder = top.path().join(round.to_string());
        fs::create_dir(&folder).unwrap();
        unpack(&*bytes, &folder).unwrap();
        assert_eq!(
            entries_of(&[folder]).0[Path::new("/two\nlines")].xattrs,
            [("user.a".into(), value)]
        );

        let mut headers = bytes[1024..2560].to_vec();
        assert!(Fields::parse(&headers).is_ok());
        for _ in 0..20 {
            headers[random.random_range(100..600)] = *b"\0 \n=0179xL".choose(random).unwrap();
            // Damaged headers give fields or an error, and no panic.
            let _ = Fields::parse(&headers[..random.random_range(1400..=1536)]);
            let _ = Fields::parse(&headers);
        }
    }
}

#[test]
fn random_layers_never_change_anything_outside() {
    let top = tempfile::tempdir().unwrap();
    let parent = top.path().join("1/2/3/4/5/6");
    let (outside, layer) = (parent.join("out"), parent.join("layer"));
    fs::create_dir_all(&outside).unwrap();
    let victim = outside.join("file");
    fs::write(&victim, "old").unwrap();
    let state = || {
        [&outside, &victim].map(|it| {
            it.metadata().map(|it| (it.ctime(), it.ctime_nsec(), it.nlink(), it.mode())).unwrap()
        })
    };
    let before = state();
    let paths = [
        "a",
        "a",
        "b",
        "a/file",
        "a/b",
        "b/file",
        "a/out/file",
        ".",
        "..",
        "../out",
        "../out/file",
        outside.to_str().unwrap(),
        victim.to_str().unwrap(),
    ];
    let mut accepted = 0;
    for seed in 0..3000 {
        let random = &mut StdRng::seed_from_u64(seed);
        let kinds = [Regular, Regular, Directory, Symlink, Symlink, Link, Fifo, Char];
        let entry = |_| {
            (
                *kinds.choose(random).unwrap(),
                *paths.choose(random).unwrap(),
                *paths.choose(random).unwrap(),
            )
        };
        let entries = Vec::from_iter((0..2 + seed % 3).map(entry));
        fs::create_dir(&layer).unwrap();
        accepted += u32::from(unpack(stream(&entries).as_slice(), &layer).is_ok());
        assert_eq!((state(), parent.read_dir().unwrap().count()), (before, 2), "{entries:?}");
        dvs_store::folders::remove_tree(&layer).unwrap();
    }
    assert!(accepted > 300, "{accepted}");
    assert_eq!(fs::read_to_string(victim).unwrap(), "old");
}

#[test]
fn limits_and_cut_streams_are_refused() {
    let error = |bytes: &[u8], limits| {
        unpack_within(bytes, tempfile::tempdir().unwrap().path(), limits).unwrap_err().to_string()
    };
    let two = stream(&[(Regular, "a/b/c", ""), (Regular, "d", "")]);
    assert!(error(&two, (3, 99)).contains("limit of 3 entries"));
    assert!(error(&two, (99, 5)).contains("5 bytes"));
    assert!(error(&two[..513], (99, 99)).contains("cut"));
    for (name, message) in
        [("a".repeat(2 << 20), "a header exceeds"), ("a/".repeat(300), "256 levels")]
    {
        let (mut archive, mut header) = (tar::Builder::new(Vec::new()), tar::Header::new_gnu());
        header.set_size(0);
        archive.append_data(&mut header, name, std::io::empty()).unwrap();
        assert!(error(&archive.into_inner().unwrap(), (99, 99)).contains(message));
    }
}

#[test]
fn a_stack_applies_whiteouts_and_survives_packing() {
    let folders = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let [lower, upper, copy] = folders.each_ref().map(|it| it.path().to_owned());
    let files = ["gone", "opaque/old", "merged/old"].map(|name| (Regular, name, ""));
    unpack(stream(&files).as_slice(), &lower).unwrap();
    let changes = [
        (Regular, ".wh.gone", ""),
        (Regular, "opaque/.wh..wh..opq", ""),
        (Directory, "merged", ""),
        (Symlink, "link", "/merged/."),
        (Regular, "link/new", ""),
        (Link, "twin", "merged/new"),
    ];
    unpack(stream(&changes).as_slice(), &upper).unwrap();
    let entries = entries_of(&[lower, upper]);
    let names = Vec::from_iter(entries.0.keys().map(|it| it.to_str().unwrap()));
    assert_eq!(names, ["/", "/link", "/merged", "/merged/new", "/merged/old", "/opaque", "/twin"]);
    let merged = &entries.0[Path::new("/merged")];
    assert_eq!((merged.owner, merged.mode, merged.modified), ((70, 0), 0o4510, 1000));
    entries.create_in(&copy).unwrap();
    assert_eq!(copy.join("twin").metadata().unwrap().nlink(), 2);
    assert_eq!(entries_of(&[copy]).fingerprint().unwrap(), entries.fingerprint().unwrap());
}
