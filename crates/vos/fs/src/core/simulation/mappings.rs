//! Clients of the simulation that count in a file which all have mapped, or only read it.
//!
//! - *One copy*: while a living client has the token's page, no other one has a page.
//! - *No stale read*: a clean page has the value that the tree has.
//! - *No store lost*: what is written back was counted on from what the tree has.

use super::{World, value_of};
use crate::messages::{Handle, InodeId, Operation, Outcome};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Token {
    #[default]
    Away,
    /// The page is being read without the token.
    Reading,
    /// The page was read without the token.
    Clean(u64),
    /// With its page still to come.
    Asked,
    /// The page as it was read, and as it is.
    Here(u64, u64),
    /// It is written back, and then returned.
    Leaving,
}

/// What a client has of the file.
#[derive(Debug, Default)]
pub(super) struct Mapping {
    handle: Option<Handle>,
    token: Token,
    /// The recall came while the page or the token was in transit.
    wanted: bool,
}

impl World {
    /// A program touches the page, or now and then unmaps it.
    pub(super) fn touch(&mut self, at: usize, inode: InodeId) {
        let mapping = &mut self.clients[at].mapping;
        match (mapping.token, mapping.handle) {
            (Token::Away, Some(handle)) if self.random.percent(40) => {
                mapping.token = Token::Reading;
                self.ask(at, Operation::Read { inode, handle, offset: 0, length: 8 });
            }
            (Token::Away | Token::Clean(_), handle) if self.random.percent(50) => {
                mapping.token = Token::Asked;
                let open = Operation::Open { inode, flags: libc::O_RDWR as u32 };
                self.ask(at, handle.map_or(open, |_| Operation::TakeToken { inode }));
            }
            (Token::Clean(value), _) => assert_eq!(value, self.count, "a clean page is stale"),
            (Token::Here(..), _) if self.random.percent(10) => self.give_token_up(at, inode),
            (Token::Here(read, count), _) => mapping.token = Token::Here(read, count + 1),
            _ => {}
        }
    }

    pub(super) fn give_token_up(&mut self, at: usize, inode: InodeId) {
        let mapping = &mut self.clients[at].mapping;
        mapping.wanted = matches!(mapping.token, Token::Reading | Token::Asked | Token::Leaving);
        if mapping.wanted {
            return;
        }
        let next = match (std::mem::replace(&mut mapping.token, Token::Leaving), mapping.handle) {
            (Token::Here(read, count), Some(handle)) => {
                let data = [count, read].map(u64::to_le_bytes).concat().into();
                let (offset, append, kill_privileges) = (0, false, false);
                Operation::Write { inode, handle, offset, append, kill_privileges, data }
            }
            _ => Operation::ReturnToken { inode },
        };
        self.ask(at, next);
    }

    pub(super) fn is_mapped(&self, operation: &Operation) -> bool {
        self.mapped.is_some() && operation.objects()[0] == self.mapped
    }

    /// Takes an answer. False: it is not about the mapped file.
    pub(super) fn mapping_answered(
        &mut self,
        at: usize,
        operation: &Operation,
        result: &Result<Outcome, i32>,
    ) -> bool {
        let is_token =
            matches!(operation, Operation::TakeToken { .. } | Operation::ReturnToken { .. });
        let Some(inode) = self.mapped.filter(|_| is_token || self.is_mapped(operation)) else {
            return false;
        };
        let tokens: Vec<Token> = self.clients.iter().map(|it| it.mapping.token).collect();
        let has_dirty_page = tokens.iter().any(|it| matches!(it, Token::Here(..)));
        let has_page = has_dirty_page || tokens.iter().any(|it| matches!(it, Token::Clean(_)));
        let mapping = &mut self.clients[at].mapping;
        match (operation, result.as_ref().expect("nothing about the mapped file fails")) {
            (_, Outcome::Opened { handle, .. }) => {
                mapping.handle = Some(*handle);
                self.ask(at, Operation::TakeToken { inode });
            }
            (Operation::TakeToken { .. }, _) => {
                assert!(!has_page, "the token is granted while another client has the page");
                let handle = mapping.handle.unwrap();
                self.ask(at, Operation::Read { inode, handle, offset: 0, length: 8 });
            }
            (_, Outcome::Data(data)) if mapping.token == Token::Reading => {
                assert!(!has_dirty_page, "a read misses the holder's stores");
                assert_eq!(value_of(data), self.count, "a read is stale");
                self.counts.clean_reads += 1;
                mapping.token = Token::Clean(value_of(data));
            }
            (_, Outcome::Data(data)) => {
                assert!(!has_page, "two clients have the page");
                // The fault that has fetched it counts at once.
                mapping.token = Token::Here(value_of(data), value_of(data) + 1);
            }
            (Operation::Write { .. }, _) => self.ask(at, Operation::ReturnToken { inode }),
            _ => mapping.token = Token::Away,
        }
        if self.clients[at].mapping.wanted {
            self.give_token_up(at, inode);
        }
        true
    }

    /// The tree has done an operation.
    pub(super) fn check_mapping(&mut self, operation: &Operation) {
        if let Operation::Write { data, .. } = operation
            && self.is_mapped(operation)
        {
            assert_eq!(value_of(&data[8..]), self.count, "a page is written over a newer one");
            self.count = value_of(data);
            self.counts.pages += 1;
        }
    }
}
