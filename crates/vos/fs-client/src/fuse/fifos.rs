//! FIFOs in the mount: see [`crate::fifo`].

use super::convert;
use super::serve::{Answer, Served, Session};
use crate::attach::{NAME_LIFE, RemoteDescription};
use crate::hooks::Opening;
use dvs_fs::messages::{Attributes, InodeId};
use dvs_sys::fuse::reply::{Body, Entry};
use dvs_sys::fuse::{Device, Header};
use std::collections::HashMap;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Pauses between looks at what tells nobody: the first, and the longest.
const PAUSES: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(64));

fn pauses() -> impl Iterator<Item = Duration> {
    std::iter::successors(Some(PAUSES.0), |pause| Some(PAUSES.1.min(2 * *pause)))
}

/// A stream that a thread is to open instead of a FIFO.
struct Loan {
    fifo: InodeId,
    opening: Opening,
    stream: Arc<dyn RemoteDescription>,
    /// Under which the thread has found it.
    node: Option<u64>,
}

/// The loans of a mount, by thread. Each has a waiter, so there are no more of them than of these.
#[derive(Default)]
pub(super) struct Loans(Mutex<HashMap<u32, Loan>>);

impl Loans {
    /// The FIFO that the caller has found a loan for, and whose rights count.
    pub(super) fn fifo(&self, h: &Header) -> Option<InodeId> {
        let loans = self.0.lock().unwrap();
        loans.get(&h.pid).filter(|loan| loan.node == Some(h.node)).map(|loan| loan.fifo)
    }

    /// The stream that this thread has found under a node.
    pub(super) fn found(&self, h: &Header) -> Option<Arc<dyn RemoteDescription>> {
        let loans = self.0.lock().unwrap();
        let loan = loans.get(&h.pid).filter(|loan| loan.node == Some(h.node))?;
        Some(Arc::clone(&loan.stream))
    }

    /// Whether the call has begun anew without a lookup, as it does through `/proc/PID/fd`.
    fn was_not_found(&self, thread: u32, opening: &Opening) -> bool {
        self.0
            .lock()
            .unwrap()
            .get(&thread)
            .is_some_and(|loan| loan.node.is_none() && loan.opening == *opening)
    }

    fn has(&self, thread: u32, stream: &Arc<dyn RemoteDescription>) -> bool {
        self.0.lock().unwrap().get(&thread).is_some_and(|loan| Arc::ptr_eq(&loan.stream, stream))
    }

    fn remove(&self, thread: u32, stream: &Arc<dyn RemoteDescription>) {
        let mut loans = self.0.lock().unwrap();
        if loans.get(&thread).is_some_and(|loan| Arc::ptr_eq(&loan.stream, stream)) {
            loans.remove(&thread);
        }
    }
}

/// Whether a mode is a FIFO's.
pub(super) fn is_fifo(mode: u32) -> bool {
    mode & libc::S_IFMT == libc::S_IFIFO
}

impl Session {
    /// Whether the caller looks a FIFO up to open it for writing alone.
    pub(super) fn wants_writers_end(&self, h: &Header, attributes: &Attributes) -> bool {
        is_fifo(attributes.mode)
            && self.hooks.bridges_fifos()
            && self.hooks.opening(h.pid).is_some_and(|opening| opening.only_writes())
    }

    /// What the caller is opening, if this is a FIFO and the end of it that is concerned.
    pub(super) fn fifo_opened(
        &self,
        h: &Header,
        attributes: &Attributes,
        writers: bool,
    ) -> Option<Opening> {
        if h.pid == 0 || !is_fifo(attributes.mode) || !self.hooks.bridges_fifos() {
            return None;
        }
        self.hooks.opening(h.pid).filter(|opening| opening.only_writes() == writers)
    }

    /// Answers the attributes that are asked for before an open when that may go on.
    pub(super) fn before_fifo_opens(
        self: &Arc<Self>,
        device: &Arc<Device>,
        h: &Header,
        opening: Opening,
        attributes: Attributes,
    ) -> Served {
        let (session, thread) = (Arc::clone(self), h.pid);
        self.later(device, h, libc::EAGAIN, move || {
            if session.loans.was_not_found(thread, &opening) {
                session.hooks.fifo_unreachable(&opening);
                return Err(libc::EXDEV);
            }
            session.hooks.changing(thread);
            if let Some(stream) = session.hooks.fifo_opening(&attributes, &opening)? {
                let loan = Loan { fifo: attributes.inode, opening, stream, node: None };
                return Err(if session.offer(thread, loan) { libc::ESTALE } else { libc::ENFILE });
            }
            let mut body = Body::new();
            body.attr_out(Duration::ZERO, &convert::attr(&attributes));
            Ok(body.bytes().to_vec())
        })
    }

    /// Keeps a loan for a thread as long as that is in its call: it may be killed, or lack the permission, and the
    /// FIFO must not keep a reader then. False: there is no room for it.
    fn offer(self: &Arc<Self>, thread: u32, loan: Loan) -> bool {
        let (opening, stream) = (loan.opening.clone(), Arc::downgrade(&loan.stream));
        self.loans.0.lock().unwrap().insert(thread, loan);
        let (session, end) = (Arc::clone(self), Instant::now() + NAME_LIFE);
        let watched = self.waiters.run(move || {
            for pause in pauses() {
                std::thread::sleep(pause);
                let Some(stream) = stream.upgrade().filter(|it| session.loans.has(thread, it))
                else {
                    return;
                };
                if Instant::now() > end || !session.hooks.is_going_on(&opening) {
                    session.loans.remove(thread, &stream);
                }
            }
        });
        if watched.is_err() {
            self.loans.0.lock().unwrap().remove(&thread);
        }
        watched.is_ok()
    }

    /// The entry of what was borrowed for the caller, if it looks that FIFO up.
    pub(super) fn borrowed_entry(&self, h: &Header, fifo: InodeId) -> Option<Entry> {
        if !self.loans.0.lock().unwrap().contains_key(&h.pid) {
            return None;
        }
        let opening = self.hooks.opening(h.pid)?;
        let mut loans = self.loans.0.lock().unwrap();
        let loan = loans.get_mut(&h.pid).filter(|it| it.fifo == fifo && it.opening == opening)?;
        let attr = convert::attr(&loan.stream.attributes().ok()?);
        let node = self.nodes.lock().unwrap().enter_attached(None);
        loan.node = Some(node);
        Some(Entry { node, attr, ..Entry::default() })
    }

    /// OPEN of what was borrowed; it waits for a writer as that of a FIFO does.
    pub(super) fn open_borrowed(
        self: &Arc<Self>,
        device: &Arc<Device>,
        h: &Header,
        stream: Arc<dyn RemoteDescription>,
        flags: u32,
    ) -> Served {
        self.loans.remove(h.pid, &stream);
        let (session, unique, node) = (Arc::clone(self), h.unique, h.node);
        self.later(device, h, libc::ENFILE, move || {
            if flags.cast_signed() & (libc::O_ACCMODE | libc::O_NONBLOCK) == libc::O_RDONLY {
                session.wait_for_writer(unique, &*stream)?;
            }
            let mut body = Body::new();
            session.opened_attached(session.attached.add_stream(stream, flags, node), &mut body)?;
            Ok(body.bytes().to_vec())
        })
    }

    /// A kernel tells nobody that a writer has come, so the lender is asked again and again.
    fn wait_for_writer(&self, unique: u64, stream: &dyn RemoteDescription) -> Result<(), i32> {
        let (interrupt, interrupted) = channel();
        let cancel = Arc::new(move || {
            let _ = interrupt.send(());
        });
        if !self.interrupts.wait(unique, cancel) {
            return Err(libc::EINTR);
        }
        for pause in pauses() {
            if stream.has_met_writer()? {
                break;
            }
            if interrupted.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
                return Err(libc::EINTR);
            }
        }
        Ok(())
    }

    /// LOOKUP of a name that was given to the bridge.
    pub(super) fn lookup_fifo(&self, h: &Header, name: &[u8], body: &mut Body) -> Served {
        let (fifo, writers) = self.client.take_fifo(name).ok_or(libc::ENOENT)?;
        let attributes = self.client.attributes(convert::credentials(h), fifo)?.0;
        let node = {
            let mut nodes = self.nodes.lock().unwrap();
            let place = super::nodes::Place::Elsewhere;
            if writers { nodes.enter_writers(fifo, false) } else { nodes.enter(fifo, place, false) }
        };
        let node = node.ok_or(libc::ENOENT)?;
        self.spend_fifo_name(name);
        body.entry(&Entry { node, attr: convert::attr(&attributes), ..Entry::default() });
        Ok(Answer::Body)
    }
}
