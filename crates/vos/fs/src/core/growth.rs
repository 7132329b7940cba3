//! Who has a file open for reading is told when it grows.
//!
//! Nearly all that a kernel does with a file begins with a look at its attributes, so it is enough to recall these. But a
//! page fault, `sendfile` and `copy_file_range` go by the size that it had last, however stale: a mapping would get
//! `SIGBUS` where another node has written, as every reader of LMDB does, and a copy would end early. None of these can
//! be seen from here, so all who could do them are told, whether they have a lease or not.
//!
//! All but one who only reads, and has read an incomplete last page. Its kernel has filled that with zeros, which a
//! `read` could copy if the size rose under it (`fs-client/src/fuse/tail.rs`). So `tail -f` costs the writer nothing.

use super::subject::Subject;
use super::{Core, Done, Ticket};
use crate::messages::{ClientId, InodeId};
use std::collections::HashMap;

/// The smallest page of any kernel.
const PAGE: usize = 4096;

#[derive(Debug)]
struct Reader {
    client: ClientId,
    opens: u32,
    /// Its kernel takes the file to be so long at least.
    has: u64,
    /// The last recall that tells it of more, and of how much.
    told: Option<(u64, u64)>,
    /// It has read an incomplete page, and does not write.
    follows: bool,
}

/// The files that are open for reading.
#[derive(Debug, Default)]
pub(super) struct Readers(HashMap<InodeId, Vec<Reader>>);

/// The file whose size a finished operation may have changed, and that size.
fn resized(subject: &Subject, done: &Done) -> Option<(InodeId, u64)> {
    let attributes = match (subject, done) {
        (Subject::Write(inode), Done::Wrote(wrote)) => return Some((*inode, wrote.size)),
        (Subject::Write(_) | Subject::Change(_, true, _), Done::Found(found)) => found.attributes,
        (_, Done::Opened(opened)) if !opened.effects.is_empty() => opened.found.attributes,
        _ => return None,
    };
    Some((attributes.inode, attributes.size))
}

impl Core {
    /// The tree has done an operation; what is [`resized`]. Who is opening that file just now is no reader yet, and the
    /// tree may have looked at it before: so that one's answer has the new size.
    pub(super) fn note_size(
        &mut self,
        ticket: Ticket,
        subject: &Subject,
        result: &mut Result<Done, i32>,
    ) -> Option<(InodeId, u64)> {
        let meanwhile = self.resized_meanwhile.remove(&ticket);
        let done = result.as_mut().ok()?;
        if let (Done::Opened(opened), Some(size)) = (&mut *done, meanwhile)
            && opened.effects.is_empty()
        {
            opened.found.attributes.size = size.max(opened.found.attributes.size);
        }
        let (inode, size) = resized(subject, done)?;
        for (opening, running) in &self.running {
            if matches!(running.subject, Subject::Open(it, _) if it == inode) {
                let known = self.resized_meanwhile.entry(*opening).or_default();
                // Writes can be reported in another order than they were done.
                *known = if matches!(subject, Subject::Write(_)) { size.max(*known) } else { size };
            }
        }
        Some((inode, size))
    }
}

impl Readers {
    pub(super) fn open(&mut self, client: ClientId, inode: InodeId, size: u64, writes: bool) {
        match self.of(client, inode) {
            Some(reader) => {
                reader.opens += 1;
                reader.follows &= !writes;
            }
            None => {
                let reader = Reader { client, opens: 1, has: size, told: None, follows: false };
                self.0.entry(inode).or_default().push(reader);
            }
        }
    }

    pub(super) fn close(&mut self, client: ClientId, inode: InodeId) {
        let Some(readers) = self.0.get_mut(&inode) else { return };
        readers.retain_mut(|reader| {
            reader.opens = reader.opens.saturating_sub(u32::from(reader.client == client));
            reader.opens > 0
        });
        if readers.is_empty() {
            self.0.remove(&inode);
        }
    }

    /// A client that has the file open for reading alone has read so many bytes of it.
    pub(super) fn has_read(&mut self, client: ClientId, inode: InodeId, bytes: usize) {
        if let Some(reader) = self.of(client, inode) {
            reader.follows |= !bytes.is_multiple_of(PAGE);
        }
    }

    /// Whether anybody else is to be told when the file grows.
    pub(super) fn has_other(&self, client: ClientId, inode: InodeId) -> bool {
        self.0.get(&inode).into_iter().flatten().any(|it| it.client != client && !it.follows)
    }

    /// A client has given a file this size. Who else takes it for shorter.
    pub(super) fn resize(&mut self, by: ClientId, (inode, size): (InodeId, u64)) -> Vec<ClientId> {
        let mut behind = Vec::new();
        for reader in self.0.get_mut(&inode).into_iter().flatten() {
            // A kernel takes a smaller size at any time.
            reader.has = reader.has.min(size);
            reader.told = reader.told.map(|(recall, told)| (recall, told.min(size)));
            if reader.client != by && !reader.follows && reader.has < size {
                behind.push(reader.client);
            }
        }
        behind
    }

    /// A recall tells a client of a size.
    pub(super) fn tell(&mut self, client: ClientId, (inode, size): (InodeId, u64), recall: u64) {
        if let Some(reader) = self.of(client, inode) {
            reader.told = Some((recall, size));
        }
    }

    /// A recall is over. Until then others' changes tell again, so that none is acknowledged too early.
    pub(super) fn heard(&mut self, client: ClientId, inode: InodeId, recall: u64) {
        if let Some(reader) = self.of(client, inode)
            && let Some((_, size)) = reader.told.take_if(|(last, _)| *last == recall)
        {
            reader.has = size;
        }
    }

    fn of(&mut self, client: ClientId, inode: InodeId) -> Option<&mut Reader> {
        self.0.get_mut(&inode)?.iter_mut().find(|reader| reader.client == client)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::{Command, Event};
    use crate::messages::{Credentials, Operation, Outcome, PROTOCOL, ROOT, Request, Time};
    use crate::server::execute;
    use crate::tree::memory::MemoryTree;
    use crate::tree::{Caller, Life};

    const READER: ClientId = ClientId { node: 1, incarnation: 1 };
    const WRITER: ClientId = ClientId { node: 2, incarnation: 1 };
    const FILE: InodeId = InodeId { number: 5, generation: 0 };

    #[test]
    fn a_reader_is_told_of_each_new_size_until_it_has_heard() {
        let mut readers = Readers::default();
        readers.open(READER, FILE, 10, false);
        readers.open(WRITER, FILE, 10, false);
        assert_eq!(readers.resize(WRITER, (FILE, 10)), []);
        for recall in [1, 2] {
            assert_eq!(readers.resize(WRITER, (FILE, 11)), [READER]);
            readers.tell(READER, (FILE, 11), recall);
        }
        readers.heard(READER, FILE, 2);
        assert_eq!(readers.resize(WRITER, (FILE, 11)), []);
    }

    #[test]
    fn what_was_cut_off_is_new_again_also_while_it_is_told() {
        for is_told_first in [false, true] {
            let mut readers = Readers::default();
            readers.open(READER, FILE, if is_told_first { 0 } else { 10 }, false);
            readers.tell(READER, (FILE, 10), 1);
            assert_eq!(readers.resize(READER, (FILE, 0)), []);
            readers.heard(READER, FILE, 1);
            assert_eq!(readers.resize(WRITER, (FILE, 10)), [READER]);
        }
    }

    #[test]
    fn who_has_read_an_incomplete_page_is_not_told_until_it_writes() {
        let mut readers = Readers::default();
        readers.open(READER, FILE, 0, false);
        for (bytes, told) in [(2 * PAGE, &[READER][..]), (1, &[]), (PAGE, &[])] {
            readers.has_read(READER, FILE, bytes);
            assert_eq!(readers.resize(WRITER, (FILE, 1)), told);
            assert_eq!(readers.has_other(WRITER, FILE), !told.is_empty());
        }
        readers.open(READER, FILE, 1, true);
        assert_eq!(readers.resize(WRITER, (FILE, 2)), [READER]);
    }

    #[test]
    fn who_opens_a_file_while_it_grows_is_answered_the_new_size() {
        let (tree, mut core) = (MemoryTree::new(Life::Private), Core::new(1, None));
        let credentials = Credentials { uid: 0, gid: 0, pid: 0, umask: 0 };
        let mut sequence = 0;
        // What the tree has done, which the core has yet to hear.
        let mut begin = |core: &mut Core, client, operation| {
            sequence += 1;
            let request = Request { client, sequence, answered: 0, credentials, operation };
            let command = core.step(0, Event::Request(request)).pop();
            let Some(Command::Execute { ticket, operation, files, .. }) = command else {
                panic!("{command:?}")
            };
            let caller = Caller { credentials, now: Time::default(), number: None };
            let result = execute::run(&tree, caller, &operation, files);
            let (directories, changes) = (Vec::new(), Vec::new());
            Event::Executed { ticket, result, directories, changes, orphan: None }
        };
        let end = |core: &mut Core, done| match core.step(0, done).pop() {
            Some(Command::Reply(_, reply)) => reply.result.unwrap(),
            other => panic!("{other:?}"),
        };
        for client in [READER, WRITER] {
            let done = begin(&mut core, client, Operation::Hello { protocol: PROTOCOL });
            end(&mut core, done);
        }
        let flags = libc::O_WRONLY.cast_unsigned();
        let unnamed = Operation::CreateUnnamed { parent: ROOT, mode: 0o600, flags };
        let done = begin(&mut core, WRITER, unnamed);
        let Outcome::Created { entry, handle, .. } = end(&mut core, done) else { panic!() };
        let inode = entry.attributes.unwrap().inode;

        let opened = begin(&mut core, READER, Operation::Open { inode, flags: 0 });
        let [first, second] = [0, 5].map(|offset| {
            let (data, append, kill_privileges) = (b"bytes".to_vec().into(), false, false);
            let write = Operation::Write { inode, handle, offset, append, kill_privileges, data };
            begin(&mut core, WRITER, write)
        });
        end(&mut core, second);
        end(&mut core, first);
        assert!(matches!(end(&mut core, opened), Outcome::Opened { size: 10, .. }));
        assert!(core.resized_meanwhile.is_empty());
    }

    #[test]
    fn nothing_is_left_of_who_has_closed() {
        let mut readers = Readers::default();
        (0..2).for_each(|_| readers.open(READER, FILE, 0, false));
        readers.close(READER, FILE);
        assert!(readers.has_other(WRITER, FILE) && !readers.has_other(READER, FILE));
        readers.close(READER, FILE);
        assert!(readers.0.is_empty());
    }
}
