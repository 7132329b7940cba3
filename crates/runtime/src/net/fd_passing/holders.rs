//! The processes that can hold a passed connection.

use dvs_carry::Carrier;
use dvs_linux::Personality;
use dvs_net::streams::SharingHost;
use std::os::fd::OwnedFd;
use std::sync::{Arc, OnceLock, Weak};

#[derive(Clone)]
pub(crate) struct ConnectionHolders {
    /// The host pids of the container's pid 1 and of its launcher.
    pub(crate) roots: (u32, u32),
    pub(crate) personality: Arc<OnceLock<Weak<Personality>>>,
    pub(crate) carrier: Weak<Carrier>,
}

impl SharingHost for ConnectionHolders {
    fn processes(&self) -> Vec<u32> {
        let (init, launcher) = self.roots;
        let all = dvs_container::pids::for_listing(init, launcher).into_iter().map(|it| it.0);
        all.filter(|process| *process != init || !dvs_container::pids::is_helper(init)).collect()
    }

    fn shut_down_inherited(&self, socket: &OwnedFd) -> bool {
        self.carrier.upgrade().is_some_and(|it| it.shut_down_after_output(socket).is_some())
    }

    fn report_double_read(&self, process: u32, is_holder: bool) {
        if let Some(personality) = self.personality.get().and_then(Weak::upgrade) {
            personality.report_double_read(process, is_holder);
        }
    }
}
