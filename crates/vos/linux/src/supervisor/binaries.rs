//! Files from which programs run, which nobody may write (`ETXTBSY`).
//!
//! Nothing is noted when a program starts: such files are rarely opened for writing, and then all nodes are asked.

use super::{DEADLINE, Personality};
use crate::messages::{Answer, Request};
use dvs_sys::task::descendants;
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;

impl Personality {
    /// Whether a program of another node runs from the file of the tree with this number.
    #[must_use]
    pub fn runs_elsewhere(&self, file: u64) -> bool {
        let answers = self.ask_each(&self.other_nodes(), &Request::Runs { file }, DEADLINE);
        answers.iter().any(|(_, answer)| *answer == Ok(Answer::Done(libc::ETXTBSY)))
    }

    /// Whether one of this node does. The file tree is not asked: who wants to know may hold its locks.
    #[must_use]
    pub fn runs_here(&self, file: u64) -> bool {
        descendants(vec![self.init, self.launcher.process()]).any(|process| {
            let binary = File::options()
                .read(true)
                .custom_flags(libc::O_PATH)
                .open(format!("/proc/{process}/exe"));
            binary.is_ok_and(|binary| dvs_carry::inode_number(&binary) == Ok(file))
        })
    }
}
