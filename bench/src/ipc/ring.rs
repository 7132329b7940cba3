//! The peer that everything here is compared with: two rings in shared memory and nothing else.

use anyhow::{Context, Result};
use dvs_sys::futex;
use dvs_sys::memory::SharedMemory;
use dvs_sys::ring::{Consumer, Patience, Producer, SIZE};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

/// One side of it.
pub(super) struct Bare {
    output: Producer,
    input: Consumer,
    patience: Patience,
}

impl Bare {
    /// The first side, and the memory for the second.
    pub(super) fn make() -> Result<(Bare, OwnedFd)> {
        let (memory, fd) = SharedMemory::create(c"bare", 2 * SIZE)?;
        Ok((Bare::over(memory, 0, SIZE)?, fd))
    }

    pub(super) fn join(memory: BorrowedFd<'_>) -> Result<Bare> {
        Bare::over(SharedMemory::map(memory.as_fd(), 2 * SIZE)?, SIZE, 0)
    }

    fn over(memory: SharedMemory, out: usize, back: usize) -> Result<Bare> {
        let memory = Arc::new(memory);
        let output = Producer::new(Arc::clone(&memory), out).context("its memory")?;
        let input = Consumer::new(memory, back).context("its memory")?;
        Ok(Bare { output, input, patience: Patience::default() })
    }

    pub(super) fn send(&mut self, bytes: &[u8]) -> Result<()> {
        while !self.output.push(&[bytes])? {
            if self.output.sleep()? {
                futex::wait_any(&[(self.output.bell().word(), 1)], None)?;
            }
        }
        Ok(())
    }

    pub(super) fn receive(&mut self, into: &mut Vec<u8>) -> Result<()> {
        while self.input.begin()?.is_none() {
            let Bare { input, patience, .. } = self;
            let ready = || input.ready();
            if !(if input.shares_cpu() { patience.give_way(ready) } else { patience.spin(ready) }) {
                if input.sleep() {
                    futex::wait_any(&[(input.bell().word(), 1)], None)?;
                }
                input.awake();
            }
        }
        into.clear();
        self.input.append(into);
        self.input.end();
        Ok(())
    }
}
