//! Answers to calls, and refusals.

use super::routes::transmit;
use super::{Command, Exchange, most_bytes};
use crate::core::frame::{Frame, Header, Kind, Status};
use crate::core::inbox::{Credit, MessageKind, ReplyToken, Waiting};
use crate::core::passed::Passed;
use crate::ids::{Address, Place};

/// What an answer is sent with, and what is sent of it.
fn answer_with(token: &ReplyToken, answer: Result<Vec<u8>, Status>) -> (Status, Vec<u8>) {
    match answer {
        Ok(body) if body.len() > most_bytes(&token.server) => (Status::TooLarge, Vec::new()),
        Ok(body) => (Status::Done, body),
        Err(status) => (status, Vec::new()),
    }
}

/// The header of an answer that is sent from where its server was made.
#[inline]
pub(crate) fn answer_header(token: &ReplyToken, status: Status) -> Header {
    let ReplyToken { caller, server, request, .. } = *token;
    Header {
        kind: Kind::Reply,
        status: status as u8,
        sequence: 0,
        dc: server.dc,
        source: server.number,
        destination: caller.number,
        request,
    }
}

fn answer_frame(own: Place, token: &ReplyToken, status: Status, body: Vec<u8>) -> Frame {
    let (frame, server) = (Frame { header: answer_header(token, status), body }, token.server);
    if server.birthplace() == own {
        return frame;
    }
    Passed { source: server.birthplace(), sender: own, frame }.wrap(own)
}

/// The answer to a call that was not made at `own`, to be sent where it was made. An exchange has
/// nothing to remember of it, so it need not be asked.
#[must_use]
pub fn answer_elsewhere(own: Place, token: &ReplyToken, answer: Result<Vec<u8>, Status>) -> Frame {
    let (status, body) = answer_with(token, answer);
    answer_frame(own, token, status, body)
}

impl<W> Exchange<W> {
    /// Answers a call. A caller that is gone, or waits no longer, is no error.
    pub fn reply(
        &mut self,
        token: ReplyToken,
        answer: Result<Vec<u8>, Status>,
        out: &mut Vec<Command<W>>,
    ) {
        let (status, body) = answer_with(&token, answer);
        self.answer(token, status, body, out);
    }

    pub(super) fn answer(
        &mut self,
        token: ReplyToken,
        status: Status,
        body: Vec<u8>,
        out: &mut Vec<Command<W>>,
    ) {
        let own = self.place();
        if token.at == own {
            self.answered(token.request, token.server, status, body, out);
        } else {
            out.push(transmit(token.at, token.lane, answer_frame(own, &token, status, body)));
        }
    }

    pub(super) fn refuse(
        &mut self,
        message: &Waiting,
        server: Address,
        status: Status,
        out: &mut Vec<Command<W>>,
    ) {
        let (at, own) = (message.sender, self.place());
        if message.kind == MessageKind::Post {
            if at != own && status == Status::NoEndpoint {
                let frame = self.frame(Kind::Gone, server.dc, server.number, 0, 0, Vec::new());
                let passed = Passed { source: server.birthplace(), sender: own, frame };
                out.push(transmit(at, message.lane, passed.wrap(own)));
            } else if at != own && status != Status::NoDc {
                let Place { node, incarnation } = at;
                self.send_credit(
                    server,
                    Credit { node, incarnation, posts: 1, bytes: message.body.len() },
                    out,
                );
            }
            return;
        }
        let Waiting { source: caller, request, lane, .. } = *message;
        let token = ReplyToken { caller, at, server, request, lane };
        self.answer(token, status, Vec::new(), out);
    }
}
