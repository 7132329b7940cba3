//! Who drives: one thread at a time has what the rings bring, see [`super::hub`].
//!
//! Nearly always one thread waits, so to take the role and to leave it is one exchange each. Whoever
//! finds it taken queues, says so in `wanted`, and tries once more; who leaves looks at `wanted`
//! afterwards. One of the two sees the other.

use super::watch::Sleeper;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, TryLockError};

/// The role, and what its holder has for itself.
pub(super) struct Role<D> {
    driver: Mutex<D>,
    /// Somebody queues. Changed under the queue's lock.
    wanted: AtomicBool,
    /// How often somebody has driven.
    turns: AtomicU64,
    queue: Mutex<Queue>,
    /// Our own thread, which drives while nobody else does.
    pub(super) background: Arc<Sleeper>,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<Arc<Sleeper>>,
    /// The holder, while it sleeps.
    asleep: Option<Arc<Sleeper>>,
    /// The holder is our own thread, which leaves as soon as somebody waits.
    by_background: bool,
    /// Our own thread wants to know when the role is free.
    background_waits: bool,
}

impl Queue {
    fn remove(&mut self, sleeper: &Arc<Sleeper>) -> bool {
        let before = self.waiting.len();
        self.waiting.retain(|waiting| !Arc::ptr_eq(waiting, sleeper));
        self.waiting.len() != before
    }
}

impl<D> Role<D> {
    pub(super) fn new(driver: D) -> Self {
        Role {
            driver: Mutex::new(driver),
            wanted: AtomicBool::new(false),
            turns: AtomicU64::new(0),
            queue: Mutex::default(),
            background: Arc::default(),
        }
    }

    /// Takes the role if it is free.
    #[inline]
    pub(super) fn take(&self) -> Option<MutexGuard<'_, D>> {
        match self.driver.try_lock() {
            Ok(driver) => Some(driver),
            Err(TryLockError::WouldBlock) => None,
            Err(TryLockError::Poisoned(error)) => panic!("the last driver panicked: {error}"),
        }
    }

    /// Takes the role after all, or a place in the queue: the sleeper is rung when the role is free.
    pub(super) fn take_or_queue(&self, sleeper: &Arc<Sleeper>) -> Option<MutexGuard<'_, D>> {
        let mut queue = self.queue.lock().unwrap();
        queue.remove(sleeper);
        queue.waiting.push_back(Arc::clone(sleeper));
        let driver = self.take_again();
        if driver.is_some() {
            queue.waiting.pop_back();
            self.note(&queue);
        } else if queue.by_background {
            self.background.ring();
        }
        driver
    }

    /// [`Role::take_or_queue`] for our own thread.
    pub(super) fn take_for_background(&self) -> Option<MutexGuard<'_, D>> {
        let mut queue = self.queue.lock().unwrap();
        let driver = self.take_again();
        queue.by_background = driver.is_some();
        queue.background_waits = driver.is_none();
        self.note(&queue);
        driver
    }

    /// Under the queue's lock: says that the role is wanted, and looks once more.
    fn take_again(&self) -> Option<MutexGuard<'_, D>> {
        self.wanted.store(true, Ordering::SeqCst);
        // Whoever left without having seen that has counted before, and with this it is seen that the
        // role is free.
        self.turns.load(Ordering::SeqCst);
        self.take()
    }

    fn note(&self, queue: &Queue) {
        let wanted = !queue.waiting.is_empty() || queue.background_waits;
        self.wanted.store(wanted, Ordering::SeqCst);
    }

    /// Gives the role to whoever waits for it.
    pub(super) fn leave(&self, driver: MutexGuard<'_, D>) {
        self.leave_after(1, driver);
    }

    #[inline(always)]
    fn leave_after(&self, turns: u64, driver: MutexGuard<'_, D>) {
        drop(driver);
        // Also for none: see `take_again`.
        self.turns.fetch_add(turns, Ordering::SeqCst);
        if self.is_wanted() {
            self.pass_on();
        }
    }

    #[cold]
    fn pass_on(&self) {
        self.offer(&mut self.queue.lock().unwrap());
    }

    /// [`Role::leave`] for our own thread.
    pub(super) fn leave_from_background(&self, driver: MutexGuard<'_, D>) {
        self.queue.lock().unwrap().by_background = false;
        self.leave(driver);
    }

    /// The role is free: whoever is first in the queue is woken, or our own thread.
    fn offer(&self, queue: &mut Queue) {
        if let Some(next) = queue.waiting.pop_front() {
            next.ring();
        } else if std::mem::take(&mut queue.background_waits) {
            self.background.ring();
        }
        self.note(queue);
    }

    /// Somebody who has queued does not wait any more. If the role was offered to it, the next one has
    /// to hear of it.
    pub(super) fn withdraw(&self, sleeper: &Arc<Sleeper>) {
        let mut queue = self.queue.lock().unwrap();
        if queue.remove(sleeper) {
            self.note(&queue);
        } else if self.is_free(&queue) {
            self.offer(&mut queue);
        }
    }

    /// Takes the role for a moment. Who finds it taken then comes to the queue's lock, and tries again
    /// when it has that.
    fn is_free(&self, _: &Queue) -> bool {
        self.take().is_some()
    }

    /// Whether nobody drives.
    pub(super) fn is_idle(&self) -> bool {
        self.is_free(&self.queue.lock().unwrap())
    }

    /// Whether somebody queues.
    pub(super) fn is_wanted(&self) -> bool {
        self.wanted.load(Ordering::SeqCst)
    }

    /// Changes whenever somebody leaves who has driven.
    pub(super) fn turns(&self) -> u64 {
        self.turns.load(Ordering::Relaxed)
    }

    /// The holder is about to sleep, or awake again. It looks for reasons not to sleep after this.
    pub(super) fn sleeps(&self, sleeper: Option<&Arc<Sleeper>>) {
        self.queue.lock().unwrap().asleep = sleeper.cloned();
    }

    /// Whoever drives looks at everything again: it is awake, or woken, or our own thread comes.
    pub(super) fn wake(&self) {
        self.queue.lock().unwrap().asleep.as_ref().unwrap_or(&self.background).ring();
    }
}

/// The role, taken on the chance of a handoff. It is left when this is dropped.
pub(super) struct Driving<'a, D> {
    role: &'a Role<D>,
    driver: Option<MutexGuard<'a, D>>,
    /// All that had come was taken. Only then this counts as a turn, which keeps our own thread away.
    pub(super) has_driven: bool,
}

impl<'a, D> Driving<'a, D> {
    /// Takes the role if it is free.
    #[inline(always)]
    pub(super) fn new(role: &'a Role<D>) -> Option<Self> {
        role.take().map(|driver| Driving { role, driver: Some(driver), has_driven: false })
    }
}

impl<D> std::ops::Deref for Driving<'_, D> {
    type Target = D;

    #[inline(always)]
    fn deref(&self) -> &D {
        self.driver.as_ref().expect("it is there until the drop")
    }
}

impl<D> std::ops::DerefMut for Driving<'_, D> {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut D {
        self.driver.as_mut().expect("it is there until the drop")
    }
}

impl<D> Drop for Driving<'_, D> {
    #[inline(always)]
    fn drop(&mut self) {
        if let Some(driver) = self.driver.take() {
            self.role.leave_after(u64::from(self.has_driven), driver);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{Duration, Instant};

    /// Two threads come at the same time, drive for a moment and go. If one were left in the queue while
    /// nobody drives, it would sleep for good: nobody else comes in that round who could wake it.
    #[test]
    fn nobody_is_left_in_the_queue_of_a_free_role() {
        const ROUNDS: u64 = 100_000;
        /// On a machine that is busy with others a round takes a thousand times as long.
        const MOST: Duration = Duration::from_secs(1);
        const THREADS: u64 = 2;
        let role = Role::new(0);
        let (arrived, last, start) =
            (AtomicU64::new(0), AtomicU64::new(ROUNDS - 1), Instant::now());
        let turn = |sleeper: &Arc<Sleeper>, gives_up: bool| {
            let mut driver = role.take();
            while driver.is_none() {
                sleeper.reset();
                driver = role.take_or_queue(sleeper);
                if driver.is_none() && gives_up {
                    role.withdraw(sleeper);
                } else if driver.is_none() {
                    sleeper.sleep(Some(Duration::from_secs(60)));
                    assert!(sleeper.is_rung(), "left in the queue");
                }
            }
            let mut driver = driver.unwrap();
            *driver += 1;
            role.leave(driver);
        };
        std::thread::scope(|scope| {
            for thread in 0..THREADS {
                let (turn, arrived, last) = (&turn, &arrived, &last);
                scope.spawn(move || {
                    let sleeper = Arc::new(Sleeper::default());
                    for round in 0..ROUNDS {
                        if thread == 0
                            && last.load(Ordering::SeqCst) >= ROUNDS - 1
                            && start.elapsed() > MOST
                        {
                            last.store(round, Ordering::SeqCst);
                        }
                        arrived.fetch_add(1, Ordering::SeqCst);
                        while arrived.load(Ordering::SeqCst) < (round + 1) * THREADS {
                            std::thread::yield_now();
                        }
                        turn(&sleeper, (round + thread) % 7 == 0);
                        if last.load(Ordering::SeqCst) <= round {
                            break;
                        }
                    }
                });
            }
        });
        assert!(!role.is_wanted() && role.is_idle());
        let turns = arrived.into_inner();
        assert_eq!(*role.take().unwrap(), turns);
        assert_eq!(role.turns(), turns);
    }
}
