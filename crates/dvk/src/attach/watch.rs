//! Waiting for what comes by rings: spinning while that pays, then sleeping until one is rung.

use super::channel::{Channel, Input, Party};
use super::hub::handoff::{Permit, WayBack};
use crate::core::exchange::Key;
use crate::core::inbox::Consumed;
use dvs_sys::futex;
use dvs_sys::ring::{Bell, Patience};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::Wake;

/// A thread that sleeps on rings, and can be woken for other reasons, too.
#[derive(Debug, Default)]
pub(super) struct Sleeper {
    rung: AtomicU32,
}

impl Sleeper {
    pub(super) fn ring(&self) {
        if self.rung.swap(1, Ordering::SeqCst) == 0 {
            futex::wake_own(&self.rung, 1);
        }
    }

    /// Earlier rings do not count any more. Look for what they may have been about after this.
    pub(super) fn reset(&self) {
        self.rung.store(0, Ordering::SeqCst);
    }

    /// Sleeps until it is rung, or was since the last reset.
    pub(super) fn sleep(&self, timeout: Option<std::time::Duration>) {
        // It can only fail for want of the system call, which the first ring would have shown.
        let _ = futex::wait_own(&[(&self.rung, 0)], timeout);
    }

    /// Or until one of the bells of [`lie_down`] is.
    pub(super) fn sleep_on<'a>(&self, bells: impl IntoIterator<Item = &'a Bell>) {
        let mut words = vec![(&self.rung, 0)];
        words.extend(bells.into_iter().map(|bell| (bell.word(), 1)));
        // The number of rings is bounded so that all fit: see `MAX_DIRECT`.
        let _ = futex::wait_own(&words, None);
    }

    #[cfg(test)]
    pub(super) fn is_rung(&self) -> bool {
        self.rung.load(Ordering::SeqCst) != 0
    }

    /// It does not sleep: nobody needs the kernel to ring it until the next reset.
    fn awake(&self) {
        self.rung.store(1, Ordering::Relaxed);
    }
}

impl Wake for Sleeper {
    fn wake(self: Arc<Self>) {
        self.ring();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.ring();
    }
}

/// A channel and what comes by it.
#[derive(Debug)]
pub(super) struct Watched {
    /// Who is at the other end.
    pub(super) party: Party,
    pub(super) channel: Arc<Channel>,
    pub(super) input: Input,
    /// What was allowed last of calls that go there, and of those that come from there.
    pub(super) may_call: Option<Permit>,
    pub(super) may_take: Option<Permit>,
    pub(super) way_back: Option<Arc<WayBack>>,
    /// Posts that an endpoint has taken from here, of which the exchange does not know yet.
    pub(super) taken: Option<(Key, Consumed)>,
}

impl Watched {
    pub(super) fn new(party: Party, channel: Arc<Channel>, input: Input) -> Self {
        Watched {
            party,
            channel,
            input,
            may_call: None,
            may_take: None,
            way_back: None,
            taken: None,
        }
    }

    /// Sends what waits for room. True if something went.
    pub(super) fn flush(&self) -> bool {
        self.channel.flush().unwrap_or_else(|_| {
            self.channel.give_up();
            false
        })
    }

    /// Looks at this ring alone, for as long as somebody on another CPU needs who answers at once.
    #[inline(always)]
    pub(super) fn comes_at_once(&self, patience: &mut Patience) -> bool {
        !self.channel.is_broken() && self.input.consumer.glance(patience)
    }

    #[inline]
    pub(super) fn ready(&self) -> bool {
        !self.channel.is_broken() && self.input.consumer.ready()
    }
}

/// Looks within which somebody answers who does so at once.
const SHORT: u32 = 64;

/// Spins for a short while, if that may help. True: something came, or `done` says so. After the first
/// looks `long` is called.
pub(super) fn spin(
    patience: &mut Patience,
    watched: &[Watched],
    last: usize,
    mut done: impl FnMut() -> bool,
    long: &mut dyn FnMut(),
) -> bool {
    let Some(last) = watched.get(last).filter(|last| !last.channel.is_broken()) else {
        return false;
    };
    if last.input.consumer.shares_cpu() {
        return patience.give_way(|| watched.iter().any(Watched::ready) || done());
    }
    let mut looks = 0u32;
    patience.spin(|| {
        looks += 1;
        if looks == SHORT {
            long();
        }
        watched.iter().any(Watched::ready) || looks.is_multiple_of(16) && done()
    })
}

/// Sleeps until something comes by one of the rings, there is room for what waits, or the sleeper is
/// rung. The caller has reset it, and looked for its reasons since.
pub(super) fn sleep(watched: &[Watched], sleeper: &Sleeper) {
    if let Some(bells) = lie_down(watched) {
        sleeper.sleep_on(bells);
    }
    get_up(watched, sleeper);
}

/// Says that nobody needs to wake us.
pub(super) fn get_up(watched: &[Watched], sleeper: &Sleeper) {
    sleeper.awake();
    for watched in watched {
        watched.input.consumer.awake();
    }
}

/// Says at all rings that we are going to sleep, and what is to wake us. `None`: there is something to
/// do.
pub(super) fn lie_down(watched: &[Watched]) -> Option<Vec<&Bell>> {
    let mut bells = Vec::with_capacity(2 * watched.len());
    let mut stay = true;
    // Whoever broke the rules could keep us awake for ever.
    for Watched { channel, input, .. } in watched.iter().filter(|one| !one.channel.is_broken()) {
        match channel.sleep() {
            Ok(bell) => bells.extend(bell),
            Err(broken) => {
                if broken {
                    channel.give_up();
                }
                stay = false;
            }
        }
        bells.push(&input.bell);
        stay &= input.consumer.sleep();
    }
    stay.then_some(bells)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::attach::channel::{MEMORY, Side};
    use crate::ids::NodeId;
    use dvs_sys::memory::SharedMemory;
    use dvs_sys::ring::{Producer, SIZE};
    use std::os::fd::AsFd;

    #[test]
    fn a_ring_whose_other_side_broke_the_rules_keeps_nobody_awake() {
        let (memory, other) = SharedMemory::create(c"watch", MEMORY).unwrap();
        let (channel, input) = Channel::open(memory, Side::First).unwrap();
        let watched = [Watched::new((NodeId(1), 1), Arc::new(channel), input)];
        assert_eq!(lie_down(&watched).map(|bells| bells.len()), Some(1));
        let other = Arc::new(SharedMemory::map(other.as_fd(), MEMORY).unwrap());
        assert!(Producer::new(other, SIZE).unwrap().push(&[&[0; 8]]).unwrap());
        assert!(lie_down(&watched).is_none(), "something came");
        watched[0].channel.give_up();
        assert_eq!(lie_down(&watched).map(|bells| bells.len()), Some(0));
    }
}
