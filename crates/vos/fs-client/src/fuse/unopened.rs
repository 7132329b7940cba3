//! Files that the kernel opens and closes without telling.
//!
//! Where nearly everything is read and next to nothing written, the questions that come with each
//! opening and closing cost more than all others. So that part of a tree has a mount of its own, which answers
//! the first OPEN and FLUSH with `ENOSYS`: from then on the kernel opens files by itself, and its reads
//! and writes name the object alone. The server's open files are kept here instead, by object: from the first
//! page that the kernel wants to read or write until it forgets the object. As long as one is open, the server
//! takes this node to have pages of the file, and recalls them when they change elsewhere. A file that was removed
//! while programs run from it stays, because the kernel's reference keeps the object at the server.
//!
//! What is given up: the kernel tells of no closing, so it keeps locks by itself, and they exclude programs of the
//! same node only; and what is written goes through its pages, as everywhere before Linux 6.6. Where two nodes append to
//! one file at the same moment, a line stands at the wrong place on one of them for some milliseconds.

use super::convert;
use super::serve::{Answer, Served, Session};
use crate::client::{Client, OWN};
use crate::notices::Invalidator;
use dvs_fs::messages::{Handle, InodeId, Lease, Operation as Ask};
use dvs_sys::fuse::abi::open;
use dvs_sys::fuse::reply::{Body, Entry};
use dvs_sys::fuse::{Header, Operation, Request};
use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, OnceLock};

/// Most objects with open files; of the oldest beyond it the kernel's pages are dropped where they can change.
pub(super) const MAX_OBJECTS: usize = 1024;

/// An open file of the server, closed when nobody uses it any more.
struct Open {
    client: Arc<Client>,
    inode: InodeId,
    handle: Handle,
    /// Its pages stay right without it.
    lasts: bool,
}

impl Drop for Open {
    fn drop(&mut self) {
        self.client.close_later(self.inode, self.handle);
    }
}

/// Those of one object.
#[derive(Clone, Default)]
struct Opens {
    reads: Option<Arc<Open>>,
    writes: Option<Arc<Open>>,
}

#[derive(Default)]
struct Table {
    objects: HashMap<u64, Opens>,
    /// The oldest first; also some that are gone.
    order: VecDeque<u64>,
}

impl Table {
    fn get(&self, node: u64, writes: bool) -> Option<Arc<Open>> {
        let opens = self.objects.get(&node)?;
        // One for writing reads as well.
        let reads = opens.reads.as_ref().filter(|_| !writes);
        reads.or(opens.writes.as_ref()).cloned()
    }

    /// Keeps one, unless another thread was faster: the one to be used, and those that are too many.
    fn keep(&mut self, node: u64, writes: bool, open: Arc<Open>) -> (Arc<Open>, Vec<(u64, Opens)>) {
        if let Some(there) = self.get(node, writes) {
            return (there, Vec::new());
        }
        if !self.objects.contains_key(&node) {
            self.order.push_back(node);
        }
        let opens = self.objects.entry(node).or_default();
        *(if writes { &mut opens.writes } else { &mut opens.reads }) = Some(Arc::clone(&open));
        let mut over = Vec::new();
        while self.order.len() > MAX_OBJECTS {
            let oldest = self.order.pop_front();
            over.extend(oldest.and_then(|node| Some((node, self.objects.remove(&node)?))));
        }
        (open, over)
    }
}

/// All of one mount, by the kernel's numbers.
#[derive(Default)]
pub(super) struct Unopened {
    table: Mutex<Table>,
    pub(super) kernel: OnceLock<Arc<dyn Invalidator>>,
}

impl Unopened {
    /// The kernel has dropped an object.
    pub(super) fn forget(&self, node: u64) {
        let gone = self.table.lock().unwrap().objects.remove(&node);
        drop(gone);
    }

    /// The mount is over.
    pub(super) fn end(&self) {
        let all = std::mem::take(&mut *self.table.lock().unwrap());
        drop(all);
    }
}

/// The server's handle for one request.
pub(super) struct Used {
    pub(super) handle: Handle,
    _open: Option<Arc<Open>>,
}

impl Session {
    /// What the kernel is to do by itself. `None`: it is something else, or this mount is an ordinary one.
    pub(super) fn leave_to_kernel(&self, request: &Request<'_>) -> Option<Served> {
        self.unopened.as_ref()?;
        match request.operation.as_ref()? {
            Operation::Open { .. } | Operation::Flush { .. } => Some(Err(libc::ENOSYS)),
            // Of a file that was just made; some kernels tell it.
            Operation::Release { .. } => Some(Ok(Answer::Body)),
            _ => None,
        }
    }

    /// Answers that a file was made, and opened by the kernel itself; the server's open file is closed. Nothing is
    /// held back of it, since no closing could tell what went wrong later.
    pub(super) fn made_unopened(
        &self,
        made: &Entry,
        (inode, handle): (InodeId, Handle),
        body: &mut Body,
    ) -> Served {
        self.client.end_gathering_of(inode);
        let release = Ask::Release { inode, handle, owner: None };
        self.client.perform(OWN, release)?;
        body.entry(made);
        body.open(0, open::KEEP_CACHE);
        Ok(Answer::Body)
    }

    /// The server's open file for a request that names this one of the kernel's.
    pub(super) fn used(
        &self,
        h: &Header,
        (node, inode): (u64, InodeId),
        handle: u64,
        writes: bool,
    ) -> Result<Used, i32> {
        // Directories are opened as everywhere.
        let Some(files) = self.unopened.as_ref().filter(|_| handle == 0) else {
            return Ok(Used { handle: Handle(handle), _open: None });
        };
        let there = files.table.lock().unwrap().get(node, writes);
        let open = match there {
            Some(open) => open,
            None => {
                let flags = if writes { libc::O_RDWR } else { libc::O_RDONLY };
                let credentials = convert::credentials(h);
                if !writes {
                    self.fetch_ahead(h, (node, inode));
                }
                let (handle, content) =
                    self.client.open(credentials, inode, flags.cast_unsigned())?;
                let lasts = content.milliseconds == Lease::FOREVER.milliseconds;
                let client = Arc::clone(&self.client);
                let open = Arc::new(Open { client, inode, handle, lasts });
                let (open, over) = files.table.lock().unwrap().keep(node, writes, open);
                over.into_iter().for_each(|(node, opens)| self.close(files, node, opens));
                open
            }
        };
        Ok(Used { handle: open.handle, _open: Some(open) })
    }

    /// Closes the files of an object that the kernel still has.
    fn close(&self, files: &Unopened, node: u64, opens: Opens) {
        let all = || opens.reads.iter().chain(&opens.writes);
        let Some(changing) = all().find(|open| !open.lasts) else { return };
        // Without them the server would not tell of changes.
        let held = opens.clone();
        if !self.drop_pages(changing.inode, move || drop(held)) {
            // Never before so many things wait that this is the least concern.
            let mut table = files.table.lock().unwrap();
            table.order.push_back(node);
            table.objects.insert(node, opens);
        }
    }

    /// Has the kernel drop the pages of a file, soon, and does something then. It may have to wait for writes that
    /// wait for other nodes, so no thread that these wait for may do it. False: no thread can.
    pub(super) fn drop_pages(&self, inode: InodeId, then: impl FnOnce() + Send + 'static) -> bool {
        let kernel = self.unopened.as_ref().and_then(|files| files.kernel.get()).cloned();
        let job = move || {
            kernel.iter().for_each(|kernel| kernel.content(inode));
            then();
        };
        self.waiters.run(job).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::ClientOptions;
    use crate::transport::{FsTransport, TransportError};
    use dvs_fs::messages::{Attributes, ClientId, Entry, Outcome, Reply};

    /// Says welcome, and yes to everything.
    struct Yes;

    impl FsTransport for Yes {
        fn call(&self, request: dvs_fs::messages::Request) -> Result<Reply, TransportError> {
            let entry = Entry {
                attributes: None::<Attributes>,
                name_lease: Lease::NONE,
                in_kernel: false,
                attributes_lease: Lease::NONE,
            };
            let welcome = Outcome::Welcome { root: entry, server_incarnation: 1 };
            Ok(Reply::new(request.sequence, Ok(welcome)))
        }

        fn post(&self, _: dvs_fs::messages::Request) {}
    }

    #[test]
    fn one_for_writing_reads_and_the_oldest_are_too_many() {
        let id = ClientId { node: 1, incarnation: 1 };
        let client = Client::connect(Arc::new(Yes), id, ClientOptions::default()).unwrap();
        let open = |number| {
            let inode = InodeId { number, generation: 0 };
            Arc::new(Open {
                client: Arc::clone(&client),
                inode,
                handle: Handle(number),
                lasts: true,
            })
        };
        let mut table = Table::default();
        let (first, over) = table.keep(1, true, open(1));
        assert!(over.is_empty() && table.get(1, false).is_some());
        let (same, _) = table.keep(1, true, open(2));
        assert!(Arc::ptr_eq(&first, &same), "two threads use one");
        for number in 2..=MAX_OBJECTS as u64 {
            assert!(table.keep(number, false, open(number)).1.is_empty());
            assert!(table.get(number, true).is_none(), "reading does not copy a file");
        }
        let over = table.keep(0, false, open(0)).1;
        assert_eq!(over.iter().map(|(node, _)| *node).collect::<Vec<_>>(), [1]);
        assert_eq!(table.objects.len(), MAX_OBJECTS);
    }
}
