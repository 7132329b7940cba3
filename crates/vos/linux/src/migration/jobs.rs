//! Runs migration requests: finds the process, moves it leg by leg, and keeps the progress.
//!
//! A node that does not have the process passes the request on and mirrors the progress.

use super::source::{AFTER_COMMIT, Route};
use super::{MigrationRequest, MigrationStatus, Refusal};
use crate::Personality;
use crate::core::Placement;
use crate::messages::{Answer, Request, encode};
use crate::supervisor::DEADLINE;
use dvs_checkpoint::Error;
use dvs_sys::task::{self, TaskStat, TaskStatus};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

/// Most migrations that one node runs or passes on at a time.
const MAX_JOBS: usize = 64;
/// How long a request waits for the end of its migration before it reports progress.
const POLL_TIMEOUT: Duration = Duration::from_millis(100);
/// Attempts of one leg while the process has state that usually passes.
const MAX_ATTEMPTS: u32 = 5;

#[derive(Default)]
pub(super) struct Job {
    status: Mutex<MigrationStatus>,
    ended: Condvar,
    /// The CPUs of its nodes are not compared.
    pub(super) ignores_cpu: AtomicBool,
    /// Nobody has asked for it, so it must not stall the process for long, or relay its connections.
    pub(super) is_balancing: AtomicBool,
    /// It takes a balanced process towards its start node.
    pub(super) is_return: AtomicBool,
}

impl Job {
    pub(super) fn update(&self, change: impl FnOnce(&mut MigrationStatus)) {
        change(&mut self.status.lock().unwrap());
    }
}

/// Marks a process as leaving until it is dropped.
pub(super) struct Leaving<'a>(&'a Personality, u32);

impl<'a> Leaving<'a> {
    pub(super) fn new(personality: &'a Personality, process: u32) -> Result<Self, Refusal> {
        if personality.migrations.leaving.lock().unwrap().insert(process) {
            Ok(Leaving(personality, process))
        } else {
            Err(Refusal::Failed("it is already being migrated".into()))
        }
    }
}

/// Runs ptrace work on a fresh thread, whose end releases tracees that never stopped.
pub(super) fn on_own_thread(work: impl FnOnce() -> Result<(), Error> + Send) -> Result<(), Error> {
    std::thread::scope(|scope| match std::thread::Builder::new().spawn_scoped(scope, work) {
        Ok(thread) => thread
            .join()
            .unwrap_or_else(|_| Err(Error::Failed("an internal error occurred".into()))),
        Err(error) => Err(Error::Failed(format!("cannot start a thread: {error}"))),
    })
}

impl Drop for Leaving<'_> {
    fn drop(&mut self) {
        self.0.migrations.leaving.lock().unwrap().remove(&self.1);
    }
}

impl Personality {
    /// Starts a migration or looks one up, and waits briefly for its end. The end is reported once.
    pub fn migrate(self: &Arc<Self>, request: MigrationRequest) -> MigrationStatus {
        let job = match request {
            MigrationRequest::Start { pid, to, tree } => {
                self.start_job(pid, to, move |this, job| this.run_job(job, pid, to, tree))
            }
            MigrationRequest::StartOnAnyCpu { pid, to, tree } => {
                self.start_job(pid, to, move |this, job| {
                    job.ignores_cpu.store(true, Relaxed);
                    this.run_job(job, pid, to, tree)
                })
            }
            MigrationRequest::Balance { pid, to } => self.start_job(pid, to, move |this, job| {
                job.is_balancing.store(true, Relaxed);
                this.check_balanceable(pid)?;
                this.run_job(job, pid, to, false)
            }),
            MigrationRequest::Evacuate { pid, home } => {
                self.start_job(pid, home, move |this, job| this.evacuate_tree(job, pid, home))
            }
            MigrationRequest::ReturnForFlags(pid) => {
                let here = self.config.node;
                self.start_job(pid, here, move |this, job| {
                    if this.has_changed_flags(pid) {
                        this.run_job(job, pid, here, true)
                    } else {
                        Ok(())
                    }
                })
            }
            MigrationRequest::Poll(id) => match self.migrations.jobs.lock().unwrap().get(&id) {
                Some(job) => Arc::clone(job),
                None => {
                    return MigrationStatus {
                        id,
                        outcome: Some(Err(Refusal::NoMigration)),
                        ..Default::default()
                    };
                }
            },
        };
        let waited = job.ended.wait_timeout_while(job.status.lock().unwrap(), POLL_TIMEOUT, |it| {
            it.outcome.is_none()
        });
        let status = waited.unwrap().0.clone();
        if status.outcome.is_some() {
            self.migrations.jobs.lock().unwrap().remove(&status.id);
        }
        status
    }

    fn start_job(
        self: &Arc<Self>,
        pid: u32,
        to: u16,
        run: impl FnOnce(&Arc<Self>, &Job) -> Result<(), Refusal> + Send + 'static,
    ) -> Arc<Job> {
        let (id, job) = (self.migrations.next.fetch_add(1, Relaxed), Arc::new(Job::default()));
        job.update(|status| {
            *status = MigrationStatus { id, pid, from: self.config.node, to, ..Default::default() }
        });
        let mut jobs = self.migrations.jobs.lock().unwrap();
        if jobs.len() >= MAX_JOBS {
            // Nobody has asked for these results.
            jobs.retain(|_, job| job.status.lock().unwrap().outcome.is_none());
        }
        let (personality, own) = (Arc::clone(self), Arc::clone(&job));
        let work = move || {
            let outcome = run(&personality, &own);
            own.update(|status| status.outcome = Some(outcome));
            own.ended.notify_all();
        };
        if jobs.len() < MAX_JOBS
            && std::thread::Builder::new().name("migration".into()).spawn(work).is_ok()
        {
            jobs.insert(id, Arc::clone(&job));
        } else {
            job.update(|status| {
                status.outcome =
                    Some(Err(Refusal::Failed("too many migrations are running".into())));
            });
        }
        job
    }

    pub(super) fn run_job(
        self: &Arc<Self>,
        job: &Job,
        pid: u32,
        to: u16,
        tree: bool,
    ) -> Result<(), Refusal> {
        let here = self.config.node;
        let body = self.bodies.lock().unwrap().by_pid(pid).map(|body| body.key);
        let elsewhere = self.home.lock().unwrap().ghost(pid).map(|(node, _)| node);
        if let Some(node) = elsewhere.or_else(|| self.foreign_owner(pid)).filter(|_| body.is_none())
        {
            return self.delegate(job, node, MigrationRequest::Start { pid, to, tree }, true);
        }
        let process = self.process_of(pid).map_err(|_| Refusal::NoProcess)?;
        if !TaskStatus::read(process)
            .is_ok_and(|it| it.process == process && (it.state != b'Z' || it.threads > 1))
        {
            return Err(Refusal::NoProcess);
        }
        if pid == 1 {
            let reason = if self.init_is_program() {
                "pid 1 stays on its container's home; without --init=false the program can move"
            } else {
                "every node has its own pid 1"
            };
            return Err(Refusal::Unsupported(reason.into()));
        }
        if to != here && !self.other_nodes().contains(&to) {
            return Err(Refusal::Failed("the destination is lost".into()));
        }
        if to == here {
            let _leaving = Leaving::new(self, process)?;
            return if tree { self.gather(job, process) } else { Ok(()) };
        }
        self.check_tmpfs(process)?;
        self.bridge_fifos(process)?;
        let (route, next) = body.map_or((Route::Depart, to), |key| (Route::Return(key), key.home));
        self.run_attempts(job, process, route, next, tree)?;
        if next == to {
            return Ok(());
        }
        let stranded = |reason| format!("{reason}; it now runs on the node where it started");
        self.delegate(job, next, MigrationRequest::Start { pid, to, tree }, false).map_err(
            |refusal| match refusal {
                Refusal::Unsupported(reason) => Refusal::Unsupported(stranded(reason)),
                Refusal::Failed(reason) => Refusal::Failed(stranded(reason)),
                other => other,
            },
        )
    }

    /// Runs one leg, and repeats it while the process has state that usually passes.
    pub(super) fn run_attempts(
        self: &Arc<Self>,
        job: &Job,
        process: u32,
        route: Route,
        to: u16,
        tree: bool,
    ) -> Result<(), Refusal> {
        let _leaving = Leaving::new(self, process)?;
        self.await_launch(process)?;
        let mut attempt = 1;
        loop {
            if tree {
                self.gather(job, process)?;
            }
            let refusal = match on_own_thread(|| self.run_leg(job, process, route, to, tree)) {
                Ok(()) => return Ok(()),
                // The process has ended here by then in any case.
                Err(Error::Failed(reason)) if reason.starts_with(AFTER_COMMIT) => {
                    Refusal::Failed(reason)
                }
                Err(_)
                    if !TaskStat::read(process)
                        .is_ok_and(|it| it.state != b'Z' || it.threads > 1) =>
                {
                    Refusal::Failed("the process has ended".into())
                }
                Err(Error::Busy(_)) if attempt < MAX_ATTEMPTS => {
                    std::thread::sleep(Duration::from_millis(10) * attempt);
                    attempt += 1;
                    continue;
                }
                Err(Error::Unsupported(reason) | Error::Busy(reason)) => {
                    self.migrations.note_result(process, Err(reason.clone()));
                    Refusal::Unsupported(reason)
                }
                Err(Error::Failed(reason)) => Refusal::Failed(reason),
            };
            return Err(refusal);
        }
    }

    /// Waits until the launcher has released a newly placed program. It traces the program until the placement commits.
    fn await_launch(&self, process: u32) -> Result<(), Refusal> {
        let deadline = Instant::now() + DEADLINE;
        while TaskStatus::read(process).is_ok_and(|it| it.tracer == self.launcher.process()) {
            if Instant::now() >= deadline {
                return Err(Refusal::Unsupported("it has not finished starting".into()));
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    /// Has a node, which may be this one, run a request to its end.
    pub(crate) fn run_on(
        self: &Arc<Self>,
        node: u16,
        request: MigrationRequest,
    ) -> MigrationStatus {
        if node != self.config.node {
            let job = Job::default();
            let outcome = Some(self.delegate(&job, node, request, true));
            return MigrationStatus { outcome, ..job.status.into_inner().unwrap() };
        }
        let mut status = self.migrate(request);
        while status.outcome.is_none() {
            status = self.migrate(MigrationRequest::Poll(status.id));
        }
        status
    }

    /// Brings back the descendants that run on other nodes.
    pub(super) fn gather(&self, job: &Job, root: u32) -> Result<(), Refusal> {
        self.let_settle(Placement(u64::MAX));
        for process in task::descendants(vec![root]).collect::<Vec<_>>() {
            let Some(pid) = self.ghosts.lock().unwrap().pid_of(process) else { continue };
            let node_of = || self.home.lock().unwrap().ghost(pid).map(|(node, _)| node);
            let Some(node) = node_of() else { continue };
            match self.delegate(
                job,
                node,
                MigrationRequest::Start { pid, to: self.config.node, tree: true },
                false,
            ) {
                Err(Refusal::Unsupported(reason)) if node_of().is_some() => {
                    return Err(Refusal::Unsupported(format!("its descendant {pid}: {reason}")));
                }
                // A descendant that has ended is no obstacle. Any other shows in the check of the tree.
                _ => {}
            }
        }
        Ok(())
    }

    /// Runs a request on another node and adds its progress to the job. `is_whole`: it is the whole job.
    fn delegate(
        &self,
        job: &Job,
        node: u16,
        mut request: MigrationRequest,
        is_whole: bool,
    ) -> Result<(), Refusal> {
        let before = job.status.lock().unwrap().clone();
        if let MigrationRequest::Start { pid, to, tree } = request {
            if job.ignores_cpu.load(Relaxed) {
                request = MigrationRequest::StartOnAnyCpu { pid, to, tree };
            } else if job.is_balancing.load(Relaxed) {
                request = MigrationRequest::Balance { pid, to };
            }
        }
        loop {
            let bytes = encode(&Request::Migrate(request)).unwrap_or_default();
            let Ok(Answer::Migration(theirs)) = self.ask(node, bytes, DEADLINE) else {
                return Err(Refusal::Failed("a node stopped answering; see: dvs node ls".into()));
            };
            job.update(|status| {
                if is_whole {
                    (status.from, status.to) = (theirs.from, theirs.to);
                }
                status.processes = before.processes.max(theirs.processes);
                status.bytes = before.bytes + theirs.bytes;
                status.total_bytes = before.total_bytes + theirs.total_bytes;
                status.rounds = before.rounds + theirs.rounds;
                status.freeze_microseconds =
                    before.freeze_microseconds + theirs.freeze_microseconds;
            });
            match theirs.outcome {
                Some(outcome) => return outcome,
                None => request = MigrationRequest::Poll(theirs.id),
            }
        }
    }

    /// Whether a thread belongs to a tree that is leaving. Its programs are not placed meanwhile.
    pub(crate) fn is_being_migrated(&self, thread: u32) -> bool {
        let leaving = self.migrations.leaving.lock().unwrap().clone();
        if leaving.is_empty() {
            return false;
        }
        let first = TaskStatus::read(thread).ok().map(|status| status.process);
        let parent = |process: &u32| TaskStat::read(*process).ok().map(|stat| stat.parent);
        std::iter::successors(first, parent).take(1024).any(|process| leaving.contains(&process))
    }
}
