//! Names: a listing in place of many lookups, and the leases of absent ones renewed together.

use super::PAGE;
use crate::absent::{Names, Source};
use crate::cache::{KeptName, Until};
use crate::client::requests::MAX_TOGETHER;
use crate::client::{Answer, Client, Found};
use crate::listings::LONGEST;
use dvs_fs::core::SHARED_LEASE;
use dvs_fs::messages::{
    Credentials, DirectoryEntry, Entry, InodeId, Lease, Operation, Outcome, ROOT,
};
use std::sync::Arc;

/// An absent name that is wanted again after so many milliseconds is worth a lease.
const AGAIN: u64 = 100;
/// Bytes of a directory that one page of a listing covers.
const SMALL_DIRECTORY: u64 = 4096;

impl Client {
    /// As [`Client::lookup_at_server`], for a program, which may want other names of the directory next.
    pub(crate) fn look_ahead(
        &self,
        credentials: Credentials,
        parent: InodeId,
        name: &[u8],
    ) -> Result<Found, i32> {
        // Every start looks up much of the root, and nobody the rest.
        if !self.is_remote() || parent == ROOT || self.is_gone() {
            return self.lookup_at_server(credentials, parent, name);
        }
        if let Some(found) = self
            .known_absent(parent, name)
            .map(Ok)
            .or_else(|| self.renew_absent(credentials, parent, name))
        {
            return found;
        }
        let found = self.lookup_at_server(credentials, parent, name)?;
        // Not where several nodes change names: each would have to be recalled.
        if found.in_kernel && found.attributes.is_some() {
            self.list(credentials, parent, true, |page| {
                self.spare(page.iter().filter_map(|it| it.entry));
            });
        } else if found.in_kernel {
            self.fetch_absent(credentials, parent, found.name);
        }
        Ok(found)
    }

    /// Lists a small directory of an image before its first lookup. That answers all lookups and listings there.
    pub(crate) fn list_image_directory(
        &self,
        credentials: Credentials,
        inode: InodeId,
    ) -> Option<()> {
        let mark = self.mark();
        let (attributes, Until::Always) = self.kept_attributes(inode)? else { return None };
        (attributes.size <= SMALL_DIRECTORY
            && self.ahead()?.walks.begin_listing(self.now(), inode))
        .then_some(())?;
        let mut all = Vec::new();
        self.read_pages(credentials, (inode, true), 1, |page| all.extend_from_slice(page));
        self.spare(all.iter().filter_map(|it| it.entry));
        let is_lasting = |it: Entry| it.name_lease.milliseconds == Lease::FOREVER.milliseconds;
        let is_whole = all.last()?.last && all.iter().filter_map(|it| it.entry).all(is_lasting);
        let (now, mut cache) = (self.now(), self.cache());
        (is_whole && cache.is_unchanged(now, mark, &attributes)).then_some(())?;
        let until = Until::At(now + LONGEST);
        let mut names = Names::new(Source::Listed, until);
        all.iter().for_each(|entry| names.add(&entry.name));
        cache.absent.put(inode, names);
        cache.listings.put(inode, until, &all);
        Some(())
    }

    /// No kernel may keep this answer, since the server does not know of it. Who asks again later gets a lease.
    fn known_absent(&self, parent: InodeId, name: &[u8]) -> Option<Found> {
        let (now, mut cache) = (self.now(), self.cache());
        let (mark, never) = (cache.mark(), Until::Never);
        if cache.absent.knows(now, parent, name)? == Source::Listed {
            let until = cache
                .name(0, parent, name)
                .map_or(Until::Always, |kept| kept.until)
                .min(Until::At(now));
            (!until.is_over(now.saturating_sub(AGAIN))).then_some(())?;
            cache.learn_name(mark, parent, name, KeptName { inode: None, until, in_kernel: true });
        }
        Some(Found {
            attributes: None,
            name: never,
            in_kernel: false,
            attributes_until: never,
            mark,
            counted: false,
        })
    }

    /// Looks up a name that was absent, with others that were.
    fn renew_absent(
        &self,
        credentials: Credentials,
        parent: InodeId,
        name: &[u8],
    ) -> Option<Result<Found, i32>> {
        let soon = self.now() + u64::from(SHARED_LEASE) / 2;
        let mut names = self.cache().absent_with(parent, name, soon, MAX_TOGETHER - 1)?;
        names.push(name.to_vec());
        let lookups = names.into_iter().map(|name| Operation::Lookup { parent, name });
        let mut answers = self.perform_all(credentials, lookups.collect());
        let wanted = answers.pop()?;
        let entry =
            |it: Answer| if let Outcome::Entry(entry) = it.outcome { Some(entry) } else { None };
        self.spare(answers.into_iter().flatten().filter_map(entry));
        Some(wanted.and_then(Found::try_from))
    }

    /// A name is absent `until` then.
    fn fetch_absent(
        &self,
        credentials: Credentials,
        directory: InodeId,
        until: Until,
    ) -> Option<()> {
        // With so short a lease it is a folder of whose changes the host does not tell.
        (!until.is_over(self.now() + u64::from(SHARED_LEASE))).then_some(())?;
        let mark = self.mark();
        let (attributes, leased) = self.kept_attributes(directory)?;
        let longest = Until::At(self.now().saturating_add(self.ahead_for()));
        let (mut names, mut is_whole) = (Names::new(Source::Listed, leased.min(longest)), false);
        self.list(credentials, directory, false, |page| {
            page.iter().for_each(|entry| names.add(&entry.name));
            is_whole = page.last().is_none_or(|entry| entry.last);
        });
        let mut cache = self.cache();
        (is_whole && cache.is_unchanged(self.now(), mark, &attributes))
            .then(|| cache.absent.put(directory, names))
    }

    /// A name that is there (`plus`), or is not, had to be looked up. If that happens often, the directory is listed.
    fn list(
        &self,
        credentials: Credentials,
        inode: InodeId,
        plus: bool,
        take: impl FnMut(&[DirectoryEntry]),
    ) -> Option<()> {
        let size = self.cache().last_size(inode)?;
        let is_image = plus && self.kept_attributes(inode).is_some_and(|it| it.1 == Until::Always);
        let wanted = self.ahead()?.walks.missed(self.now(), (inode, plus), size, is_image)?;
        self.read_pages(credentials, (inode, plus), wanted, take)
    }

    /// Lists a directory page by page, until `left` names have come.
    fn read_pages(
        &self,
        credentials: Credentials,
        (inode, plus): (InodeId, bool),
        mut left: usize,
        mut take: impl FnMut(&[DirectoryEntry]),
    ) -> Option<()> {
        let handle =
            self.open_directory(credentials, inode, libc::O_DIRECTORY.cast_unsigned()).ok()?;
        let mut next = Some(0);
        while let Some(cookie) = next {
            let list = Operation::ReadDirectory { inode, handle, cookie, bytes: PAGE, plus };
            let Ok(Answer { outcome: Outcome::Directory(page), .. }) =
                self.perform(credentials, list)
            else {
                break;
            };
            left = left.saturating_sub(page.len());
            next = page.last().filter(|entry| !entry.last && left > 0).map(|entry| entry.cookie);
            take(&page);
            self.note_listed(inode, cookie, &Arc::new(page));
        }
        self.close_later(inode, handle);
        Some(())
    }

    /// The references of these entries go to no kernel now; [`Client::take_spare`] may have them later.
    pub(crate) fn spare(&self, entries: impl Iterator<Item = Entry>) {
        let now = self.now();
        // An image's objects take up no room that a removal would free, so they can wait for longer.
        let objects = entries.filter_map(|it| {
            let is_image = it.attributes_lease.milliseconds == Lease::FOREVER.milliseconds;
            Some((if is_image { now + LONGEST } else { now }, it.attributes?.inode))
        });
        let over: Vec<_> = match self.ahead() {
            Some(mut ahead) => objects
                .filter_map(|(since, it)| Some(ahead.references.put(since, it, ())?.0))
                .collect(),
            None => objects.map(|(_, it)| it).collect(),
        };
        self.give_back(over);
        self.watch_ahead();
    }

    /// One reference to each. What a kernel uses stays in the cache.
    pub(crate) fn give_back(&self, objects: impl IntoIterator<Item = InodeId>) {
        let kernels = self.invalidators();
        let unused =
            objects.into_iter().filter(|it| !kernels.iter().any(|kernel| kernel.adopt(*it)));
        self.forget(&unused.map(|inode| (inode, 1)).collect::<Vec<_>>());
    }

    /// Whether there is a reference to an object, which is the caller's then.
    pub(crate) fn take_spare(&self, inode: InodeId) -> bool {
        let Some(mut ahead) = self.ahead() else { return false };
        ahead.references.take(&inode).inspect(|()| ahead.walks.name_wanted()).is_some()
    }
}
