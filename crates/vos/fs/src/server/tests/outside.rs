//! Changes of the host that the server hears of late, or never.

use super::*;
use crate::config::ShareMode;
use crate::tree::host::tests::{Folder, open, share};

/// A shared folder with `file` that is watched. Nobody takes its events but [`recalls`].
fn watched(folder: &Folder) -> (World, InodeId) {
    folder.file("shared/file", "one");
    let shared = share(&folder.at("shared"), "/work", ShareMode::ReadWrite);
    let world = world_of(Arc::new(open(folder, vec![shared])));
    world.server.shared.watching.store(true, Relaxed);
    let mut first = client(&world, 9);
    let work = first.lookup(b"work").attributes.expect("there").inode;
    (0..3).for_each(|_| assert_eq!(look(&mut first, work, "other"), None));
    (world, work)
}

fn look(client: &mut Client<'_>, parent: InodeId, name: &str) -> Option<InodeId> {
    match client.call(Operation::Lookup { parent, name: name.into() }) {
        Ok(Outcome::Entry(entry)) => entry.attributes.map(|it| it.inode),
        other => panic!("{other:?}"),
    }
}

/// What a client is asked to give up when the server has taken the events so far.
fn recalls(client: &Client<'_>) -> Vec<Stale> {
    let FileServer { shared, pool, .. } = &*client.world.server;
    step(shared, pool, Event::Outside(shared.tree.outside_changes().expect("events")));
    let notices = lock(&client.world.notices);
    let own = notices.try_iter().filter(|(to, _)| *to == client.id);
    own.flat_map(|(_, it)| if let Notice::Recall { stale, .. } = it { stale } else { Vec::new() })
        .collect()
}

#[test]
fn a_size_is_recalled_although_the_file_was_opened_since() {
    let folder = Folder::new("opened-since");
    let (world, work) = watched(&folder);
    let mut one = client(&world, 1);
    let file = look(&mut one, work, "file").expect("there");
    folder.file("shared/file", "longer");
    one.open(file, libc::O_RDONLY);
    assert_eq!(recalls(&one), [Stale::Attributes(file)]);
}

#[test]
fn a_name_is_recalled_although_another_client_has_found_what_it_means_now() {
    let folder = Folder::new("found-since");
    let (world, work) = watched(&folder);
    let (mut one, mut two) = (client(&world, 1), client(&world, 2));
    let old = look(&mut one, work, "file");
    folder.file("next", "two");
    std::fs::rename(folder.at("next"), folder.at("shared/file")).expect("moved");
    assert_ne!(look(&mut two, work, "file"), old);
    assert_eq!(recalls(&one), [Stale::Name(work, b"file".to_vec())]);
}

#[test]
fn a_directory_that_was_entered_before_the_host_had_told_of_it_stays() {
    let folder = Folder::new("entered");
    let (world, work) = watched(&folder);
    let mut one = client(&world, 1);
    folder.file("shared/new/file", "");
    look(&mut one, work, "new").expect("there");
    assert_eq!(recalls(&one), []);
}

#[test]
fn own_changes_are_not_recalled() {
    let folder = Folder::new("own-changes");
    let (world, parent) = watched(&folder);
    let mut one = client(&world, 1);
    let file = look(&mut one, parent, "file").expect("there");
    let (name, flags) = (b"new".to_vec(), (libc::O_WRONLY | libc::O_TRUNC) as u32);
    one.call(Operation::Open { inode: file, flags }).expect("emptied");
    one.call(Operation::Create { parent, name, mode: 0o644, flags }).expect("made");
    one.call(Operation::MakeDirectory { parent, name: b"below".to_vec(), mode: 0o755 })
        .expect("made");
    assert_eq!(recalls(&one), []);
}

#[test]
fn absent_names_are_recalled_when_events_are_lost() {
    let most = std::fs::read_to_string("/proc/sys/fs/inotify/max_queued_events").expect("a limit");
    let folder = Folder::new("lost-events");
    let (world, work) = watched(&folder);
    let mut one = client(&world, 1);
    assert_eq!(look(&mut one, work, "absent"), None);
    let [here, there] = ["shared/file", "shared/moved"].map(|name| folder.at(name));
    for _ in 0..=most.trim().parse::<u32>().expect("a number") / 4 {
        std::fs::rename(&here, &there)
            .and_then(|()| std::fs::rename(&there, &here))
            .expect("moved");
    }
    folder.file("shared/absent", "");
    assert_eq!(recalls(&one), [Stale::Name(work, b"absent".to_vec())]);
}
