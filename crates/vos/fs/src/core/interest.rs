//! Who may cache what, and until when.
//!
//! Attributes and names are kept by clients for a time (their kernel forgets them by itself), content is
//! kept without one: pages stay until the client is told. So content is remembered as *held* from a
//! client's first read (or write) after the last recall, as long as it has the file open, and for the
//! length of a lease after its last close, so that opening it again can keep the pages.

use crate::messages::{Attributes, ClientId, InodeId, Stale, Time};
use crate::tree::{Life, Version};
use rustc_hash::FxHashMap;
use std::collections::HashMap;

/// A point in time, milliseconds of the server's monotonic clock.
pub type Instant = u64;
/// Later than everything.
pub const NEVER: Instant = u64::MAX;

/// Most names, attributes and contents that one client can hold; beyond it nothing may be cached.
pub const MAX_INTERESTS: usize = 1 << 20;

#[derive(Debug, Clone, Copy)]
struct Held {
    client: ClientId,
    until: Instant,
    /// The last recall that covers it; it ends when that one is answered.
    recall: u64,
    /// The client's kernel may have it, and needs the directory's lock to give it up.
    in_kernel: bool,
    /// The object that a name surely means there.
    means: Option<InodeId>,
}

#[derive(Debug, Clone, Copy)]
struct Content {
    client: ClientId,
    /// Open files of the client.
    opens: u32,
    /// Whether pages may be there.
    cached: bool,
    /// After the last close.
    until: Instant,
    recall: u64,
    version: Version,
    /// The client has made that version, not only seen it.
    own: bool,
}

impl Content {
    fn has_pages(&self, now: Instant) -> bool {
        self.cached && (self.opens > 0 || now < self.until)
    }
}

/// The part of an object's attributes that tells whether they were changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Shown {
    mode: u32,
    links: u32,
    ids: (u32, u32),
    size: u64,
    modified: Time,
    changed: Time,
    acls: u32,
}

impl From<&Attributes> for Shown {
    fn from(attributes: &Attributes) -> Shown {
        let Attributes { mode, links, uid, gid, size, modified, changed, acls, .. } = *attributes;
        Shown { mode, links, ids: (uid, gid), size, modified, changed, acls }
    }
}

/// What one client must give up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conflict {
    /// Who holds it.
    pub client: ClientId,
    /// What.
    pub stale: Stale,
    /// When the client forgets it by itself; [`NEVER`] for pages and images.
    pub until: Instant,
    /// Whether the client's kernel needs the directory's lock to give it up.
    pub needs_lock: bool,
}

/// All interests of a DC's clients.
#[derive(Debug, Default)]
pub struct Interests {
    attributes: FxHashMap<InodeId, Vec<Held>>,
    /// What all who hold an object's attributes have; nothing where they may have different ones.
    shown: FxHashMap<InodeId, Shown>,
    names: FxHashMap<InodeId, HashMap<Vec<u8>, Vec<Held>>>,
    content: FxHashMap<InodeId, Vec<Content>>,
    counts: FxHashMap<ClientId, usize>,
}

fn hold(list: &mut Vec<Held>, client: ClientId, until: Instant, in_kernel: bool) -> bool {
    if let Some(held) = list.iter_mut().find(|held| held.client == client) {
        held.until = held.until.max(until);
        held.recall = 0;
        held.in_kernel |= in_kernel;
        false
    } else {
        list.push(Held { client, until, recall: 0, in_kernel, means: None });
        true
    }
}

impl Interests {
    /// Whether the client can be given one more.
    #[must_use]
    pub fn has_room(&self, client: ClientId) -> bool {
        self.counts.get(&client).is_none_or(|count| *count < MAX_INTERESTS)
    }

    /// The client may cache these attributes. `own`: they are from after a change of its own, with which it
    /// forgets all earlier ones, as everybody else had to.
    pub fn hold_attributes(
        &mut self,
        client: ClientId,
        attributes: &Attributes,
        (now, until): (Instant, Instant),
        own: bool,
    ) {
        let (inode, shown) = (attributes.inode, Shown::from(attributes));
        let list = self.attributes.entry(inode).or_default();
        if own || list.iter().all(|held| held.until <= now) {
            self.shown.insert(inode, shown);
        } else if self.shown.get(&inode) != Some(&shown) {
            self.shown.remove(&inode);
        }
        if hold(list, client, until, false) {
            *self.counts.entry(client).or_default() += 1;
        }
    }

    /// Whether all who hold an object's attributes have these.
    #[must_use]
    pub fn is_as_shown(&self, attributes: &Attributes) -> bool {
        self.shown.get(&attributes.inode) == Some(&Shown::from(attributes))
    }

    /// The client may cache a name, and its kernel too (`in_kernel`).
    pub fn hold_name(
        &mut self,
        client: ClientId,
        parent: InodeId,
        name: &[u8],
        until: Instant,
        in_kernel: bool,
    ) {
        let names = self.names.entry(parent).or_default();
        let new = match names.get_mut(name) {
            Some(list) => hold(list, client, until, in_kernel),
            None => hold(names.entry(name.to_vec()).or_default(), client, until, in_kernel),
        };
        if new {
            *self.counts.entry(client).or_default() += 1;
        }
    }

    /// What a name that the client may cache surely means there, if anything.
    pub fn name_means(
        &mut self,
        client: ClientId,
        parent: InodeId,
        name: &[u8],
        means: Option<InodeId>,
    ) {
        let list = self.names.get_mut(&parent).and_then(|names| names.get_mut(name));
        list.into_iter()
            .flatten()
            .filter(|held| held.client == client)
            .for_each(|held| held.means = means);
    }

    /// The clients that may take a name for something else than this object.
    pub fn mistaken(
        &self,
        parent: InodeId,
        name: &[u8],
        inode: InodeId,
        now: Instant,
    ) -> impl Iterator<Item = ClientId> {
        let list = self.names.get(&parent).and_then(|names| names.get(name));
        list.into_iter()
            .flatten()
            .filter(move |held| now < held.until && held.means != Some(inode))
            .map(|held| held.client)
    }

    /// The names of a directory that anybody may cache.
    pub fn names_in(&self, directory: InodeId) -> impl Iterator<Item = &Vec<u8>> {
        self.names.get(&directory).into_iter().flat_map(HashMap::keys)
    }

    /// Whether clients other than `but` may cache a name of a directory.
    #[must_use]
    pub fn others_keep_names(&self, but: ClientId, directory: InodeId, now: Instant) -> bool {
        let mut all = self.names.get(&directory).into_iter().flat_map(HashMap::values).flatten();
        all.any(|held| held.client != but && now < held.until)
    }

    /// The client's kernel moves what it keeps of a name to another one. What that is, is not known here
    /// for sure (an answer about the old name can be under way), so it is taken to be something until
    /// `least`, or longer if the old name is held longer.
    pub fn move_name(
        &mut self,
        client: ClientId,
        from: (InodeId, &[u8]),
        to: (InodeId, &[u8]),
        least: Instant,
    ) {
        let list = self.names.get(&from.0).and_then(|names| names.get(from.1));
        let held = list.into_iter().flatten().find(|held| held.client == client);
        let until = held.map_or(least, |held| held.until.max(least));
        self.hold_name(client, to.0, to.1, until, true);
    }

    /// The client has opened a file. Whether it may keep the pages that it has: it has them under an
    /// interest that never ended, and the file is as it was, where that is not certain (`life`).
    pub fn open_content(
        &mut self,
        client: ClientId,
        inode: InodeId,
        now: Instant,
        version: Version,
        life: Life,
    ) -> bool {
        let check_version = matches!(life, Life::Shared | Life::Watched);
        let list = self.content.entry(inode).or_default();
        if let Some(held) = list.iter_mut().find(|held| held.client == client) {
            let unbroken = held.opens > 0 || now < held.until;
            // An earlier opening may have been told to drop old pages, and this answer may overtake that one.
            let has_no_old_pages = held.cached || held.opens == 0 || life == Life::Image;
            let keep = unbroken
                && has_no_old_pages
                && held.recall == 0
                && (!check_version || held.version == version);
            held.opens += 1;
            // A kernel that may not keep its pages drops them at this opening.
            held.cached = held.cached && (keep || held.opens > 1);
            held.own &= held.version == version;
            held.version = version;
            keep
        } else {
            let (cached, recall) = (false, 0);
            list.push(Content { client, opens: 1, cached, until: 0, recall, version, own: false });
            *self.counts.entry(client).or_default() += 1;
            // An interest in an image's file ends only when the client's kernel has forgotten the file.
            // So there are no pages, and those that come may stay.
            life == Life::Image
        }
    }

    /// How often a file is open at a client.
    #[must_use]
    pub fn opens(&self, client: ClientId, inode: InodeId) -> u64 {
        self.content
            .get(&inode)
            .into_iter()
            .flatten()
            .filter(|held| held.client == client)
            .map(|held| u64::from(held.opens))
            .sum()
    }

    /// The client reads or writes: pages may be there from now on.
    pub fn touch_content(&mut self, client: ClientId, inode: InodeId) {
        if let Some(held) = self.content_of(client, inode) {
            held.cached = true;
            // What is read after a recall was sent is not covered by its answer.
            held.recall = 0;
        }
    }

    /// The client has dropped all pages of a file.
    pub(super) fn pages_dropped(&mut self, client: ClientId, inode: InodeId) {
        if let Some(held) = self.content_of(client, inode) {
            held.cached = false;
        }
    }

    /// The clients that may use cached pages of a file.
    pub(super) fn with_pages(
        &self,
        inode: InodeId,
        now: Instant,
    ) -> impl Iterator<Item = ClientId> {
        let all = self.content.get(&inode).into_iter().flatten();
        all.filter(move |held| held.has_pages(now)).map(|held| held.client)
    }

    /// Whether a client has a file open, or may still use its pages.
    pub(super) fn may_get_pages(&self, inode: InodeId, now: Instant) -> bool {
        let mut all = self.content.get(&inode).into_iter().flatten();
        all.any(|held| held.opens > 0 || now < held.until)
    }

    /// The client itself has changed the content.
    pub fn own_change(&mut self, client: ClientId, inode: InodeId, version: Version) {
        if let Some(held) = self.content_of(client, inode) {
            (held.version, held.own) = (version, true);
        }
    }

    /// Whether a version of a file's content needs no recall: a client has made it, or one has seen it and none keeps
    /// anything of another.
    #[must_use]
    pub fn is_as_known(&self, inode: InodeId, version: Version) -> bool {
        let all = || self.content.get(&inode).into_iter().flatten();
        let Version { size, modified, changed } = version;
        let is_of_it = |it: &Shown| (it.size, it.modified, it.changed) == (size, modified, changed);
        let has_no_other = all().all(|held| !held.cached || held.version == version)
            && (!self.attributes.contains_key(&inode)
                || self.shown.get(&inode).is_some_and(is_of_it));
        all().any(|held| held.version == version && (held.own || has_no_other))
    }

    /// The client has closed an open file.
    pub fn close_content(&mut self, client: ClientId, inode: InodeId, until: Instant) {
        if let Some(held) = self.content_of(client, inode) {
            held.opens = held.opens.saturating_sub(1);
            held.until = until;
        }
    }

    fn content_of(&mut self, client: ClientId, inode: InodeId) -> Option<&mut Content> {
        self.content.get_mut(&inode)?.iter_mut().find(|held| held.client == client)
    }

    /// What clients other than `but` hold of something that has changed.
    #[must_use]
    pub fn conflicts(&self, stale: &Stale, but: ClientId, now: Instant) -> Vec<Conflict> {
        let mut found = Vec::new();
        let held = |list: Option<&Vec<Held>>, stale: Stale, found: &mut Vec<Conflict>| {
            for held in list.into_iter().flatten() {
                if held.client != but && now < held.until {
                    let (stale, needs_lock) = (stale.clone(), held.in_kernel);
                    let (client, until) = (held.client, held.until);
                    found.push(Conflict { client, stale, until, needs_lock });
                }
            }
        };
        match stale {
            Stale::Attributes(inode) => {
                held(self.attributes.get(inode), stale.clone(), &mut found);
            }
            Stale::Name(parent, name) => {
                let list = self.names.get(parent).and_then(|names| names.get(name));
                held(list, stale.clone(), &mut found);
            }
            Stale::Delegation(_) => {}
            Stale::Content(inode) => {
                held(self.attributes.get(inode), Stale::Attributes(*inode), &mut found);
                for held in self.content.get(inode).into_iter().flatten() {
                    if held.client == but || !held.has_pages(now) {
                        continue;
                    }
                    // A closed file's pages are reached only through an opening that asks here.
                    let until = if held.opens > 0 { NEVER } else { held.until };
                    // Content covers the attributes, whose lease may be the longer one.
                    let covered = found.extract_if(.., |conflict| conflict.client == held.client);
                    let until = covered.map(|conflict| conflict.until).fold(until, Instant::max);
                    let (client, stale) = (held.client, stale.clone());
                    found.push(Conflict { client, stale, until, needs_lock: true });
                }
            }
        }
        found
    }

    /// A recall of this has been sent to the client.
    pub fn recalled(&mut self, client: ClientId, stale: &Stale, number: u64) {
        match stale {
            Stale::Attributes(inode) => mark(self.attributes.get_mut(inode), client, number),
            Stale::Name(parent, name) => mark(
                self.names.get_mut(parent).and_then(|names| names.get_mut(name)),
                client,
                number,
            ),
            Stale::Delegation(_) => {}
            Stale::Content(inode) => {
                mark(self.attributes.get_mut(inode), client, number);
                if let Some(held) = self.content_of(client, *inode) {
                    held.recall = number;
                }
            }
        }
    }

    /// The client has answered that recall: what was granted or read since is still held.
    pub fn given_up(&mut self, client: ClientId, stale: &Stale, number: u64) {
        let removed = match stale {
            Stale::Attributes(inode) => drop_from(&mut self.attributes, inode, client, number),
            Stale::Name(parent, name) => {
                let Some(names) = self.names.get_mut(parent) else { return };
                let removed = drop_from(names, name, client, number);
                if names.is_empty() {
                    self.names.remove(parent);
                }
                removed
            }
            Stale::Delegation(_) => return,
            Stale::Content(inode) => {
                if let Some(held) = self.content_of(client, *inode)
                    && held.recall == number
                {
                    held.cached = false;
                    held.recall = 0;
                }
                drop_from(&mut self.attributes, inode, client, number)
            }
        };
        self.uncount(client, removed);
    }

    /// The client's kernel has forgotten the object: nothing of it is cached there.
    pub fn forget(&mut self, client: ClientId, inode: InodeId) {
        let mut removed = 0;
        if let Some(list) = self.attributes.get_mut(&inode) {
            let before = list.len();
            list.retain(|held| held.client != client);
            removed += before - list.len();
            if list.is_empty() {
                self.attributes.remove(&inode);
            }
        }
        if let Some(list) = self.content.get_mut(&inode) {
            let before = list.len();
            list.retain(|held| held.client != client || held.opens > 0);
            removed += before - list.len();
            if list.is_empty() {
                self.content.remove(&inode);
            }
        }
        // Names in a forgotten directory cannot be reached.
        if let Some(names) = self.names.get_mut(&inode) {
            names.retain(|_, list| {
                let before = list.len();
                list.retain(|held| held.client != client);
                removed += before - list.len();
                !list.is_empty()
            });
            if names.is_empty() {
                self.names.remove(&inode);
            }
        }
        self.uncount(client, removed);
    }

    /// Everything of a client ends.
    pub fn end_client(&mut self, client: ClientId) {
        self.retain(|held| held.client != client, |held| held.client != client);
        self.counts.remove(&client);
    }

    /// Drops what is over.
    pub fn expire(&mut self, now: Instant) {
        self.retain(|held| now < held.until, |held| held.opens > 0 || now < held.until);
        let mut counts: FxHashMap<ClientId, usize> = FxHashMap::default();
        for held in self.attributes.values().flatten() {
            *counts.entry(held.client).or_default() += 1;
        }
        for held in self.names.values().flat_map(HashMap::values).flatten() {
            *counts.entry(held.client).or_default() += 1;
        }
        for held in self.content.values().flatten() {
            *counts.entry(held.client).or_default() += 1;
        }
        self.counts = counts;
    }

    /// How many interests there are.
    #[must_use]
    pub fn load(&self) -> usize {
        self.counts.values().sum()
    }

    fn retain(&mut self, held: impl Fn(&Held) -> bool, content: impl Fn(&Content) -> bool) {
        let keep = |list: &mut Vec<Held>| {
            list.retain(&held);
            !list.is_empty()
        };
        self.attributes.retain(|_, list| keep(list));
        self.shown.retain(|inode, _| self.attributes.contains_key(inode));
        self.names.retain(|_, names| {
            names.retain(|_, list| keep(list));
            !names.is_empty()
        });
        self.content.retain(|_, list| {
            list.retain(&content);
            !list.is_empty()
        });
    }

    fn uncount(&mut self, client: ClientId, number: usize) {
        if let Some(count) = self.counts.get_mut(&client) {
            *count = count.saturating_sub(number);
        }
    }
}

fn mark(list: Option<&mut Vec<Held>>, client: ClientId, number: u64) {
    if let Some(held) = list.into_iter().flatten().find(|held| held.client == client) {
        held.recall = number;
    }
}

fn drop_from<K: std::hash::Hash + Eq + Clone>(
    map: &mut HashMap<K, Vec<Held>, impl std::hash::BuildHasher>,
    key: &K,
    client: ClientId,
    number: u64,
) -> usize {
    let Some(list) = map.get_mut(key) else { return 0 };
    let before = list.len();
    list.retain(|held| held.client != client || held.recall != number);
    let removed = before - list.len();
    if list.is_empty() {
        map.remove(key);
    }
    removed
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::{Command, Core, Event};
    use crate::messages::Notice;
    use crate::tree::Outside;

    const A: ClientId = ClientId { node: 1, incarnation: 1 };
    const B: ClientId = ClientId { node: 2, incarnation: 1 };

    fn with_mode(mode: u32) -> Attributes {
        let time = Time { seconds: 0, nanoseconds: 0 };
        Attributes {
            inode: InodeId { number: 5, generation: 0 },
            mode,
            links: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            size: 0,
            blocks: 0,
            accessed: time,
            modified: time,
            changed: time,
            acls: 0,
        }
    }

    #[test]
    fn attributes_are_as_shown_while_all_who_hold_them_have_the_same() {
        let mut interests = Interests::default();
        assert!(!interests.is_as_shown(&with_mode(1)), "nobody has them");
        interests.hold_attributes(A, &with_mode(1), (0, 10), false);
        assert!(interests.is_as_shown(&with_mode(1)) && !interests.is_as_shown(&with_mode(2)));
        interests.hold_attributes(B, &with_mode(2), (5, 15), false);
        assert!(!interests.is_as_shown(&with_mode(1)) && !interests.is_as_shown(&with_mode(2)));
        // A has forgotten the first ones.
        interests.hold_attributes(B, &with_mode(2), (15, 25), false);
        assert!(interests.is_as_shown(&with_mode(2)));
        // Who changes them has had the others forget.
        interests.hold_attributes(A, &with_mode(3), (16, 26), true);
        assert!(interests.is_as_shown(&with_mode(3)));
    }

    #[test]
    fn the_hosts_word_of_what_everybody_knows_recalls_nothing() {
        let mut core = Core::new(1, None);
        core.interests.hold_attributes(A, &with_mode(1), (0, 1000), true);
        let mut told = |mode| {
            let outside = Outside { touched: vec![with_mode(mode)], ..Outside::default() };
            core.step(1, Event::Outside(outside))
        };
        assert_eq!(told(1), []);
        let recalled = told(2);
        let stale = vec![Stale::Attributes(with_mode(2).inode)];
        assert!(
            matches!(&recalled[..], [Command::Notify(A, Notice::Recall { stale: it, .. })] if *it == stale),
            "{recalled:?}"
        );
    }

    #[test]
    fn a_recall_of_content_lasts_as_long_as_the_attributes_that_it_covers() {
        let (mut interests, attributes) = (Interests::default(), with_mode(1));
        let Attributes { inode, size, modified, changed, .. } = attributes;
        interests.open_content(A, inode, 0, Version { size, modified, changed }, Life::Private);
        interests.touch_content(A, inode);
        interests.close_content(A, inode, 10);
        interests.hold_attributes(A, &attributes, (5, 15), false);
        let stale = Stale::Content(inode);
        assert_eq!(
            interests.conflicts(&stale, B, 6),
            [Conflict { client: A, stale, until: 15, needs_lock: true }]
        );
    }
}
