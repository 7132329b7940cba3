//! Containers that are prepared before anybody asks: most of the time of a start is the same for every
//! container, and a node that stays spends it while its user thinks: in its spare shim, and in its daemon once that has
//! served a container itself.
//!
//! There are at most [`STOCK`], so what an idle daemon keeps is bounded: three small processes that sleep for
//! each, and the one that keepers are forked from. The next is prepared when the program of the last one has
//! ended, or has run for a moment: a short one runs faster alone. Of two, one is ready while the other is
//! being prepared, for commands that follow each other closely. Who finds none waits for it, as that takes no
//! longer than preparing another.
//!
//! They are prepared for what was wanted last: with its file tree ([`Ahead`]), or without, for containers of
//! several nodes or another image; and with its network, which gets its ways to other nodes when it is taken.

pub mod tree;

use dvs_api::protocol::NetworkOption;
use dvs_container::{ContainerSpec, KeeperProgram, Network, Prepared, StartError, Zygote};
use dvs_fs::messages::ClientId;
use dvs_store::config::DaemonConfig;
use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tree::Ahead;

/// Most containers that are ready.
const STOCK: usize = 2;

/// How long a container waits for the one that is being prepared before it makes one of its own.
const PATIENCE: Duration = Duration::from_millis(500);

/// How long the next container waits for the program in the one before.
const COURTESY: Duration = Duration::from_millis(50);

/// What the next container will probably be: as the last one was.
#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
pub struct Guess {
    /// Its first pid.
    pub(crate) first_pid: Option<u32>,
    /// Its network, not the host's.
    pub(crate) network: NetworkOption,
    /// It can have its tree ahead.
    pub(crate) tree: bool,
    /// The word that its first program is called by.
    pub(crate) program: Option<Vec<u8>>,
    /// Its mount passes locks to the file server.
    #[serde(skip)]
    pub(crate) forwards_locks: bool,
}

impl Default for Guess {
    fn default() -> Self {
        Guess {
            first_pid: None,
            network: NetworkOption::default(),
            tree: true,
            program: None,
            forwards_locks: false,
        }
    }
}

/// A prepared container, perhaps with its tree.
type Ready = (Prepared, Option<Ahead>);

/// Prepares a container.
type Prepare = Box<dyn Fn(&KeeperProgram, &Guess) -> Result<Ready, StartError> + Send + Sync>;

/// See the module.
pub struct Warm {
    prepare: Prepare,
    zygote: Arc<Zygote>,
    state: Mutex<State>,
    changed: Condvar,
}

struct State {
    /// The oldest first.
    ready: VecDeque<Ready>,
    /// Those that were of no use. They are ended before the next one is prepared: nobody waits for that.
    useless: Vec<Ready>,
    /// A thread prepares one, or is about to.
    preparing: bool,
    /// It is not to wait for anything.
    hurry: bool,
    /// Somebody waits for that one already.
    awaited: bool,
    guess: Guess,
    ended: bool,
}

impl Warm {
    /// For a life of a node; nothing is prepared before [`Warm::fill`].
    pub fn of(config: &DaemonConfig, incarnation: u64, guess: Guess) -> Arc<Self> {
        let (client, folder) = (ClientId { node: config.id, incarnation }, config.state.clone());
        let prepare: Prepare = Box::new(move |keeper, guess| {
            crate::sandbox::prepare(keeper, guess, (client, &folder))
        });
        let state = State {
            ready: VecDeque::new(),
            useless: Vec::new(),
            preparing: false,
            hurry: false,
            awaited: false,
            guess,
            ended: false,
        };
        let (zygote, changed) = (Arc::default(), Condvar::new());
        Arc::new(Warm { prepare, zygote, state: Mutex::new(state), changed })
    }

    /// How the keepers of this daemon are run.
    ///
    /// # Errors
    /// As [`KeeperProgram::own`].
    pub(crate) fn keeper(&self) -> std::io::Result<KeeperProgram> {
        Ok(KeeperProgram { zygote: Some(Arc::clone(&self.zygote)), ..KeeperProgram::own()? })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Prepares what is missing on a thread of its own: soon, or at once after [`Warm::hurry`].
    pub fn fill(self: &Arc<Self>) {
        let mut state = self.state();
        if state.ended || state.preparing || state.ready.len() >= STOCK {
            return;
        }
        state.preparing = true;
        state.hurry = false;
        drop(state);
        let warm = Arc::clone(self);
        let spawned = std::thread::Builder::new()
            .name("warm".into())
            .spawn(move || while warm.prepare_next() {});
        if let Err(error) = spawned {
            log::error!("no thread to prepare a container: {error}");
            self.state().preparing = false;
            self.changed.notify_all();
        }
    }

    /// Prepares one, when its time has come; whether there is more to do.
    fn prepare_next(&self) -> bool {
        let waits = |state: &mut State| !state.hurry && !state.ended;
        let waited = self.changed.wait_timeout_while(self.state(), COURTESY, waits);
        let mut state = waited.unwrap_or_else(PoisonError::into_inner).0;
        state.hurry = false;
        let (ended, guess) = (state.ended, state.guess.clone());
        let useless = std::mem::take(&mut state.useless);
        drop(state);
        drop(useless);
        let prepared = if ended {
            None
        } else {
            let keeper = self.keeper().map_err(StartError::Keeper);
            let prepared = keeper.and_then(|keeper| (self.prepare)(&keeper, &guess));
            // Whoever needs a container makes one and hears why it cannot be made.
            prepared.inspect_err(|error| log::warn!("no container could be prepared: {error}")).ok()
        };
        let failed = prepared.is_none();
        let mut state = self.state();
        if state.ended {
            drop(state);
            // Before anybody hears of it: the daemon ends then, and the container's folder would stay.
            drop(prepared);
            state = self.state();
        } else {
            state.ready.extend(prepared);
        }
        state.preparing = !failed && !state.ended && state.ready.len() < STOCK;
        let more = state.preparing;
        drop(state);
        self.changed.notify_all();
        more
    }

    /// Nothing is gained by waiting any more.
    pub(crate) fn hurry(&self) {
        let mut state = self.state();
        state.hurry = true;
        if state.preparing {
            self.changed.notify_all();
        }
    }

    /// The state once there is one, if one is being prepared.
    fn settled<'a>(&'a self, mut state: MutexGuard<'a, State>) -> MutexGuard<'a, State> {
        if state.ready.is_empty() && state.preparing && !state.awaited {
            state.awaited = true;
            state.hurry = true;
            self.changed.notify_all();
            let none = |state: &mut State| state.ready.is_empty() && state.preparing;
            let waited = self.changed.wait_timeout_while(state, PATIENCE, none);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
            state.awaited = false;
        }
        state
    }

    /// What it prepares for.
    pub fn guess(&self) -> Guess {
        self.state().guess.clone()
    }

    /// The next container will have no tree ahead.
    pub fn expect_bare(&self) {
        self.state().guess.tree = false;
    }

    /// Takes back a prepared container whose mount treats locks in the wrong way. The next ones get the other way.
    pub(crate) fn reject(&self, prepared: Prepared, tree: Ahead) {
        let mut state = self.state();
        state.guess.forwards_locks = !tree.client.forwards_locks();
        let others = std::mem::take(&mut state.ready);
        state.useless.extend(others.into_iter().chain([(prepared, Some(tree))]));
    }

    /// Takes the prepared one with its tree, if that is as it would be now and has this network; `program` is to
    /// run in it.
    pub fn take_with_tree(
        &self,
        network: NetworkOption,
        program: Option<&[u8]>,
    ) -> Option<(Prepared, Ahead)> {
        let mut state = self.state();
        state.guess.tree = true;
        state.guess.network = network;
        state.guess.program = program.map(<[u8]>::to_vec);
        let mut state = self.settled(state);
        while let Some((prepared, tree)) = state.ready.pop_front() {
            match tree {
                Some(tree)
                    if prepared.is_alive() && has(&prepared, network) && tree.is_current() =>
                {
                    return Some((prepared, tree));
                }
                None => {
                    state.ready.push_front((prepared, None));
                    return None;
                }
                tree => {
                    log::debug!("a prepared container is dead, or another one is wanted");
                    state.useless.push((prepared, tree));
                }
            }
        }
        None
    }

    /// Takes the prepared one if it has no tree, is alive and can become what is wanted of it: `wanted` says
    /// what that is, given what it was prepared for.
    pub(crate) fn take(
        &self,
        first_pid: u32,
        network: NetworkOption,
        wanted: impl Fn(&ContainerSpec) -> ContainerSpec,
    ) -> Option<(Prepared, ContainerSpec)> {
        if network == NetworkOption::Host {
            return None;
        }
        let mut state = self.state();
        state.guess.first_pid = Some(first_pid);
        state.guess.network = network;
        let mut state = self.settled(state);
        while let Some((prepared, tree)) = state.ready.pop_front() {
            if tree.is_some() || !prepared.is_alive() || !has(&prepared, network) {
                state.useless.push((prepared, tree));
                continue;
            }
            let spec = wanted(prepared.spec());
            if prepared.fits(&spec) {
                return Some((prepared, spec));
            }
            state.ready.push_front((prepared, None));
            return None;
        }
        None
    }

    /// Ends the prepared ones; no other will be prepared. Waits for one that is being prepared, which is
    /// bounded.
    pub fn end(&self) {
        let mut state = self.state();
        state.ended = true;
        let stock = (std::mem::take(&mut state.ready), std::mem::take(&mut state.useless));
        drop(state);
        self.changed.notify_all();
        drop(stock);
        let waited = self.changed.wait_while(self.state(), |state| state.preparing);
        drop(waited);
        self.zygote.end();
    }
}

/// Whether a prepared container has this kind of network.
fn has(prepared: &Prepared, network: NetworkOption) -> bool {
    let own = match prepared.spec().network {
        Network::Loopback => NetworkOption::None,
        Network::Host => NetworkOption::Host,
        Network::Dc(_) => NetworkOption::Dc,
    };
    own == network
}
