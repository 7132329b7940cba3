//! What the host has changed in shared folders. Its kernel tells of the server's own changes, too, and late: so only that is
//! recalled which differs from what clients have.

use super::interest::Instant;
use super::subject::Subject;
use super::{Command, Core, OUTSIDE};
use crate::messages::{InodeId, Stale};
use crate::tree::Outside;

impl Core {
    /// Only new holders of a lock wait for these recalls. Whoever made the changes does not know of this server.
    pub(super) fn changed_outside(
        &mut self,
        now: Instant,
        outside: Outside,
        out: &mut Vec<Command>,
    ) {
        let written = outside.written.into_iter();
        let foreign =
            written.filter(|(inode, version)| !self.interests.is_as_known(*inode, *version));
        let mut stale = outside.stale;
        stale.extend(foreign.map(|(inode, _)| Stale::Content(inode)));
        // A name that is right must stay: a kernel takes a recalled directory for removed (`getcwd`).
        for (parent, name, inode) in outside.found {
            let is_right = self.interests.mistaken(parent, &name, inode, now).next().is_none();
            let name = Stale::Name(parent, name);
            self.note_changes(std::slice::from_ref(&name));
            let is_own = || self.under_way().any(|it| it.subject.stale(&[], None).contains(&name));
            if !is_right && !is_own() {
                stale.push(name);
            }
        }
        self.add_names(&outside.unlisted, &mut stale);
        // Also what is as everybody knows it: an answer on its way may be from before.
        let touched: Vec<Stale> =
            outside.touched.iter().map(|it| Stale::Attributes(it.inode)).collect();
        self.note_changes(&touched);
        let foreign = outside.touched.iter().filter(|it| !self.interests.is_as_shown(it));
        stale.extend(foreign.map(|it| Stale::Attributes(it.inode)));
        if outside.lost {
            self.watching.lose();
        }
        if stale.is_empty() && outside.changes.is_empty() {
            return self.prune_changes();
        }
        self.note_changes(&stale);
        self.prune_changes();
        self.next_ticket += 1;
        // No size is told: it could be from before a truncation that a client has made since.
        let recalls = self.recall(now, self.next_ticket, OUTSIDE, (&stale, None), out);
        self.outside_recalls.extend(&recalls);
        self.tell(now, (self.next_ticket, false), OUTSIDE, outside.changes, &recalls);
    }

    /// Adds the names of some directories that clients keep, or are about to be answered.
    fn add_names(&self, directories: &[u64], stale: &mut Vec<Stale>) {
        for directory in directories.iter().map(|&number| InodeId { number, generation: 0 }) {
            let asked = self.under_way().filter_map(|running| match &running.subject {
                Subject::Lookup(parent, name) if *parent == directory => Some(name),
                _ => None,
            });
            let names = self.interests.names_in(directory).chain(asked);
            stale.extend(names.map(|name| Stale::Name(directory, name.clone())));
        }
        stale.sort();
        stale.dedup();
    }
}
