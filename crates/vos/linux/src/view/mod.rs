//! The processes of all nodes in `/proc`; [`dvs_container::view`] has the mechanism.
//!
//! Nothing is shown until somebody looks. The file tree tells of each path that leads into `/proc` before the kernel
//! follows it ([`wanted`]); then what the path needs is covered ([`showing`]), and uncovered when nobody has looked for a
//! while. Nothing that is read is kept: the view's file system ([`mount`], [`tree`]) passes each question on to the node
//! of the process ([`looking`]), which puts parent, group, session and terminal right ([`standing`]). The tables
//! of `/proc/net` are joined in the same way ([`sockets`]). With `--view dc` the same file system also has the CPUs
//! and memory of all nodes ([`machine`], [`hardware`]).

mod hardware;
mod looking;
pub(crate) mod machine;
mod mount;
mod showing;
mod sockets;
mod standing;
mod tree;
mod wanted;

use dvs_container::view::Cover;
use std::collections::HashMap;
use std::sync::{Condvar, Mutex, OnceLock};

/// What a node keeps of its view.
#[derive(Debug, Default)]
pub(crate) struct View {
    /// Whether it could be mounted, once that was tried.
    mounted: OnceLock<bool>,
    state: Mutex<State>,
    /// Something is shown, or the personality has stopped.
    changed: Condvar,
    /// Held while the launcher changes covers, so that they change in the order of `state`.
    changing: Mutex<()>,
    /// What programs are shown instead of this node's CPUs and memory.
    machine: Mutex<Option<machine::Machine>>,
}

#[derive(Debug, Default)]
struct State {
    shown: HashMap<u32, Shown>,
    /// Counts the times at which something was wanted.
    round: u64,
    /// When the view was last used (milliseconds).
    used: u64,
}

#[derive(Debug, Clone, Copy)]
struct Shown {
    /// Never [`Cover::Named`].
    cover: Cover,
    /// It was wanted so, and a program may have a pidfd of its placeholder.
    is_named: bool,
    /// In which it was last wanted: what was found out in an earlier one does not count against it.
    round: u64,
}

impl View {
    /// Whether nothing is shown.
    pub(crate) fn is_empty(&self) -> bool {
        self.mounted.get().is_none() || self.state.lock().unwrap().shown.is_empty()
    }

    fn cover(&self, pid: u32) -> Option<Cover> {
        self.state.lock().unwrap().shown.get(&pid).map(|shown| shown.cover)
    }

    /// A new process has this pid. The kernel has removed what covered the files of an earlier one.
    pub(crate) fn forget_standing(&self, pid: u32) {
        let shown = &mut self.state.lock().unwrap().shown;
        if shown.get(&pid).is_some_and(|it| it.cover == Cover::Standing) {
            shown.remove(&pid);
        }
    }

    /// Has its thread look whether the personality has stopped.
    pub(crate) fn wake(&self) {
        let _state = self.state.lock().unwrap();
        self.changed.notify_all();
    }
}
