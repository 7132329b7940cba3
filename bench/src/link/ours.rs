//! Calls between endpoints: of the two nodes' own processes, and of processes that are attached to them.

use super::{LONG, SMALL, TRIPS, each};
use anyhow::{Context, Result};
use dvs_dvk::{Address, Dc, Endpoint, Lane};
use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::time::Instant;

/// The name of the attached server.
const ATTACHED: &str = "attached";

/// An ordinary process that echoes until its standard input ends.
pub(crate) fn attached_server(socket: &Path) -> Result<()> {
    let process = dvs_dvk::attach(socket)?;
    let endpoint = process.bind(ATTACHED)?;
    std::thread::spawn(move || {
        while let Ok(mut message) = endpoint.receive(std::time::Duration::MAX) {
            let body = std::mem::take(&mut message.body);
            message.reply(body);
        }
    });
    std::io::stdin().read_to_end(&mut Vec::new())?;
    Ok(())
}

/// One that calls it, and prints the time of a call for each line of its input.
pub(crate) fn attached_client(socket: &Path) -> Result<()> {
    let process = dvs_dvk::attach(socket)?;
    let ours = Ours::new(&process, ATTACHED)?;
    for line in std::io::stdin().lines() {
        line?;
        println!("{}", ours.trips()?);
    }
    Ok(())
}

/// An endpoint here and one over there.
pub(super) struct Ours {
    client: Endpoint,
    echo: Address,
}

impl Ours {
    pub(super) fn new(dc: &Dc, server: &str) -> Result<Ours> {
        Ok(Ours { client: dc.endpoint()?, echo: dc.resolve(server, LONG)? })
    }

    pub(super) fn trips(&self) -> Result<f64> {
        let start = Instant::now();
        for _ in 0..TRIPS {
            self.client.call(&self.echo, vec![7; SMALL], LONG)?;
        }
        Ok(each(start, TRIPS))
    }

    pub(super) fn many(
        &self,
        lane: Lane,
        body: &[u8],
        count: usize,
        at_a_time: usize,
    ) -> Result<f64> {
        let (finished, end) = channel();
        let flow = Arc::new(Flow {
            client: self.client.clone(),
            to: self.echo,
            lane,
            body: body.to_vec(),
            left: AtomicUsize::new(count),
            running: AtomicUsize::new(at_a_time),
            finished,
        });
        let start = Instant::now();
        dvs_dvk::batched(|| (0..at_a_time).for_each(|_| Flow::next(&flow)));
        end.recv_timeout(LONG).context("calls that never ended")?;
        Ok(each(start, count))
    }
}

/// Calls of which each is begun by the answer to another.
struct Flow {
    client: Endpoint,
    to: Address,
    lane: Lane,
    body: Vec<u8>,
    left: AtomicUsize,
    running: AtomicUsize,
    finished: Sender<()>,
}

impl Flow {
    fn next(flow: &Arc<Flow>) {
        let take = |left: usize| left.checked_sub(1);
        if flow.left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take).is_err() {
            if flow.running.fetch_sub(1, Ordering::Relaxed) == 1 {
                // Somebody waits, or has given up.
                let _ = flow.finished.send(());
            }
            return;
        }
        let again = Arc::clone(flow);
        flow.client.call_with(flow.lane, &flow.to, flow.body.clone(), LONG, move |answer| {
            // A failed one ends its chain, and the measurement by its time.
            if answer.is_ok() {
                Flow::next(&again);
            }
        });
    }
}
