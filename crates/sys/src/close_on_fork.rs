//! Connections that a child of `fork` does not keep open: POSIX's `FD_CLOFORK`, which Linux lacks.

use std::ops::Deref;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::sync::Once;
use std::sync::atomic::{AtomicI32, Ordering};

/// Most such connections of a process; further ones are inherited.
const MAX_CONNECTIONS: usize = 1024;
const FREE: i32 = -1;

/// Atomics, since another thread may hold a lock at the moment of a fork.
static NUMBERS: [AtomicI32; MAX_CONNECTIONS] = [const { AtomicI32::new(FREE) }; MAX_CONNECTIONS];

/// A connection in whose place a child of the C library's `fork` has an unconnected socket.
#[derive(Debug)]
pub struct CloseOnFork {
    stream: UnixStream,
    slot: Option<&'static AtomicI32>,
}

impl From<UnixStream> for CloseOnFork {
    fn from(stream: UnixStream) -> Self {
        static HANDLER: Once = Once::new();
        // SAFETY: the handler makes only calls that are safe in a signal handler.
        HANDLER.call_once(|| _ = unsafe { libc::pthread_atfork(None, None, Some(disconnect)) });
        let number = stream.as_raw_fd();
        let slot = NUMBERS.iter().find(|slot| {
            slot.compare_exchange(FREE, number, Ordering::SeqCst, Ordering::SeqCst).is_ok()
        });
        CloseOnFork { stream, slot }
    }
}

impl Deref for CloseOnFork {
    type Target = UnixStream;

    fn deref(&self) -> &UnixStream {
        &self.stream
    }
}

impl Drop for CloseOnFork {
    fn drop(&mut self) {
        if let Some(slot) = self.slot {
            // In a child the slot may be another's by now.
            let _ = slot.compare_exchange(
                self.stream.as_raw_fd(),
                FREE,
                Ordering::SeqCst,
                Ordering::SeqCst,
            );
        }
    }
}

/// The numbers are forgotten: a child may close all that it has inherited, and fork again.
extern "C" fn disconnect() {
    for number in NUMBERS
        .iter()
        .map(|slot| slot.swap(FREE, Ordering::SeqCst))
        .filter(|number| *number != FREE)
    {
        // SAFETY: the number is a `CloseOnFork`'s, and stays an open socket that it owns.
        unsafe {
            let blank = libc::socket(libc::AF_UNIX, libc::SOCK_STREAM | libc::SOCK_CLOEXEC, 0);
            if blank >= 0 {
                // The kernel copies descriptors before memory: the number may not have been open yet.
                libc::dup3(blank, number, libc::O_CLOEXEC);
                if blank != number {
                    libc::close(blank);
                }
            }
        }
    }
}
