//! Home's side of an offset that is lent to the node of a placed program, which then reads or writes the file by itself.
//!
//! A worker holds the offset for as long ([`crate::Attacher::lend_offset`]).

use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use super::Effects;
use super::files::{Answer, Description};
use crate::messages::{DescriptionId, DescriptionOutcome};

/// So often the worker looks whether the description is still there. It cannot wait to be told by its closing, since the
/// closing of another one of that file may wait for this worker.
const LOOK: Duration = Duration::from_millis(100);

/// Takes the new offset to the worker, and the answer that it gives when that is set.
pub(super) struct Loan(SyncSender<(u64, Answer)>);

impl Description {
    pub(super) fn lend(&mut self, number: DescriptionId, answer: Answer, effects: &mut Effects) {
        let (loan, returned) = sync_channel(1);
        let (file, earlier) = (Arc::clone(&self.file), self.loan.replace(Loan(loan)));
        effects.jobs.push(Box::new(move || {
            drop(earlier);
            let Some(engine) = answer.engine.upgrade() else { return };
            let ((keep, kept), home) = (sync_channel(1), Arc::clone(&engine));
            let lend = move |offset| {
                answer.finish(Ok(DescriptionOutcome::Offset(offset)));
                loop {
                    match returned.recv_timeout(LOOK) {
                        Ok((offset, answer)) => return keep.send(answer).ok().map(|()| offset),
                        Err(RecvTimeoutError::Timeout)
                            if home.lock().home.descriptions.contains_key(&number) => {}
                        Err(_) => return None,
                    }
                }
            };
            engine.attacher.lend_offset(&file, Box::new(lend));
            drop(file);
            kept.try_iter().for_each(|answer: Answer| answer.finish(Ok(DescriptionOutcome::Done)));
        }));
    }

    pub(super) fn take_back(&mut self, offset: u64, answer: Answer, effects: &mut Effects) {
        let loan = self.loan.take();
        // Without a loan the answer is dropped, and says so.
        effects.callbacks.push(Box::new(move || {
            if let Some(Loan(worker)) = loan {
                drop(worker.send((offset, answer)));
            }
        }));
    }
}
