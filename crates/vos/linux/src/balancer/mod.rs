//! Runs [`dvs_pm::balance`] on a container's home: samples the nodes and starts the migrations.
//!
//! Sampling reads several files per process, so it is frequent only while the reported loads are uneven or a move
//! is being judged.

mod sample;

use crate::Personality;
use crate::messages::{Answer, Request};
use crate::migration::{MigrationRequest, Refusal};
use dvs_pm::balance::{Balancer, Move, is_uneven};
use dvs_pm::placement::Policy;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

/// Milliseconds between samples while a decision is near.
const ALERT_INTERVAL: u64 = 150;
/// The same while processes run or have been moved. It bounds how late a memory shortage is noticed.
const BUSY_INTERVAL: u64 = 1000;
/// The same for an idle container.
const IDLE_INTERVAL: u64 = 30_000;
/// While loads stay uneven and nothing moves, the interval grows by the elapsed time divided by this.
const BACKOFF_PERIOD: u64 = 16;
/// An interval has at least one millisecond for each process of the node that has most.
const PROCESS_INTERVAL: u64 = 1;
/// A node that takes longer to answer is left out of one decision.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(2);

/// What the balancer needs from the container.
pub trait Owner: Send + Sync {
    /// Whether processes may move now. They may not while the container is paused, for example.
    fn allows_moves(&self) -> bool;
    /// The container's memory limit on each node.
    fn memory_limit(&self) -> Option<u64>;
    /// Reports a completed move.
    fn moved(&self, step: Move);
    /// Reports a move that was refused, with the reason.
    fn refused(&self, _step: Move, _reason: &str) {}
}

/// The balancer's state in a personality.
#[derive(Default)]
pub(crate) struct Balancing {
    core: Mutex<Balancer>,
    is_running: AtomicBool,
    /// Set when a load has changed or the personality stops.
    is_woken: Mutex<bool>,
    woken: Condvar,
}

impl Balancing {
    pub(crate) fn wake(&self) {
        *self.is_woken.lock().unwrap() = true;
        self.woken.notify_one();
    }

    fn wait(&self, timeout: Duration) {
        let waited =
            self.woken.wait_timeout_while(self.is_woken.lock().unwrap(), timeout, |it| !*it);
        *waited.unwrap().0 = false;
    }
}

impl Personality {
    /// Starts balancing the container's load. Only the home does that.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start_balancer(self: &Arc<Self>, owner: Arc<dyn Owner>) -> std::io::Result<()> {
        let this = Arc::clone(self);
        std::thread::Builder::new().name("balancer".into()).spawn(move || this.balance(&owner))?;
        self.balancing.is_running.store(true, Relaxed);
        Ok(())
    }

    /// Keeps the balancer from moving a process.
    pub fn exempt_from_balancing(&self, pid: u32) {
        self.balancing.core.lock().unwrap().exempt(pid);
    }

    /// Asks the balancer to return a process that is about to be placed if it runs slowly. False if it could not.
    pub(crate) fn begin_trial(&self, process: u32, pid: u32) -> bool {
        let Some(home) = self.placement.lock().unwrap().server() else { return false };
        if self.config.policy != Policy::Load || self.check_tmpfs(process).is_err() {
            false
        } else if home == self.config.node {
            self.accept_trial(home, pid)
        } else {
            let answers = self.ask_each(&[home], &Request::BeginTrial(pid), SAMPLE_TIMEOUT);
            matches!(answers[..], [(_, Ok(Answer::Done(0)))])
        }
    }

    /// The home's side of [`Personality::begin_trial`].
    pub(crate) fn accept_trial(&self, origin: u16, pid: u32) -> bool {
        let is_running = self.balancing.is_running.load(Relaxed);
        if is_running {
            let (now, loads) = (self.now(), self.placement.lock().unwrap().loads());
            self.balancing.core.lock().unwrap().begin_trial(now, pid, origin, &loads);
            self.balancing.wake();
        }
        is_running
    }

    fn balance(self: &Arc<Self>, owner: &Arc<dyn Owner>) {
        let (mut sampled, mut shortest, mut has_run) = (self.now(), 0, false);
        let (host_millicpus, mut uneven_since) = (sample::host_millicpus(), None);
        while !self.is_stopped() {
            let (now, loads) = (self.now(), self.placement.lock().unwrap().loads());
            has_run |= loads.values().any(|load| load.runnable > 0);
            let core = self.balancing.core.lock().unwrap();
            let may_move = !core.has_turnover() && is_uneven(&loads, host_millicpus);
            let is_alert = core.is_alert(now);
            uneven_since = (may_move && !is_alert).then(|| uneven_since.unwrap_or(now));
            let interval = if is_alert {
                ALERT_INTERVAL
            } else if let Some(since) = uneven_since {
                ((now - since) / BACKOFF_PERIOD).clamp(ALERT_INTERVAL, BUSY_INTERVAL)
            } else if has_run || core.watches_moves() {
                BUSY_INTERVAL
            } else {
                IDLE_INTERVAL
            };
            drop(core);
            if let Some(rest @ 1..) = (sampled + interval.max(shortest)).checked_sub(now) {
                self.balancing.wait(Duration::from_millis(rest));
                continue;
            }
            if loads.len() > 1 && owner.allows_moves() {
                let mut samples = self.sample_nodes(owner.memory_limit());
                let most = samples.values().map(|it| it.processes.len()).max().unwrap_or(0);
                shortest = most as u64 * PROCESS_INTERVAL;
                let both =
                    loads.iter().filter_map(|(id, load)| Some((*id, (*load, samples.remove(id)?))));
                let moves = self.balancing.core.lock().unwrap().observe(now, &both.collect());
                moves.into_iter().for_each(|step| self.start_move(step, owner));
            }
            (sampled, has_run) = (now, false);
        }
    }

    fn sample_nodes(&self, memory_limit: Option<u64>) -> BTreeMap<u16, dvs_pm::balance::Sample> {
        let request = Request::Sample { memory_limit };
        let mut samples = BTreeMap::from([(self.config.node, self.sample(memory_limit))]);
        for (node, answer) in self.ask_each(&self.other_nodes(), &request, SAMPLE_TIMEOUT) {
            if let Ok(Answer::Sample(sample)) = answer {
                samples.insert(node, sample);
            }
        }
        samples
    }

    fn start_move(self: &Arc<Self>, step: Move, owner: &Arc<dyn Owner>) {
        let (this, owner) = (Arc::clone(self), Arc::clone(owner));
        let finish = move |this: &Personality, has_moved| {
            this.balancing.core.lock().unwrap().finished(this.now(), step.pid, has_moved);
        };
        let work = move || {
            let request = MigrationRequest::Balance { pid: step.pid, to: step.to };
            let outcome = this.run_on(step.from, request).outcome;
            log::debug!("balancing: {step:?}: {outcome:?}");
            finish(&this, outcome == Some(Ok(())));
            match outcome {
                Some(Ok(())) => owner.moved(step),
                Some(Err(Refusal::Unsupported(reason))) => owner.refused(step, &reason),
                _ => {}
            }
        };
        if std::thread::Builder::new().name("balancer-move".into()).spawn(work).is_err() {
            finish(self, false);
        }
    }
}
