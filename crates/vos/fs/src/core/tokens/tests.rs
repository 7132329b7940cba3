use super::*;
use crate::core::{Event, Running, Session};
use crate::messages::{Credentials, Handle, ROOT, Reply, Request, Time};
use crate::tree::{Life, Tree, Version, memory::MemoryTree};

const FILE: InodeId = InodeId { number: 1, generation: 0 };
const OTHER_FILE: InodeId = InodeId { number: 2, generation: 0 };
const A: ClientId = ClientId { node: 1, incarnation: 1 };
const B: ClientId = ClientId { node: 2, incarnation: 1 };
const C: ClientId = ClientId { node: 3, incarnation: 1 };
const CREDENTIALS: Credentials = Credentials { uid: 0, gid: 0, pid: 1, umask: 0 };
const READ: Operation = Operation::Read { inode: FILE, handle: Handle(1), offset: 0, length: 1 };
const ALLOCATE: Operation =
    Operation::Allocate { inode: FILE, handle: Handle(1), offset: 0, length: 1, mode: 0 };

/// A core whose three clients have [`FILE`] open.
fn core() -> Core {
    let (mut core, time) = (Core::new(1, None), Time::default());
    for client in [A, B, C] {
        core.sessions.insert(client, Session::default());
        let version = Version { size: 0, modified: time, changed: time };
        core.interests.open_content(client, FILE, 0, version, Life::Private);
    }
    core
}

/// Requests a token with sequence number 1.
fn take(core: &mut Core, client: ClientId) -> Vec<Command> {
    let operation = Operation::TakeToken { inode: FILE };
    let request = Request { client, sequence: 1, answered: 0, credentials: CREDENTIALS, operation };
    core.step(0, Event::Request(request))
}

fn give(core: &mut Core, client: ClientId, inode: InodeId) -> Vec<Command> {
    let mut out = Vec::new();
    core.return_token(0, client, inode, &mut out);
    core.advance_tokens(0, &mut out);
    out
}

fn execute(core: &mut Core, client: ClientId, operation: Operation) -> Vec<Command> {
    let running = Running { client, sequence: 2, subject: Subject::of(&operation), stamp: 0 };
    let mut out = Vec::new();
    core.execute(0, running, (CREDENTIALS, operation), [None, None], &mut out);
    core.advance_tokens(0, &mut out);
    out
}

/// Ends the last operation with an error.
fn finish(core: &mut Core, now: Instant) -> Vec<Command> {
    let (ticket, directories, changes) = (core.next_ticket, Vec::new(), Vec::new());
    let result = Err(libc::EIO);
    core.step(now, Event::Executed { ticket, result, directories, changes, orphan: None })
}

fn granted(client: ClientId) -> Command {
    Command::Reply(client, Reply::new(1, Ok(Outcome::Done)))
}

fn wanted(client: ClientId) -> Command {
    Command::Notify(client, Notice::TokenWanted(FILE))
}

fn executed(commands: &[Command]) -> usize {
    commands.iter().filter(|it| matches!(it, Command::Execute { .. })).count()
}

#[test]
fn clients_get_the_token_in_the_order_of_their_requests() {
    let mut core = core();
    assert_eq!(take(&mut core, A), [granted(A)]);
    assert_eq!(take(&mut core, C), [wanted(A)]);
    assert_eq!(take(&mut core, B), []);
    assert_eq!(give(&mut core, A, FILE), [granted(C), wanted(C)]);
    assert_eq!(give(&mut core, C, FILE), [granted(B)]);
    assert_eq!(core.next_deadline(), None);
}

#[test]
fn reads_wait_for_the_holder_and_then_run_together() {
    let mut core = core();
    take(&mut core, A);
    assert_eq!(executed(&execute(&mut core, A, READ)), 1);
    assert_eq!(execute(&mut core, B, READ), [wanted(A)]);
    assert_eq!(execute(&mut core, C, READ), []);
    assert_eq!(executed(&give(&mut core, A, FILE)), 2);
}

#[test]
fn the_token_is_granted_when_all_readers_have_dropped_their_pages() {
    let mut core = core();
    execute(&mut core, B, READ);
    execute(&mut core, C, READ);
    assert_eq!(take(&mut core, A), [wanted(B), wanted(C)]);
    assert_eq!(give(&mut core, B, FILE), []);
    assert_eq!(execute(&mut core, B, READ), []);
    assert_eq!(executed(&execute(&mut core, C, READ)), 1, "it may have locked pages");
    assert_eq!(give(&mut core, C, FILE), [granted(A), wanted(A)]);
}

#[test]
fn other_clients_lose_their_attributes_before_the_grant_and_their_stat_waits() {
    let mut core = core();
    let mut attributes = MemoryTree::new(Life::Private).attributes(ROOT).unwrap().attributes;
    attributes.inode = FILE;
    core.interests.hold_attributes(B, &attributes, (0, FENCE_AFTER), false);
    let [Command::Notify(B, Notice::Recall { number, .. })] = take(&mut core, A)[..] else {
        panic!("no recall, or a grant");
    };
    assert_eq!([A, B].map(|client| core.is_mapped_elsewhere(client, FILE)), [false, true]);
    core.settle(0, number, &mut Vec::new());
    assert_eq!(core.step(0, Event::Tick), [granted(A)]);
    assert_eq!(execute(&mut core, B, Operation::GetAttributes { inode: FILE }), [wanted(A)]);
    assert_eq!(executed(&give(&mut core, A, FILE)), 1);
}

#[test]
fn the_token_is_not_granted_during_a_foreign_write() {
    let mut core = core();
    execute(&mut core, B, ALLOCATE);
    assert_eq!(take(&mut core, A), [wanted(B)]);
    assert_eq!(give(&mut core, B, FILE), []);
    assert!(finish(&mut core, 0).contains(&granted(A)));
    assert_eq!(execute(&mut core, B, ALLOCATE), [wanted(A)]);
}

#[test]
fn a_copy_waits_once_for_its_source_and_once_for_its_target() {
    let mut core = core();
    let hold = |core: &mut Core, inode| {
        core.take_token(0, (A, 1), inode, &mut Vec::new());
        core.advance_tokens(0, &mut Vec::new());
    };
    hold(&mut core, FILE);
    hold(&mut core, OTHER_FILE);
    let (from, to) = ((FILE, Handle(1), 0), (OTHER_FILE, Handle(2), 0));
    assert_eq!(execute(&mut core, B, Operation::CopyRange { from, to, length: 1 }), [wanted(A)]);
    assert_eq!(executed(&give(&mut core, A, FILE)), 0);
    hold(&mut core, FILE);
    assert_eq!(executed(&give(&mut core, A, OTHER_FILE)), 1);
}

#[test]
fn old_clients_keep_their_pages_and_only_their_writes_wait() {
    let mut core = Core { has_old_clients: true, ..core() };
    execute(&mut core, B, READ);
    assert_eq!(take(&mut core, A), [granted(A)]);
    assert_eq!(executed(&execute(&mut core, B, READ)), 1);
    assert_eq!(execute(&mut core, B, ALLOCATE), [wanted(A)]);
}

#[test]
fn a_holder_is_fenced_when_it_is_silent_and_not_while_it_writes_back() {
    let mut core = core();
    take(&mut core, A);
    take(&mut core, B);
    execute(&mut core, A, ALLOCATE);
    assert_eq!(core.step(FENCE_AFTER, Event::Tick), []);
    finish(&mut core, FENCE_AFTER + 7);
    assert_eq!(core.next_deadline(), Some(2 * FENCE_AFTER + 7));
    assert_eq!(core.step(2 * FENCE_AFTER + 7, Event::Tick), [Command::Fenced(A), granted(B)]);
    assert_eq!(core.next_deadline(), None);
}

#[test]
fn a_silent_reader_is_fenced_only_while_it_has_the_file_open() {
    let mut core = core();
    for reader in [B, C] {
        execute(&mut core, reader, READ);
        finish(&mut core, 0);
    }
    core.interests.close_content(C, FILE, FENCE_AFTER);
    take(&mut core, A);
    assert_eq!(core.step(FENCE_AFTER, Event::Tick), [Command::Fenced(B), granted(A)]);
}

#[test]
fn tokens_are_bounded_and_end_with_their_client() {
    let (mut core, mut out) = (core(), Vec::new());
    for number in 0..=MAX_TOKENS as u64 {
        core.take_token(0, (A, 1), InodeId { number, generation: 0 }, &mut out);
    }
    assert_eq!(out, [Command::Reply(A, Reply::new(1, Err(libc::ENOMEM)))]);
    core.step(0, Event::ClientGone(A));
    assert!(core.tokens.files.is_empty() && core.tokens.contended.is_empty());
}
