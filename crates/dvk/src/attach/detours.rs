//! A process sends to where an endpoint was made, also when that has moved on; word of the sender's end goes straight.
//! So that it does not overtake, the daemon first sends markers along those detours (`core::exchange::probes`).

use super::hub::LINGER;
use crate::core::frame::{Header, Kind};
use crate::core::life::is_process;
use crate::ids::{Address, Place};
use crate::node::Shared;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// With so many destinations their markers are sent at once.
const MAX_DESTINATIONS: usize = 1024;
const LOOK_AGAIN: Duration = Duration::from_micros(200);

/// Endpoints that may have moved, and to which a process has sent what it does not wait for; with the senders' numbers.
#[derive(Default)]
pub(super) struct Detours(HashSet<(u64, Address)>);

impl Detours {
    /// The process's next frame is about to be passed on.
    pub(super) fn before(&mut self, shared: &Arc<Shared>, to: Place, header: &Header) {
        if self.0.len() >= MAX_DESTINATIONS {
            self.settle(shared);
        } else if header.kind == Kind::Gone {
            Detours(self.0.extract_if(|(source, _)| *source == header.source).collect())
                .settle(shared);
        }
        let Place { node, incarnation } = to;
        if matches!(header.kind, Kind::Post | Kind::Notify) && !is_process(incarnation) {
            let to = Address { dc: header.dc, node, incarnation, number: header.destination };
            self.0.insert((header.source, to));
        }
    }

    /// Waits, for at most [`LINGER`], until what went by a detour has arrived.
    pub(super) fn settle(&mut self, shared: &Arc<Shared>) {
        let mut open: HashSet<Address> = self.0.drain().map(|(_, to)| to).collect();
        let mut commands = Vec::new();
        let exchange = || shared.exchange.lock().unwrap();
        let start = |to: &Address| exchange().start_probe(*to, to.birthplace(), &mut commands);
        let probes: Vec<u64> = open.iter().filter_map(start).collect();
        shared.run(commands);
        let until = Instant::now() + LINGER;
        loop {
            open.retain(|to| exchange().is_holding(to));
            let has_arrived =
                open.is_empty() && !probes.iter().any(|it| exchange().is_probing(*it));
            if has_arrived || shared.is_closed() || Instant::now() >= until {
                break;
            }
            crate::batch::flush();
            std::thread::sleep(LOOK_AGAIN);
        }
        probes.into_iter().for_each(|token| exchange().end_probe(token));
    }
}
