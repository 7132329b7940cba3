//! The page token of a file that programs may have mapped for writing.
//!
//! Either one client holds the token and may have dirty pages, or any number of clients have clean pages. This is the
//! central manager of Li and Hudak's shared virtual memory, with a whole file as the unit.
//!
//! - Clients get the token in the order of their requests, once all other clients have dropped their pages.
//! - Other clients' operations on the content are blocked until the holder has returned the token. They then run
//!   together, before the next grant.
//! - A store changes the timestamps. So other clients have no lease on the attributes meanwhile, and `stat` is blocked too.
//! - A client that has yet to drop its pages is not blocked, because a blocked read keeps its pages locked.
//! - A client that is asked for the token or its pages, and then does nothing for [`FENCE_AFTER`], is fenced.

use super::delegations::Held;
use super::interest::Instant;
use super::{Command, Core, FENCE_AFTER, Subject, Ticket};
use crate::messages::{ClientId, InodeId, Notice, Operation, Outcome, Stale};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

#[cfg(test)]
mod tests;

/// Most files with a token; more are refused with `ENOMEM`.
const MAX_TOKENS: usize = 65_536;

#[derive(Debug, Default)]
struct Token {
    /// Clients that asked for it, with the sequence numbers of their requests. Never empty.
    queue: VecDeque<(ClientId, u64)>,
    /// Whether the first of them holds it.
    is_granted: bool,
    /// Clients that were sent [`Notice::TokenWanted`], and when they are fenced.
    recalled: BTreeMap<ClientId, Instant>,
    blocked: Vec<(Ticket, Held)>,
}

impl Token {
    fn position(&self, client: ClientId) -> Option<usize> {
        self.queue.iter().position(|(queued, _)| *queued == client)
    }
}

/// The tokens of all files.
#[derive(Debug, Default)]
pub(super) struct Tokens {
    files: BTreeMap<InodeId, Token>,
    /// Files for whose token a request or an operation waits.
    contended: BTreeSet<InodeId>,
}

impl Tokens {
    /// Restarts the fencing timeouts of a client that is active, for example with a write-back.
    pub(super) fn extend_deadlines(&mut self, now: Instant, client: ClientId) {
        for inode in &self.contended {
            if let Some(due) = self.files.get_mut(inode).and_then(|it| it.recalled.get_mut(&client))
            {
                *due = now + FENCE_AFTER;
            }
        }
    }

    /// Discards the blocked operations of a client that has ended.
    pub(super) fn cancel_blocked(&mut self, client: ClientId) {
        for token in self.files.values_mut() {
            token.blocked.retain(|(_, held)| held.running.client != client);
        }
    }

    pub(super) fn blocked_count(&self) -> usize {
        self.contended().map(|token| token.blocked.len()).sum()
    }

    fn contended(&self) -> impl Iterator<Item = &Token> {
        self.contended.iter().filter_map(|inode| self.files.get(inode))
    }

    fn first_deadline(&self) -> Option<(Instant, ClientId)> {
        let recalled = self.contended().flat_map(|token| &token.recalled);
        recalled.map(|(client, due)| (*due, *client)).min()
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.first_deadline().map(|(due, _)| due)
    }
}

/// The file whose content an operation changes, other than by writing back a delegation.
fn changed_file(subject: &Subject) -> Option<InodeId> {
    match *subject {
        Subject::Write(inode) | Subject::Change(inode, true, _) => Some(inode),
        Subject::Open(inode, flags) if flags & libc::O_TRUNC.cast_unsigned() != 0 => Some(inode),
        _ => None,
    }
}

/// The file whose stores an operation must see. Opening counts, or their write-back would change the timestamps of a
/// file that is being read.
fn observed_file(operation: &Operation) -> Option<InodeId> {
    match *operation {
        Operation::Open { inode, .. }
        | Operation::GetAttributes { inode }
        | Operation::Read { inode, .. }
        | Operation::Digests { inode, .. }
        | Operation::Seek { inode, .. }
        | Operation::Fsync { inode, .. }
        | Operation::CopyRange { from: (inode, ..), .. } => Some(inode),
        _ => None,
    }
}

impl Core {
    pub(super) fn take_token(
        &mut self,
        now: Instant,
        (client, sequence): (ClientId, u64),
        inode: InodeId,
        out: &mut Vec<Command>,
    ) {
        let Tokens { files, contended } = &mut self.tokens;
        if files.len() >= MAX_TOKENS && !files.contains_key(&inode) {
            return self.reply(client, sequence, Err(libc::ENOMEM), true, out);
        }
        let token = files.entry(inode).or_default();
        if token.position(client).is_some() {
            return self.reply(client, sequence, Err(libc::EALREADY), true, out);
        }
        token.queue.push_back((client, sequence));
        contended.insert(inode);
        let mut opens = self.sessions.get(&client).into_iter().flat_map(|it| it.open.values());
        if opens.any(|it| it.inode == inode && it.writes && it.life.is_shared()) {
            self.set_mapped(inode, true);
        }
        if self.one_client {
            // The only client returns the token at once, and keeps its pages.
            self.interests.touch_content(client, inode);
        }
        if !self.has_old_clients {
            // No operation has ticket 0: only the grant waits for these recalls.
            self.recall(now, 0, client, (&[Stale::Attributes(inode)], None), out);
        }
    }

    /// Whether the next holder of a file's token waits for it. No client has dirty pages then.
    pub(super) fn is_token_awaited(&self, inode: InodeId) -> bool {
        self.tokens.files.get(&inode).is_some_and(|it| !it.is_granted)
    }

    /// Whether another client than this one holds a file's token or has asked for it.
    pub(super) fn is_mapped_elsewhere(&self, client: ClientId, inode: InodeId) -> bool {
        let token = self.tokens.files.get(&inode).filter(|_| !self.has_old_clients);
        token.is_some_and(|token| token.queue.iter().any(|(queued, _)| *queued != client))
    }

    /// The client has no pages of the file. It loses the token, or its place in the queue.
    pub(super) fn return_token(
        &mut self,
        now: Instant,
        client: ClientId,
        inode: InodeId,
        out: &mut Vec<Command>,
    ) {
        if !self.has_old_clients && !self.one_client {
            self.interests.pages_dropped(client, inode);
        }
        self.leave_queue(now, (client, inode), libc::EINTR, out);
    }

    /// Fails the requests for a token, because an outsider has locks on its file. False: a client holds it, or none
    /// wants it.
    pub(super) fn refuse_token(
        &mut self,
        now: Instant,
        inode: InodeId,
        out: &mut Vec<Command>,
    ) -> bool {
        let Some(token) = self.tokens.files.get(&inode).filter(|it| !it.is_granted) else {
            return false;
        };
        for (client, _) in token.queue.clone().into_iter().rev() {
            self.leave_queue(now, (client, inode), libc::EBUSY, out);
        }
        true
    }

    /// A request that was not granted yet fails with `errno`.
    fn leave_queue(
        &mut self,
        now: Instant,
        (client, inode): (ClientId, InodeId),
        errno: i32,
        out: &mut Vec<Command>,
    ) {
        let Some(token) = self.tokens.files.get_mut(&inode) else { return };
        token.recalled.remove(&client);
        let Some(position) = token.position(client) else { return };
        let request = token.queue.remove(position);
        let (mut was_granted, mut unblocked) = (false, Vec::new());
        if position == 0 {
            was_granted = std::mem::take(&mut token.is_granted);
            unblocked = std::mem::take(&mut token.blocked);
        }
        if token.queue.is_empty() {
            self.tokens.files.remove(&inode);
            self.tokens.contended.remove(&inode);
        }
        if let Some((_, sequence)) = request.filter(|_| !was_granted) {
            self.reply(client, sequence, Err(errno), true, out);
        }
        for (ticket, held) in unblocked {
            self.resume(now, (ticket, held), Some(inode), out);
        }
    }

    pub(super) fn return_all_tokens(
        &mut self,
        now: Instant,
        client: ClientId,
        out: &mut Vec<Command>,
    ) {
        for inode in self.tokens.files.keys().copied().collect::<Vec<_>>() {
            self.return_token(now, client, inode, out);
        }
    }

    /// Blocks an operation that must wait for a token, or returns it. `waited_for`: the file whose token it has waited for.
    pub(super) fn block_on_token(
        &mut self,
        now: Instant,
        (ticket, held): (Ticket, Held),
        waited_for: Option<InodeId>,
    ) -> Option<Held> {
        let client = held.running.client;
        if self.tokens.files.is_empty() || matches!(held.operation, Operation::WriteBack { .. }) {
            return Some(held);
        }
        // An old client keeps its clean pages, so the holder's write-back would wait for its blocked read.
        let observed = observed_file(&held.operation).filter(|_| !self.has_old_clients);
        let files = [observed, changed_file(&held.running.subject)];
        let first =
            files.iter().rposition(|it| it.is_some() && *it == waited_for).map_or(0, |it| it + 1);
        let must_wait = |inode: &InodeId| {
            self.tokens.files.get(inode).is_some_and(|token| {
                token.position(client) != Some(0)
                    && (token.is_granted || !self.pending_readers(now, *inode).contains(&client))
            })
        };
        let inode = files[first..].iter().flatten().copied().find(must_wait);
        let Some((inode, token)) = inode.and_then(|it| Some((it, self.tokens.files.get_mut(&it)?)))
        else {
            return Some(held);
        };
        token.blocked.push((ticket, held));
        self.tokens.contended.insert(inode);
        None
    }

    /// Clients outside the queue that may have pages of a file, or are still dropping them for a recall. A client in the
    /// queue has no pages.
    fn pending_readers(&self, now: Instant, inode: InodeId) -> BTreeSet<ClientId> {
        let Some(token) = self.tokens.files.get(&inode).filter(|_| !self.has_old_clients) else {
            return BTreeSet::new();
        };
        let recalls = self.recalls.values().filter(|it| it.items.contains(&Stale::Content(inode)));
        let readers = self.interests.with_pages(inode, now).chain(recalls.map(|it| it.client));
        readers.filter(|client| token.position(*client).is_none()).collect()
    }

    /// Grants the tokens that are free, and recalls the pages and tokens that somebody waits for.
    pub(super) fn advance_tokens(&mut self, now: Instant, out: &mut Vec<Command>) {
        for inode in self.tokens.contended.clone() {
            self.advance_token(now, inode, out);
        }
    }

    fn advance_token(&mut self, now: Instant, inode: InodeId, out: &mut Vec<Command>) {
        let Some(token) = self.tokens.files.get(&inode) else { return };
        let Some(&(first, sequence)) = token.queue.front() else { return };
        let (mut is_granted, mut wanted) = (token.is_granted, BTreeSet::new());
        let has_waiters = token.queue.len() > 1 || !token.blocked.is_empty();
        if !is_granted {
            let readers = self.pending_readers(now, inode);
            wanted.extend(self.interests.with_pages(inode, now).filter(|it| readers.contains(it)));
            // The holder's pages would lack such a change, and undo it at their write-back.
            let mut foreign = self.running.values().filter(|it| it.client != first);
            is_granted = readers.is_empty()
                && self.may_map(inode)
                // The only client asks from a read whose pages are locked, so its recalls may wait for the grant.
                && (self.one_client || !self.pending.contains_key(&Stale::Attributes(inode)))
                && !foreign.any(|it| changed_file(&it.subject) == Some(inode));
            if is_granted {
                self.reply(first, sequence, Ok(Outcome::Done), true, out);
            }
        }
        if is_granted && has_waiters {
            wanted.insert(first);
        } else if is_granted {
            self.tokens.contended.remove(&inode);
        }
        let Some(token) = self.tokens.files.get_mut(&inode) else { return };
        token.is_granted = is_granted;
        token.recalled.retain(|client, _| wanted.remove(client));
        for client in wanted {
            token.recalled.insert(client, now + FENCE_AFTER);
            out.push(Command::Notify(client, Notice::TokenWanted(inode)));
        }
    }

    /// Fences the clients whose timeout has expired, unless they wait for the server themselves.
    pub(super) fn fence_holders(&mut self, now: Instant, out: &mut Vec<Command>) {
        // The pages of a closed file expire with their lease.
        self.advance_tokens(now, out);
        while let Some((_, client)) = self.tokens.first_deadline().filter(|(due, _)| *due <= now) {
            self.tokens.extend_deadlines(now, client);
            if !self.is_at_work(client) {
                out.push(Command::Fenced(client));
                self.end_client(now, client, out);
            }
        }
    }
}
