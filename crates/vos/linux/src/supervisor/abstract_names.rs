//! An abstract name of a socket for connections is bound once in a DC, so that it serves as a lock (unix(7)).
//!
//! No node keeps a list: each kernel knows its names, and frees one with its socket. A node *claims* the name, asks the
//! others, and binds. Of two that do so at once at least one meets the other's claim; it drops its own and tries again.

use super::Personality;
use crate::messages::{Answer, Request};
use dvs_sys::inet;
use std::collections::HashSet;
use std::os::fd::OwnedFd;
use std::sync::Mutex;
use std::time::Duration;

/// How long another node may take to answer; a silent one is taken not to have the name.
const DEADLINE: Duration = Duration::from_secs(10);
/// How often a claim is made. A name that others claim all this time counts as taken.
const MAX_CLAIMS: u32 = 50;
/// The pause before the next one is a multiple of this, which differs between nodes.
const PAUSE: Duration = Duration::from_micros(200);

/// The names that this node is about to bind, with their kinds (`SOCK_*`): each kind has names of its own. There is at
/// most one for each thread that receives trapped calls.
#[derive(Debug, Default)]
pub(crate) struct Claims(Mutex<HashSet<(i32, Vec<u8>)>>);

/// Whether the text of `/proc/net/unix` has a socket of a kind that holds an abstract name. Connections show that of their
/// listener, also when it is free again.
fn is_held(table: &[u8], kind: i32, name: &[u8]) -> bool {
    let shown: Vec<u8> = name.iter().map(|byte| if *byte == 0 { b'@' } else { *byte }).collect();
    let unconnected = format!(" {kind:04X} 01 ");
    table.split(|byte| *byte == b'\n').any(|line| {
        // Num RefCount Protocol Flags Type St Inode Path; only the path has an `@`.
        let (fields, path) = line.split_at(line.iter().position(|it| *it == b'@').unwrap_or(0));
        path == shown
            && fields.last() == Some(&b' ')
            && fields.split(|byte| *byte == b' ').filter(|word| !word.is_empty()).count() == 7
            && fields.windows(unconnected.len()).any(|window| window == unconnected.as_bytes())
    })
}

impl Personality {
    /// Binds a socket to a name that begins with NUL, unless another node has it; errno. All have been told that this
    /// one has names.
    pub(super) fn bind_abstract(&self, socket: &OwnedFd, kind: i32, name: &[u8]) -> i32 {
        let key = (kind, name.to_vec());
        let request = Request::HasName { kind, name: name.to_vec().into() };
        for attempt in 1..=MAX_CLAIMS {
            if self.claims.0.lock().unwrap().insert(key.clone()) {
                let others = self.offers.lock().unwrap().nodes();
                let answers = self.ask_each(&others, &request, DEADLINE);
                let says = |errno| answers.iter().any(|(_, it)| *it == Ok(Answer::Done(errno)));
                let errno = if says(libc::EADDRINUSE) {
                    Some(libc::EADDRINUSE)
                } else {
                    let bind = || inet::bind(socket, &inet::unix_address(name)).err();
                    (!says(libc::EAGAIN)).then(|| bind().map_or(0, |error| error.errno))
                };
                self.claims.0.lock().unwrap().remove(&key);
                if let Some(errno) = errno {
                    return errno;
                }
            }
            std::thread::sleep(PAUSE * attempt * u32::from(self.config.node % 16 + 1));
        }
        libc::EADDRINUSE
    }

    /// See [`Request::HasName`].
    pub(super) fn has_name(&self, kind: i32, name: Vec<u8>) -> i32 {
        // In this order: a claim ends after its bind.
        let key = (kind, name);
        if self.claims.0.lock().unwrap().contains(&key) {
            return libc::EAGAIN;
        }
        let table = std::fs::read(format!("/proc/{}/net/unix", self.launcher.process()));
        if table.is_ok_and(|table| is_held(&table, kind, &key.1)) { libc::EADDRINUSE } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_held_by_who_has_bound_it() {
        let table = b"Num       RefCount Protocol Flags    Type St Inode Path
0000000000000000: 00000002 00000000 00010000 0001 01  1234 @one@two
0000000000000000: 00000003 00000000 00000000 0001 03 12345 @accepted
0000000000000000: 00000002 00000000 00000000 0005 01 12346 @records
0000000000000000: 00000002 00000000 00000000 0001 01 12347 /a @file
";
        let held = |kind, name: &str| is_held(table, kind, name.as_bytes());
        assert!(held(libc::SOCK_STREAM, "\0one\0two") && held(libc::SOCK_SEQPACKET, "\0records"));
        for name in ["\0one", "\0two", "\0accepted", "\0records", "\0file"] {
            assert!(!held(libc::SOCK_STREAM, name), "{name:?}");
        }
    }
}
