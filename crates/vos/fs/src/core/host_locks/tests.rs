use super::*;
use crate::core::session::Open;
use crate::core::{Event, Session};
use crate::messages::{Credentials, Handle, LockKind, LockOwner, Notice, Operation, Request};
use crate::test_random::Random;
use crate::tree::{FileToken, Life, Version};

const FILE: InodeId = InodeId { number: 7, generation: 0 };
const KEY: Key = (FILE, LockFamily::Record);
const CLIENTS: [ClientId; 2] =
    [ClientId { node: 1, incarnation: 1 }, ClientId { node: 2, incarnation: 1 }];
const CREDENTIALS: Credentials = Credentials { uid: 0, gid: 0, pid: 1, umask: 0 };

/// A core, and a host on which one outsider has at most one lock.
struct World {
    core: Core,
    now: Instant,
    sequence: u64,
    host: Coverage,
    outsider: Option<LockRange>,
    /// The `keep` and `wanted` of the command that is running.
    command: Option<(Coverage, Coverage)>,
    recalls: Vec<(ClientId, u64)>,
    replies: BTreeMap<u64, Result<(), i32>>,
}

fn bytes(start: u64, end: u64, kind: LockKind) -> LockRange {
    LockRange { start, end, kind, pid: 1 }
}

fn conflict(coverage: &Coverage, lock: LockRange) -> bool {
    let common =
        coverage.intersection(&Coverage::of([LockRange { kind: LockKind::Write, ..lock }]));
    !common.is_empty() && [common.strongest(), lock.kind].contains(&LockKind::Write)
}

impl World {
    fn new() -> World {
        let mut core = Core::new(1, None);
        for client in CLIENTS {
            let (file, life) = (FileToken(1), Life::Shared);
            let open =
                Open { inode: FILE, file, directory: false, reads: true, writes: true, life };
            let mut session = Session::default();
            session.add_open(open, None);
            core.sessions.insert(client, session);
            core.interests.open_content(client, FILE, 0, Version::default(), life);
        }
        let (host, recalls, replies) = Default::default();
        World { core, now: 0, sequence: 0, host, outsider: None, command: None, recalls, replies }
    }

    fn step(&mut self, event: Event) {
        for command in self.core.step(self.now, event) {
            match command {
                Command::LockHost { keep, wanted, .. } => {
                    assert!(self.host.covers(&keep) && wanted.covers(&keep));
                    assert_eq!(self.command.replace((keep, wanted)), None);
                }
                Command::Reply(_, reply) => {
                    assert_eq!(self.replies.insert(reply.sequence, reply.result.map(drop)), None);
                }
                Command::Notify(client, Notice::Recall { number, .. }) => {
                    self.recalls.push((client, number));
                }
                other => panic!("{other:?}"),
            }
        }
        let safe = self.command.as_ref().map_or(&self.host, |(keep, _)| keep);
        assert!(safe.covers(&Coverage::of(self.core.locks.ranges(KEY))));
    }

    fn request(&mut self, client: ClientId, operation: Operation) -> u64 {
        self.sequence += 1;
        let (sequence, credentials) = (self.sequence, CREDENTIALS);
        self.step(Event::Request(Request {
            client,
            sequence,
            answered: 0,
            credentials,
            operation,
        }));
        sequence
    }

    fn lock(&mut self, owner: u64, lock: LockRange, wait: bool) -> u64 {
        let (client, owner) = (CLIENTS[owner as usize % 2], LockOwner(owner));
        let (handle, family) = (Handle(1), KEY.1);
        self.request(client, Operation::SetLock { inode: FILE, handle, owner, family, lock, wait })
    }

    fn run_command(&mut self) {
        let Some((keep, wanted)) = self.command.take() else { return };
        let is_refused = self.outsider.is_some_and(|it| conflict(&wanted, it));
        self.host = if is_refused { keep } else { wanted };
        let result = if is_refused { Err(libc::EAGAIN) } else { Ok(Outside::default()) };
        self.step(Event::HostLocked { inode: FILE, family: KEY.1, result });
    }

    fn confirm_recall(&mut self) {
        if let Some((client, notice)) = self.recalls.pop() {
            self.request(client, Operation::RecallDone { notice });
        }
    }

    fn tick(&mut self) {
        self.now += RETRY_AFTER;
        self.step(Event::Tick);
    }

    fn settle(&mut self) {
        while self.command.is_some() || !self.recalls.is_empty() {
            self.run_command();
            self.confirm_recall();
        }
    }
}

#[test]
fn no_lock_is_granted_without_the_host_and_every_request_is_answered() {
    let mut random = Random::from_environment("host locks");
    for _ in 0..200 {
        let mut world = World::new();
        for _ in 0..100 {
            let start = random.below(4);
            let kind =
                [LockKind::Read, LockKind::Write, LockKind::Unlock][random.below(3) as usize];
            let lock = bytes(start, start + random.below(3), kind);
            match random.below(9) {
                0..=2 => drop(world.lock(random.below(4), lock, random.below(2) == 0)),
                3 | 4 => world.run_command(),
                5 => world.confirm_recall(),
                6 => world.core.interests.touch_content(CLIENTS[0], FILE),
                7 => world.tick(),
                _ if kind == LockKind::Unlock => world.outsider = None,
                _ => world.outsider = Some(lock).filter(|it| !conflict(&world.host, *it)),
            }
        }
        world.outsider = None;
        for _ in 0..100 {
            for owner in 0..4 {
                world.lock(owner, bytes(0, u64::MAX, LockKind::Unlock), false);
            }
            world.tick();
            world.settle();
            if world.core.host_locks.files.is_empty() {
                break;
            }
        }
        assert_eq!(world.replies.len() as u64, world.sequence);
        assert!(world.host.is_empty() && world.core.next_deadline().is_none());
    }
}

#[test]
fn a_blocking_request_waits_for_the_outsider_and_then_for_its_stale_pages() {
    let (mut world, all) = (World::new(), bytes(0, u64::MAX, LockKind::Write));
    world.outsider = Some(all);
    world.core.interests.touch_content(CLIENTS[0], FILE);
    let [trying, waiting] = [false, true].map(|wait| world.lock(0, all, wait));
    world.settle();
    assert_eq!(world.replies, BTreeMap::from([(trying, Err(libc::EAGAIN))]));
    world.outsider = None;
    world.tick();
    world.run_command();
    assert!(world.host == Coverage::exclusive() && !world.replies.contains_key(&waiting));
    world.confirm_recall();
    assert_eq!(world.replies[&waiting], Ok(()));
}

#[test]
fn a_locked_file_is_mapped_only_while_no_outsider_has_locks() {
    let (mut world, byte) = (World::new(), bytes(128, 128, LockKind::Read));
    world.outsider = Some(byte);
    world.lock(0, byte, false);
    for result in [Err(libc::EBUSY), Ok(())] {
        world.tick();
        world.settle();
        let token = world.request(CLIENTS[0], Operation::TakeToken { inode: FILE });
        world.settle();
        assert_eq!(world.replies[&token], result);
        world.outsider = None;
    }
    assert_eq!(world.host, Coverage::exclusive());

    world.core.interests.touch_content(CLIENTS[0], FILE);
    world.lock(0, LockRange { kind: LockKind::Unlock, ..byte }, false);
    assert!(world.command.is_none(), "stores are written back first");
    world.settle();
    assert!(world.host.is_empty());
}
