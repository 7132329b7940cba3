//! A running container whose home is this node, whichever process serves it.

use crate::shim::Remote;
use dvs_api::manage::{NewLimits, Usage};
use dvs_api::migration::{Migration, MigrationRequest};
use dvs_api::network::NetworkChange;
use dvs_api::protocol::{EndedHow, Failure, ProcessInfo};
use dvs_net::outside::neighbours::Dial;
use dvs_runtime::home::{Facts, Home};
use dvs_runtime::net::neighbours::Reach;
use dvs_runtime::takeover::{KeptStreams, Lasting};
use std::net::{Ipv4Addr, TcpStream};
use std::sync::Arc;

/// See the module. Its methods are those of [`Home`].
#[derive(Clone)]
pub(crate) enum Served {
    /// By this process.
    Here(Arc<Home>),
    /// By a shim.
    Shim(Arc<Remote>),
}

/// The same call to whichever it is.
macro_rules! either {
    ($served:ident.$($call:tt)*) => {
        match $served {
            Served::Here(home) => home.$($call)*,
            Served::Shim(remote) => remote.$($call)*,
        }
    };
}

impl Served {
    pub(crate) fn here(self) -> Option<Arc<Home>> {
        match self {
            Served::Here(home) => Some(home),
            Served::Shim(_) => None,
        }
    }

    pub(crate) fn id(&self) -> u64 {
        either!(self.id())
    }

    pub(crate) fn name(&self) -> String {
        either!(self.name())
    }

    pub(crate) fn rename(&self, to: &str) {
        either!(self.rename(to));
    }

    pub(crate) fn node_names(&self) -> Vec<String> {
        match self {
            Served::Here(home) => home.info().nodes,
            Served::Shim(remote) => remote.node_names(),
        }
    }

    /// None while a shim makes it.
    pub(crate) fn facts(&self) -> Option<Facts> {
        match self {
            Served::Here(home) => Some(home.facts()),
            Served::Shim(remote) => remote.facts(),
        }
    }

    pub(crate) fn is_frozen(&self) -> bool {
        self.facts().is_some_and(|facts| facts.frozen)
    }

    pub(crate) fn signal_first(&self, signal: i32) -> Result<(), Failure> {
        either!(self.signal_first(signal, false))
    }

    pub(crate) fn freeze(&self, frozen: bool) -> Result<(), Failure> {
        either!(self.freeze(frozen))
    }

    pub(crate) fn migrate(&self, request: &MigrationRequest) -> Result<Migration, dvs_api::Error> {
        either!(self.migrate(request))
    }

    pub(crate) fn checkpoint(&self, name: &str, leave_running: bool) -> Result<(), dvs_api::Error> {
        either!(self.checkpoint(name, leave_running))
    }

    /// Whether [`Served::suspend`] saves the files of tmpfs mounts. A shim of the first release does not.
    pub(crate) fn saves_tmpfs(&self) -> bool {
        !matches!(self, Served::Shim(remote) if !remote.has_taps())
    }

    /// Saves and ends the processes, by pre-copy into `pages` if the container's level allows it. Returns for how long
    /// they have been frozen.
    pub(crate) fn suspend(
        &self,
        folder: &std::path::Path,
        pages: Option<std::os::fd::OwnedFd>,
    ) -> Result<std::time::Duration, dvs_api::Error> {
        let is_old =
            matches!(self, Served::Shim(it) if it.level() < dvs_api::level::Level::SHARED_INIT);
        let began = std::time::Instant::now();
        match pages.filter(|_| !is_old) {
            Some(pages) => either!(self.suspend_live(folder, pages)),
            None => either!(self.suspend(folder)).map(|()| began.elapsed()),
        }
    }

    pub(crate) fn connect_for(&self, dial: Dial, client: Ipv4Addr) -> std::io::Result<TcpStream> {
        either!(self.connect_for(dial, client))
    }

    pub(crate) fn mounts(&self) -> Vec<dvs_api::mounts::MountWay> {
        either!(self.mounts())
    }

    pub(crate) fn usage(&self) -> Vec<Usage> {
        either!(self.usage())
    }

    pub(crate) fn limit(&self, limits: &NewLimits) -> Result<Vec<String>, Failure> {
        either!(self.limit(limits))
    }

    pub(crate) fn change_networks(
        &self,
        host: &super::Host,
        change: &NetworkChange,
    ) -> Result<(), Failure> {
        match self {
            Served::Here(home) => home.change_networks(change),
            Served::Shim(remote) => remote.change_networks(host, change),
        }
    }

    pub(crate) fn processes(&self) -> Vec<ProcessInfo> {
        either!(self.processes())
    }

    pub(crate) fn outcome(&self) -> Option<EndedHow> {
        either!(self.outcome())
    }

    pub(crate) fn lasting(&self) -> Option<&Arc<Lasting>> {
        either!(self.lasting())
    }

    /// From now on it outlives this daemon, with these streams of its first program.
    pub(crate) fn seal(&self, streams: &KeptStreams) {
        either!(self.seal(streams));
    }

    pub(crate) fn end(&self) {
        match self {
            Served::Here(home) => drop(home.end()),
            Served::Shim(remote) => remote.end(),
        }
    }
}
