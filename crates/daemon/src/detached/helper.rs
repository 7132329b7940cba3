//! A *visit*: one program runs over the files of a container that has ended, which stays ended. `dvs cp` works so.
//!
//! Kept files have one server at a time, so whoever starts, removes or visits the container waits for a visit's end.

use super::{Entry, Phase, State};
use crate::state::Host;
use dvs_api::protocol::{
    ContainerOptions, Ended, EndedHow, Failure, NetworkOption, ProgramOptions,
};
use dvs_api::settings::{SandboxOptions, Settings};
use dvs_api::sync::lock;
use dvs_runtime::handle::{Program, Started};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// How long the end of a visit is waited for.
const PATIENCE: Duration = Duration::from_secs(10);

/// The container is visited as long as this lives.
pub(crate) struct Visit(Arc<Entry>);

impl Drop for Visit {
    fn drop(&mut self) {
        self.0.lock().visited = false;
        self.0.changed.notify_all();
    }
}

impl Entry {
    /// Its state, once nobody visits it.
    pub(super) fn unvisited(&self) -> Result<MutexGuard<'_, State>, Failure> {
        let waited = self.changed.wait_timeout_while(self.lock(), PATIENCE, |state| state.visited);
        let state = waited.unwrap_or_else(PoisonError::into_inner).0;
        if state.visited {
            return Err(Failure::new(format!(
                "files of container {} are being copied; try again when dvs cp has finished",
                state.record.name
            )));
        }
        Ok(state)
    }

    /// Keeps everybody else from starting, visiting or removing it; `None` unless it has ended.
    ///
    /// # Errors
    /// When another visit takes too long.
    pub(crate) fn reserve(self: &Arc<Self>) -> Result<Option<Visit>, Failure> {
        let mut state = self.unvisited()?;
        state.visited = state.phase == Phase::Exited;
        Ok(state.visited.then(|| Visit(Arc::clone(self))))
    }

    /// See the module.
    ///
    /// # Errors
    /// When it runs, or the program cannot be started.
    pub(crate) fn visit(
        self: &Arc<Self>,
        host: &Arc<Host>,
        mut program: ProgramOptions,
        descriptors: Vec<OwnedFd>,
    ) -> Result<Started, Failure> {
        let name = self.name();
        let visit = self.reserve()?.ok_or_else(|| {
            Failure::new(format!("container {name} was started or removed meanwhile; try again"))
        })?;
        let state = self.lock();
        if !program.is_built_in() {
            program.environment.clone_from(&state.record.program.environment);
        }
        let ContainerOptions { image, shares, hostname, millicpus, memory, pids, labels, .. } =
            state.record.options.clone();
        drop(state);
        let visit = Mutex::new(Some(visit));
        // The program may be the guest's own, so its limits hold.
        let mut options = ContainerOptions {
            labels,
            name: Some(name),
            nodes: Some(1),
            network: NetworkOption::None,
            image,
            shares,
            hostname,
            millicpus,
            memory,
            pids,
            ..ContainerOptions::default()
        };
        let sockets = Settings::of(&options)?.sockets;
        options.shares.retain(|it| !sockets.contains(&it.path));
        Settings::update(&mut options, |it| {
            (it.program_is_init, it.sockets) = (false, Vec::new());
            (it.sandbox, it.secrets) = (SandboxOptions::default(), Vec::new());
            (it.max_nodes, it.on) = (None, Vec::new());
            (it.vos, it.instances, it.disks) = Default::default();
        })?;
        let notify = Box::new(|text| log::warn!("{text}"));
        let started = host.run(options, program, descriptors, notify, Some(self.files()))?;
        Ok(Started { program: Arc::new(Visitor { program: started.program, visit }), ..started })
    }
}

struct Visitor {
    program: Arc<dyn Program>,
    visit: Mutex<Option<Visit>>,
}

impl Program for Visitor {
    fn signal(&self, signal: i32, group: bool) {
        self.program.signal(signal, group);
    }

    fn outcome(&self) -> EndedHow {
        self.program.outcome()
    }

    fn seen_to_end(&self) -> Ended {
        self.program.seen_to_end()
    }

    fn wait(&self) -> Ended {
        let ended = self.program.wait();
        lock(&self.visit).take();
        ended
    }

    fn end_now(&self) {
        self.program.end_now();
    }

    fn abandon(&self) {
        self.program.abandon();
    }
}
