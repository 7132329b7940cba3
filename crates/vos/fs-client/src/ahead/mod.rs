//! Names and small files that are fetched before anybody asks for them, since each question is a round trip.
//!
//! Who looks up many names of a directory gets the others with one listing (as by Lustre's statahead); who opens its files
//! one after the other gets the next ones opened and read together ([`walks`]). All of it is asked by ordinary requests, so
//! the server recalls it like everything else. What nobody wants after all is given back.

mod files;
mod names;
mod stock;
mod walks;

use crate::client::Client;
use crate::listings::Listing;
use dvs_fs::messages::{Handle, InodeId, Lease};
use files::Before;
pub(crate) use files::Wanted;
use std::sync::MutexGuard;
use stock::Stock;
use walks::Walks;

/// Most files that wait to be opened, and to be read.
const MAX_FILES: usize = 256;
/// Most objects that wait to be looked up.
const MAX_REFERENCES: usize = 16_384;
/// Bytes of names that a listing asks for at least: a few hundred, for which the server needs some milliseconds.
pub(crate) const PAGE: u32 = 16 << 10;

/// What a client has fetched ahead.
#[derive(Debug, Default)]
pub(crate) struct Ahead {
    walks: Walks,
    /// References that the server has counted, and that no kernel has got.
    references: Stock<InodeId, (), MAX_REFERENCES>,
    opened: Stock<InodeId, (Before, Handle, Lease), MAX_FILES>,
    /// By the open file through which they were read: the server recalls contents as long as that is there.
    contents: Stock<Handle, (Before, Vec<u8>), MAX_FILES>,
}

impl Client {
    fn ahead(&self) -> Option<MutexGuard<'_, Ahead>> {
        self.is_remote().then(|| self.ahead.lock().unwrap())
    }

    /// A page of a directory was listed, after this cookie.
    pub(crate) fn note_listed(&self, directory: InodeId, after: u64, page: &Listing) {
        if let Some(mut ahead) = self.ahead() {
            ahead.walks.listed(directory, after, page);
        }
    }

    /// Milliseconds of [`crate::ClientOptions::ahead_for`].
    fn ahead_for(&self) -> u64 {
        u64::try_from(self.options.ahead_for.as_millis()).unwrap_or(u64::MAX)
    }

    /// Sees to it that [`Client::give_back_unasked`] is called.
    fn watch_ahead(&self) {
        if self.is_remote() && self.start_gathering() {
            self.watch_gathered();
        }
    }

    /// Gives back what has waited in vain, since it keeps the room of removed files. Whether anything is left.
    pub(crate) fn give_back_unasked(&self) -> bool {
        let Some(mut ahead) = self.ahead() else { return false };
        let since = self.now().saturating_sub(self.ahead_for());
        ahead.contents.take_before(since);
        let (files, objects) =
            (ahead.opened.take_before(since), ahead.references.take_before(since));
        let is_empty =
            ahead.contents.is_empty() && ahead.opened.is_empty() && ahead.references.is_empty();
        drop(ahead);
        files.into_iter().for_each(|(inode, (_, handle, _))| self.close_later(inode, handle));
        self.give_back(objects.into_iter().map(|(inode, ())| inode));
        !is_empty
    }
}
