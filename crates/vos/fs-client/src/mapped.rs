//! Memory that programs of several nodes share by mapping one file.
//!
//! Of the nodes that have a file mapped for writing, only the one with its *token* has pages of it. A page fault
//! elsewhere waits for the token; the holder *sweeps* (its kernel unmaps the pages, writes the dirty ones back and
//! drops them all) and returns it. So there is one copy of each byte, and loads, stores and atomic instructions
//! mean what they mean on one machine. A `write` on another node takes the token too, or a dirty page would undo it.
//!
//! A page that is being faulted in is locked, and a sweep waits for locked pages. Two rules keep that from deadlocking:
//! - A holder serves faults also during its sweep, after a pause that lets the sweep finish if it can, and sweeps again.
//! - A node that waits for the token has no pages, so it confirms recalls of them without asking its kernel.
//!
//! Before Linux 6.6 a mapping cannot be told from `read` and `write`: there every file that is open for both counts as mapped.

use crate::client::{Client, OWN};
use crate::growth::Growth;
use dvs_fs::messages::{Handle, InodeId, Operation, Stale, TOKEN_CONFLICT};
use std::collections::{HashMap, HashSet};
use std::sync::{Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// How long the token stays after its first page has come, so that programs get something done with it: at least,
/// and at most.
const STAY: [Duration; 2] = [Duration::from_millis(2), Duration::from_millis(200)];
/// Between these it stays so many times as long as that page took. Programs need several pages for one step, and on a
/// slow node or link a fixed time would be over before they had them.
const PAGES_PER_STAY: u32 = 8;
/// How long a fault lets the first sweep go on; each further sweep gets as much more.
const SWEEP_PAUSE: Duration = Duration::from_millis(1);
/// Most sweeps that faults may spoil; then these fail, and their programs get `SIGBUS`.
const MAX_SWEEPS: u32 = 200;
/// Most attempts of a read or write that conflicts with a token. Then it fails with `EIO`.
const MAX_CONFLICTS: u32 = 20_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Token {
    #[default]
    Away,
    Asked,
    /// Until then at least; `None`: its first page is still on its way.
    Here(Option<Instant>),
    /// In the sweep with this number, which is spoilt if a fault was served meanwhile.
    Leaving {
        sweep: u32,
        spoilt: bool,
    },
    Returning,
}

#[derive(Debug, Default)]
struct File {
    token: Token,
    /// The open files through which it is mapped.
    handles: HashSet<Handle>,
}

#[derive(Debug, Default)]
struct State {
    files: HashMap<InodeId, File>,
    /// Recalls of pages that the kernel is busy with, by number; with the growth that they tell of.
    recalls: HashMap<u64, (InodeId, Option<Growth>)>,
}

impl State {
    fn token(&self, inode: InodeId) -> Token {
        self.files.get(&inode).map_or(Token::Away, |file| file.token)
    }
}

/// The mapped files of a client; there are no more of them than open files.
#[derive(Debug, Default)]
pub(crate) struct Mapped {
    state: Mutex<State>,
    changed: Condvar,
}

impl Mapped {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    fn set(&self, state: &mut State, inode: InodeId, token: Token) {
        let file = state.files.entry(inode).or_default();
        file.token = token;
        if token == Token::Away && file.handles.is_empty() {
            state.files.remove(&inode);
        }
        self.changed.notify_all();
    }

    /// A recall is about to be obeyed. False: it is about pages of which the kernel has none, and must not be asked.
    pub(crate) fn begin_recall(
        &self,
        number: u64,
        stale: &[Stale],
        growth: Option<Growth>,
    ) -> bool {
        let pages = |it: &Stale| if let Stale::Content(inode) = it { Some(*inode) } else { None };
        // What a client changes is one file's content.
        let [inode] = stale.iter().filter_map(pages).collect::<Vec<_>>()[..] else { return true };
        let mut state = self.lock();
        state.recalls.insert(number, (inode, growth));
        state.token(inode) != Token::Asked
    }

    /// Whether a fault waits for the file's token, with its page locked.
    pub(crate) fn is_asked(&self, inode: InodeId) -> bool {
        self.lock().token(inode) == Token::Asked
    }

    pub(crate) fn end_recall(&self, number: u64) {
        self.lock().recalls.remove(&number);
    }
}

/// Reads, and does so again while the server is still doing a write that it took before this node had the token.
pub(crate) fn read_after_writes<T>(read: impl Fn() -> Result<T, i32>) -> Result<T, i32> {
    for _ in 0..MAX_CONFLICTS {
        match read() {
            Err(TOKEN_CONFLICT) => std::thread::sleep(SWEEP_PAUSE),
            result => return result,
        }
    }
    Err(libc::EIO)
}

impl Client {
    /// Writes, and does so again with the token if another node has that.
    pub(crate) fn write_with_token<T>(
        &self,
        inode: InodeId,
        write: impl Fn() -> Result<T, i32>,
    ) -> Result<T, i32> {
        for _ in 0..MAX_CONFLICTS {
            match write() {
                Err(TOKEN_CONFLICT) => {}
                result => return result,
            }
            let in_transit =
                |state: &mut State| matches!(state.token(inode), Token::Asked | Token::Returning);
            let state = self.mapped.changed.wait_while(self.mapped.lock(), in_transit).unwrap();
            if state.token(inode) == Token::Away {
                let written = self.take_token(state, inode, write);
                // The sweep also drops the pages whose recall was confirmed during the wait.
                self.give_token_up(inode);
                return written;
            }
        }
        Err(libc::EIO)
    }

    /// Pages of this file need the token until the open file is released.
    pub(crate) fn count_as_mapped(&self, inode: InodeId, handle: Handle) {
        self.mapped.lock().files.entry(inode).or_default().handles.insert(handle);
    }

    /// Reads pages for the kernel by `read`, under the token if the file is mapped here. `mapping`: they are for a
    /// mapping of this open file, which can write.
    ///
    /// # Errors
    /// errno, positive: that of `read`, or why there is no token.
    pub(crate) fn fill_pages<T>(
        &self,
        inode: InodeId,
        mapping: Option<Handle>,
        read: impl FnOnce() -> Result<T, i32>,
    ) -> Result<T, i32> {
        let (mapped, began) = (&self.mapped, Instant::now());
        let mut state = mapped.lock();
        if let Some(handle) = mapping {
            state.files.entry(inode).or_default().handles.insert(handle);
        }
        while let Some(file) = state.files.get_mut(&inode).filter(|it| !it.handles.is_empty()) {
            state = match file.token {
                Token::Here(_) => break,
                Token::Away => return self.take_token(state, inode, read),
                Token::Asked | Token::Returning => mapped.changed.wait(state).unwrap(),
                Token::Leaving { sweep, .. } if sweep > MAX_SWEEPS => return Err(libc::EIO),
                Token::Leaving { sweep, .. } => {
                    let Some(pause) = (SWEEP_PAUSE * sweep).checked_sub(began.elapsed()) else {
                        file.token = Token::Leaving { sweep, spoilt: true };
                        break;
                    };
                    mapped.changed.wait_timeout(state, pause).unwrap().0
                }
            };
        }
        drop(state);
        read()
    }

    fn take_token<T>(
        &self,
        mut state: MutexGuard<'_, State>,
        inode: InodeId,
        read: impl FnOnce() -> Result<T, i32>,
    ) -> Result<T, i32> {
        self.mapped.set(&mut state, inode, Token::Asked);
        let blocked: Vec<_> = state.recalls.extract_if(|_, (of, _)| *of == inode).collect();
        drop(state);
        for (notice, (_, growth)) in blocked {
            self.invalidators().iter().for_each(|kernel| kernel.attributes(inode));
            growth.into_iter().for_each(|growth| self.lengthen(growth));
            self.tell(&Operation::RecallDone { notice });
        }
        // What is written back must reach the server before the token does.
        self.end_gathering_of(inode);
        if let Err(errno) = self.perform(OWN, Operation::TakeToken { inode }) {
            self.return_token(inode);
            return Err(errno);
        }
        self.mapped.set(&mut self.mapped.lock(), inode, Token::Here(None));
        let asked = Instant::now();
        let pages = read();
        let stay = (asked.elapsed() * PAGES_PER_STAY).clamp(STAY[0], STAY[1]);
        self.mapped.set(&mut self.mapped.lock(), inode, Token::Here(Some(Instant::now() + stay)));
        pages
    }

    /// An open file is released: with the last one that was mapped the token goes.
    pub(crate) fn unmapped(&self, inode: InodeId, handle: Handle) {
        let mut state = self.mapped.lock();
        let Some(file) = state.files.get_mut(&inode) else { return };
        if file.handles.remove(&handle) && file.handles.is_empty() {
            let token = file.token;
            self.mapped.set(&mut state, inode, token);
            drop(state);
            self.give_token_up(inode);
        }
    }

    /// Sweeps and returns the token, on a thread of its own.
    pub(crate) fn give_token_up(&self, inode: InodeId) {
        if !self.in_background(move |client| client.sweep(inode)) {
            log::error!("no thread to give up the pages of {inode:?}: other nodes wait for them");
        }
    }

    fn sweep(&self, inode: InodeId) {
        let mapped = &self.mapped;
        let mut state = mapped.lock();
        loop {
            state = match state.token(inode) {
                // The wish for it has overtaken the token.
                Token::Asked | Token::Here(None) => mapped.changed.wait(state).unwrap(),
                Token::Here(Some(until)) => match until.checked_duration_since(Instant::now()) {
                    Some(rest) => mapped.changed.wait_timeout(state, rest).unwrap().0,
                    None => break,
                },
                Token::Away | Token::Leaving { .. } | Token::Returning => return,
            };
        }
        for sweep in 1..=MAX_SWEEPS + 1 {
            let clean = Token::Leaving { sweep, spoilt: false };
            mapped.set(&mut state, inode, clean);
            drop(state);
            self.invalidators().iter().for_each(|kernel| kernel.content(inode));
            state = mapped.lock();
            if state.token(inode) == clean {
                break;
            }
        }
        mapped.set(&mut state, inode, Token::Returning);
        let is_mapped = state.files.get(&inode).is_some_and(|file| !file.handles.is_empty());
        drop(state);
        self.return_token(inode);
        if is_mapped {
            self.invalidators().iter().for_each(|kernel| kernel.pages_taken());
        }
    }

    fn return_token(&self, inode: InodeId) {
        self.tell(&Operation::ReturnToken { inode });
        self.mapped.set(&mut self.mapped.lock(), inode, Token::Away);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClientOptions, FsTransport, Invalidator, TransportError};
    use dvs_fs::messages::{ClientId, Entry, Lease, Outcome, Reply, Request};
    use std::sync::{Arc, OnceLock, Weak};

    const FILE: InodeId = InodeId { number: 7, generation: 0 };

    /// A server that grants all, and a kernel whose programs touch the file during every sweep.
    #[derive(Default)]
    struct Restless {
        client: OnceLock<Weak<Client>>,
        asked: Mutex<Vec<Operation>>,
        /// What came of the fault in each sweep.
        faults: Mutex<Vec<Result<(), i32>>>,
    }

    impl FsTransport for Restless {
        fn call(&self, request: Request) -> Result<Reply, TransportError> {
            if let Operation::Hello { .. } = request.operation {
                let (name_lease, attributes_lease) = (Lease::NONE, Lease::NONE);
                let root =
                    Entry { attributes: None, name_lease, in_kernel: false, attributes_lease };
                let welcome = Outcome::Welcome { root, server_incarnation: 1 };
                return Ok(Reply::new(request.sequence, Ok(welcome)));
            }
            self.asked.lock().unwrap().push(request.operation);
            Ok(Reply::new(request.sequence, Ok(Outcome::Done)))
        }

        fn post(&self, _: Request) {}
    }

    impl Invalidator for Restless {
        fn attributes(&self, _: InodeId) {}

        fn name(&self, _: InodeId, _: &[u8]) {}

        fn content(&self, inode: InodeId) {
            let client = self.client.get().and_then(Weak::upgrade).unwrap();
            let mut faults = self.faults.lock().unwrap();
            let sweep = faults.len() as u32 + 1;
            if (3..MAX_SWEEPS).contains(&sweep) {
                // What a fault does, without its pause: these would add up to 20 s.
                let spoilt = Token::Leaving { sweep, spoilt: true };
                client.mapped.set(&mut client.mapped.lock(), inode, spoilt);
                faults.push(Ok(()));
            } else {
                faults.push(client.fill_pages(inode, None, || Ok(())));
            }
        }
    }

    #[test]
    fn faults_that_spoil_every_sweep_fail_in_the_end_and_the_token_goes() {
        let (other, id) = (Arc::<Restless>::default(), ClientId { node: 1, incarnation: 1 });
        let client =
            Client::connect(Arc::clone(&other) as _, id, ClientOptions::default()).unwrap();
        other.client.set(Arc::downgrade(&client)).unwrap();
        client.add_invalidator(Arc::clone(&other) as _);
        client.fill_pages(FILE, Some(Handle(1)), || Ok(())).unwrap();
        client.sweep(FILE);
        let expected = [vec![Ok(()); MAX_SWEEPS as usize], vec![Err(libc::EIO)]].concat();
        assert_eq!(*other.faults.lock().unwrap(), expected);
        let [take, give] =
            [Operation::TakeToken { inode: FILE }, Operation::ReturnToken { inode: FILE }];
        assert_eq!(client.fill_pages(FILE, None, || Ok(())), Ok(()));
        assert_eq!(*other.asked.lock().unwrap(), [take.clone(), give, take]);
    }
}
