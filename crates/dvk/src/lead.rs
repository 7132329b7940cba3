//! Who reads from a connection: its own thread, or a caller that waits for its answer.
//!
//! An answer that one thread reads for another costs a wake-up, which is more than all the rest of
//! a call. So when a connection has brought nothing but the answers of one waiting thread for a
//! while, its own thread lends the reading to the next caller, and waits itself for what comes while
//! nobody reads.

use crate::batch;
use crate::ids::Lane;
use crate::listen::{Filled, Reader, handle};
use crate::node::Shared;
use crate::peer::Peer;
use crate::port::Completion;
use dvs_sys::poll::Epoll;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

/// `EPOLLIN`.
const READABLE: u32 = 1;
/// `EPOLLONESHOT`: told once, until it is armed again.
const ONE_SHOT: u32 = 1 << 30;
/// After so many answers to lone callers, one after the other, callers read themselves.
pub(crate) const LONE: u32 = 8;
/// Where callers have read before, and something else came in between: a stray message now and then
/// changes nothing about who waits mostly.
pub(crate) const AGAIN: u32 = 2;
/// A caller looks this often whether it still waits,
const PATIENCE: Duration = Duration::from_millis(10);
/// and lets the connection's own thread read after so many times.
const LOOKS: u32 = 3;

/// The reading of a connection, while callers may have it.
pub(crate) struct Turn {
    reader: Reader,
    connection: u64,
    /// Wakes the connection's own thread when there is something to read. Armed while nobody reads.
    idle: Arc<Epoll>,
    /// How the connection ended.
    end: Option<Result<(), String>>,
}

/// Lets callers read, until something comes while none of them does.
pub(crate) fn lend(
    peer: &Arc<Peer>,
    lane: Lane,
    connection: u64,
    reader: Reader,
) -> Result<Reader, Result<(), String>> {
    let stream = Arc::clone(reader.stream());
    let mut slot = peer.turn(lane).lock().unwrap();
    // A connection that this one has replaced is still winding up.
    if slot.is_some() {
        return Ok(reader);
    }
    let Ok(idle) = Epoll::new().map(Arc::new) else { return Ok(reader) };
    if stream.set_read_timeout(Some(PATIENCE)).is_err() {
        return Ok(reader);
    }
    let waits = Arc::clone(&idle);
    *slot = Some(Turn { reader, connection, idle, end: None });
    drop(slot);
    // Not before the turn is there: what has come already is told at once.
    let mut watched = waits.add(&*stream, READABLE | ONE_SHOT, 0).is_ok();
    loop {
        let mut events = Vec::new();
        // Without the watch this is a slow look now and then, not a hang.
        let timeout = if watched { None } else { Some(PATIENCE) };
        watched &= waits.wait(&mut events, timeout).is_ok();
        let is_own = |turn: &mut Turn| turn.connection == connection;
        let turn = peer.turn(lane).lock().unwrap().take_if(is_own);
        let Some(turn) = turn else { continue };
        // Reading fails by itself if the connection is of no use any more.
        let _ = stream.set_read_timeout(None);
        return match turn.end {
            Some(end) => Err(end),
            None => Ok(turn.reader),
        };
    }
}

/// Reads from a connection on which an answer is to come, if its reading is lent and nobody else
/// does. Returns when the answer is there, or when somebody else had better read.
pub(crate) fn lead(shared: &Arc<Shared>, peer: &Arc<Peer>, lane: Lane, on: &dyn Completion) {
    let turn = peer.turn(lane).lock().unwrap().take();
    let Some(mut turn) = turn else { return };
    let stream = Arc::clone(turn.reader.stream());
    let idle = Arc::clone(&turn.idle);
    // Before the request is written: on one CPU the answer is there when that returns. Should this fail, the other
    // thread is woken in vain.
    let _ = idle.modify(&*stream, ONE_SHOT, 0);
    let open = batch::Open::new();
    let mut looks = 0;
    while !on.is_complete() && looks < LOOKS {
        match turn.reader.fill() {
            Filled::Bytes => {
                let handled = handle(shared, peer, turn.connection, lane, &mut turn.reader);
                if let ControlFlow::Break(end) = handled {
                    // Its own thread is told by the end of the stream.
                    turn.end = Some(end);
                    stream.shutdown();
                    break;
                }
            }
            Filled::Late => looks += 1,
            // Its own thread reads the same.
            Filled::End => break,
        }
    }
    drop(open);
    *peer.turn(lane).lock().unwrap() = Some(turn);
    if idle.modify(&*stream, READABLE | ONE_SHOT, 0).is_err() {
        stream.shutdown();
    }
}
