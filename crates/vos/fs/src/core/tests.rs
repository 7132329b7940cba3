//! Single exchanges with the core. Random ones are in [`super::simulation`].

use super::{Command, Core, Event};
use crate::messages::{
    ClientId, Credentials, Notice, Operation, Outcome, PROTOCOL, ROOT, Request, Time,
};
use crate::server::execute;
use crate::tree::memory::MemoryTree;
use crate::tree::{Caller, Life};

#[test]
fn a_directory_is_leased_again_before_a_slow_client_has_confirmed_its_recall() {
    let [writer, quick, slow] = [1, 2, 3].map(|node| ClientId { node, incarnation: 1 });
    let (tree, mut core) = (MemoryTree::new(Life::Private), Core::new(1, None));
    let (credentials, mut sequence) = (Credentials { uid: 0, gid: 0, pid: 0, umask: 0 }, 0);
    let mut ask = |client, operation| {
        sequence += 1;
        let request = Request { client, sequence, answered: 0, credentials, operation };
        let commands = core.step(0, Event::Request(request));
        let Some(Command::Execute { ticket, operation, files, .. }) = commands.last() else {
            return commands;
        };
        let caller = Caller { credentials, now: Time::default(), number: None };
        let result = execute::run(&tree, caller, operation, *files);
        let (ticket, directories, changes) = (*ticket, Vec::new(), Vec::new());
        core.step(0, Event::Executed { ticket, result, directories, changes, orphan: None })
    };
    let look = || Operation::GetAttributes { inode: ROOT };
    let is_leased = |commands: Vec<Command>| match &commands[..] {
        [Command::Reply(_, reply)] => {
            matches!(reply.result, Ok(Outcome::Attributes(_, lease)) if lease.milliseconds > 0)
        }
        other => panic!("{other:?}"),
    };
    let recall_of = |client, commands: &[Command]| {
        commands.iter().find_map(|command| match command {
            Command::Notify(to, Notice::Recall { number, .. }) if *to == client => Some(*number),
            _ => None,
        })
    };
    let make =
        |name: &str| Operation::MakeDirectory { parent: ROOT, name: name.into(), mode: 0o755 };
    for client in [writer, quick, slow] {
        ask(client, Operation::Hello { protocol: PROTOCOL });
        assert!(is_leased(ask(client, look())));
    }
    let notice = recall_of(quick, &ask(writer, make("first"))).unwrap();
    assert!(!is_leased(ask(quick, look())));
    ask(quick, Operation::RecallDone { notice });
    assert!(is_leased(ask(quick, look())));
    assert!(!is_leased(ask(slow, look())));
    assert!(recall_of(quick, &ask(writer, make("second"))).is_some());
}
