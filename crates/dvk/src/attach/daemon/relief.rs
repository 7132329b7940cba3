//! The reader of a link takes a process's answer itself.
//!
//! A call between processes of two nodes passes each daemon twice, and each thread on its way costs a wake-up. So while
//! a connection brings one message at a time, all for one process, its reader waits a moment for what that sends next,
//! and passes it on. The process's own thread sleeps meanwhile, and does not know: it is the ring's word for "the
//! reader sleeps" that is cleared and set again, which takes no system call.

use super::{Intake, Process, forward};
use crate::attach::channel::Short;
use crate::attach::watch;
use crate::batch;
use crate::core::frame::{Frame, Kind};
use crate::ids::Place;
use crate::node::Shared;
use dvs_sys::ring::Patience;
use std::cell::Cell;
use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard, Weak};

thread_local! {
    /// The life to which this thread has last passed a call or an answer.
    static SERVED: Cell<Option<u64>> = const { Cell::new(None) };
}

/// This thread has passed a frame on to a process.
pub(super) fn note(life: u64, kind: Kind) {
    SERVED.set(is_of_call(kind).then_some(life));
}

fn is_of_call(kind: Kind) -> bool {
    matches!(kind, Kind::Call | Kind::Send | Kind::Reply)
}

/// What the reader of one connection keeps.
#[derive(Default)]
pub(crate) struct Relief {
    /// Whom the last message was for, if it came alone.
    process: Weak<Process>,
    patience: Patience,
}

impl Relief {
    /// Runs `handle`, which handles what was read and says whether that was one message. `has_more`: whether the
    /// connection can be read again.
    pub(crate) fn around<T>(
        &mut self,
        shared: &Arc<Shared>,
        handle: impl FnOnce() -> (T, bool),
        mut has_more: impl FnMut() -> bool,
    ) -> T {
        let process = self.process.upgrade();
        // Before the process has its message: it may answer at once.
        let mut relieved = process.as_deref().and_then(Relieved::new);
        let (result, is_alone) = handle();
        let served = SERVED.take().filter(|_| is_alone);
        if served != process.as_ref().map(|process| process.life) {
            let next = served.and_then(|life| shared.processes.get(life));
            self.process = next.as_ref().map_or_else(Weak::new, Arc::downgrade);
        } else if let Some(relieved) = &mut relieved {
            batch::flush();
            // It has just been read.
            let mut is_first = true;
            let done = || !std::mem::take(&mut is_first) && has_more();
            if watch::spin(&mut self.patience, &relieved.intake.watched, 0, done, &mut || {}) {
                relieved.pass_on(shared);
            }
        }
        result
    }
}

/// A process whose ring wakes nobody until this is dropped.
struct Relieved<'a> {
    process: &'a Process,
    intake: MutexGuard<'a, Intake>,
}

impl<'a> Relieved<'a> {
    fn new(process: &'a Process) -> Option<Self> {
        let Ok(intake) = process.intake.try_lock() else {
            process.is_relieved.store(true, Ordering::Relaxed);
            return None;
        };
        // Nothing of it may follow the word of its end.
        if process.leaving.load(Ordering::SeqCst) || process.channel.is_broken() {
            return None;
        }
        intake.watched[0].input.consumer.awake();
        Some(Relieved { process, intake })
    }

    /// Passes the next frame on, unless anything about it might have to wait, or is wrong.
    fn pass_on(&mut self, shared: &Arc<Shared>) {
        let watched = &mut self.intake.watched[0];
        let Some(Short { party: to, lane, header, length }) = watched.input.peek() else { return };
        if is_of_call(header.kind)
            && header.dc == self.process.dc
            && to.0 != shared.config.id
            && shared.has_room(Place { node: to.0, incarnation: to.1 }, lane)
        {
            let mut body = Vec::with_capacity(length);
            watched.input.take(&mut body);
            forward(shared, watched.party, to, lane, Frame { header, body });
        }
    }
}

impl Drop for Relieved<'_> {
    fn drop(&mut self) {
        if !self.intake.watched[0].input.consumer.sleep() {
            self.process.sleeper.ring();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::attach::channel::{Channel, MEMORY, Side};
    use crate::core::frame::Header;
    use crate::core::life::of_process;
    use crate::ids::{DcId, Lane, NodeId};
    use crate::{Node, NodeConfig};
    use dvs_sys::memory::SharedMemory;
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixStream;

    const DC: DcId = DcId(42);

    /// A node with a process that has no thread there. The test plays the process, and the reader of a link.
    struct Scene {
        node: Node,
        process: Arc<Process>,
        theirs: Channel,
        relief: Relief,
    }

    impl Scene {
        /// The reader has brought it one call.
        fn new() -> Scene {
            let (node, life) = (Node::new(NodeConfig::new(1, [0; 16], 1)), of_process(1, 0));
            let (memory, other) = SharedMemory::create(c"relief", MEMORY).unwrap();
            let (ring, control) = (Channel::open(memory, Side::First), UnixStream::pair().unwrap());
            let process = Arc::new(Process::new((NodeId(1), life), DC, ring.unwrap(), control.0));
            node.shared().processes.table.write().unwrap().insert(life, Arc::clone(&process));
            let theirs = Channel::join(other.as_fd()).unwrap().0;
            let mut scene = Scene { node, process, theirs, relief: Relief::default() };
            scene.relief.around(scene.node.shared(), || (note(life, Kind::Call), true), || false);
            scene
        }

        /// It brings another one, to which the process says something at once.
        fn call(&mut self, is_alone: bool, (kind, dc, node): (Kind, DcId, u16)) {
            let (source, destination, request) = (1, 1, 1);
            let header = Header { kind, status: 0, sequence: 1, dc, source, destination, request };
            let handle = || {
                note(self.process.life, Kind::Call);
                let frame = Frame { header, body: Vec::new() };
                (self.theirs.send((NodeId(node), 1), Lane::Small, frame).unwrap(), is_alone)
            };
            self.relief.around(self.node.shared(), handle, || false);
        }

        fn is_left(&self) -> bool {
            self.process.intake.lock().unwrap().watched[0].ready()
        }
    }

    const ANSWER: (Kind, DcId, u16) = (Kind::Reply, DC, 2);

    #[test]
    fn an_answer_is_passed_on_and_the_next_frame_wakes_the_own_thread() {
        let mut scene = Scene::new();
        scene.call(true, ANSWER);
        assert!(!scene.is_left() && !scene.process.sleeper.is_rung());
        let intake = scene.process.intake.lock().unwrap();
        assert_eq!(intake.watched[0].input.bell.word().load(Ordering::SeqCst), 1);
    }

    #[test]
    fn all_else_is_left_to_the_own_thread_which_is_woken() {
        let others = [(Kind::Post, DC, 2), (Kind::Reply, DcId(43), 2), (Kind::Reply, DC, 1)];
        for (is_alone, said) in others.map(|it| (true, it)).into_iter().chain([(false, ANSWER)]) {
            let mut scene = Scene::new();
            scene.call(is_alone, said);
            assert!(scene.is_left() && scene.process.sleeper.is_rung(), "{said:?}");
        }
    }

    #[test]
    fn nothing_is_taken_from_a_thread_that_is_awake_or_of_a_process_that_leaves() {
        let mut scene = Scene::new();
        let process = Arc::clone(&scene.process);
        let awake = process.intake.lock().unwrap();
        scene.call(true, ANSWER);
        drop(awake);
        assert!(scene.is_left() && process.is_relieved.load(Ordering::SeqCst));
        let mut scene = Scene::new();
        scene.process.cut();
        scene.call(true, ANSWER);
        assert!(scene.is_left());
    }
}
