//! A bounded pool of threads for work that may wait, shared by the servers.
//!
//! Threads start when no other is free. Jobs that can wait for each other, perhaps by way of another node, need a
//! pool without a queue: there a job is either begun or refused, and never waits behind those that wait for it.

#![forbid(unsafe_code)]

mod each;

pub use each::{all, each};
use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::ThreadId;

/// One thing to do.
pub type Job = Box<dyn FnOnce() + Send>;

/// The bounds of a pool.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// What its threads are called.
    pub name: &'static str,
    /// Most threads. With one, jobs are done in their order.
    pub threads: usize,
    /// Most jobs that wait while all threads are busy.
    pub queue: usize,
    /// Threads that stay when there is nothing to do.
    pub idle: usize,
    /// Bytes of a thread's stack.
    pub stack: usize,
}

impl Limits {
    /// Threads that stay, with the usual stack.
    #[must_use]
    pub const fn new(name: &'static str, threads: usize, queue: usize) -> Limits {
        Limits { name, threads, queue, idle: threads, stack: 2 << 20 }
    }

    /// For jobs that do little but wait: a small thread for each, and no queue.
    #[must_use]
    pub const fn waiters(name: &'static str, threads: usize) -> Limits {
        Limits { name, threads, queue: 0, idle: 4, stack: 256 << 10 }
    }
}

#[derive(Default)]
struct State {
    jobs: VecDeque<Job>,
    threads: Vec<ThreadId>,
    /// Threads that are doing a job.
    busy: usize,
    closed: bool,
}

struct Shared {
    limits: Limits,
    begin: Box<dyn Fn() + Send + Sync>,
    state: Mutex<State>,
    work: Condvar,
    ended: Condvar,
}

/// A pool; clones are the same one. Its threads end when it is closed.
#[derive(Clone)]
pub struct Pool(Arc<Shared>);

impl Pool {
    /// A pool without any thread yet.
    #[must_use]
    pub fn new(limits: Limits) -> Pool {
        Pool::beginning_with(limits, || ())
    }

    /// The same; each thread calls `begin` before its first job.
    pub fn beginning_with(limits: Limits, begin: impl Fn() + Send + Sync + 'static) -> Pool {
        let (state, work, ended) = Default::default();
        Pool(Arc::new(Shared { limits, begin: Box::new(begin), state, work, ended }))
    }

    /// Has a job done. One that panics does not take its thread with it.
    ///
    /// # Errors
    /// The job itself, if there is no room for it or the pool is closed.
    pub fn run(&self, job: impl FnOnce() + Send + 'static) -> Result<(), Job> {
        let (job, limits): (Job, _) = (Box::new(job), self.0.limits);
        let mut state = self.0.lock();
        let taken = state.busy + state.jobs.len();
        if state.closed {
            return Err(job);
        }
        if taken >= state.threads.len() && state.threads.len() < limits.threads {
            let shared = Arc::clone(&self.0);
            let thread =
                std::thread::Builder::new().name(limits.name.into()).stack_size(limits.stack);
            // If the system has none to give, the others must do.
            state.threads.extend(thread.spawn(move || shared.work()).map(|it| it.thread().id()));
        }
        if state.threads.is_empty() || taken >= state.threads.len().saturating_add(limits.queue) {
            return Err(job);
        }
        state.jobs.push_back(job);
        drop(state);
        self.0.work.notify_one();
        Ok(())
    }

    /// Whether all jobs are done.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        let state = self.0.lock();
        state.busy + state.jobs.len() == 0
    }

    /// How many threads there are.
    #[must_use]
    pub fn threads(&self) -> usize {
        self.0.lock().threads.len()
    }

    /// Takes no more jobs; those that it has are done.
    pub fn close(&self) {
        self.0.lock().closed = true;
        self.0.work.notify_all();
    }

    /// Closes it, and drops the jobs that have not begun.
    pub fn stop(&self) {
        self.close();
        // Dropped without the lock: what a job holds may use the pool.
        let jobs = std::mem::take(&mut self.0.lock().jobs);
        drop(jobs);
    }

    /// Closes it, and waits for all jobs but the one that calls this.
    pub fn finish(&self) {
        self.close();
        let own = std::thread::current().id();
        let others = |state: &mut State| state.threads.iter().any(|thread| *thread != own);
        drop(self.0.ended.wait_while(self.0.lock(), others));
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn work(&self) {
        (self.begin)();
        let mut state = self.lock();
        loop {
            if let Some(job) = state.jobs.pop_front() {
                state.busy += 1;
                drop(state);
                let _ = std::panic::catch_unwind(std::panic::AssertUnwindSafe(job));
                state = self.lock();
                state.busy -= 1;
            } else if state.closed || state.threads.len() - state.busy > self.limits.idle {
                let own = std::thread::current().id();
                state.threads.retain(|thread| *thread != own);
                self.ended.notify_all();
                return;
            } else {
                state = self.work.wait(state).unwrap_or_else(PoisonError::into_inner);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::{Barrier, mpsc};
    use std::time::{Duration, Instant};

    #[test]
    fn one_thread_keeps_order_and_the_queue_is_bounded() {
        let pool = Pool::new(Limits::new("test", 1, 2));
        assert!(pool.is_idle());
        let (hold, held) = mpsc::channel::<()>();
        assert!(pool.run(move || held.recv().expect("a job that panics")).is_ok());
        assert!(!pool.is_idle());
        let (sender, done) = mpsc::channel();
        for number in 0..2 {
            let sender = sender.clone();
            assert!(pool.run(move || sender.send(number).unwrap()).is_ok());
        }
        assert!(pool.run(|| ()).is_err());
        drop(hold);
        pool.finish();
        assert_eq!(done.try_iter().collect::<Vec<_>>(), [0, 1]);
        assert!(pool.is_idle() && pool.threads() == 0 && pool.run(|| ()).is_err());
    }

    #[test]
    fn waiters_all_wait_at_once_and_few_stay() {
        let limits = Limits::waiters("test", 100);
        let pool = Pool::new(limits);
        let all = Arc::new(Barrier::new(limits.threads + 1));
        for _ in 0..limits.threads {
            let all = Arc::clone(&all);
            assert!(pool.run(move || _ = all.wait()).is_ok());
        }
        assert!(pool.run(|| ()).is_err());
        all.wait();
        let end = Instant::now() + Duration::from_secs(60);
        while pool.threads() > limits.idle {
            assert!(Instant::now() < end, "{} threads stay", pool.threads());
            std::thread::sleep(Duration::from_millis(1));
        }
        pool.finish();
    }

    #[test]
    fn a_job_can_end_its_own_pool_and_what_waits_is_dropped() {
        let pool = Pool::new(Limits::new("test", 1, 1));
        let ((hold, held), (sender, done)) = (mpsc::channel::<()>(), mpsc::channel());
        let (own, second) = (pool.clone(), sender.clone());
        let first = move || {
            let _ = held.recv();
            own.stop();
            own.finish();
            sender.send(1).unwrap();
        };
        assert!(pool.run(first).is_ok() && pool.run(move || second.send(2).unwrap()).is_ok());
        drop(hold);
        assert_eq!(done.iter().collect::<Vec<_>>(), [1]);
    }
}
