//! Reads large files from sources on this node, by the [digests](dvs_fs::digests) of their blocks.
//!
//! Every block is hashed before it is used, so a source may be damaged or hold anything else. Digests come only from the
//! server, for a file that the container has opened, and hold only while its attributes do.

use crate::cache::Mark;
use crate::client::Client;
use dvs_fs::digests::{BLOCK, Digest, Digests, MAX_FILE, MIN_AGE, SPAN, digest};
use dvs_fs::messages::{Attributes, Credentials, Handle, InodeId, MAX_IO, Operation, Outcome};
use std::collections::HashMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Mutex, OnceLock};

/// Smaller files arrive with their opening, in one round trip.
const MIN_FILE: u64 = 128 << 10;
/// Most spans whose digests are held: 4 MiB.
const MAX_SPANS: usize = 4096;

/// Where a node looks for a block before it asks the server.
pub trait ContentSource: Send + Sync {
    /// Opens the regular file of this host that corresponds to `path` on the server's.
    fn open(&self, path: &[u8]) -> Option<File>;
    /// What is stored under a digest.
    fn get(&self, digest: &Digest) -> Option<Vec<u8>>;
    /// Stores a block, if there is room, in place of whatever has its digest.
    fn put(&self, digest: &Digest, block: &[u8]);
}

/// The server's answer for one span, and the file as it was before.
struct Span {
    attributes: Attributes,
    mark: Mark,
    digests: Option<Digests>,
}

#[derive(Default)]
pub(crate) struct Content {
    source: OnceLock<Box<dyn ContentSource>>,
    spans: Mutex<HashMap<(InodeId, u32), Arc<Span>>>,
}

/// One read.
struct Reading<'a> {
    client: &'a Client,
    source: &'a dyn ContentSource,
    credentials: Credentials,
    attributes: Attributes,
    handle: Handle,
}

impl Client {
    /// Makes reads try this source first. The server must know [`Operation::Digests`].
    pub fn set_content_source(&self, source: Box<dyn ContentSource>) {
        let _ = self.content.source.set(source);
    }

    /// Answers a read by digests. `None`: it is another operation, or has to go to the server as it is.
    pub(crate) fn read_by_digest(
        &self,
        credentials: Credentials,
        operation: &Operation,
    ) -> Option<Vec<u8>> {
        let Operation::Read { inode, handle, offset, length } = *operation else { return None };
        let (source, mark) = (self.content.source.get()?.as_ref(), self.mark());
        let (attributes, _) = self.kept_attributes(inode)?;
        // The server decides. This saves asking about a file that is being written.
        let is_settled =
            attributes.changed.seconds + MIN_AGE < dvs_sys::clock::real() / 1_000_000_000;
        (is_settled
            && (MIN_FILE + 1..=MAX_FILE).contains(&attributes.size)
            && offset < attributes.size)
            .then_some(())?;
        let end = attributes.size.min(offset + u64::from(length));
        let start = offset - offset % BLOCK as u64;
        let mut data =
            Reading { client: self, source, credentials, attributes, handle }.blocks(start, end)?;
        data.truncate((end - start) as usize);
        data.drain(..(offset - start) as usize);
        self.cache().is_unchanged(self.now(), mark, &attributes).then_some(data)
    }
}

impl Reading<'_> {
    fn span(&self, span: u32) -> Option<Arc<Span>> {
        let (client, inode) = (self.client, self.attributes.inode);
        let known = client.content.spans.lock().unwrap().get(&(inode, span)).cloned();
        let holds = |it: &Arc<Span>| {
            it.attributes == self.attributes && !client.has_changed_since(it.mark, inode)
        };
        known.filter(holds).or_else(|| {
            let (mark, ask) =
                (client.mark(), Operation::Digests { inode, handle: self.handle, span });
            let digests = match client.perform(self.credentials, ask).map(|it| it.outcome) {
                Ok(Outcome::Digests(digests)) => Some(digests),
                Err(libc::EOPNOTSUPP) => None,
                _ => return None,
            };
            let (new, mut spans) = (
                Arc::new(Span { attributes: self.attributes, mark, digests }),
                client.content.spans.lock().unwrap(),
            );
            if spans.len() >= MAX_SPANS {
                spans.clear();
            }
            spans.insert((inode, span), Arc::clone(&new));
            Some(new)
        })
    }

    /// The whole blocks from `start` until at least `end`.
    fn blocks(&self, start: u64, end: u64) -> Option<Vec<u8>> {
        let whole = end.next_multiple_of(BLOCK as u64).min(self.attributes.size) - start;
        let (mut data, mut missing, mut local) = (vec![0; whole as usize], Vec::new(), None);
        for (index, (block, offset)) in
            data.chunks_mut(BLOCK).zip((start..).step_by(BLOCK)).enumerate()
        {
            let span = self.span((offset / SPAN) as u32)?;
            let digests = span.digests.as_ref()?;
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
        for (block, (_, wanted)) in data.chunks(BLOCK).zip(wanted) {
            (digest(block) == *wanted).then(|| self.source.put(wanted, block))?;
        }
        Some(())
    }
}
