//! Clients of the simulation that count in a file which all have mapped.
//!
//! - *One copy*: no two living clients have its page.
//! - *No store lost*: what is written back was counted on from what the tree has.

use super::{World, value_of};
use crate::messages::{Handle, InodeId, Operation, Outcome};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Token {
    #[default]
    Away,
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
    /// The wish for the token has overtaken it, or its page.
    wanted: bool,
}

impl World {
    /// A program touches the page, or now and then unmaps it.
    pub(super) fn touch(&mut self, at: usize, inode: InodeId) {
        let mapping = &mut self.clients[at].mapping;
        match mapping.token {
            Token::Away => {
                (mapping.token, mapping.wanted) = (Token::Asked, false);
                let open = Operation::Open { inode, flags: libc::O_RDWR as u32 };
                let next = mapping.handle.map_or(open, |_| Operation::TakeToken { inode });
                self.ask(at, next);
            }
            Token::Here(..) if self.random.percent(10) => self.give_token_up(at, inode),
            Token::Here(read, count) => mapping.token = Token::Here(read, count + 1),
            Token::Asked | Token::Leaving => {}
        }
    }

    pub(super) fn give_token_up(&mut self, at: usize, inode: InodeId) {
        let mapping = &mut self.clients[at].mapping;
        mapping.wanted = true;
        let (Token::Here(read, count), Some(handle)) = (mapping.token, mapping.handle) else {
            return;
        };
        mapping.token = Token::Leaving;
        let data = [count, read].map(u64::to_le_bytes).concat().into();
        let (offset, append, kill_privileges) = (0, false, false);
        let write = Operation::Write { inode, handle, offset, append, kill_privileges, data };
        self.ask(at, if count == read { Operation::ReturnToken { inode } } else { write });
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
        let has_page = self.clients.iter().any(|it| matches!(it.mapping.token, Token::Here(..)));
        let mapping = &mut self.clients[at].mapping;
        match (operation, result.as_ref().expect("nothing about the mapped file fails")) {
            (_, Outcome::Opened { handle, .. }) => {
                mapping.handle = Some(*handle);
                self.ask(at, Operation::TakeToken { inode });
            }
            (Operation::TakeToken { .. }, _) => {
                assert!(!has_page, "two clients have the token");
                let handle = mapping.handle.unwrap();
                self.ask(at, Operation::Read { inode, handle, offset: 0, length: 8 });
            }
            (_, Outcome::Data(data)) => {
                assert!(!has_page, "two clients have the page");
                // The fault that has fetched it counts at once.
                mapping.token = Token::Here(value_of(data), value_of(data) + 1);
                if mapping.wanted {
                    self.give_token_up(at, inode);
                }
            }
            (Operation::Write { .. }, _) => self.ask(at, Operation::ReturnToken { inode }),
            _ => mapping.token = Token::Away,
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
