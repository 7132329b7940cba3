//! Handles by which a daemon follows and signals the programs that it started.

use dvs_api::protocol::{Ended, EndedHow};
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// A program that a connection follows.
pub trait Program: Send + Sync {
    /// Sends it a signal, or its whole process group.
    fn signal(&self, signal: i32, group: bool);
    /// Waits until it has ended, and says how; its container may still be there.
    fn outcome(&self) -> EndedHow;
    /// Waits until it has ended, and, where it was a container's first, until the container is gone.
    fn wait(&self) -> Ended;
    /// The same, but without waiting for what nobody outside this process can see. [`Program::wait`] is to follow.
    fn seen_to_end(&self) -> Ended {
        self.wait()
    }
    /// Ends it at once, by force.
    fn end_now(&self);
    /// Nobody follows it any more: its connection is gone.
    fn abandon(&self);
    /// Its command leaves, and it is to go on. Only a program of `dvs exec` does.
    fn detach(&self) {}
}

/// A program that was started.
pub struct Started {
    /// Its container.
    pub container: String,
    /// Pid inside.
    pub pid: u32,
    /// For the user.
    pub warnings: Vec<String>,
    /// The other end of its terminal.
    pub terminal: Option<OwnedFd>,
    /// Itself.
    pub program: Arc<dyn Program>,
}
