//! Samples the cluster for all streams of statistics together, and only while there is one.

use super::collector::Collector;
use dvs_api::sync::lock;
use dvs_engine::Engine;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::watch;

const INTERVAL: Duration = Duration::from_millis(500);
/// How long a sample waits for the slowest daemon.
const WAIT: Duration = Duration::from_millis(300);

/// Holds the sender while its thread runs.
#[derive(Clone, Default)]
pub(super) struct Sampler(Arc<Mutex<Option<watch::Sender<String>>>>);

impl Sampler {
    /// The snapshots from now on, as JSON. A slow reader skips to the latest.
    pub(super) fn subscribe(&self, engine: Engine) -> watch::Receiver<String> {
        let mut running = lock(&self.0);
        let is_first = running.is_none();
        let sender = running.get_or_insert_default().clone();
        let (this, receiver) = (self.clone(), sender.subscribe());
        if is_first {
            std::thread::spawn(move || this.run(&engine, &sender));
        }
        receiver
    }

    fn run(&self, engine: &Engine, sender: &watch::Sender<String>) {
        let (mut began, mut collector) = (Instant::now(), Collector::new(engine, true));
        while lock(&self.0).take_if(|it| it.is_closed()).is_none() {
            sender.send_replace(serde_json::to_string(&collector.snapshot()).unwrap_or_default());
            std::thread::sleep(INTERVAL.saturating_sub(began.elapsed()));
            began = Instant::now();
            collector.refresh(WAIT);
        }
    }
}
