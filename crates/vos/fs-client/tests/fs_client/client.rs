//! The client against a transport that does what the test says: identity of requests, lost links,
//! leases, and recalls that come at the worst moment.

use dvs_fs::messages::{
    AttributeChanges, Attributes, ClientId, Credentials, Entry, Handle, InodeId, Lease, Notice,
    Operation, Outcome, ROOT, Reply, Request, Stale, Time, TimeChange,
};
use dvs_fs_client::cache::Until;
use dvs_fs_client::{Client, ClientError, ClientOptions, FsTransport, Invalidator, TransportError};
use std::collections::VecDeque;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

const WAIT: Duration = Duration::from_secs(60);
const ME: ClientId = ClientId { node: 3, incarnation: 9 };
const WHO: Credentials = Credentials { uid: 1000, gid: 1000, pid: 5, umask: 0 };
const LONG: Lease = Lease { milliseconds: 3_600_000, epoch: 1 };
const QUICK: ClientOptions = ClientOptions {
    ahead_for: Duration::ZERO,
    attempts: 4,
    first_pause: Duration::ZERO,
    new_for: Duration::from_secs(3600),
    leases: false,
};

fn recall(number: u64, stale: Vec<Stale>) -> Notice {
    let locked = vec![false; stale.len()];
    Notice::Recall { number, stale, locked, grown: None }
}

type Answerer = Box<dyn FnMut(&Request) -> Result<Reply, TransportError> + Send>;

/// Answers each request by the next of the script's steps; notes every request.
struct Script {
    steps: Mutex<VecDeque<Answerer>>,
    seen: Mutex<Vec<Request>>,
    posted: Mutex<Vec<Request>>,
    told: Mutex<Option<Sender<Request>>>,
    /// The errno of what is written back, which is answered without a step.
    fails: Mutex<Option<i32>>,
}

impl Script {
    fn new() -> Arc<Script> {
        let script = Arc::new(Script {
            steps: Mutex::default(),
            seen: Mutex::default(),
            posted: Mutex::default(),
            told: Mutex::default(),
            fails: Mutex::default(),
        });
        script.then(Outcome::Welcome {
            root: Entry {
                attributes: Some(attributes(1, 0)),
                name_lease: Lease::NONE,
                in_kernel: false,
                attributes_lease: Lease::NONE,
            },
            server_incarnation: 77,
        });
        script
    }

    fn step(&self, answer: impl FnMut(&Request) -> Result<Reply, TransportError> + Send + 'static) {
        self.steps.lock().unwrap().push_back(Box::new(answer));
    }

    fn then(&self, outcome: Outcome) {
        self.result(Ok(outcome));
    }

    fn result(&self, result: Result<Outcome, i32>) {
        self.step(move |request| Ok(Reply::new(request.sequence, result.clone())));
    }

    fn lose(&self) {
        self.step(|_| Err(TransportError::Lost));
    }

    fn seen(&self) -> Vec<Request> {
        self.seen.lock().unwrap().clone()
    }

    /// Requests of the client's own thread go there, and are answered.
    fn told(&self) -> Receiver<Request> {
        let (sender, receiver) = channel();
        *self.told.lock().unwrap() = Some(sender);
        receiver
    }
}

impl FsTransport for Script {
    fn call(&self, request: Request) -> Result<Reply, TransportError> {
        if let Operation::RecallDone { .. } | Operation::Forget { .. } = request.operation {
            let sequence = request.sequence;
            if let Some(sender) = &*self.told.lock().unwrap() {
                let _ = sender.send(request);
            }
            return Ok(Reply::new(sequence, Ok(Outcome::Done)));
        }
        self.seen.lock().unwrap().push(request.clone());
        if let Operation::WriteBack { ranges, .. } = &request.operation {
            let size = ranges.iter().map(|(offset, length)| offset + u64::from(*length)).max();
            let result = match *self.fails.lock().unwrap() {
                Some(errno) => Err(errno),
                None => Ok(Outcome::Attributes(attributes(9, size.unwrap_or(0)), LONG)),
            };
            return Ok(Reply::new(request.sequence, result));
        }
        let step = self.steps.lock().unwrap().pop_front();
        let mut step = step.unwrap_or_else(|| panic!("an unexpected request: {request:?}"));
        step(&request)
    }

    fn post(&self, request: Request) {
        self.posted.lock().unwrap().push(request);
    }
}

fn inode(number: u64) -> InodeId {
    InodeId { number, generation: 0 }
}

fn attributes(number: u64, size: u64) -> Attributes {
    Attributes {
        inode: inode(number),
        mode: 0o100_644,
        links: 1,
        uid: 0,
        gid: 0,
        rdev: 0,
        size,
        blocks: 0,
        accessed: Time::default(),
        modified: Time::default(),
        changed: Time::default(),
        acls: 0,
    }
}

fn entry(number: u64, size: u64) -> Outcome {
    Outcome::Entry(Entry {
        attributes: Some(attributes(number, size)),
        name_lease: LONG,
        in_kernel: true,
        attributes_lease: LONG,
    })
}

fn connect(script: &Arc<Script>) -> Arc<Client> {
    Client::connect(Arc::clone(script) as _, ME, QUICK).unwrap()
}

#[test]
fn requests_carry_their_identity() {
    let script = Script::new();
    let client = connect(&script);
    assert_eq!(client.server_incarnation(), 77);
    for _ in 0..3 {
        script.then(Outcome::Done);
        client.perform(WHO, Operation::RemoveXattr { inode: ROOT, name: b"n".to_vec() }).unwrap();
    }
    let seen = script.seen();
    assert!(seen.iter().all(|request| request.client == ME));
    let numbers: Vec<_> = seen.iter().map(|request| (request.sequence, request.answered)).collect();
    assert_eq!(numbers, [(1, 0), (2, 1), (3, 2), (4, 3)]);
    assert_eq!(seen[1].credentials, WHO);
}

#[test]
fn a_lost_request_is_repeated_under_its_number() {
    let script = Script::new();
    let client = connect(&script);
    script.lose();
    script.lose();
    script.then(Outcome::Done);
    let operation = Operation::Unlink { parent: ROOT, name: b"x".to_vec() };
    client.perform(WHO, operation.clone()).unwrap();
    let seen = script.seen();
    assert_eq!(seen.len(), 4);
    for request in &seen[1..] {
        assert_eq!(request.sequence, 2);
        assert_eq!(request.answered, 1, "not answered, so never said to be");
        assert_eq!(request.operation, operation);
    }
}

#[test]
fn a_link_that_stays_cut_becomes_an_error() {
    let script = Script::new();
    let client = connect(&script);
    for _ in 0..QUICK.attempts {
        script.lose();
    }
    let operation = Operation::GetAttributes { inode: ROOT };
    assert_eq!(client.perform(WHO, operation.clone()).unwrap_err(), libc::EIO);
    assert!(!client.is_gone());
    // The link is back: the client goes on, and says that nothing is awaited any more.
    script.then(Outcome::Attributes(attributes(1, 0), Lease::NONE));
    client.perform(WHO, operation).unwrap();
    assert_eq!(script.seen().last().unwrap().answered, 2);
}

#[test]
fn a_server_that_is_gone_is_not_asked_again() {
    let script = Script::new();
    let client = connect(&script);
    script.step(|_| Err(TransportError::Gone));
    let operation = Operation::GetAttributes { inode: ROOT };
    assert_eq!(client.perform(WHO, operation.clone()).unwrap_err(), libc::EIO);
    assert!(client.is_gone());
    assert_eq!(client.perform(WHO, operation).unwrap_err(), libc::EIO);
    assert_eq!(script.seen().len(), 2);
}

#[test]
fn an_answer_to_another_request_is_an_error() {
    let script = Script::new();
    let client = connect(&script);
    script.step(|request| Ok(Reply::new(request.sequence + 1, Ok(Outcome::Done))));
    let operation = Operation::Unlink { parent: ROOT, name: b"x".to_vec() };
    assert_eq!(client.perform(WHO, operation).unwrap_err(), libc::EIO);
}

#[test]
fn a_refused_greeting_says_why() {
    let script = Script::new();
    script.steps.lock().unwrap().clear();
    script.result(Err(libc::EPROTO));
    let refused = Client::connect(Arc::clone(&script) as _, ME, QUICK);
    assert!(matches!(refused, Err(ClientError::Refused(libc::EPROTO))));
    script.step(|_| Err(TransportError::Gone));
    let unreachable = Client::connect(Arc::clone(&script) as _, ME, QUICK);
    assert!(matches!(unreachable, Err(ClientError::Unreachable(TransportError::Gone))));
    script.then(Outcome::Done);
    let nonsense = Client::connect(script as _, ME, QUICK);
    assert!(matches!(nonsense, Err(ClientError::Nonsense)));
}

#[test]
fn names_and_attributes_under_lease_are_not_asked_for_again() {
    let script = Script::new();
    let client = connect(&script);
    script.then(entry(5, 10));
    let first = client.lookup(WHO, ROOT, b"a").unwrap();
    assert!(first.counted);
    let second = client.lookup(WHO, ROOT, b"a").unwrap();
    assert!(!second.counted, "the server has counted nothing");
    assert_eq!(second.attributes, first.attributes);
    assert_eq!(client.attributes(WHO, inode(5)).unwrap().0.size, 10);
    assert_eq!(script.seen().len(), 2);
    // An absent name is kept as well.
    script.then(Outcome::Entry(Entry {
        attributes: None,
        name_lease: LONG,
        in_kernel: true,
        attributes_lease: Lease::NONE,
    }));
    assert_eq!(client.lookup(WHO, ROOT, b"none").unwrap().attributes, None);
    assert_eq!(client.lookup(WHO, ROOT, b"none").unwrap().attributes, None);
    assert_eq!(script.seen().len(), 3);
}

#[test]
fn a_recall_while_the_reply_is_under_way_makes_it_not_cacheable() {
    let script = Script::new();
    let client = connect(&script);
    let told = script.told();
    let recalled = Arc::clone(&client);
    script.step(move |request| {
        // The server has answered; before the answer arrives, somebody changes the file.
        recalled.deliver(recall(1, vec![Stale::Attributes(inode(5))]));
        Ok(Reply::new(request.sequence, Ok(entry(5, 10))))
    });
    let found = client.lookup(WHO, ROOT, b"a").unwrap();
    assert_eq!(found.attributes_until, Until::Never);
    assert!(matches!(found.name, Until::At(_)), "the name was not recalled");
    assert_eq!(client.kept_attributes(inode(5)), None);
    let done = told.recv_timeout(WAIT).unwrap();
    assert_eq!(done.operation, Operation::RecallDone { notice: 1 });
    // The next answer is kept again.
    script.then(Outcome::Attributes(attributes(5, 20), LONG));
    assert_eq!(client.attributes(WHO, inode(5)).unwrap().0.size, 20);
    assert_eq!(client.kept_attributes(inode(5)).unwrap().0.size, 20);
}

#[test]
fn a_recalled_name_is_asked_for_again() {
    let script = Script::new();
    let client = connect(&script);
    script.then(entry(5, 10));
    client.lookup(WHO, ROOT, b"a").unwrap();
    client.deliver(recall(1, vec![Stale::Name(ROOT, b"a".to_vec())]));
    script.then(entry(6, 0));
    assert_eq!(client.lookup(WHO, ROOT, b"a").unwrap().attributes.unwrap().inode, inode(6));
}

#[test]
fn own_changes_are_seen_at_once() {
    let script = Script::new();
    let client = connect(&script);
    script.then(entry(5, 10));
    client.lookup(WHO, ROOT, b"a").unwrap();
    // A write drops the attributes, whatever it says itself.
    script.then(Outcome::Written { length: 1, size: 11 });
    let write = Operation::Write {
        inode: inode(5),
        handle: dvs_fs::messages::Handle(1),
        offset: 10,
        append: false,
        kill_privileges: false,
        data: vec![0].into(),
    };
    client.perform(WHO, write).unwrap();
    assert_eq!(client.kept_attributes(inode(5)), None);
    // A removal drops the name and the attributes of what it named (other names of it may remain).
    script.then(Outcome::Attributes(attributes(5, 11), LONG));
    client.attributes(WHO, inode(5)).unwrap();
    script.then(Outcome::Done);
    client.perform(WHO, Operation::Unlink { parent: ROOT, name: b"a".to_vec() }).unwrap();
    assert_eq!(client.kept_attributes(inode(5)), None);
    // What was made is known without asking.
    script.then(Outcome::Created {
        entry: Entry {
            attributes: Some(attributes(7, 0)),
            name_lease: LONG,
            in_kernel: true,
            attributes_lease: LONG,
        },
        handle: dvs_fs::messages::Handle(2),
        content: Lease::NONE,
        new: true,
        delegated: false,
    });
    let create = Operation::Create { parent: ROOT, name: b"a".to_vec(), mode: 0o644, flags: 0o2 };
    client.perform(WHO, create).unwrap();
    assert_eq!(client.lookup(WHO, ROOT, b"a").unwrap().attributes.unwrap().inode, inode(7));
}

fn created(number: u64) -> Outcome {
    let Outcome::Entry(entry) = entry(number, 0) else { unreachable!() };
    let (handle, content) = (Handle(1), Lease::NONE);
    Outcome::Created { entry, handle, content, new: true, delegated: true }
}

fn create(name: &[u8]) -> Operation {
    Operation::Create { parent: ROOT, name: name.to_vec(), mode: 0o644, flags: 0o301 }
}

fn write(number: u64, offset: u64, data: &[u8]) -> Operation {
    let (append, kill_privileges, data) = (false, true, data.to_vec().into());
    Operation::Write {
        inode: inode(number),
        handle: Handle(1),
        offset,
        append,
        kill_privileges,
        data,
    }
}

/// What was written back: bytes with their places, and the last changes of attributes.
fn written_back(script: &Script) -> (Vec<(u64, Vec<u8>)>, AttributeChanges) {
    let (mut all, mut last) = (Vec::new(), AttributeChanges::default());
    for request in script.seen() {
        let Operation::WriteBack { ranges, data, changes, .. } = request.operation else {
            continue;
        };
        let mut rest = data.as_slice();
        for (offset, length) in ranges {
            let (part, further) = rest.split_at(length as usize);
            all.extend(part.iter().enumerate().map(|(at, byte)| (offset + at as u64, vec![*byte])));
            rest = further;
        }
        last = changes;
    }
    (all, last)
}

#[test]
fn what_is_written_to_a_new_file_is_held_back_until_it_is_closed() {
    let script = Script::new();
    let client = connect(&script);
    script.then(created(9));
    client.perform(WHO, create(b"new")).unwrap();
    for (offset, data) in [(0, b"ab"), (2, b"cd"), (8, b"ef")] {
        let answer = client.perform(WHO, write(9, offset, data)).unwrap();
        assert_eq!(answer.outcome, Outcome::Written { length: 2, size: offset + 2 });
    }
    let time = TimeChange::To(Time { seconds: 1000, nanoseconds: 0 });
    let changes = AttributeChanges {
        modified: Some(time),
        mode: Some(0o600),
        uid: Some(0),
        ..AttributeChanges::default()
    };
    let set = Operation::SetAttributes { inode: inode(9), handle: None, changes };
    let Outcome::Attributes(shown, lease) = client.perform(WHO, set).unwrap().outcome else {
        panic!("no attributes");
    };
    assert_eq!((shown.size, shown.mode, lease), (10, 0o100_600, Lease::NONE));
    assert_eq!(client.xattr(WHO, inode(9), b"security.capability"), Err(libc::ENODATA));
    client.close_gathered(inode(9), Some(Handle(1))).unwrap();
    let (bytes, last) = written_back(&script);
    let places: Vec<u64> = bytes.iter().map(|(at, _)| *at).collect();
    assert_eq!(places, [0, 1, 2, 3, 8, 9]);
    assert_eq!(bytes.iter().flat_map(|(_, byte)| byte).copied().collect::<Vec<_>>(), b"abcdef");
    assert_eq!((last.modified, last.mode), (Some(time), Some(0o600)));
    assert!(!script.seen().iter().any(|it| matches!(it.operation, Operation::Write { .. })));
    // The answer's attributes are kept.
    assert!(client.kept_attributes(inode(9)).is_some());
}

#[test]
fn what_is_held_back_is_written_before_it_is_asked_for() {
    let script = Script::new();
    let client = connect(&script);
    script.then(created(9));
    client.perform(WHO, create(b"new")).unwrap();
    let questions = [
        Operation::GetAttributes { inode: inode(9) },
        Operation::Lookup { parent: ROOT, name: b"new".to_vec() },
        Operation::Read { inode: inode(9), handle: Handle(2), offset: 0, length: 9 },
        Operation::Fsync { inode: inode(9), handle: Handle(1), data_only: true },
    ];
    for (at, question) in questions.into_iter().enumerate() {
        client.perform(WHO, write(9, at as u64, b"x")).unwrap();
        script.step(move |request| Ok(Reply::new(request.sequence, Err(libc::EIO))));
        client.perform(WHO, question).unwrap_err();
        assert_eq!(written_back(&script).0.len(), at + 1);
    }
    // Without a question it is not held back for long either.
    client.perform(WHO, write(9, 4, b"x")).unwrap();
    let end = std::time::Instant::now() + WAIT;
    while written_back(&script).0.len() < 5 {
        assert!(std::time::Instant::now() < end, "held back for ever");
        std::thread::yield_now();
    }
}

#[test]
fn who_makes_a_small_file_reads_it_without_asking() {
    let script = Script::new();
    let client = connect(&script);
    script.then(created(9));
    client.perform(WHO, create(b"new")).unwrap();
    let asked = script.seen().len();
    let read =
        |offset, length| Operation::Read { inode: inode(9), handle: Handle(1), offset, length };
    let answer = |offset, length| client.perform(WHO, read(offset, length)).unwrap().outcome;
    assert_eq!(answer(0, 10), Outcome::Data(Vec::new()));
    client.perform(WHO, write(9, 3, b"abc")).unwrap();
    client.perform(WHO, write(9, 1, b"x")).unwrap();
    assert_eq!(answer(0, 100), Outcome::Data(b"\0x\0abc".to_vec()));
    assert_eq!(answer(4, 1), Outcome::Data(b"b".to_vec()));
    assert_eq!(answer(u64::MAX, 1), Outcome::Data(Vec::new()));
    let writes_back = |it: &Request| matches!(it.operation, Operation::WriteBack { .. });
    assert_eq!(script.seen().iter().skip(asked).filter(|it| !writes_back(it)).count(), 0);
    // Of one that has become long, the server is asked.
    for part in 0..5 {
        client.perform(WHO, write(9, part * 65_536, &[1; 65_536])).unwrap();
    }
    script.then(Outcome::Data(b"far".to_vec()));
    assert_eq!(answer(0, 3), Outcome::Data(b"far".to_vec()));
}

#[test]
fn an_empty_file_is_kept_open_for_who_fills_it() {
    let script = Script::new();
    let client = connect(&script);
    let told = script.told();
    let release = || Operation::Release { inode: inode(9), handle: Handle(1), owner: None };
    let last = || script.seen().pop().unwrap().operation;
    script.then(created(9));
    client.perform(WHO, create(b"new")).unwrap();
    client.perform(WHO, release()).unwrap();
    assert_eq!(last(), create(b"new"), "it is not closed");
    let flags = (libc::O_WRONLY | libc::O_TRUNC).cast_unsigned();
    assert_eq!(client.open(WHO, inode(9), flags).unwrap().0, Handle(1));
    script.then(Outcome::Opened { handle: Handle(2), content: Lease::NONE, size: 0 });
    assert_eq!(client.open(WHO, inode(9), flags).unwrap().0, Handle(2), "one gets it");
    script.then(Outcome::Done);
    client.perform(WHO, release()).unwrap();
    assert_eq!(last(), release());
    // Before another node sees it, and before it is removed, it is closed.
    for (at, name) in [b"second", b"third!"].into_iter().enumerate() {
        script.then(created(9));
        client.perform(WHO, create(name)).unwrap();
        client.perform(WHO, release()).unwrap();
        script.then(Outcome::Done);
        if at == 0 {
            let stale = vec![Stale::Delegation(inode(9))];
            client.deliver(recall(7, stale));
            let done = told.recv_timeout(WAIT).unwrap();
            assert_eq!(done.operation, Operation::RecallDone { notice: 7 });
            assert_eq!(last(), release());
        } else {
            script.then(Outcome::Done);
            let unlink = Operation::Unlink { parent: ROOT, name: name.to_vec() };
            client.perform(WHO, unlink.clone()).unwrap();
            let seen = script.seen();
            let [.., before, last] = seen.as_slice() else { panic!("two at least") };
            assert_eq!((&before.operation, &last.operation), (&release(), &unlink));
        }
    }
}

#[test]
fn a_recall_ends_holding_back() {
    let script = Script::new();
    let client = connect(&script);
    let told = script.told();
    script.then(created(9));
    client.perform(WHO, create(b"new")).unwrap();
    client.perform(WHO, write(9, 0, b"x")).unwrap();
    let stale = vec![Stale::Delegation(inode(9))];
    client.deliver(recall(4, stale.clone()));
    let done = told.recv_timeout(WAIT).unwrap();
    assert_eq!(done.operation, Operation::RecallDone { notice: 4 });
    assert_eq!(written_back(&script).0.len(), 1);
    script.then(Outcome::Written { length: 1, size: 2 });
    client.perform(WHO, write(9, 1, b"y")).unwrap();
    // One that comes before the answer that it is about.
    let early = Arc::clone(&client);
    script.step(move |request| {
        early.deliver(recall(5, stale.clone()));
        Ok(Reply::new(request.sequence, Ok(created(9))))
    });
    client.perform(WHO, create(b"other")).unwrap();
    script.then(Outcome::Written { length: 1, size: 1 });
    client.perform(WHO, write(9, 0, b"z")).unwrap();
    assert_eq!(written_back(&script).0.len(), 1);
}

#[test]
fn a_writer_goes_on_while_the_server_is_slow_to_take_what_it_wrote() {
    for errno in [None, Some(libc::ENOSPC)] {
        let script = Script::new();
        let client = connect(&script);
        script.then(created(9));
        client.perform(WHO, create(b"new")).unwrap();
        // No write-back is answered while this is held.
        let mut fails = script.fails.lock().unwrap();
        client.perform(WHO, write(9, 0, b"a")).unwrap();
        let end = std::time::Instant::now() + WAIT;
        while written_back(&script).0.is_empty() {
            assert!(std::time::Instant::now() < end, "held back for ever");
            std::thread::yield_now();
        }
        let ((sender, written), writer) = (channel(), Arc::clone(&client));
        std::thread::spawn(move || sender.send(writer.perform(WHO, write(9, 1, b"b")).is_ok()));
        assert_eq!(written.recv_timeout(WAIT), Ok(true));
        *fails = errno;
        drop(fails);
        while written_back(&script).0.len() < 2 {
            assert!(std::time::Instant::now() < end, "held back for ever");
            assert!(client.kept_attributes(inode(9)).is_none_or(|(kept, _)| kept.size == 2));
        }
        assert_eq!(client.close_gathered(inode(9), Some(Handle(1))).err(), errno);
        assert_eq!(written_back(&script).0, [(0, b"a".to_vec()), (1, b"b".to_vec())]);
    }
}

#[test]
fn a_large_file_is_written_back_while_it_stays_open() {
    let script = Script::new();
    let client = connect(&script);
    script.then(created(9));
    client.perform(WHO, create(b"new")).unwrap();
    for length in [40_000, 80_000] {
        client.perform(WHO, write(9, length - 40_000, &[1; 40_000])).unwrap();
        let end = std::time::Instant::now() + WAIT;
        while written_back(&script).0.len() < length as usize {
            assert!(std::time::Instant::now() < end, "it is never written back");
            std::thread::yield_now();
        }
    }
}

#[test]
fn the_size_of_what_is_held_back_takes_one_round_trip() {
    let script = Script::new();
    let client = connect(&script);
    script.then(created(9));
    client.perform(WHO, create(b"new")).unwrap();
    client.perform(WHO, write(9, 0, b"abc")).unwrap();
    assert_eq!(client.attributes(WHO, inode(9)).unwrap().0.size, 3);
}

#[test]
fn removing_a_name_that_is_not_known_here_drops_all_attributes() {
    let script = Script::new();
    let client = connect(&script);
    script.then(Outcome::Attributes(attributes(5, 1), LONG));
    client.attributes(WHO, inode(5)).unwrap();
    script.then(Outcome::Done);
    // This may be another name of the same file, whose number of links then changes.
    client.perform(WHO, Operation::Unlink { parent: ROOT, name: b"other".to_vec() }).unwrap();
    assert_eq!(client.kept_attributes(inode(5)), None);
}

#[test]
fn the_kernel_is_told_on_another_thread_and_before_the_server() {
    struct Recorder {
        events: Sender<String>,
        caller: std::thread::ThreadId,
    }
    impl Recorder {
        fn note(&self, what: String) {
            assert_ne!(std::thread::current().id(), self.caller);
            self.events.send(what).unwrap();
        }
    }
    impl Invalidator for Recorder {
        fn attributes(&self, inode: InodeId) {
            self.note(format!("attributes {}", inode.number));
        }
        fn content(&self, inode: InodeId) {
            self.note(format!("content {}", inode.number));
        }
        fn name(&self, _: InodeId, name: &[u8]) {
            self.note(format!("name {}", String::from_utf8_lossy(name)));
        }
    }
    let script = Script::new();
    let client = connect(&script);
    let (events, received) = channel();
    let told = script.told();
    let caller = std::thread::current().id();
    client.add_invalidator(Arc::new(Recorder { events, caller }));
    client.deliver(Notice::Recall {
        number: 12,
        stale: vec![
            Stale::Attributes(inode(2)),
            Stale::Name(ROOT, b"n".to_vec()),
            Stale::Name(ROOT, b"not in the kernel".to_vec()),
            Stale::Content(inode(3)),
        ],
        locked: vec![false, true, false, true],
        grown: None,
    });
    let done = told.recv_timeout(WAIT).unwrap();
    assert_eq!(done.operation, Operation::RecallDone { notice: 12 });
    let all: Vec<String> = received.try_iter().collect();
    assert_eq!(all, ["attributes 2", "name n", "content 3"]);
}

#[test]
fn a_blocked_kernel_blocks_neither_recalls_nor_requests() {
    struct Blocked(Mutex<Receiver<()>>);
    impl Invalidator for Blocked {
        fn attributes(&self, _: InodeId) {
            let _ = self.0.lock().unwrap().recv_timeout(WAIT);
        }
        fn content(&self, _: InodeId) {}
        fn name(&self, _: InodeId, _: &[u8]) {}
    }
    let script = Script::new();
    let client = connect(&script);
    let told = script.told();
    let (release, blocked) = channel();
    let number = client.add_invalidator(Arc::new(Blocked(Mutex::new(blocked))));
    let total = dvs_fs_client::notices::MAX_NOTICES as u64 + 100;
    for number in 0..total {
        client.deliver(recall(number, vec![Stale::Attributes(inode(5))]));
    }
    script.then(Outcome::Attributes(attributes(5, 1), LONG));
    client.attributes(WHO, inode(5)).unwrap();
    assert!(told.try_recv().is_err());
    // Without anybody in the way the queue empties, up to its bound and the one that blocked.
    client.remove_invalidator(number);
    // Nobody is there to be released if the thread has not got to the first notice yet.
    let _ = release.send(());
    let mut done = 0;
    while let Ok(request) = told.recv_timeout(Duration::from_secs(2)) {
        assert!(matches!(request.operation, Operation::RecallDone { .. }));
        done += 1;
        if done > dvs_fs_client::notices::MAX_NOTICES {
            break;
        }
    }
    assert!(done >= dvs_fs_client::notices::MAX_NOTICES, "{done}");
}

#[test]
fn forgotten_objects_are_told_together_and_waited_for() {
    let script = Script::new();
    let client = connect(&script);
    let told = script.told();
    client.forget(&[(inode(5), 1), (inode(6), 4)]);
    client.forget(&[(inode(5), 2)]);
    client.forget(&[]);
    let mut counts = std::collections::BTreeMap::new();
    while counts.values().sum::<u64>() < 7 {
        let request = told.recv_timeout(WAIT).unwrap();
        let Operation::Forget { inodes } = request.operation else { panic!("{request:?}") };
        for (inode, count) in inodes {
            *counts.entry(inode.number).or_default() += count;
        }
    }
    assert_eq!(counts.into_iter().collect::<Vec<_>>(), [(5, 3), (6, 4)]);
}

#[test]
fn a_cancellation_does_not_hold_back_what_is_answered() {
    let script = Script::new();
    let client = connect(&script);
    client.cancel(99);
    script.then(Outcome::Done);
    client.perform(WHO, Operation::Unlink { parent: ROOT, name: b"x".to_vec() }).unwrap();
    let request = script.seen().last().unwrap().clone();
    assert_eq!((request.sequence, request.answered), (3, 2));
    let posted: Vec<_> = script.posted.lock().unwrap().iter().map(|it| it.sequence).collect();
    assert_eq!(posted, [2]);
}

#[test]
fn numbers_are_unique_and_the_mark_is_honest_under_load() {
    // Every request checks that nothing unanswered is said to be answered.
    struct Checker {
        open: Mutex<std::collections::BTreeSet<u64>>,
        used: Mutex<std::collections::HashSet<u64>>,
    }
    impl FsTransport for Checker {
        fn call(&self, request: Request) -> Result<Reply, TransportError> {
            if matches!(request.operation, Operation::Hello { .. }) {
                let root = Entry {
                    attributes: None,
                    name_lease: LONG,
                    in_kernel: true,
                    attributes_lease: LONG,
                };
                let outcome = Outcome::Welcome { root, server_incarnation: 1 };
                return Ok(Reply::new(request.sequence, Ok(outcome)));
            }
            assert!(self.used.lock().unwrap().insert(request.sequence));
            {
                let mut open = self.open.lock().unwrap();
                open.insert(request.sequence);
                assert!(open.iter().all(|number| *number > request.answered));
            }
            std::thread::yield_now();
            let mut open = self.open.lock().unwrap();
            open.remove(&request.sequence);
            Ok(Reply::new(request.sequence, Ok(Outcome::Done)))
        }
        fn post(&self, request: Request) {
            assert!(self.used.lock().unwrap().insert(request.sequence));
        }
    }
    let checker = Arc::new(Checker { open: Mutex::default(), used: Mutex::default() });
    let client = Client::connect(checker, ME, QUICK).unwrap();
    std::thread::scope(|scope| {
        for thread in 0..8u64 {
            let client = &client;
            scope.spawn(move || {
                for round in 0..500 {
                    if round % 7 == 0 {
                        client.cancel(thread);
                    }
                    let operation = Operation::RemoveXattr { inode: ROOT, name: vec![1] };
                    client.perform(WHO, operation).unwrap();
                }
            });
        }
    });
}

/// A file whose content is granted for ever is opened at the server only when it is read there.
#[test]
fn a_file_of_an_image_is_opened_again_without_a_message() {
    let script = Script::new();
    let client = Client::connect(script.clone(), ME, QUICK).unwrap();
    let inode = InodeId { number: 2, generation: 0 };
    let opened = |handle, content| Outcome::Opened { handle: Handle(handle), content, size: 0 };
    let read = |handle| Operation::Read { inode, handle, offset: 0, length: 1 };
    let release = |handle| Operation::Release { inode, handle, owner: None };

    script.then(opened(5, Lease::FOREVER));
    let (first, _) = client.open(WHO, inode, 0).unwrap();
    assert_eq!(first, Handle(5));

    // Closed without a message, as it was opened.
    let (unread, content) = client.open(WHO, inode, 0).unwrap();
    assert_eq!(content, Lease::FOREVER);
    client.perform(WHO, release(unread)).unwrap();
    assert_eq!(client.perform(WHO, release(unread)).unwrap_err(), libc::EBADF);

    // Opened with its first read, once.
    let (second, _) = client.open(WHO, inode, 0).unwrap();
    script.then(opened(6, Lease::FOREVER));
    script.then(Outcome::Data(b"a".to_vec()));
    script.then(Outcome::Data(b"b".to_vec()));
    client.perform(WHO, read(second)).unwrap();
    client.perform(WHO, read(second)).unwrap();
    script.then(Outcome::Done);
    client.perform(WHO, release(second)).unwrap();
    let seen: Vec<Operation> = script.seen().into_iter().map(|it| it.operation).skip(2).collect();
    let six = Handle(6);
    let open = Operation::Open { inode, flags: 0 };
    assert_eq!(seen, [open.clone(), read(six), read(six), release(six)]);

    // Not for writing, and not once the content is recalled.
    script.then(opened(7, Lease::NONE));
    assert_eq!(client.open(WHO, inode, libc::O_WRONLY.cast_unsigned()).unwrap().0, Handle(7));
    client.deliver(recall(1, vec![Stale::Content(inode)]));
    script.then(opened(8, Lease::NONE));
    assert_eq!(client.open(WHO, inode, 0).unwrap().0, Handle(8));
    // An errno of the late opening is the operation's.
    script.then(opened(9, Lease::FOREVER));
    client.open(WHO, inode, 0).unwrap();
    let (late, _) = client.open(WHO, inode, 0).unwrap();
    script.result(Err(libc::EIO));
    assert_eq!(client.perform(WHO, read(late)).unwrap_err(), libc::EIO);
}
