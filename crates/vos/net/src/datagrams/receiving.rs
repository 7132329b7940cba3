//! From other nodes to the sockets of this one.

use super::messages::{Letter, Note, Parcel};
use super::{Datagrams, Origin, Slot, StandIn, State};
use dvs_sys::datagram;
use dvs_sys::descriptor::{SocketKind, socket_pair};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

/// A name exists a moment before its socket has it: for so long a refusal is not believed.
const BINDING: Duration = Duration::from_secs(2);
/// Between two tries meanwhile.
const SOON: Duration = Duration::from_millis(1);
/// Between two tries where nobody says when there is room.
const LATER: Duration = Duration::from_millis(20);

/// A letter that waits.
pub(super) struct Waiting {
    letter: Letter,
    /// Its descriptors, once they are made.
    made: Option<Vec<OwnedFd>>,
    /// Its sender's node knows that it waits.
    told: bool,
}

impl Waiting {
    /// What its descriptors would have become.
    pub(super) fn unmade(self) -> Option<Parcel> {
        self.letter.descriptors.filter(|_| self.made.is_none())
    }
}

/// How a delivery went.
enum Delivered {
    Yes,
    /// The receiver's queue is full.
    Full,
    /// The receiver may not have its name yet, or descriptors are short.
    NotYet,
}

impl State {
    /// It is time to try a socket again.
    pub(super) fn try_again(&mut self, number: u64) {
        if let Some(own) = self.own.get_mut(&number) {
            own.again = None;
            self.waiting.insert(number);
        }
    }
}

impl Datagrams {
    /// A letter to a socket here.
    pub(super) fn receive(&self, from: u16, number: u64, letter: Letter) {
        let mut state = self.state();
        let Some(own) = state.own.get_mut(&number) else {
            drop(state);
            // Its end is being told.
            if let Some(parcel) = letter.descriptors {
                self.post(from, &Note::Returned(parcel));
            }
            return;
        };
        let waiting = Waiting { letter, made: None, told: false };
        if own.incoming.push(from, waiting).is_err() {
            log::error!("node {from}: it sends more datagrams than it may");
            return;
        }
        if own.again.is_none() {
            state.waiting.insert(number);
        }
    }

    /// How long nothing has to be tried again.
    pub(super) fn next_try(&self) -> Option<Duration> {
        let state = self.state();
        let next = state.own.values().filter_map(|own| own.again).min()?;
        Some(next.saturating_duration_since(Instant::now()))
    }

    /// Delivers what can be.
    pub(super) fn deliver_waiting(&self) {
        let waiting = {
            let mut state = self.state();
            let now = Instant::now();
            let due = state.own.iter().filter(|(_, own)| own.again.is_some_and(|at| at <= now));
            let due: Vec<u64> = due.map(|(number, _)| *number).collect();
            due.into_iter().for_each(|number| state.try_again(number));
            std::mem::take(&mut state.waiting)
        };
        for number in waiting {
            while self.deliver_next(number) {}
        }
    }

    /// Delivers the next letter to a socket; false: there is none, or it waits.
    fn deliver_next(&self, number: u64) -> bool {
        let (from, mut waiting, door, early, inode) = {
            let mut state = self.state();
            let Some(own) = state.own.get_mut(&number) else { return false };
            let Some((from, waiting)) = own.incoming.pop() else { return false };
            let early = !own.reached && own.since.elapsed() < BINDING;
            (from, waiting, (own.door.clone(), own.hidden), early, own.inode)
        };
        self.create_descriptors(from, &mut waiting, inode);
        match self.deliver_one(from, &waiting, (&door.0, door.1), early) {
            Delivered::Yes => {
                if let Some(own) = self.state().own.get_mut(&number) {
                    own.reached = true;
                }
                self.post(from, &Note::Taken(number));
                true
            }
            Delivered::NotYet => {
                if let Some(own) = self.state().own.get_mut(&number) {
                    own.incoming.put_back(from, waiting);
                    own.again = Some(Instant::now() + SOON);
                }
                false
            }
            Delivered::Full => {
                if !std::mem::replace(&mut waiting.told, true) {
                    self.post(from, &Note::Full(number));
                }
                if let Some(own) = self.state().own.get_mut(&number) {
                    own.reached = true;
                    own.incoming.put_back(from, waiting);
                }
                self.wait_for_room(number, (&door.0, door.1));
                false
            }
        }
    }

    /// Creates a letter's descriptors once. `receiver` is the inode of its socket.
    fn create_descriptors(&self, from: u16, waiting: &mut Waiting, receiver: u64) {
        let Waiting { letter, made, .. } = waiting;
        if let (Some(parcel), None) = (&letter.descriptors, &made) {
            match self.doors.unpack(from, &parcel.0) {
                Ok(descriptors) => *made = Some(descriptors),
                Err(errno) => {
                    log::warn!("descriptors of a datagram from node {from}: errno {errno}");
                    self.post(from, &Note::Returned(parcel.clone()));
                    // Linux also delivers the bytes when the receiver has no free descriptor.
                    *made = Some(Vec::new());
                    self.doors.descriptors_dropped(receiver, errno);
                }
            }
        }
    }

    fn deliver_one(
        &self,
        from: u16,
        waiting: &Waiting,
        door: (&[u8], bool),
        early: bool,
    ) -> Delivered {
        let Waiting { letter, made, .. } = waiting;
        let descriptors: Vec<_> = made.iter().flatten().map(AsFd::as_fd).collect();
        let say = |by: Origin<'_>| {
            let message = socket_pair(SocketKind::Datagram).and_then(|(write, read)| {
                datagram::make_room(&write)?;
                datagram::send(&write, None, &letter.bytes, &descriptors, None)?;
                Ok(read)
            });
            let message = message.map_err(|error| error.errno)?;
            self.ground.say(message.as_fd(), by, door, letter.who)
        };
        let mut said = None;
        for by in self.bearers(from, &letter.name) {
            let socket = by.socket.lock().unwrap_or_else(PoisonError::into_inner);
            said = socket.as_ref().map(|socket| say(Origin::Socket(socket.as_fd()))).or(said);
            // Connected to another one that was bound by the same name, in another folder.
            if said != Some(Err(libc::EPERM)) {
                break;
            }
        }
        // That socket may have been closed since; the name is seen all the same.
        let said = said.unwrap_or_else(|| say(Origin::Name(&letter.name)));
        match said {
            Ok(()) => Delivered::Yes,
            Err(libc::EAGAIN) => Delivered::Full,
            Err(libc::EMFILE | libc::ENFILE) => Delivered::NotYet,
            Err(libc::ECONNREFUSED | libc::ENOENT) if early => Delivered::NotYet,
            Err(errno) => {
                // Natively its sender would have heard it.
                log::debug!("a datagram from node {from} was not delivered: errno {errno}");
                Delivered::Yes
            }
        }
    }

    /// The stand-ins that have the name of a sender.
    fn bearers(&self, from: u16, name: &[u8]) -> Vec<Arc<StandIn>> {
        let state = self.state();
        let there = state.stand_ins.iter().filter(|(id, it)| id.node == from && it.written == name);
        there.map(|(_, stand_in)| Arc::clone(stand_in)).collect()
    }

    /// Tries a socket again when it has room.
    fn wait_for_room(&self, number: u64, door: (&[u8], bool)) {
        let known = self.state().own.get(&number).is_some_and(|own| own.reach.is_some());
        let new = if known { None } else { self.ground.reach(door).ok() };
        let mut state = self.state();
        let slot = self.number();
        let State { own, slots, .. } = &mut *state;
        let Some(own) = own.get_mut(&number) else { return };
        let events = (libc::EPOLLOUT | libc::EPOLLET) as u32;
        let armed = match (&own.reach, new) {
            (Some((slot, socket)), _) => self.epoll.modify(socket, events, *slot).is_ok(),
            (None, Some(socket)) => {
                slots.insert(slot, Slot::Reach(number));
                let added = self.epoll.add(&socket, events, slot).is_ok();
                own.reach = Some((slot, socket));
                added
            }
            (None, None) => false,
        };
        if !armed {
            own.again = Some(Instant::now() + LATER);
        }
    }
}
