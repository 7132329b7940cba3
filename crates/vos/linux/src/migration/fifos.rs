//! Named FIFOs of a container with `--place home`. They are the kernel's own until the first process moves.

use super::messages::Refusal;
use crate::Personality;
use dvs_sys::guest_file::descriptor_numbers;
use dvs_sys::task::{self, TaskStat};
use dvs_sys::{pipe, process};
use std::sync::atomic::{AtomicBool, Ordering};

#[derive(Debug, Default)]
pub(crate) struct FifoUse {
    /// A process has left this node or arrived on it.
    pub(crate) has_moved: AtomicBool,
    /// A FIFO was looked up while it could not reach other nodes.
    is_unbridged: AtomicBool,
}

fn has_open_fifo(process: u32) -> bool {
    let Ok(handle) = process::pidfd_open(process) else { return false };
    descriptor_numbers(process).into_iter().any(|number| {
        task::link(process, &format!("fd/{number}")).is_ok_and(|it| it.starts_with(b"/"))
            && task::duplicate_descriptor(&handle, number.cast_signed())
                .is_ok_and(|fd| pipe::capacity(&fd).is_ok())
    })
}

impl Personality {
    /// A file-system hook: whether the FIFO that a program is looking up connects to other nodes.
    #[must_use]
    pub fn bridges_fifos(&self) -> bool {
        let is_spread = self.is_spread();
        self.migrations.fifos.is_unbridged.fetch_or(!is_spread, Ordering::SeqCst);
        is_spread
    }

    /// Connects the FIFOs that are opened from now on. Refuses the move of `process` while one is open already.
    pub(super) fn bridge_fifos(&self, process: u32) -> Result<(), Refusal> {
        let FifoUse { has_moved, is_unbridged } = &self.migrations.fifos;
        let is_opening = |thread| {
            TaskStat::of_thread(thread).is_ok_and(|it| it.state == b'S')
                && self.opening(thread).is_some()
        };
        let uses_fifo = |(process, _): &(u32, u32)| {
            has_open_fifo(*process) || task::threads(*process).any(is_opening)
        };
        if !self.is_spread()
            && is_unbridged.load(Ordering::SeqCst)
            && let Some((_, pid)) = self.launcher.processes().into_iter().find(uses_fifo)
        {
            let reason = format!(
                "process {pid} has a named FIFO open, which no other node can reach with --place home"
            );
            self.migrations.note_result(process, Err(reason.clone()));
            return Err(Refusal::Unsupported(reason));
        }
        has_moved.store(true, Ordering::SeqCst);
        Ok(())
    }
}
