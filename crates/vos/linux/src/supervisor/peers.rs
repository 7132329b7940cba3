//! What other nodes ask and tell.

use super::Personality;
use super::bodies::{Answered, TakenSignal};
use super::own_signals::Part;
use crate::core::away::{self, Key};
use crate::core::home;
use crate::messages::{Answer, Note, Prepare, Request, decode, encode};
use crate::ports::PeerError;
use dvs_carry::Carried;
use dvs_container::view::Seen;
use dvs_sys::ghost::Order;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Longest request that is served by the thread that brings it.
const MAX_AT_ONCE: usize = 64 << 10;

/// Most nodes that are asked one question at the same time.
const MAX_ASKED: usize = 32;

/// Gives the answer to a request, once; an empty one if it could not be understood.
pub type Reply = Box<dyn FnOnce(Vec<u8>) + Send>;

fn encoded(answer: &Answer) -> Vec<u8> {
    encode(answer).unwrap_or_default()
}

/// Their stand-ins are made by the launcher, which may wait for the thread that brings requests.
fn has_sockets(prepare: &Prepare) -> bool {
    prepare.descriptors.iter().any(|one| matches!(one.what, Carried::Socket { .. }))
}

impl Personality {
    /// A request of another node's personality. Never waits: the answer comes from another thread.
    pub fn handle_call(self: &Arc<Self>, from: u16, bytes: &[u8], reply: Reply) {
        let Ok(request) = decode::<Request>(bytes) else {
            reply(Vec::new());
            return;
        };
        let request = match request {
            // Waits for nothing, and a change of threads costs as much as the rest of it.
            Request::Prepare(prepare)
                if bytes.len() <= MAX_AT_ONCE
                    && !has_sockets(&prepare)
                    && (self.listener.second().is_some()
                        || !super::seeks::shares_offset(&prepare.descriptors)) =>
            {
                self.prepare(from, *prepare, Box::new(move |answer| reply(encoded(&answer))));
                return;
            }
            Request::Restore(number, step) => {
                let answered = Box::new(move |result| reply(encoded(&Answer::Restore(result))));
                return self.restore_step(from, number, *step, answered);
            }
            request => request,
        };
        let personality = Arc::clone(self);
        // Dropped unanswered when there is no room: the one who asked has a deadline, and its program
        // runs at home.
        let _ = self.pool.run(move || {
            let answered: Answered = Box::new(move |answer| reply(encoded(&answer)));
            match request {
                Request::Prepare(prepare) => personality.prepare(from, *prepare, answered),
                request => answered(personality.answer(from, request)),
            }
        });
    }

    fn answer(self: &Arc<Self>, from: u16, request: Request) -> Answer {
        match request {
            // Taken care of by the caller.
            Request::Prepare(_) | Request::Restore(..) => Answer::NotPrepared,
            Request::SkipPids(pids) => Answer::Done(self.skip_pids(&pids)),
            Request::Migrate(request) => Answer::Migration(self.migrate(request)),
            Request::DelayConnects(transfer, is_active) => {
                self.migrations.connect_delays.set((from, transfer), is_active);
                Answer::Done(0)
            }
            Request::Enqueue { pid, number, backlog } => {
                Answer::Done(self.enqueue(from, (pid, number), backlog))
            }
            Request::ReturnQueues(transfer) => self.return_queues(from, transfer),
            Request::BeginTrial(pid) => {
                Answer::Done(if self.accept_trial(from, pid) { 0 } else { libc::ENOSYS })
            }
            Request::MayPlaceDescendants(placement) => {
                Answer::Done(if self.can_retry(placement) { libc::EBUSY } else { 0 })
            }
            Request::SignalAdopted { group, signal, sender } => {
                Answer::Done(self.signal_adopted(group, signal, sender))
            }
            Request::Roots => Answer::Roots(self.roots()),
            Request::Sample { memory_limit } => Answer::Sample(self.sample(memory_limit)),
            Request::Identity { pid } => Answer::Identity(self.identity_of(pid)),
            Request::SetGroup { pid, group } => self.for_owner(from, pid, Order::SetGroup(group)),
            Request::NewSession { pid } => {
                self.home_event(home::Event::Unrepeatable { pid });
                self.for_owner(from, pid, Order::NewSession)
            }
            Request::DeathSignal { pid, signal } => {
                self.for_owner(from, pid, Order::DeathSignal(signal))
            }
            Request::SetFor { pid, setting, setter } => {
                Answer::Done(self.set_for(pid, setting, setter))
            }
            Request::OffersSockets => {
                self.offers.lock().unwrap().begins(from);
                Answer::Done(0)
            }
            Request::Moved { directory, parent, name } => {
                self.follow_directory(directory, parent, name.0);
                Answer::Done(0)
            }
            Request::HasMembers(placement) => {
                Answer::Done(if self.has_members(Key { home: from, placement }) {
                    0
                } else {
                    libc::ESRCH
                })
            }
            Request::Background { placement, signal } => {
                let is_its = self.runs_on(placement, from);
                Answer::Foreground(is_its.then(|| self.background(placement, signal)).flatten())
            }
            Request::HasShell(placement) => {
                let process = self.ghosts.lock().unwrap().of(placement).map(|ghost| ghost.process);
                Answer::Done(if process.is_some_and(|it| self.has_shell(it)) {
                    0
                } else {
                    libc::EIO
                })
            }
            Request::SignalAll { signal, sender } => {
                Answer::Done(self.signal_all_for(from, signal, sender))
            }
            Request::Clear(lost) => {
                self.wait_until_clear(lost);
                Answer::Done(0)
            }
            Request::Runs { file } => {
                Answer::Done(if self.runs_here(file) { libc::ETXTBSY } else { 0 })
            }
            Request::IsAttached(key) => {
                Answer::Done(if self.is_attached(key) == Some(false) { 0 } else { libc::EBUSY })
            }
            Request::Flush => Answer::Done(self.flush_files().err().unwrap_or(0)),
            Request::Processes => Answer::Seen(self.own_processes().map(Seen::Numbers)),
            Request::Sockets(table) => Answer::Seen(self.sockets_for_others(table)),
            Request::HasName { kind, name } => Answer::Done(self.has_name(kind, name.0)),
            Request::Look(look, manner) => self.answer_look(&look, manner),
            Request::NiceOf { pid } => Answer::Nice(self.nice_of(pid)),
            Request::Set { pid, setting, setter } => {
                Answer::Done(self.set(from, pid, setting, setter))
            }
            Request::Signal { target, signal, sender } => {
                Answer::Done(self.signal_request(target, signal, sender))
            }
        }
    }

    /// The other nodes of the DC.
    pub(crate) fn other_nodes(&self) -> Vec<u16> {
        self.placement.lock().unwrap().nodes().filter(|node| *node != self.config.node).collect()
    }

    /// Asks several nodes side by side, so that the slowest is waited for, and not the sum.
    pub(crate) fn ask_each(
        &self,
        nodes: &[u16],
        request: &Request,
        deadline: Duration,
    ) -> Vec<(u16, Result<Answer, PeerError>)> {
        let (bytes, waiting) = (encode(request).unwrap_or_default(), Mutex::new(nodes.iter()));
        let answers = Mutex::new(Vec::new());
        let next = || waiting.lock().unwrap().next().copied();
        let ask = || {
            while let Some(node) = next() {
                let answer = self.ask(node, bytes.clone(), deadline);
                answers.lock().unwrap().push((node, answer));
            }
        };
        std::thread::scope(|scope| {
            for _ in 1..nodes.len().min(MAX_ASKED) {
                // Without another thread this one does more.
                let _ = std::thread::Builder::new().spawn_scoped(scope, ask);
            }
            ask();
        });
        answers.into_inner().unwrap()
    }

    /// Only the node on which its program runs may order a ghost about.
    fn for_owner(&self, from: u16, pid: u32, order: Order) -> Answer {
        let node = self.home.lock().unwrap().ghost(pid).map(|(node, _)| node);
        Answer::Done(if node == Some(from) { self.order_group(pid, order) } else { libc::ESRCH })
    }

    /// News from another node's personality, in the order in which it was posted. Waits only to stop a group: see
    /// `let_catch_up`.
    pub fn handle_post(self: &Arc<Self>, from: u16, bytes: &[u8]) {
        let Ok(note) = decode::<Note>(bytes) else { return };
        let key = move |placement| Key { home: from, placement };
        match note {
            Note::Release(placement) => self.away_event(away::Event::Release(key(placement))),
            Note::Abort(placement) => self.abort_body(key(placement)),
            Note::Acknowledge(placement) => {
                self.away_event(away::Event::Acknowledged(key(placement)));
            }
            Note::Signal { placement, signal, sender, terminal, order, confirm, direct } => {
                if (1..=64).contains(&signal) {
                    let taken = TakenSignal { signal, sender, terminal, order, confirm, direct };
                    self.deliver(key(placement), taken);
                    self.note_return(key(placement), Part::Body, signal);
                }
            }
            Note::StopAsked { placement, signal, sender, order, stops, from_keyboard } => {
                let stop = (1..=64).contains(&signal)
                    && self.stop_asked(
                        key(placement),
                        signal,
                        sender,
                        order,
                        (stops, from_keyboard),
                    );
                self.post(from, &Note::StopAnswer { placement, stop });
                if !stops {
                    // To an orphaned group nothing else is sent.
                    self.note_return(key(placement), Part::Forks, signal);
                }
                self.note_return(key(placement), Part::Body, signal);
            }
            Note::GroupSignal { placement, signal, sender, whole } => {
                if (1..=64).contains(&signal) {
                    self.deliver_to_group(key(placement), signal, sender, whole);
                    self.note_return(key(placement), Part::Forks, signal);
                    if whole {
                        self.note_return(key(placement), Part::Body, signal);
                    }
                }
            }
            Note::InBackground(placement) => {
                let personality = Arc::clone(self);
                // Without room it is done when the note comes again.
                let _ = self.pool.run(move || personality.stop_reader(key(placement)));
            }
            Note::Query(placement) => self.home_event(home::Event::Query { from, placement }),
            Note::Emptied(placement) => self.branches.lock().unwrap().ends(placement, from),
            Note::Ended { placement, status, usage, left } => {
                if !left {
                    self.branches.lock().unwrap().ends(placement, from);
                }
                if self.runs_on(placement, from) {
                    self.account(placement, usage);
                }
                if !self.holds.lock().unwrap().postpones(placement, from, status) {
                    self.home_event(home::Event::Ended { from, placement, status });
                }
            }
            Note::Stopped { placement, signal, order } => {
                if self.runs_on(placement, from) {
                    self.mirror(placement, signal, order);
                }
            }
            Note::Continued { placement, order } => {
                if self.runs_on(placement, from) {
                    self.mirror(placement, libc::SIGCONT, order);
                }
            }
            Note::Delivered { placement, signal, direct: true } => {
                self.awaited.delivered((from, placement, signal));
            }
            Note::Delivered { placement, signal, direct: false } => {
                if self.runs_on(placement, from) {
                    self.release_streams(|holds| holds.delivered(placement, signal));
                }
            }
            Note::AbortTransfer(number) => self.migrations.abort_transfer(from, number),
            Note::Relocated { pids, ended } => self.migrations.relocate(&pids, from, ended),
            Note::Shares(thing) => self.shared_elsewhere(from, thing),
            Note::SegmentArrived(source, thing) => {
                self.sharing.lock().unwrap().moves((source, from), thing);
            }
            Note::SharesNoMore => self.sharing.lock().unwrap().ends(from),
            Note::SharesOnlyOwn => _ = self.sharing.lock().unwrap().ends_but_own(from),
            Note::StopAnswer { placement, stop } => {
                if self.runs_on(placement, from) {
                    self.stop_answer(placement, stop);
                }
            }
        }
    }

    /// Whether a program of ours runs on the node that speaks of it.
    fn runs_on(&self, placement: crate::core::Placement, node: u16) -> bool {
        let home = self.home.lock().unwrap();
        home.pid(placement).and_then(|pid| home.ghost(pid)) == Some((node, placement))
    }
}
