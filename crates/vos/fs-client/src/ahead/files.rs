//! Small files: opened and read in one round trip, and together with those that will probably be next.

use crate::cache::Mark;
use crate::client::requests::JUST_OPENED;
use crate::client::{Answer, Client};
use dvs_fs::messages::{
    Attributes, Credentials, Handle, InodeId, Lease, MAX_IO, Operation, Outcome,
};

/// Largest file that is read when it is opened, in bytes: what a kernel reads ahead by itself.
const MAX_SIZE: u64 = 128 << 10;

/// A file as it was before the server was asked for it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Before {
    attributes: Attributes,
    mark: Mark,
}

/// A file to be fetched.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Wanted {
    pub(crate) inode: InodeId,
    /// Its content is needed only if these turn out to be stale.
    pub(crate) has_pages: bool,
}

impl Client {
    /// A thread opens a file of a directory for reading. The files that it will probably open next; `None`: nothing is to
    /// be fetched, not even this one.
    pub(crate) fn files_after(
        &self,
        thread: u32,
        directory: Option<InodeId>,
        inode: InodeId,
    ) -> Option<Vec<InodeId>> {
        let mut ahead = self.ahead()?;
        let is_there = ahead.opened.get(&inode).is_some() || self.cache().has_content(inode);
        let mut next = Vec::new();
        if let Some(directory) = directory {
            let names = ahead.walks.opens(thread, directory, inode.number, is_there);
            let (now, cache) = (self.now(), self.cache());
            next.extend(names.iter().filter_map(|name| cache.name(now, directory, name)?.inode));
            next.retain(|it| {
                *it != inode && ahead.opened.get(it).is_none() && !cache.has_content(*it)
            });
        }
        (!is_there).then_some(next)
    }

    /// Opens and reads the small ones of these files, for [`Client::open`]. Returns those that were opened without
    /// leave to keep pages: the server takes these for dropped from now on.
    pub(crate) fn fetch_files(&self, credentials: Credentials, wanted: &[Wanted]) -> Vec<InodeId> {
        let (files, mut operations) = (self.worth_fetching(wanted), Vec::new());
        for (before, reads) in &files {
            operations.push(Operation::Open { inode: before.attributes.inode, flags: 0 });
            operations.extend(reads.then(|| read_all(before, JUST_OPENED)));
        }
        let mut answers = self.perform_all(credentials, operations).into_iter();
        let (mut opened, mut unread) = (Vec::new(), Vec::new());
        for (before, reads) in files {
            let (opening, read) = (answers.next(), reads.then(|| answers.next()).flatten());
            let Some(Ok(Answer { outcome: Outcome::Opened { handle, content, .. }, .. })) = opening
            else {
                continue;
            };
            opened.push((before, handle, content));
            match read {
                Some(read) => self.keep_content(before, handle, read),
                None if content.milliseconds == 0 && before.attributes.size > 0 => {
                    unread.push((before, handle));
                }
                None => {}
            }
        }
        let reads = unread.iter().map(|(before, handle)| read_all(before, *handle)).collect();
        for ((before, handle), read) in unread.into_iter().zip(self.perform_all(credentials, reads))
        {
            self.keep_content(before, handle, read);
        }
        for file in &opened {
            let over =
                self.ahead.lock().unwrap().opened.put(self.now(), file.0.attributes.inode, *file);
            over.into_iter().for_each(|(inode, (_, handle, _))| self.close_later(inode, handle));
        }
        self.watch_ahead();
        opened
            .iter()
            .filter(|(.., content)| content.milliseconds == 0)
            .map(|it| it.0.attributes.inode)
            .collect()
    }

    /// Each with whether it is to be read at once. Files without a lease are being written by somebody.
    fn worth_fetching(&self, wanted: &[Wanted]) -> Vec<(Before, bool)> {
        let (mark, mut room) = (self.mark(), MAX_IO as u64);
        let worth = |wanted: &Wanted| {
            let (attributes, _) = self.kept_attributes(wanted.inode)?;
            let is_small =
                attributes.mode & libc::S_IFMT == libc::S_IFREG && attributes.size <= MAX_SIZE;
            (is_small && !self.is_gathered(wanted.inode)).then_some(())?;
            room = room.checked_sub(attributes.size)?;
            Some((Before { attributes, mark }, !wanted.has_pages && attributes.size > 0))
        };
        wanted.iter().filter_map(worth).collect()
    }

    fn keep_content(&self, before: Before, handle: Handle, read: Result<Answer, i32>) {
        if let Ok(Answer { outcome: Outcome::Data(data), .. }) = read
            && data.len() as u64 == before.attributes.size
        {
            self.store_small_content(&before.attributes, &data);
            self.ahead.lock().unwrap().contents.put(self.now(), handle, (before, data));
        }
    }

    fn is_as(&self, before: &Before) -> bool {
        !self.is_gone() && self.cache().is_unchanged(self.now(), before.mark, &before.attributes)
    }

    /// Takes a file that was opened for reading.
    pub(crate) fn opened_ahead(&self, inode: InodeId) -> Option<(Handle, Lease)> {
        let (before, handle, content) = self.ahead()?.opened.take(&inode)?;
        if !self.is_as(&before) {
            self.close_later(inode, handle);
            return None;
        }
        Some((handle, content))
    }

    /// Answers a read, until one has come to the file's end.
    pub(crate) fn read_ahead(&self, operation: &Operation) -> Option<Vec<u8>> {
        let Operation::Read { handle, offset, length, .. } = *operation else { return None };
        let mut ahead = self.ahead()?;
        let (_, data) = ahead.contents.get(&handle).filter(|(before, _)| self.is_as(before))?;
        let rest = data.get(usize::try_from(offset).ok()?..)?;
        let part = rest.get(..length as usize).unwrap_or(rest).to_vec();
        if part.len() == rest.len() {
            ahead.contents.take(&handle);
        }
        Some(part)
    }
}

/// One byte more than there should be shows that it is all.
fn read_all(before: &Before, handle: Handle) -> Operation {
    let Attributes { inode, size, .. } = before.attributes;
    Operation::Read { inode, handle, offset: 0, length: size as u32 + 1 }
}
