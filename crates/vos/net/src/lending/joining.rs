//! Two unix connections of one node as one, with their records and descriptors: a client's that was taken out of a queue,
//! and ours that a program has accepted in its place.

use super::spawn;
use crate::streams::flow::{MAX_DESCRIPTORS, MAX_RECORD};
use dvs_sys::descriptor::{self, set_nonblocking};
use dvs_sys::socket;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

/// Most such pairs on a node: each is two threads.
pub(super) const MAX_JOINED: usize = 256;

/// Counts the pairs: each has a reference.
#[derive(Default)]
pub(super) struct Joined(Arc<()>);

impl Joined {
    /// Whether one more can be joined.
    pub(super) fn has_room(&self) -> bool {
        Arc::strong_count(&self.0) <= MAX_JOINED
    }

    /// Passes on what either says, until both have ended.
    pub(super) fn join(&self, both: [OwnedFd; 2]) -> Result<(), i32> {
        for socket in &both {
            set_nonblocking(socket.as_fd(), false).map_err(super::errno)?;
        }
        let pair = Arc::new((both, Arc::clone(&self.0)));
        let same = Arc::clone(&pair);
        spawn("net-joined", move || pass_on(&same.0[0], &same.0[1]))?;
        let same = Arc::clone(&pair);
        spawn("net-joined", move || pass_on(&same.0[1], &same.0[0]))
            .inspect_err(|_| pair.0.iter().for_each(socket::end_reading))
    }
}

fn pass_on(from: &OwnedFd, to: &OwnedFd) {
    let mut buffer = vec![0; MAX_RECORD];
    while let Ok(heard) = descriptor::receive(from.as_fd(), &mut buffer, MAX_DESCRIPTORS, 0)
        && heard.length > 0
        && !heard.truncated
    {
        let mut passed: Vec<_> = heard.descriptors.iter().map(AsFd::as_fd).collect();
        let mut rest = buffer.get(..heard.length).unwrap_or_default();
        while !rest.is_empty() {
            let Ok(sent) = descriptor::send(to.as_fd(), rest, &std::mem::take(&mut passed), 0)
            else {
                return socket::end_reading(from);
            };
            rest = rest.get(sent..).unwrap_or_default();
        }
    }
    socket::end_writing(to);
    if socket::is_hung_up(from) {
        socket::end_reading(to);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dvs_sys::descriptor::{SocketKind, socket_pair};
    use std::time::{Duration, Instant};

    /// The two outer ends.
    fn joined(all: &Joined) -> (OwnedFd, OwnedFd) {
        let [(one, left), (two, right)] =
            [(); 2].map(|()| socket_pair(SocketKind::Sequenced).unwrap());
        all.join([left, right]).unwrap();
        (one, two)
    }

    #[test]
    fn records_descriptors_and_halves_are_kept() {
        let (one, two) = joined(&Joined::default());
        let hear = |socket: &OwnedFd| {
            let heard = descriptor::receive(socket.as_fd(), &mut [0; 9], 1, 0).unwrap();
            (heard.length, heard.descriptors.len())
        };
        descriptor::send(one.as_fd(), b"ab", &[], 0).unwrap();
        descriptor::send(one.as_fd(), b"c", &[std::io::stdin().as_fd()], 0).unwrap();
        socket::end_writing(&one);
        assert_eq!([hear(&two), hear(&two), hear(&two)], [(2, 0), (1, 1), (0, 0)]);
        descriptor::send(two.as_fd(), b"def", &[], 0).unwrap();
        drop(two);
        assert_eq!([hear(&one), hear(&one)], [(3, 0), (0, 0)]);
    }

    #[test]
    fn they_are_bounded_and_end_with_either_side() {
        let all = Joined::default();
        let others = vec![Arc::clone(&all.0); MAX_JOINED - 1];
        assert!(all.has_room());
        let (one, _two) = joined(&all);
        assert!(!all.has_room());
        drop(one);
        let end = Instant::now() + Duration::from_secs(30);
        while !all.has_room() {
            assert!(Instant::now() < end, "its threads go on");
            std::thread::yield_now();
        }
        drop(others);
    }
}
