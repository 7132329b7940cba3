//! Decides which leases an answer carries.

use super::interest::{Instant, NEVER};
use super::{Core, PRIVATE_LEASE, SHARED_LEASE, Waiting};
use crate::messages::{InodeId, Lease, Stale};
use crate::tree::{Found, Life, Looked};

impl Core {
    /// Whether an operation's answer may grant a lease of this: nothing has changed since what it says
    /// was true, and nothing is being recalled.
    pub(super) fn may_grant(&self, waiting: &Waiting, key: &Stale) -> bool {
        let mut pending = self.pending.contains_key(key);
        if let Stale::Attributes(inode) = key {
            pending |= self.pending.contains_key(&Stale::Content(*inode));
        }
        !pending && self.is_current(waiting, key)
    }

    /// As [`Core::may_grant`], for a directory's attributes. Every path lookup needs them, so a client that has confirmed
    /// its recall does not wait for slower ones.
    fn may_grant_directory(&self, waiting: &Waiting, inode: InodeId) -> bool {
        let (key, client) = (Stale::Attributes(inode), waiting.running.client);
        let is_recalled =
            || self.recalls.values().any(|it| it.client == client && it.items.contains(&key));
        !(self.pending.contains_key(&key) && is_recalled()) && self.is_current(waiting, &key)
    }

    /// Whether an operation's answer about this is still true, and its client can hold one more lease.
    fn is_current(&self, waiting: &Waiting, key: &Stale) -> bool {
        if let Stale::Attributes(inode) | Stale::Content(inode) = key
            && self.is_elsewhere(waiting.running.client, *inode)
        {
            return false;
        }
        let changed = self.changed.get(key).is_some_and(|number| *number > waiting.running.stamp);
        !changed && !waiting.dirty.contains(key) && self.interests.has_room(waiting.running.client)
    }

    /// Records a lease that a lock will have to revalidate. False: it has missed a revalidation already.
    fn may_lease_shared(
        &mut self,
        now: Instant,
        waiting: &Waiting,
        life: Life,
        key: impl FnOnce() -> Stale,
    ) -> bool {
        life != Life::Shared || self.short_leases.grant(now, key(), waiting.running.stamp)
    }

    pub(super) fn lease(&self, life: Life) -> (Lease, Option<Instant>) {
        let epoch = self.next_recall;
        match life {
            Life::Image => (Lease { epoch, ..Lease::FOREVER }, None),
            Life::Private | Life::Watched => {
                (Lease { milliseconds: PRIVATE_LEASE, epoch }, Some(PRIVATE_LEASE.into()))
            }
            Life::Shared => {
                (Lease { milliseconds: SHARED_LEASE, epoch }, Some(SHARED_LEASE.into()))
            }
        }
    }

    /// `own`: the operation has changed the object, and so have all others been told.
    pub(super) fn grant_attributes(
        &mut self,
        now: Instant,
        waiting: &Waiting,
        found: &Found,
        own: bool,
    ) -> Lease {
        let inode = found.attributes.inode;
        let may_grant = if found.attributes.mode & libc::S_IFMT == libc::S_IFDIR {
            self.may_grant_directory(waiting, inode)
        } else {
            self.may_grant(waiting, &Stale::Attributes(inode))
                && !self.is_mapped_elsewhere(waiting.running.client, inode)
        };
        if !may_grant
            || !self.may_lease_shared(now, waiting, found.life, || Stale::Attributes(inode))
        {
            return Lease::NONE;
        }
        let (lease, length) = self.lease(found.life);
        let until = length.map_or(NEVER, |length| now + length);
        let client = waiting.running.client;
        self.interests.hold_attributes(client, &found.attributes, (now, until), own);
        lease
    }

    pub(super) fn grant_name(
        &mut self,
        now: Instant,
        waiting: &Waiting,
        parent: InodeId,
        name: &[u8],
        Looked { found, name_life: life }: Looked,
    ) -> (Lease, bool) {
        let (client, inode) = (waiting.running.client, found.map(|it| it.attributes.inode));
        let is_own = waiting.running.subject.changed_directories()[0].is_some();
        // Of two answers that differ, the client's kernel may keep the first.
        let means = inode.filter(|it| {
            is_own || self.interests.mistaken(parent, name, *it, now).all(|other| other != client)
        });
        let key = Stale::Name(parent, name.to_vec());
        if !self.may_grant(waiting, &key) || !self.may_lease_shared(now, waiting, life, || key) {
            self.interests.name_means(client, parent, name, means);
            return (Lease::NONE, false);
        }
        if life.is_shared() && inode.is_some() {
            self.short_leases.set_present(Stale::Name(parent, name.to_vec()), true);
        }
        let (lease, length) = self.lease(life);
        let until = length.map_or(NEVER, |length| now + length);
        let in_kernel =
            life == Life::Image || self.one_client || !self.contention.is_contended(now, parent);
        self.interests.hold_name(client, parent, name, until, in_kernel);
        self.interests.name_means(client, parent, name, means);
        (lease, in_kernel)
    }

    /// Registers an open file for a client that is there.
    pub(super) fn grant_content(
        &mut self,
        now: Instant,
        waiting: &Waiting,
        found: &Found,
        writes: bool,
    ) -> Lease {
        let (client, inode) = (waiting.running.client, found.attributes.inode);
        if found.attributes.mode & libc::S_IFMT == libc::S_IFDIR {
            return Lease::NONE;
        }
        let version = (&found.attributes).into();
        let keep = self.interests.open_content(client, inode, now, version, found.life);
        if matches!(found.life, Life::Shared | Life::Watched) {
            self.short_leases.opened(now, inode);
        }
        let mut direct = false;
        if writes {
            let writers = self.writers.entry(inode).or_default();
            direct = writers.keys().any(|other| *other != client);
            *writers.entry(client).or_default() += 1;
        }
        if direct {
            Lease::DIRECT
        } else if keep && self.may_grant(waiting, &Stale::Content(inode)) {
            self.lease(found.life).0
        } else {
            Lease::NONE
        }
    }

    /// Grants the content of an image's file as if the client had opened, read and closed it. False if it may not.
    pub(super) fn grant_image_content(
        &mut self,
        now: Instant,
        waiting: &Waiting,
        found: &Found,
    ) -> bool {
        let (client, inode) = (waiting.running.client, found.attributes.inode);
        // The interest ends when the client forgets the file.
        if !self.sessions.get(&client).is_some_and(|it| it.references.contains_key(&inode))
            || !self.may_grant(waiting, &Stale::Content(inode))
        {
            return false;
        }
        let lease = self.grant_content(now, waiting, found, false);
        self.interests.touch_content(client, inode);
        self.interests.close_content(client, inode, NEVER);
        lease.milliseconds == Lease::FOREVER.milliseconds
    }
}
