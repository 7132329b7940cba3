//! Descriptors that programs pass over a carried connection (`SCM_RIGHTS`).
//!
//! They belong to the first byte that they were sent with, and arrive with it. What they become on the
//! other node is the affair of [`super::Doors`]; here they wait in order. All that touches them may wait for a file
//! system, which may wait for whoever brings its messages; so one thread of their own does it for all
//! connections. What waits for it is bounded by the room of each connection ([`super::flow::DESCRIPTOR`]).

use super::flow::{MAX_DESCRIPTORS, MAX_RECORD, PIECE};
use super::messages::{Note, Other, Parcel, StreamId, decode, encode};
use super::sharing::Lender;
use super::{COPY_WINDOW, End, Opening, Sharing, State, Streams};
use dvs_sys::descriptor::{self, DONT_WAIT};
use dvs_sys::socket;
use std::collections::VecDeque;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// How long descriptors wait for [`super::Doors::is_ready`]; then they are made as well as can be.
const READY_LIMIT: Duration = Duration::from_secs(30);
/// It is asked again after a quarter of the time that they have waited, within these bounds.
const PAUSES: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(100));

/// What the thread is to do.
enum Job {
    /// Read a message that brings descriptors, and send it.
    Take(Arc<End>),
    /// Make those of the notes that came.
    Make(Arc<End>),
    /// Say why a program's connection ends.
    Explain(u32, &'static str),
    /// A closed file may wait for its file system.
    Close(Vec<OwnedFd>),
}

/// Descriptors that wait for their message to be taken.
struct Made {
    descriptors: Vec<OwnedFd>,
    jobs: Sender<Job>,
}

impl Drop for Made {
    fn drop(&mut self) {
        // Without the thread they are closed here.
        let _ = self.jobs.send(Job::Close(std::mem::take(&mut self.descriptors)));
    }
}

/// What one end has to do with descriptors.
#[derive(Default)]
pub(super) struct Passing {
    /// A thread handles the next message without the end's lock; nobody else reads meanwhile.
    pub(super) taking: bool,
    /// Those of the messages that wait here, in order; `None`: they are being made.
    waiting: VecDeque<Option<Made>>,
    /// The notes of the latter, and when they came.
    notes: VecDeque<(Vec<u8>, Instant)>,
}

impl Passing {
    pub(super) fn may_read(&self) -> bool {
        !self.taking
    }

    /// Closes the descriptors of the next message. False if they are still being made.
    pub(super) fn discard_next(&mut self) -> bool {
        self.waiting.front().is_some_and(Option::is_some) && self.waiting.pop_front().is_some()
    }
}

/// The thread, from the first descriptor on.
#[derive(Default)]
pub(super) struct Worker(Mutex<Option<Sender<Job>>>);

impl Worker {
    pub(super) fn stop(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }
}

impl Streams {
    fn passing(self: &Arc<Self>) -> Result<Sender<Job>, i32> {
        let mut worker = self.worker.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(jobs) = &*worker {
            return Ok(jobs.clone());
        }
        if self.stopped.load(Ordering::SeqCst) {
            return Err(libc::ESHUTDOWN);
        }
        let (jobs, list) = channel();
        let streams = Arc::clone(self);
        std::thread::Builder::new()
            .name("net-passing".into())
            .spawn(move || streams.work(&list))
            .map_err(|error| error.raw_os_error().unwrap_or(libc::EAGAIN))?;
        *worker = Some(jobs.clone());
        Ok(jobs)
    }

    fn work(self: &Arc<Self>, jobs: &Receiver<Job>) {
        self.doors.begin_passing();
        // Ends whose next descriptors are not ready, and when each is tried again.
        let mut later: Vec<(Instant, Arc<End>)> = Vec::new();
        let mut has_retried = false;
        loop {
            let due = later.iter().enumerate().min_by_key(|(_, (time, _))| *time);
            let left =
                due.map(|(at, (time, _))| (at, time.saturating_duration_since(Instant::now())));
            let job = match left {
                // In turns with other jobs, of which one may be what it waits for.
                Some((at, Duration::ZERO)) if !std::mem::replace(&mut has_retried, true) => {
                    Ok(Job::Make(later.swap_remove(at).1))
                }
                Some((_, left)) => {
                    has_retried = false;
                    jobs.recv_timeout(left)
                }
                None => jobs.recv().map_err(RecvTimeoutError::from),
            };
            match job {
                Ok(Job::Take(end)) => self.take(&end),
                Ok(Job::Make(end)) if later.iter().any(|(_, it)| Arc::ptr_eq(it, &end)) => {}
                Ok(Job::Make(end)) => later.extend(self.make_all(&end).map(|time| (time, end))),
                Ok(Job::Explain(program, why)) => self.doors.descriptors_refused(program, why),
                Ok(Job::Close(descriptors)) => drop(descriptors),
                Err(RecvTimeoutError::Timeout) if !self.stopped.load(Ordering::SeqCst) => {}
                Err(_) => return,
            }
        }
    }

    /// The next message of a socket brings descriptors.
    pub(super) fn take_later(
        self: &Arc<Self>,
        end: &Arc<End>,
        state: &mut State,
    ) -> Result<(), i32> {
        state.passing.taking = true;
        self.passing()?.send(Job::Take(Arc::clone(end))).map_err(|_| libc::ESHUTDOWN)
    }

    fn take(self: &Arc<Self>, end: &Arc<End>) {
        let state = end.state();
        let (room, is_shared) = (state.flow.room(), state.sharing.is_lender());
        drop(state);
        let (most, peek) = if is_shared { (COPY_WINDOW, libc::MSG_PEEK) } else { (PIECE, 0) };
        let mut buffer = vec![0; if end.records { MAX_RECORD } else { room.min(most) }];
        let socket = end.socket.as_fd();
        let taken = descriptor::receive(socket, &mut buffer, MAX_DESCRIPTORS, DONT_WAIT | peek);
        let taken = match taken {
            // Another holder has received the message.
            Ok(taken) if is_shared && taken.descriptors.is_empty() && !taken.truncated => {
                let mut state = end.state();
                state.passing.taking = false;
                return self.pump(end, state);
            }
            Ok(taken) => taken,
            Err(error) => {
                let mut state = end.state();
                state.passing.taking = false;
                return match error.errno {
                    // Somebody else who has the socket was quicker.
                    libc::EAGAIN | libc::ECONNRESET => self.pump(end, state),
                    errno => self.fail(end, state, errno),
                };
            }
        };
        let data = buffer.get(..taken.length).unwrap_or_default();
        let count = taken.descriptors.len();
        let content = if taken.truncated {
            Err("there are too many".to_owned())
        } else if is_shared {
            self.doors.pack_peeked(end.peer, taken.descriptors)
        } else {
            self.doors.pack(end.peer, taken.descriptors)
        };
        let content = match content {
            Ok(content) => content,
            Err(reason) => {
                self.doors.descriptors_refused(end.program, &reason);
                // After an end of file, the other node still delivers the earlier messages.
                self.post(end.peer, encode(end.id, Note::End));
                return self.fail(end, end.state(), libc::EOPNOTSUPP);
            }
        };
        self.synchronize();
        let mut state = end.state();
        if state.over {
            drop(state);
            return self.doors.returned(end.peer, &content);
        }
        state.flow.sent(data.len(), count);
        self.note_copied(end, &mut state, data);
        let parcel = Parcel { count: u16::try_from(count).unwrap_or(u16::MAX), content: &content };
        self.post(end.peer, encode(end.id, Note::Passing(parcel, data)));
        state.passing.taking = false;
        self.pump(end, state);
    }

    /// A message with descriptors has come; it waits until they are there.
    pub(super) fn hear_passing(
        self: &Arc<Self>,
        end: &Arc<End>,
        state: &mut State,
        (parcel, data): (Parcel<'_>, &[u8]),
        note: &[u8],
    ) -> Result<(), i32> {
        if parcel.count == 0 {
            return Err(libc::EPROTO);
        }
        let count = usize::from(parcel.count);
        state.flow.heard_with(data.to_vec(), count).map_err(|_| libc::EPROTO)?;
        state.passing.waiting.push_back(None);
        state.passing.notes.push_back((note.to_vec(), Instant::now()));
        self.passing()?.send(Job::Make(Arc::clone(end))).map_err(|_| libc::ESHUTDOWN)
    }

    /// Makes the descriptors that have come, in their order; when to go on, if some are not ready.
    fn make_all(self: &Arc<Self>, end: &Arc<End>) -> Option<Instant> {
        loop {
            let (note, since) = end.state().passing.notes.pop_front()?;
            let Some((_, Note::Passing(parcel, _))) = decode(&note) else { continue };
            let waited = since.elapsed();
            if waited < READY_LIMIT && !self.doors.is_ready(end.peer, parcel.content) {
                end.state().passing.notes.push_front((note, since));
                return Some(Instant::now() + (waited / 4).clamp(PAUSES.0, PAUSES.1));
            }
            self.make(end, parcel);
        }
    }

    fn make(self: &Arc<Self>, end: &Arc<End>, parcel: Parcel<'_>) {
        let made = self.doors.unpack(end.peer, parcel.content).and_then(|descriptors| {
            let right = descriptors.len() == usize::from(parcel.count);
            Ok((if right { Ok(descriptors) } else { Err(libc::EPROTO) }?, self.passing()?))
        });
        match made {
            Ok((descriptors, jobs)) => {
                let made = Made { descriptors, jobs };
                let mut state = end.state();
                let place = state.passing.waiting.iter_mut().find(|place| place.is_none());
                if let Some(place) = place {
                    *place = Some(made);
                }
                self.pump(end, state);
            }
            Err(errno) => {
                log::debug!("passed descriptors cannot be made here: errno {errno}");
                self.post(end.peer, encode(end.id, Note::Returned(parcel)));
                let state = end.state();
                if !state.over {
                    self.fail(end, state, errno);
                }
            }
        }
    }

    /// Has the program of an end hear why its connection ends.
    pub(super) fn explain(self: &Arc<Self>, end: &End, why: &'static str) {
        if let Ok(jobs) = self.passing() {
            let _ = jobs.send(Job::Explain(end.program, why));
        }
    }

    /// Writes what waits with its descriptors; `None`: they are still being made.
    pub(super) fn write_passing(
        &self,
        end: &End,
        state: &mut State,
    ) -> Option<dvs_sys::error::Result<usize>> {
        let made = state.passing.waiting.front()?.as_ref()?;
        let descriptors: Vec<_> = made.descriptors.iter().map(AsFd::as_fd).collect();
        let data = state.flow.next().unwrap_or_default();
        let sent = descriptor::send(end.socket.as_fd(), data, &descriptors, DONT_WAIT);
        let length = data.len();
        drop(descriptors);
        let sent = self.or_dropped(end, state, sent, length);
        if sent.is_ok() {
            state.passing.waiting.pop_front();
        }
        Some(sent)
    }

    /// Begins to carry the connection of a socket that a program here passes to one of another node, which
    /// then takes it with [`Streams::borrowed`]. `program`: whose it is, by its pid outside.
    ///
    /// # Errors
    /// errno.
    pub fn lend(self: &Arc<Self>, to: u16, socket: OwnedFd, program: u32) -> Result<StreamId, i32> {
        self.lend_as(to, (socket, program), Sharing::Exclusive)
    }

    /// As [`Streams::lend`], for a connection that other programs may hold too. The other node calls
    /// [`Opening::attach_stand_in`]. `is_queued`: see [`super::Doors::pack_peeked`].
    ///
    /// # Errors
    /// errno.
    pub fn lend_shared(
        self: &Arc<Self>,
        to: u16,
        socket: OwnedFd,
        is_queued: bool,
    ) -> Result<StreamId, i32> {
        if !self.monitor.is_enabled() {
            return self.lend(to, socket, 0);
        }
        let inode = dvs_sys::stat::fstat(&socket).map_err(|error| error.errno)?.inode;
        self.lend_as(to, (socket, 0), Sharing::Lender(Lender::new(inode, is_queued)))
    }

    fn lend_as(
        self: &Arc<Self>,
        to: u16,
        (socket, program): (OwnedFd, u32),
        sharing: Sharing,
    ) -> Result<StreamId, i32> {
        self.forget_unwanted(super::TAKE_LIMIT);
        // Whoever had it may have used that, and we look ahead, too.
        socket::forget_looks(&socket);
        let id = self.new_id();
        self.enter(id, to, (socket, program), State { sharing, ..State::default() })?;
        Ok(id)
    }

    /// What another node has lent. Dropped, it is given back.
    #[must_use]
    pub fn borrowed(self: &Arc<Self>, from: u16, id: StreamId) -> Opening {
        let streams = Arc::clone(self);
        Opening { streams, id, peer: from, other: Other::default(), outward: false, taken: false }
    }

    /// Of a connection that is carried here: whether its program may still write. If so, somebody has its socket,
    /// or that is on its way to somebody.
    #[must_use]
    pub fn may_be_written(&self, id: StreamId) -> Option<bool> {
        let end = self.table().by_id.get(&id).cloned()?;
        let events = dvs_sys::poll::one(&end.socket, libc::POLLRDHUP, Some(Duration::ZERO));
        Some(events.is_ok_and(|events| events == 0))
    }

    /// The other node could not take what was lent to it.
    pub fn returned(&self, by: u16, id: StreamId) {
        let end = self.table().by_id.get(&id).filter(|end| end.peer == by).cloned();
        if let Some(end) = end {
            end.state().over = true;
            self.remove(&end);
        }
    }
}
