//! The sockets of all nodes in `/proc/net`, for `netstat`, `ss` and scripts that wait for a port.
//!
//! `ss` asks the kernel by sock_diag(7), which knows one node, and reads these files only if that is not answered. So it gets
//! a socket that is not.

use crate::messages::{Answer, Request};
use crate::quirks::Quirk;
use crate::supervisor::Personality;
use dvs_container::launch::SocketRequest;
use dvs_container::view::{MAX_CONTENT, Seen, ViewRequest};
use dvs_sys::seccomp::Notification;
use dvs_sys::{features, task};
use std::fs::File;
use std::io::Read;
use std::os::fd::AsFd;

/// Most bytes of the joined table; a longer one cannot be read (`EFBIG`).
const MAX_TABLE: usize = 16 << 20;

/// Whether the arguments of `ss`, each ending with NUL, ask for what the files do not have.
fn needs_kernel(arguments: &[u8]) -> bool {
    const LONG: [&[u8]; 5] = [b"info", b"memory", b"events", b"kill", b"diag"];
    let needs = |word: &[u8]| match word.strip_prefix(b"--") {
        Some(long) => LONG.iter().any(|name| long.starts_with(name)),
        None => word.starts_with(b"-") && word.iter().any(|letter| b"imEKD".contains(letter)),
    };
    arguments.split(|byte| *byte == 0).skip(1).any(needs)
}

/// A table without its heading.
fn rows(table: &[u8]) -> &[u8] {
    table.splitn(2, |byte| *byte == b'\n').nth(1).unwrap_or_default()
}

impl Personality {
    /// Whether a thread is in a network that spans nodes.
    pub(crate) fn shares_network(&self, thread: u32) -> bool {
        self.network.is_some()
            && !self.other_nodes().is_empty()
            && self.baseline().is_some_and(|baseline| baseline.has_namespaces(thread))
    }

    /// Answers the making of a socket of sock_diag.
    pub(crate) fn socket_for_lists(&self, call: &Notification) {
        let text = |name| task::text(call.pid, name).unwrap_or_default();
        let reads_files = features::whole_view()
            && text("comm")
                .strip_suffix(b"\n")
                .is_some_and(|name| Quirk::SocketLister.applies_to(name))
            && self.shares_network(call.pid)
            && !needs_kernel(&text("cmdline"));
        let answered = reads_files
            && self.launcher.socket(SocketRequest::Unanswered).is_ok_and(|socket| {
                self.listener.answer_with_descriptor(call.id, socket.as_fd(), true).is_ok()
            });
        if !answered {
            let _ = self.listener.proceed(call.id);
        }
    }

    /// One of the tables, with the rows of all nodes that answer.
    pub(super) fn sockets(&self, table: u8) -> Result<Vec<u8>, i32> {
        let mut all = self.sockets_here(table, MAX_TABLE)?;
        for (_, answer) in self.ask_for_view(&self.other_nodes(), &Request::Sockets(table)) {
            match answer {
                Answer::Seen(Ok(Seen::Bytes(other))) if all.len() + other.0.len() <= MAX_TABLE => {
                    all.extend_from_slice(rows(&other.0));
                }
                Answer::Seen(Ok(Seen::Bytes(_)) | Err(libc::EFBIG)) => return Err(libc::EFBIG),
                // Its kernel has no IPv6, or its part is ending.
                _ => {}
            }
        }
        Ok(all)
    }

    /// See [`Request::Sockets`].
    pub(crate) fn sockets_for_others(&self, table: u8) -> Result<Seen, i32> {
        self.sockets_here(table, MAX_CONTENT).map(|table| Seen::Bytes(table.into()))
    }

    fn sockets_here(&self, table: u8, limit: usize) -> Result<Vec<u8>, i32> {
        let (_, file) = self.launcher.view(ViewRequest::Table(table))?;
        let mut content = Vec::new();
        let mut file = File::from(file.ok_or(libc::EPROTO)?).take(limit as u64 + 1);
        file.read_to_end(&mut content).map_err(|_| libc::EIO)?;
        if content.len() > limit { Err(libc::EFBIG) } else { Ok(content) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn some_options_of_ss_need_the_kernel() {
        let needs = |line: &str| needs_kernel(line.replace(' ', "\0").as_bytes());
        assert!(needs("ss -ti") && needs("ss -t --memory") && needs("ss -K dst 10.0.0.1"));
        assert!(!needs("ss -ltnp") && !needs("ss --listening state time-wait") && !needs("-i"));
    }

    #[test]
    fn rows_are_what_follows_the_heading() {
        assert_eq!((rows(b"sl\n0:\n1:\n"), rows(b"sl")), (&b"0:\n1:\n"[..], &b""[..]));
    }
}
