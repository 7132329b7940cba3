//! The thread that tells the state machines how late it is, and rings the alarms of those who must not
//! sleep themselves.

use crate::node::Shared;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

/// Links are looked at this often: acknowledgements, heartbeats, failure detection.
const TICK: Duration = Duration::from_millis(100);

/// When an alarm rings, and its number.
pub(crate) type Alarm = (u64, u64);

/// One for each future that pauses, and each word of the DVK's own that found no room.
#[derive(Default)]
struct Alarms {
    set: BTreeMap<Alarm, Box<dyn FnOnce() + Send>>,
    next: u64,
    /// The thread has ended.
    over: bool,
}

#[derive(Default)]
pub(crate) struct Timer {
    /// When the thread wakes next; 0 while it is awake.
    next: AtomicU64,
    lock: Mutex<bool>,
    changed: Condvar,
    alarms: Mutex<Alarms>,
}

impl Timer {
    /// Something is due at a time; most are due later than the next tick and cost nothing here.
    pub(crate) fn due(&self, at: u64) {
        if at < self.next.load(Ordering::Relaxed) {
            self.wake();
        }
    }

    pub(crate) fn wake(&self) {
        *self.lock.lock().unwrap() = true;
        self.changed.notify_all();
    }

    /// Has the thread run something that does not block: at a time, or when the node is closed. `None`: it
    /// is closed already.
    pub(crate) fn set(&self, at: u64, ring: impl FnOnce() + Send + 'static) -> Option<Alarm> {
        let mut alarms = self.alarms.lock().unwrap();
        if alarms.over {
            return None;
        }
        alarms.next += 1;
        let alarm = (at, alarms.next);
        alarms.set.insert(alarm, Box::new(ring));
        drop(alarms);
        self.due(at);
        Some(alarm)
    }

    pub(crate) fn unset(&self, alarm: Alarm) {
        let ring = self.alarms.lock().unwrap().set.remove(&alarm);
        drop(ring);
    }

    /// Rings those that are due; outside the lock, since they set others.
    fn ring(&self, now: u64) {
        let mut alarms = self.alarms.lock().unwrap();
        let later = alarms.set.split_off(&(now, u64::MAX));
        let due = std::mem::replace(&mut alarms.set, later);
        drop(alarms);
        due.into_values().for_each(|ring| ring());
    }

    fn next_alarm(&self) -> u64 {
        self.alarms.lock().unwrap().set.first_key_value().map_or(u64::MAX, |((at, _), _)| *at)
    }
}

pub(crate) fn run(shared: &Arc<Shared>) {
    // An attached process has no links, and is left alone when nothing is due.
    let links = shared.hub.is_none();
    let tick = if links { u64::try_from(TICK.as_nanos()).unwrap_or(u64::MAX) } else { u64::MAX };
    let mut next_tick = shared.now();
    while !shared.is_closed() {
        let now = shared.now();
        let mut commands = Vec::new();
        shared.exchange.lock().unwrap().tick(now, &mut commands);
        shared.run(commands);
        let dcs: Vec<_> = shared.dcs.lock().unwrap().values().cloned().collect();
        let mut next = u64::MAX;
        for dc in dcs {
            next = next.min(dc.tick(now));
        }
        if now >= next_tick {
            let late = (now - next_tick).saturating_sub(tick);
            next_tick = now.saturating_add(tick);
            for peer in shared.all_peers() {
                peer.tick(shared, now, late);
            }
        }
        let timer = &shared.timer;
        timer.ring(now);
        let mut woken = timer.lock.lock().unwrap();
        // Published before the deadlines are read: whoever adds an earlier one later sees it.
        timer.next.store(next_tick.min(next), Ordering::SeqCst);
        drop(woken);
        let deadline = shared.exchange.lock().unwrap().next_deadline();
        let next = next.min(timer.next_alarm());
        woken = timer.lock.lock().unwrap();
        let next = next_tick.min(next).min(deadline.unwrap_or(u64::MAX));
        timer.next.store(next, Ordering::SeqCst);
        let rest = Duration::from_nanos(next.saturating_sub(shared.now()));
        if !*woken && !rest.is_zero() {
            woken = timer.changed.wait_timeout(woken, rest).unwrap().0;
        }
        *woken = false;
    }
    shared.timer.alarms.lock().unwrap().over = true;
    shared.timer.ring(u64::MAX);
}
