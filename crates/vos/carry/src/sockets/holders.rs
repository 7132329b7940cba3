//! Who has a socket open, as `/proc` shows it.

use std::os::fd::OwnedFd;

use dvs_sys::task;

/// Most descriptors that one search looks at.
const MAX_LOOKED_AT: usize = 1 << 16;

/// A descriptor of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Holder {
    /// Its pid outside.
    pub(super) process: u32,
    pub(super) number: u32,
}

impl Holder {
    /// Whether it is the socket with this inode number.
    pub(super) fn has(self, inode: u64) -> bool {
        task::link(self.process, &format!("fd/{}", self.number))
            .is_ok_and(|link| link == name_of(inode).as_bytes())
    }
}

/// Takes copies of one socket from whoever has it.
#[derive(Debug)]
pub struct Holders {
    inode: u64,
    ancestor: u32,
    last: Option<Holder>,
}

impl Holders {
    /// For the socket with this inode number, among the descendants of a process.
    #[must_use]
    pub fn new(inode: u64, ancestor: u32) -> Holders {
        Holders { inode, ancestor, last: None }
    }

    /// `None`: nobody is seen to have it now.
    pub fn copy(&mut self) -> Option<OwnedFd> {
        self.last = self.last.filter(|last| last.has(self.inode));
        self.last = self.last.or_else(|| find(self.inode, None, self.ancestor));
        let Holder { process, number } = self.last?;
        let process = dvs_sys::process::pidfd_open(process).ok()?;
        let copy = task::duplicate_descriptor(&process, number.cast_signed()).ok()?;
        // The number may have become another descriptor's meanwhile.
        (task::target(&copy).ok()? == name_of(self.inode).as_bytes()).then_some(copy)
    }
}

/// What `/proc` calls a socket.
fn name_of(inode: u64) -> String {
    format!("socket:[{inode}]")
}

/// Looks among a program and its descendants, then among the orphans that `reaper` has: in this order a socket is
/// found also if it is inherited meanwhile, or its holder's parent ends.
pub(super) fn find(inode: u64, program: Option<u32>, reaper: u32) -> Option<Holder> {
    search(inode, [reaper].into_iter().chain(program).collect(), MAX_LOOKED_AT)
}

fn search(inode: u64, ancestors: Vec<u32>, most: usize) -> Option<Holder> {
    let descriptors = task::descendants(ancestors).flat_map(|process| {
        let numbers = dvs_sys::guest_file::descriptor_numbers(process).into_iter();
        numbers.map(move |number| Holder { process, number })
    });
    descriptors.take(most).find(|holder| holder.has(inode))
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn a_search_is_bounded() {
        let (socket, _peer) = UnixStream::pair().unwrap();
        let inode = dvs_sys::stat::fstat(&socket).unwrap().inode;
        let (process, number) = (std::process::id(), socket.as_raw_fd().cast_unsigned());
        assert_eq!(search(inode, vec![process], MAX_LOOKED_AT), Some(Holder { process, number }));
        assert_eq!(search(inode, vec![process], 1), None);
    }
}
