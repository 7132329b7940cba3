//! Telling the kernel that another node has made an open file longer, which a page fault would not ask
//! (`dvs_fs::core`, `growth.rs`).

use crate::cache::Mark;
use crate::client::Client;
use crate::notices::Invalidator;
use dvs_fs::messages::InodeId;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

/// In this time a kernel has noted a size that it is told: where it may well wait for the token afterwards, and else.
const NOTED_WITHIN: [Duration; 2] = [Duration::from_millis(10), Duration::from_millis(500)];

/// That a file has so many bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Growth {
    pub(crate) inode: InodeId,
    pub(crate) size: u64,
    /// When that was true.
    pub(crate) known: Mark,
}

impl Client {
    /// Raises the size in the kernels that have a smaller one, unless a reader could get zeros.
    pub(crate) fn lengthen(&self, growth: Growth) {
        let mut kernels = self.invalidators();
        kernels.retain(|kernel| kernel.takes_for_shorter(growth.inode, growth.size));
        if !kernels.is_empty() {
            self.raise_size(kernels, growth);
        }
    }

    /// A kernel notes the size first, and then waits for the last page. A fault may hold that while it waits for the
    /// [token](crate::mapped), whose holder waits for this: so another thread tells it.
    pub(crate) fn raise_size(
        &self,
        kernels: Vec<Arc<dyn Invalidator>>,
        Growth { inode, size, known }: Growth,
    ) {
        let (begun, progress) = channel();
        self.in_background(move |client| {
            let _ = begun.send(());
            kernels.iter().for_each(|kernel| kernel.lengthen(inode, size));
            drop(begun);
            // It may have been cut since. Without pages the kernel reads again, and finds the true end.
            if client.has_changed_since(known, inode) {
                kernels.iter().for_each(|kernel| kernel.content(inode));
            }
        });
        let _ = progress.recv();
        let [first, longest] = NOTED_WITHIN;
        if progress.recv_timeout(first) == Err(RecvTimeoutError::Timeout)
            && !self.mapped.is_asked(inode)
        {
            let _ = progress.recv_timeout(longest);
        }
    }
}
