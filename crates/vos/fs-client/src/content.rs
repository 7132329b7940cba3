//! Reads files from sources on this node, by the [digests](dvs_fs::digests) of their blocks.
//!
//! Every block is hashed before it is used, so a source may be damaged or hold anything else. Digests come only from the
//! server, and hold only while the file's attributes do. Those of a large file are requested as it is read. Those of an
//! image's small files are requested for a directory at a time.

use crate::cache::{Mark, Until};
use crate::client::Client;
use crate::known_digests::{Span, Version};
use dvs_fs::digests::{BLOCK, Digest, MAX_BATCH, MAX_FILE, MIN_AGE, SMALL_FILE, SPAN, digest};
use dvs_fs::messages::{Attributes, Credentials, Handle, InodeId, MAX_IO, Operation, Outcome};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

/// So many files of a directory are hashed as soon as one of them is read.
const FEW_FILES: usize = 16;

/// Where a node looks for a block before it asks the server.
pub trait ContentSource: Send + Sync {
    /// Opens the regular file of this host that corresponds to `path` on the server's.
    fn open(&self, path: &[u8]) -> Option<File>;
    /// What is stored under a digest.
    fn get(&self, digest: &Digest) -> Option<Vec<u8>>;
    /// Stores a block, if there is room, in place of whatever has its digest.
    fn put(&self, digest: &Digest, block: &[u8]);
    /// Whether the file at `path` has this size here, or its first block is stored. Only a hint.
    fn has_local_copy(&self, path: &[u8], size: u64, first: &Digest) -> bool;
}

/// One read.
struct Reading<'a> {
    client: &'a Client,
    source: &'a dyn ContentSource,
    credentials: Credentials,
    attributes: Attributes,
    version: Version,
    handle: Handle,
}

/// Whether the server may have digests of a file. It decides, but this saves most questions in vain.
fn may_have_digests(file: &Attributes) -> bool {
    file.mode & (libc::S_IFMT | libc::S_IROTH) == libc::S_IFREG | libc::S_IROTH
        && (1..=MAX_FILE).contains(&file.size)
        && file.changed.seconds + MIN_AGE < dvs_sys::clock::real() / 1_000_000_000
}

fn is_small_with_digests(file: &Attributes) -> bool {
    file.size <= SMALL_FILE && may_have_digests(file)
}

impl Client {
    /// Makes reads try this source first. The server must know [`Operation::Digests`].
    pub fn set_content_source(&self, source: Box<dyn ContentSource>) {
        let _ = self.content.set(source);
    }

    /// A file is about to be opened for reading. If it is a small one of an image, and this node has its content, it
    /// needs no further message.
    pub(crate) fn find_small_content(
        &self,
        credentials: Credentials,
        directory: Option<InodeId>,
        inode: InodeId,
    ) -> Option<()> {
        let (source, mark) = (self.content.get()?, self.mark());
        let (file, Until::Always) = self.kept_attributes(inode)? else { return None };
        (is_small_with_digests(&file) && !self.cache().has_content(inode)).then_some(())?;
        let known = || self.cache().digests.get(&Version::new(&file, None), 0);
        let digests = known().or_else(|| {
            self.fetch_small_digests(credentials, directory, file);
            known()
        })??;
        source
            .has_local_copy(&digests.path, file.size, digests.blocks.first()?)
            .then(|| self.cache().learn_content(mark, inode))
    }

    /// Asks for the digests of a file, and of its known neighbours if they are few or it is not the first of them.
    fn fetch_small_digests(
        &self,
        credentials: Credentials,
        directory: Option<InodeId>,
        file: Attributes,
    ) {
        let cache = self.cache();
        let (mark, mut batch, mut is_in_use) = (cache.mark(), vec![file], false);
        let neighbours = directory.into_iter().flat_map(|it| cache.image_entries(it));
        for other in neighbours.filter(|it| it.inode != file.inode && is_small_with_digests(it)) {
            if cache.digests.get(&Version::new(&other, None), 0).is_some() {
                is_in_use = true;
            } else if batch.len() < MAX_BATCH {
                batch.push(other);
            }
        }
        drop(cache);
        if !is_in_use && batch.len() > FEW_FILES {
            batch.truncate(1);
        }
        let files = batch.iter().map(|it| it.inode).collect();
        let answer = self.perform(credentials, Operation::ImageDigests { files });
        let Ok(Outcome::ImageDigests(mut given)) = answer.map(|it| it.outcome) else { return };
        for file in batch {
            let digests = given.extract_if(.., |(inode, _)| *inode == file.inode).next();
            self.learn_digests(
                mark,
                Version::new(&file, None),
                0,
                digests.map(|it| Arc::new(it.1)),
            );
        }
    }

    /// Nothing is learned of a file that has changed or been forgotten since the mark.
    fn learn_digests(&self, mark: Mark, version: Version, span: u32, digests: Span) {
        let (mut cache, inode) = (self.cache(), version.inode());
        if cache.last_attributes(inode).is_some() && !cache.attributes_are_stale(mark, inode) {
            cache.digests.insert(version, span, digests);
        }
    }

    /// Stores the content of a small file that came from the server, if that has given digests of it.
    pub(crate) fn store_small_content(&self, file: &Attributes, data: &[u8]) -> Option<()> {
        let digests = self.cache().digests.get(&Version::new(file, None), 0)??;
        store(self.content.get()?.as_ref(), data, digests.blocks.iter())
    }

    /// Answers a read by digests. `None`: it is another operation, or has to go to the server as it is.
    pub(crate) fn read_by_digest(
        &self,
        credentials: Credentials,
        operation: &Operation,
    ) -> Option<Vec<u8>> {
        let Operation::Read { inode, handle, offset, length } = *operation else { return None };
        let (source, cache) = (self.content.get()?.as_ref(), self.cache());
        let (mark, last) = (cache.mark(), cache.last_attributes(inode)?);
        (may_have_digests(&last) && !cache.digests.is_refused(inode)).then_some(())?;
        // Other small files arrive with their opening, in one round trip.
        let is_worthwhile =
            last.size > SMALL_FILE || cache.digests.get(&Version::new(&last, None), 0).is_some();
        drop(cache);
        is_worthwhile.then_some(())?;
        // The kernel does not renew the attributes of a mapped file.
        let (attributes, until) = self.attributes(credentials, inode).ok()?;
        (until != Until::Never && offset < attributes.size).then_some(())?;
        let version = Version::new(&attributes, (until != Until::Always).then_some(handle));
        let end = attributes.size.min(offset + u64::from(length));
        let start = offset - offset % BLOCK as u64;
        let reading = Reading { client: self, source, credentials, attributes, version, handle };
        let mut data = reading.blocks(start, end)?;
        data.truncate((end - start) as usize);
        data.drain(..(offset - start) as usize);
        self.cache().is_unchanged(self.now(), mark, &attributes).then_some(data)
    }
}

/// Stores the blocks of `data`. `None` if one has another digest.
fn store<'a>(
    source: &dyn ContentSource,
    data: &[u8],
    digests: impl Iterator<Item = &'a Digest>,
) -> Option<()> {
    let mut blocks = data.chunks(BLOCK).zip(digests);
    blocks.try_for_each(|(block, wanted)| {
        (digest(block) == *wanted).then(|| source.put(wanted, block))
    })
}

impl Reading<'_> {
    fn span(&self, span: u32) -> Span {
        let (client, inode) = (self.client, self.attributes.inode);
        if let Some(known) = client.cache().digests.get(&self.version, span) {
            return known;
        }
        let (mark, ask) = (client.mark(), Operation::Digests { inode, handle: self.handle, span });
        let digests = match client.perform(self.credentials, ask).map(|it| it.outcome) {
            Ok(Outcome::Digests(digests)) => Some(Arc::new(digests)),
            Err(libc::EOPNOTSUPP) => None,
            _ => return None,
        };
        client.learn_digests(mark, self.version, span, digests.clone());
        digests
    }

    /// The whole blocks from `start` until at least `end`.
    fn blocks(&self, start: u64, end: u64) -> Option<Vec<u8>> {
        let whole = end.next_multiple_of(BLOCK as u64).min(self.attributes.size) - start;
        let (mut data, mut missing, mut local) = (vec![0; whole as usize], Vec::new(), None);
        for (index, (block, offset)) in
            data.chunks_mut(BLOCK).zip((start..).step_by(BLOCK)).enumerate()
        {
            let digests = self.span((offset / SPAN) as u32)?;
            let wanted = *digests.blocks.get((offset % SPAN) as usize / BLOCK)?;
            let file = local.get_or_insert_with(|| self.source.open(&digests.path));
            if file.as_ref().is_some_and(|it| {
                it.read_exact_at(block, offset).is_ok() && digest(block) == wanted
            }) {
                continue;
            }
            *file = None;
            match self
                .source
                .get(&wanted)
                .filter(|it| it.len() == block.len() && digest(it) == wanted)
            {
                Some(stored) => block.copy_from_slice(&stored),
                None => missing.push((index, wanted)),
            }
        }
        for run in missing
            .chunk_by(|one, next| one.0 + 1 == next.0)
            .flat_map(|it| it.chunks(MAX_IO / BLOCK))
        {
            let from = run[0].0 * BLOCK;
            let to = data.len().min(from + run.len() * BLOCK);
            self.fetch(start + from as u64, &mut data[from..to], run)?;
        }
        Some(data)
    }

    /// Fills `room` from the server, and stores its blocks. `None` if the file has changed.
    fn fetch(&self, offset: u64, room: &mut [u8], wanted: &[(usize, Digest)]) -> Option<()> {
        let (inode, handle, length) = (self.attributes.inode, self.handle, room.len() as u32);
        let answer = self
            .client
            .perform_at_server(self.credentials, Operation::Read { inode, handle, offset, length });
        let Outcome::Data(data) = answer.ok()?.outcome else { return None };
        (data.len() == room.len()).then(|| room.copy_from_slice(&data))?;
        store(self.source, &data, wanted.iter().map(|(_, digest)| digest))
    }
}
