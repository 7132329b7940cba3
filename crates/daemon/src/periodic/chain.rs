//! Decides whether a checkpoint extends the backups' log of pages or begins a new one. A pure core.

use super::BackupState;

/// A log is replaced once it has twice the bytes of its first checkpoint, and so many more.
pub(super) const EXTRA_LOG_BYTES: u64 = 64 << 20;

/// One checkpoint's place in a log.
#[derive(Debug, Clone, Copy)]
pub(super) struct LogPosition {
    /// The number of the log's first checkpoint.
    pub(super) log: u64,
    /// Where its pages begin.
    pub(super) offset: u64,
    /// The log's length after its first complete checkpoint.
    base: Option<u64>,
}

/// The checkpoints of one run.
#[derive(Debug, Default)]
pub(super) struct Chain {
    /// `None` after any attempt that may have lost pages.
    next: Option<LogPosition>,
}

impl Chain {
    /// The log about which the backups are asked.
    pub(super) fn log(&self) -> u64 {
        self.next.map_or(0, |it| it.log)
    }

    /// Places the checkpoint with this number. Also returns the oldest savepoint that a backup still needs.
    pub(super) fn begin(&mut self, number: u64, states: &[BackupState]) -> (LogPosition, u64) {
        let can_extend = |position: &LogPosition| {
            position.base.is_some_and(|base| position.offset <= 2 * base + EXTRA_LOG_BYTES)
                && states.iter().all(|it| it.log_length >= position.offset)
        };
        let position = self.next.take().filter(can_extend).unwrap_or(LogPosition {
            log: number,
            offset: 0,
            base: None,
        });
        (position, states.iter().filter_map(|it| it.current).min().unwrap_or(number))
    }

    /// All `bytes` of a checkpoint's pages were sent. Those of a refused one are still of use to the next.
    pub(super) fn extend(&mut self, position: LogPosition, bytes: u64, is_refused: bool) {
        let offset = position.offset + bytes;
        self.next = Some(LogPosition {
            offset,
            base: position.base.or((!is_refused).then_some(offset)),
            ..position
        });
    }
}
