//! The core's way with requests: admission, what it answers itself, and the making of answers.

use super::session::{Admission, Open};
use super::{
    Command, Core, Done, MAX_CLIENTS, PRIVATE_LEASE, Running, SHARED_LEASE, Subject, Waiting,
};
use crate::core::interest::{Instant, NEVER};
use crate::core::locks::{Answer, MIGRATING};
use crate::messages::{
    Change, ClientId, Credentials, DirectoryEntry, Entry, Handle, InodeId, Lease, LockFamily,
    LockKind, LockOwner, LockRange, Notice, Operation, Outcome, PROTOCOL, Reply, Request, Stale,
    Touch,
};
use crate::tree::{Found, Life, Looked, Opened};
use std::collections::BTreeSet;

impl Core {
    pub(super) fn request(&mut self, now: Instant, request: Request, out: &mut Vec<Command>) {
        let Request { client, sequence, answered, credentials, mut operation } = request;
        if let Operation::Hello { protocol } = &operation
            && !self.sessions.contains_key(&client)
        {
            let refused = if *protocol != PROTOCOL {
                Some(libc::EPROTO)
            } else if self.ended.contains(&client) {
                Some(libc::ESTALE)
            } else if self.sessions.len() >= MAX_CLIENTS {
                Some(libc::EUSERS)
            } else {
                None
            };
            if let Some(errno) = refused {
                out.push(Command::Reply(client, Reply::new(sequence, Err(errno))));
                return;
            }
            self.sessions.insert(client, super::Session::default());
            self.one_client &= self.sessions.len() == 1;
            if self.watching.any() {
                out.push(Command::Notify(client, Notice::Watched(true)));
            }
        }
        let Some(session) = self.sessions.get_mut(&client) else {
            out.push(Command::Reply(client, Reply::new(sequence, Err(libc::ESTALE))));
            return;
        };
        match session.admit(sequence, answered) {
            Admission::New => {}
            Admission::UnderWay => return,
            Admission::Old => {
                out.push(Command::Reply(client, Reply::new(sequence, Err(libc::EIO))));
                return;
            }
            Admission::Answered(reply) => {
                out.push(Command::Reply(client, *reply));
                return;
            }
            Admission::Full => {
                out.push(Command::Reply(client, Reply::new(sequence, Err(libc::EBUSY))));
                return;
            }
        }
        if let Operation::Read { handle, .. } | Operation::ReadDirectory { handle, .. } =
            &mut operation
        {
            *handle = session.resolve(*handle);
        }
        self.dispatch(now, (client, sequence), credentials, operation, out);
    }

    /// Does what was admitted, or has the tree do it.
    pub(super) fn dispatch(
        &mut self,
        now: Instant,
        (client, sequence): (ClientId, u64),
        credentials: Credentials,
        operation: Operation,
        out: &mut Vec<Command>,
    ) {
        match operation {
            Operation::Commit { steps } => self.commit((client, sequence), &steps, out),
            Operation::ReturnDirectory { inode } => {
                self.return_directory((client, sequence), inode, out);
            }
            Operation::LeaseDirectory { inode } if !self.may_lease(now, client, inode) => {
                self.reply(client, sequence, Err(libc::EAGAIN), true, out);
            }
            Operation::Goodbye => {
                out.push(Command::Reply(client, Reply::new(sequence, Ok(Outcome::Done))));
                self.end_client(now, client, out);
            }
            Operation::Forget { inodes } => {
                for (inode, count) in inodes {
                    self.forget(client, inode, count, out);
                }
                self.reply(client, sequence, Ok(Outcome::Done), true, out);
            }
            Operation::RecallDone { notice } => {
                // Only its own: a client cannot answer for another one.
                if self.recalls.get(&notice).is_some_and(|recall| recall.client == client) {
                    self.settle(now, notice, out);
                }
                self.reply(client, sequence, Ok(Outcome::Done), true, out);
            }
            Operation::Cancel { sequence: other } => {
                let blocked = self
                    .blocked
                    .iter()
                    .find(|(_, blocked)| blocked.0 == (client, other))
                    .map(|(ticket, _)| *ticket);
                if let Some(ticket) = blocked {
                    self.refuse_lock(ticket, libc::EINTR, out);
                }
                self.reply(client, sequence, Ok(Outcome::Done), true, out);
            }
            Operation::Watch { wanted } => {
                self.watch(client, wanted, out);
                self.reply(client, sequence, Ok(Outcome::Done), true, out);
            }
            Operation::Settle => self.settle_telling(now, client, sequence, out),
            Operation::SettleLocks { inode } => {
                let holders = self.locks.holders(inode);
                self.answer_when_confirmed(
                    now,
                    (client, sequence),
                    holders,
                    out,
                    |_, holder, number| {
                        Some(Command::Notify(holder, Notice::SettleLocks { number }))
                    },
                );
            }
            Operation::TakeToken { inode } => self.take_token(now, (client, sequence), inode, out),
            Operation::ReturnToken { inode } => {
                self.return_token(now, client, inode, out);
                self.reply(client, sequence, Ok(Outcome::Done), true, out);
            }
            Operation::TestLock { inode, handle, owner, lock }
                if !self.must_test_host(client, (inode, handle), owner, &lock) =>
            {
                let result = self
                    .check_open(client, handle, inode)
                    .map(|_| Outcome::Lock(self.locks.test(inode, (client, owner), &lock)));
                self.reply(client, sequence, result, false, out);
            }
            Operation::SetLock { inode, handle, owner, family, lock, wait } => {
                match self.check_open(client, handle, inode) {
                    Ok(open) if open.life.is_shared() => self.share_locks((inode, family)),
                    Ok(_) => {}
                    Err(errno) => return self.reply(client, sequence, Err(errno), true, out),
                }
                self.next_ticket += 1;
                let ticket = self.next_ticket;
                let owner = (client, owner);
                let (answer, granted) = self.locks.set(ticket, inode, family, owner, lock, wait);
                match answer {
                    Answer::Granted => self.confirm_lock((inode, family), (client, sequence), out),
                    Answer::Refused(errno) => {
                        self.reply(client, sequence, Err(errno), true, out);
                    }
                    Answer::Waits => {
                        self.blocked.insert(ticket, ((client, sequence), (inode, family)));
                    }
                }
                self.grant_locks(granted, out);
            }
            Operation::Flush { inode, handle, owner } => {
                let result = self.check_open(client, handle, inode).map(|_| Outcome::Done);
                if result.is_ok() {
                    let owner = (client, owner);
                    let granted = self.locks.release(inode, LockFamily::Record, owner);
                    self.grant_locks(granted, out);
                }
                self.reply(client, sequence, result, true, out);
            }
            Operation::Release { inode, handle, owner } => {
                let mut closed = Change::Touched { inode, place: None, how: Touch::Closed };
                // Its name is forgotten with the last closing.
                self.watching.learn(&mut closed);
                let result = self.release(now, client, (inode, handle, owner), out);
                if self.watching.any() && result.is_ok_and(|open| open.writes) {
                    self.tell(now, (0, false), client, vec![closed], &BTreeSet::new());
                }
                self.reply(client, sequence, result.map(|_| Outcome::Done), true, out);
            }
            operation => {
                let mut files = [None, None];
                for (file, wanted) in files.iter_mut().zip(Subject::handles(&operation)) {
                    let Some((handle, inode)) = wanted else { continue };
                    match self.check_open(client, handle, inode) {
                        Ok(open) => *file = Some(open.file),
                        Err(errno) => return self.reply(client, sequence, Err(errno), true, out),
                    }
                }
                let subject = Subject::of(&operation);
                // From now on, since others' changes of the new name must not be missed.
                self.note_move(now, client, &subject);
                let running = Running { client, sequence, subject, stamp: self.changes };
                self.execute(now, running, (credentials, operation), files, out);
            }
        }
    }

    /// The kernel of the client that renames moves what it keeps of the names. (Also the other way, as
    /// an exchange does; a hold too many costs one more recall.)
    fn note_move(&mut self, now: Instant, client: ClientId, subject: &Subject) {
        let Subject::Rename(parent, name, new_parent, new_name) = subject else { return };
        let (from, to) = ((*parent, name.as_slice()), (*new_parent, new_name.as_slice()));
        let least = now + Instant::from(PRIVATE_LEASE);
        self.interests.move_name(client, from, to, least);
        self.interests.move_name(client, to, from, least);
        self.short_leases.rename([from, to]);
    }

    /// Whether only an outsider's lock can conflict with a tested one.
    fn must_test_host(
        &self,
        client: ClientId,
        (inode, handle): (InodeId, Handle),
        owner: LockOwner,
        lock: &LockRange,
    ) -> bool {
        self.check_open(client, handle, inode).is_ok_and(|open| open.life.is_shared())
            && lock.kind != LockKind::Unlock
            && lock.pid & MIGRATING == 0
            && self.locks.test(inode, (client, owner), lock).is_none()
    }

    fn check_open(&self, client: ClientId, handle: Handle, inode: InodeId) -> Result<Open, i32> {
        let open = self.sessions.get(&client).and_then(|session| session.open.get(&handle));
        open.copied().filter(|open| open.inode == inode).ok_or(libc::EBADF)
    }

    fn release(
        &mut self,
        now: Instant,
        client: ClientId,
        (inode, handle, owner): (InodeId, Handle, Option<LockOwner>),
        out: &mut Vec<Command>,
    ) -> Result<Open, i32> {
        let open = self.check_open(client, handle, inode)?;
        let mut last = true;
        if let Some(session) = self.sessions.get_mut(&client) {
            session.open.remove(&handle);
            // Directories have no locks worth a search.
            last = !open.directory && !session.open.values().any(|other| other.inode == inode);
        }
        if let Some(owner) = owner {
            let granted = self.locks.release(inode, LockFamily::Flock, (client, owner));
            self.grant_locks(granted, out);
        }
        if last {
            self.delegations.end(client, inode);
            let granted = self.locks.release_inode(inode, client);
            self.grant_locks(granted, out);
        }
        if !open.directory {
            let until = match open.life {
                Life::Image => NEVER,
                Life::Private | Life::Watched => now + Instant::from(PRIVATE_LEASE),
                Life::Shared => now + Instant::from(SHARED_LEASE),
            };
            self.interests.close_content(client, inode, until);
        }
        self.close(client, &open, out);
        Ok(open)
    }

    fn forget(&mut self, client: ClientId, inode: InodeId, count: u64, out: &mut Vec<Command>) {
        let Some(session) = self.sessions.get_mut(&client) else { return };
        let Some(held) = session.references.get_mut(&inode) else { return };
        *held = held.saturating_sub(count);
        if *held == 0 {
            session.references.remove(&inode);
            self.interests.forget(client, inode);
            self.forget_if_unused(inode, out);
        }
    }

    /// Answers a request of a client that is still there.
    pub(super) fn reply(
        &mut self,
        client: ClientId,
        sequence: u64,
        result: Result<Outcome, i32>,
        keep: bool,
        out: &mut Vec<Command>,
    ) {
        self.answer(client, Reply::new(sequence, result), keep, out);
    }

    fn answer(&mut self, client: ClientId, reply: Reply, keep: bool, out: &mut Vec<Command>) {
        if let Some(commit) = self.commits.get_mut(&(client, reply.sequence)) {
            commit.answered(&reply);
        } else if let Some(session) = self.sessions.get_mut(&client) {
            session.answer(&reply, keep);
            out.push(Command::Reply(client, reply));
        }
    }

    /// Makes the answer of an operation that is done and recalled, with what may be cached of it.
    pub(super) fn finish(&mut self, now: Instant, mut waiting: Waiting, out: &mut Vec<Command>) {
        let client = waiting.running.client;
        let has_ended = !self.sessions.contains_key(&client);
        if has_ended {
            self.pass_on(now, client, out);
        }
        self.tokens.extend_deadlines(now, client);
        let result = std::mem::replace(&mut waiting.result, Err(libc::EIO));
        let done = match result {
            Ok(done) => done,
            Err(errno) => {
                return self.reply(client, waiting.running.sequence, Err(errno), true, out);
            }
        };
        if has_ended {
            return discard(&waiting.running.subject, done, out);
        }
        // What changes nothing may run again: its answers, which can be large, are not kept.
        let keep =
            !matches!(waiting.running.subject, Subject::Read(_) | Subject::ReadDirectory(_, false));
        let result = self.outcome(now, &waiting, done, out);
        let mut reply = Reply::new(waiting.running.sequence, result);
        if reply.result.is_ok() {
            for directory in &waiting.directories {
                let lease = self.grant_attributes(now, &waiting, directory, true);
                reply.directories.push((directory.attributes, lease));
            }
        }
        self.answer(client, reply, keep, out);
    }

    fn outcome(
        &mut self,
        now: Instant,
        waiting: &Waiting,
        done: Done,
        out: &mut Vec<Command>,
    ) -> Result<Outcome, i32> {
        let client = waiting.running.client;
        let subject = &waiting.running.subject;
        let commit = self.commits.get_mut(&(client, waiting.running.sequence));
        let chosen = commit.as_ref().and_then(|commit| commit.number);
        if let (Some(commit), Done::Opened(opened)) = (commit, &done) {
            commit.roomy &= opened.roomy;
        }
        if let (Some(_), Subject::Make(parent, name) | Subject::Create(parent, name, _)) =
            (chosen, subject)
        {
            // Its kernel has the name already, whatever could be granted now.
            let until = now + Instant::from(PRIVATE_LEASE);
            self.interests.hold_name(client, *parent, name, until, true);
        }
        Ok(match (subject, done) {
            (Subject::Lease(_), Done::Listed(leased, place)) => {
                self.lease_directory(now, waiting, leased, place)?
            }
            (Subject::Root, Done::Found(found)) => {
                let attributes_lease = self.grant_attributes(now, waiting, &found, false);
                let attributes = Some(found.attributes);
                let (name_lease, in_kernel) = (Lease::FOREVER, true);
                let root = Entry { attributes, name_lease, in_kernel, attributes_lease };
                Outcome::Welcome { root, server_incarnation: self.incarnation }
            }
            (Subject::Lookup(parent, name), Done::Looked(looked)) => {
                Outcome::Entry(self.entry(now, waiting, *parent, name, looked))
            }
            (Subject::Make(parent, name) | Subject::Link(_, parent, name), Done::Found(found)) => {
                let looked = Looked { found: Some(found), name_life: found.life };
                Outcome::Entry(self.entry(now, waiting, *parent, name, looked))
            }
            (Subject::Look(_) | Subject::Change(..), Done::Found(found)) => {
                if let Subject::Change(inode, _, _) = subject {
                    self.interests.own_change(client, *inode, (&found.attributes).into());
                }
                let own = matches!(subject, Subject::Change(..));
                let lease = self.grant_attributes(now, waiting, &found, own);
                Outcome::Attributes(found.attributes, lease)
            }
            (Subject::Open(_, flags), Done::Opened(opened)) => {
                let (handle, content) =
                    self.add_open(now, waiting, &opened, (*flags, None), out)?;
                Outcome::Opened { handle, content, size: opened.found.attributes.size }
            }
            (Subject::Delegate(inode, handle), Done::Found(found)) => {
                let open = self.check_open(client, *handle, *inode)?;
                if !open.writes || !self.delegate_old(now, waiting, &found) {
                    return Err(libc::EAGAIN);
                }
                Outcome::Attributes(found.attributes, Lease::NONE)
            }
            (
                Subject::Create(_, _, flags) | Subject::CreateUnnamed(_, flags),
                Done::Opened(opened),
            ) => {
                let found = opened.found;
                let opening = self.add_open(now, waiting, &opened, (*flags, chosen), out);
                let (handle, content) = match opening {
                    Ok(opening) => opening,
                    Err(errno) => {
                        out.push(Command::Forget(found.attributes.inode, 1));
                        return Err(errno);
                    }
                };
                let named = matches!(subject, Subject::Create(..));
                if chosen.is_some() {
                    self.note_delegation(client, found.attributes.inode);
                }
                let delegated =
                    chosen.is_some() || named && self.delegate(now, client, &opened, *flags);
                let entry = if let Subject::Create(parent, name, _) = subject {
                    let looked = Looked { found: Some(found), name_life: found.life };
                    self.entry(now, waiting, *parent, name, looked)
                } else {
                    self.refer(client, found.attributes.inode);
                    let attributes_lease = self.grant_attributes(now, waiting, &found, false);
                    let attributes = Some(found.attributes);
                    let (name_lease, in_kernel) = (Lease::NONE, false);
                    Entry { attributes, name_lease, in_kernel, attributes_lease }
                };
                Outcome::Created { entry, handle, content, new: opened.new, delegated }
            }
            (Subject::Write(inode), Done::Wrote(wrote)) => {
                self.interests.own_change(client, *inode, wrote.version);
                Outcome::Written { length: wrote.length, size: wrote.size }
            }
            (Subject::ReadDirectory(parent, _), Done::Directory(entries)) => {
                let list = entries.into_iter().map(|(entry, looked)| DirectoryEntry {
                    entry: looked
                        .map(|looked| self.entry(now, waiting, *parent, &entry.name, looked)),
                    ..entry
                });
                Outcome::Directory(list.collect())
            }
            (Subject::Rename(_, _, parent, name), Done::Renamed(renamed)) => {
                // Once more: an answer about the old name may have gone out meanwhile.
                self.note_move(now, client, subject);
                self.interests.name_means(client, *parent, name, renamed.moved);
                Outcome::Done
            }
            (Subject::Remove(parent, name), Done::Removed(_)) => {
                let name = Stale::Name(*parent, name.clone());
                if self.may_grant(waiting, &name) {
                    self.short_leases.set_present(name, false);
                }
                Outcome::Done
            }
            (Subject::Read(inode), Done::Data(data)) => {
                if self.writers.get(inode).is_none_or(|writers| !writers.contains_key(&client)) {
                    self.readers.has_read(client, *inode, data.len());
                }
                Outcome::Data(data)
            }
            (_, Done::Data(data)) => Outcome::Data(data),
            (_, Done::Digests(digests)) => Outcome::Digests(digests),
            (_, Done::ImageDigests(mut files)) => {
                files.retain(|(found, _)| self.grant_image_content(now, waiting, found));
                let by_inode = |(found, digests): (Found, _)| (found.attributes.inode, digests);
                Outcome::ImageDigests(files.into_iter().map(by_inode).collect())
            }
            (_, Done::Lock(lock)) => Outcome::Lock(lock),
            (_, Done::Offset(offset)) => Outcome::Offset(offset),
            (_, Done::Capacity(c)) => Outcome::FileSystem {
                block_size: c.block_size,
                blocks: c.blocks,
                free: c.free,
                available: c.available,
                files: c.files,
                files_free: c.files_free,
            },
            (_, Done::Nothing | Done::Removed(_) | Done::Renamed(_))
            | (Subject::Write(_), Done::Found(_)) => Outcome::Done,
            // The edge answers each operation with its own kind of result.
            (_, _) => return Err(libc::EIO),
        })
    }

    pub(super) fn refer(&mut self, client: ClientId, inode: InodeId) {
        if let Some(session) = self.sessions.get_mut(&client) {
            *session.references.entry(inode).or_default() += 1;
            *self.tree_references.entry(inode).or_default() += 1;
        }
    }

    fn entry(
        &mut self,
        now: Instant,
        waiting: &Waiting,
        parent: InodeId,
        name: &[u8],
        looked: Looked,
    ) -> Entry {
        let (name_lease, in_kernel) = self.grant_name(now, waiting, parent, name, looked);
        let Some(found) = looked.found else {
            let (attributes, attributes_lease) = (None, Lease::NONE);
            return Entry { attributes, name_lease, in_kernel, attributes_lease };
        };
        self.refer(waiting.running.client, found.attributes.inode);
        let attributes_lease = self.grant_attributes(now, waiting, &found, false);
        Entry { attributes: Some(found.attributes), name_lease, in_kernel, attributes_lease }
    }

    fn add_open(
        &mut self,
        now: Instant,
        waiting: &Waiting,
        opened: &Opened,
        (flags, number): (u32, Option<u64>),
        out: &mut Vec<Command>,
    ) -> Result<(Handle, Lease), i32> {
        let Found { attributes, life } = opened.found;
        let writes = flags & libc::O_ACCMODE as u32 != libc::O_RDONLY as u32;
        let directory = attributes.mode & libc::S_IFMT == libc::S_IFDIR;
        let (inode, file) = (attributes.inode, opened.file);
        let reads = !directory && flags & libc::O_ACCMODE as u32 != libc::O_WRONLY as u32;
        let open = Open { inode, file, directory, reads, writes: writes && !directory, life };
        let session = self.sessions.get_mut(&waiting.running.client).ok_or(libc::ESTALE)?;
        let Some(handle) = session.add_open(open, number.map(crate::batch::handle_of)) else {
            out.push(Command::Close(opened.file));
            return Err(libc::ENFILE);
        };
        if reads {
            self.readers.open(waiting.running.client, inode, attributes.size, writes);
        }
        let content = self.grant_content(now, waiting, &opened.found, open.writes);
        if opened.new || !opened.effects.is_empty() {
            self.interests.own_change(waiting.running.client, inode, (&attributes).into());
        }
        Ok((handle, content))
    }
}

/// Gives back what the tree gave for a client that is gone.
fn discard(subject: &Subject, done: Done, out: &mut Vec<Command>) {
    match (subject, done) {
        (Subject::Lookup(..), Done::Looked(Looked { found: Some(found), .. }))
        | (Subject::Make(..) | Subject::Link(..), Done::Found(found)) => {
            out.push(Command::Forget(found.attributes.inode, 1));
        }
        (Subject::Create(..) | Subject::CreateUnnamed(..), Done::Opened(opened)) => {
            out.push(Command::Close(opened.file));
            out.push(Command::Forget(opened.found.attributes.inode, 1));
        }
        (_, Done::Opened(opened)) => out.push(Command::Close(opened.file)),
        (_, Done::Directory(entries)) => {
            for found in entries.iter().filter_map(|(_, looked)| looked.as_ref()?.found) {
                out.push(Command::Forget(found.attributes.inode, 1));
            }
        }
        _ => {}
    }
}
