//! Between the end of a container's programs and that of its network, see [`dvs_net::linger`].

use super::{Home, LEAVE_PATIENCE};
use crate::messages::{Answer, Call};
use dvs_net::linger::{Linger, Unsent};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// The first and the longest pause between two looks.
const PAUSES: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(50)];

impl Home {
    /// All parts stay until the last is done, since one's bytes can go out at another.
    pub(super) fn linger(&self) {
        let (began, mut linger) = (Instant::now(), Linger::default());
        while !self.forced.load(Ordering::Relaxed) {
            let unsent = self.unsent();
            if !linger.goes_on(began.elapsed(), unsent) {
                if unsent.connections > 0 {
                    (self.notify)(format!(
                        "external peers have not received all the data that programs sent before they exited; connections that are reset: {}",
                        unsent.connections
                    ));
                }
                return;
            }
            std::thread::sleep(began.elapsed().clamp(PAUSES[0], PAUSES[1]));
        }
    }

    fn unsent(&self) -> Unsent {
        let others: Vec<u16> = self.others().iter().copied().collect();
        let asked = self.host.ask_all(&others, LEAVE_PATIENCE, || Call::Linger { dc: self.id() });
        let own = self.part.linger();
        let theirs = asked.wait().into_iter().filter_map(|(_, answer)| match answer {
            Ok(Answer::Unsent(unsent)) => Some(unsent),
            _ => None,
        });
        theirs.chain([own]).sum()
    }
}
