//! Frames over a pair of shared rings: what a carrier between two processes is made of.
//!
//! ```text
//! first record of a frame:  u8 flags  u8 kind  u16 node  u24 bytes of the body  u8 status
//!                           u64 life  u64 container  u64 source  u64 destination  u64 request,
//!                           then as much of the body as fits
//! further ones:             the same first 8 bytes, then as much of the body as fits
//! ```
//! So a message of 64 bytes fits into a ring's mailbox. The node and the life say whom a frame is for, or
//! from whom it is, when the daemon is at the other end. Frames of the two lanes are cut up
//! independently, so that a short one need not wait for a long one. What has no room waits in a queue
//! of our own memory, so that sending never blocks.

use crate::core::frame::{ENVELOPE, Frame, Header, Kind, MAX_MESSAGE};
use crate::ids::{DcId, Lane, NodeId};
use dvs_sys::memory::SharedMemory;
use dvs_sys::ring::{self, Bell, Broken, Consumer, MAX_RECORD, Producer};
use std::collections::VecDeque;
use std::os::fd::BorrowedFd;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

/// Bytes of the memory of one channel.
pub(crate) const MEMORY: usize = 2 * ring::SIZE;
const HEAD: usize = 8;
const FIRST: usize = 48;
const _: () = assert!(FIRST + 64 <= ring::MAX_SHORT && 2 * MAX_MESSAGE < 1 << 24);
/// Flags of a record.
const BULK: u8 = 1;
const BEGINS: u8 = 2;

/// A life of a node, or of a process attached to it.
pub(crate) type Party = (NodeId, u64);

/// The side that made the memory, and the one that it was given to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    First,
    Second,
}

/// The sending half; any thread may send.
#[derive(Debug)]
pub(crate) struct Channel {
    output: Mutex<Output>,
    bell: Bell,
    /// Bytes that wait for room.
    waiting: AtomicUsize,
    /// The other side broke the rules: nothing goes there, and nothing that comes counts.
    broken: AtomicBool,
}

#[derive(Debug)]
struct Output {
    producer: Producer,
    queues: [VecDeque<Outgoing>; Lane::ALL.len()],
}

#[derive(Debug)]
struct Outgoing {
    first: [u8; FIRST],
    body: Vec<u8>,
    /// Bytes of the body that are gone; `None` before the first record.
    sent: Option<usize>,
}

/// The beginning of a frame's first record.
#[inline(always)]
fn encode((node, life): Party, lane: Lane, header: &Header, length: usize) -> [u8; FIRST] {
    let mut first = [0; FIRST];
    let flags = if lane == Lane::Bulk { BULK | BEGINS } else { BEGINS };
    let head = u64::from(flags)
        | (header.kind as u64) << 8
        | u64::from(node.0) << 16
        | (length as u64) << 32
        | u64::from(header.status) << 56;
    first[..8].copy_from_slice(&head.to_le_bytes());
    first[8..16].copy_from_slice(&life.to_le_bytes());
    first[16..24].copy_from_slice(&header.dc.0.to_le_bytes());
    first[24..32].copy_from_slice(&header.source.to_le_bytes());
    first[32..40].copy_from_slice(&header.destination.to_le_bytes());
    first[40..48].copy_from_slice(&header.request.to_le_bytes());
    first
}

impl Outgoing {
    /// Bytes that it takes while it waits.
    fn memory(&self) -> usize {
        size_of::<Outgoing>() + self.body.len()
    }

    /// Writes its next record; false: no room.
    fn write(&mut self, producer: &mut Producer) -> Result<bool, Broken> {
        let from = self.sent.unwrap_or(0);
        let head = if self.sent.is_none() { FIRST } else { HEAD };
        let to = self.body.len().min(from + MAX_RECORD - head);
        if self.sent.is_some() {
            self.first[0] &= !BEGINS;
        }
        let written = producer.push(&[&self.first[..head], &self.body[from..to]])?;
        if written {
            self.sent = Some(to);
        }
        Ok(written)
    }

    fn is_done(&self) -> bool {
        self.sent == Some(self.body.len())
    }
}

impl Channel {
    /// One side of a channel over fresh memory.
    pub(crate) fn open(memory: SharedMemory, side: Side) -> Option<(Channel, Input)> {
        let memory = Arc::new(memory);
        let (out, back) = match side {
            Side::First => (0, ring::SIZE),
            Side::Second => (ring::SIZE, 0),
        };
        let producer = Producer::new(Arc::clone(&memory), out)?.answering(back)?;
        let consumer = Consumer::new(memory, back)?.answering(out)?;
        let bell = producer.bell();
        let output = Mutex::new(Output { producer, queues: Default::default() });
        let (waiting, broken) = (AtomicUsize::new(0), AtomicBool::new(false));
        let channel = Channel { output, bell, waiting, broken };
        let bell = consumer.bell();
        Some((channel, Input { consumer, bell, partial: Default::default() }))
    }

    /// The second side, over memory that the first has made.
    pub(crate) fn join(memory: BorrowedFd<'_>) -> Option<(Channel, Input)> {
        Channel::open(SharedMemory::map(memory, MEMORY).ok()?, Side::Second)
    }

    /// Sends a frame, or puts it into the queue. True: the queue was empty before and is not now, so
    /// somebody has to wait for room ([`Channel::flush`]).
    pub(crate) fn send(&self, party: Party, lane: Lane, frame: Frame) -> Result<bool, Broken> {
        let Frame { header, body } = frame;
        let first = encode(party, lane, &header, body.len());
        let mut output = self.output.lock().unwrap();
        if self.is_broken() {
            return Err(Broken);
        }
        let queued = self.waiting.load(Ordering::Relaxed) > 0;
        // Nearly all frames are one record.
        let short = !queued && body.len() <= MAX_RECORD - FIRST;
        if short && output.producer.push(&[&first, &body])? {
            return Ok(false);
        }
        let mut outgoing = Outgoing { first, body, sent: None };
        if !queued && !short {
            while outgoing.write(&mut output.producer)? {
                if outgoing.is_done() {
                    return Ok(false);
                }
            }
        }
        // Notifications have no window, and say nothing new the second time.
        let last = output.queues[lane.index()].back();
        if header.kind == Kind::Notify && last.is_some_and(|last| last.first == first) {
            return Ok(false);
        }
        self.waiting.fetch_add(outgoing.memory(), Ordering::Relaxed);
        output.queues[lane.index()].push_back(outgoing);
        Ok(!queued)
    }

    /// Sends a frame of one record, for which somebody probably waits right now, if nothing waits before it and there is
    /// room. False: nothing was sent.
    #[inline(always)]
    pub(crate) fn send_now(&self, party: Party, lane: Lane, header: &Header, body: &[u8]) -> bool {
        let producer = &mut self.output.lock().unwrap().producer;
        if self.is_broken() || self.waiting() > 0 || body.len() > MAX_RECORD - FIRST {
            return false;
        }
        let first = || encode(party, lane, header, body.len());
        producer.push_short(&first(), body) || producer.push(&[&first(), body]) == Ok(true)
    }

    /// The other side has broken the rules. What waits for it is dropped.
    pub(crate) fn give_up(&self) {
        let mut output = self.output.lock().unwrap();
        self.broken.store(true, Ordering::Relaxed);
        output.queues = Default::default();
        self.waiting.store(0, Ordering::Relaxed);
    }

    /// Whether the other side has broken the rules.
    pub(crate) fn is_broken(&self) -> bool {
        self.broken.load(Ordering::Relaxed)
    }

    /// Bytes that wait for room.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.load(Ordering::Relaxed)
    }

    /// Sends what waits, as far as there is room. True if something was sent.
    pub(crate) fn flush(&self) -> Result<bool, Broken> {
        if self.waiting() == 0 {
            return Ok(false);
        }
        let mut output = self.output.lock().unwrap();
        let Output { producer, queues } = &mut *output;
        let mut sent = false;
        loop {
            let mut moved = false;
            for queue in queues.iter_mut() {
                let Some(outgoing) = queue.front_mut() else { continue };
                if !outgoing.write(producer)? {
                    return Ok(sent);
                }
                moved = true;
                if outgoing.is_done() {
                    self.waiting.fetch_sub(outgoing.memory(), Ordering::Relaxed);
                    queue.pop_front();
                }
            }
            if !moved {
                return Ok(sent);
            }
            sent = true;
        }
    }

    /// Before sleeping: false if there is something to flush and room for it. True with a bell when
    /// it is to be slept on.
    pub(crate) fn sleep(&self) -> Result<Option<&Bell>, bool> {
        if self.waiting() == 0 {
            return Ok(None);
        }
        match self.output.lock().unwrap().producer.sleep() {
            Ok(true) => Ok(Some(&self.bell)),
            Ok(false) => Err(false),
            Err(Broken) => Err(true),
        }
    }
}

fn lane_of(flags: u8) -> Lane {
    if flags & BULK == 0 { Lane::Small } else { Lane::Bulk }
}

/// What the first record of a frame says: whom it is from or for, its header, the length of its body.
/// `None`: no honest side writes that.
#[inline(always)]
fn parse(head: &[u8; HEAD], rest: &[u8; FIRST - HEAD]) -> Option<(Party, Header, usize)> {
    let word = |at: usize| {
        let mut word = [0; 8];
        word.copy_from_slice(&rest[at..at + 8]);
        u64::from_le_bytes(word)
    };
    let kind = Kind::parse(head[1]).filter(|kind| !kind.is_control())?;
    let length = u32::from_le_bytes([head[4], head[5], head[6], 0]) as usize;
    if length > kind.most(ENVELOPE).min(MAX_MESSAGE + ENVELOPE) {
        return None;
    }
    let header = Header {
        kind,
        status: head[7],
        // Rings lose nothing, so frames need no number; one is part of every frame's form.
        sequence: 1,
        dc: DcId(word(8)),
        source: word(16),
        destination: word(24),
        request: word(32),
    };
    Some(((NodeId(u16::from_le_bytes([head[2], head[3]])), word(0)), header, length))
}

/// A frame that is being put together.
#[derive(Debug)]
struct Partial {
    party: Party,
    header: Header,
    length: usize,
    body: Vec<u8>,
}

/// A frame of one record that is still in its ring.
#[derive(Debug)]
pub(crate) struct Short {
    pub(crate) party: Party,
    pub(crate) lane: Lane,
    pub(crate) header: Header,
    /// Of its body.
    pub(crate) length: usize,
}

/// The receiving half, which one thread at a time has.
#[derive(Debug)]
pub(crate) struct Input {
    pub(crate) consumer: Consumer,
    pub(crate) bell: Bell,
    partial: [Option<Partial>; Lane::ALL.len()],
}

impl Input {
    /// The next frame, if it is one record and as it should be. It stays, unless [`Input::take`] is the next call.
    #[inline(always)]
    pub(crate) fn peek(&mut self) -> Option<Short> {
        let (first, rest) = match self.consumer.peek_short::<FIRST>() {
            Some(short) => short,
            None => self.peek_in_queue()?,
        };
        let (party, header, length) = parse(first.first_chunk()?, first.last_chunk()?)?;
        let lane = lane_of(first[0]);
        let is_whole = first[0] & BEGINS != 0 && rest == length;
        (is_whole && self.partial[lane.index()].is_none()).then_some(Short {
            party,
            lane,
            header,
            length,
        })
    }

    #[inline(never)]
    fn peek_in_queue(&mut self) -> Option<([u8; FIRST], usize)> {
        let (record, mut first) = (self.consumer.begin().ok()??, [0; FIRST]);
        self.consumer.read(&mut first).then(|| (first, record - FIRST))
    }

    /// Takes the frame that was peeked at, and appends its body.
    #[inline(always)]
    pub(crate) fn take(&mut self, body: &mut Vec<u8>) {
        if !self.consumer.take_short::<FIRST>(body) {
            self.take_from_queue(body);
        }
    }

    #[inline(never)]
    fn take_from_queue(&mut self, body: &mut Vec<u8>) {
        self.consumer.append(body);
        self.consumer.end();
    }

    /// The next whole frame; `None` if there is none now. An error: the other side breaks the rules,
    /// and nothing that it says counts any more.
    pub(crate) fn next(&mut self) -> Result<Option<(Party, Lane, Frame)>, Broken> {
        while let Some(length) = self.consumer.begin()? {
            let mut head = [0; HEAD];
            if !self.consumer.read(&mut head) {
                return Err(Broken);
            }
            let lane = lane_of(head[0]);
            let place = &mut self.partial[lane.index()];
            if head[0] & BEGINS != 0 {
                let mut rest = [0; FIRST - HEAD];
                if place.is_some() || !self.consumer.read(&mut rest) {
                    return Err(Broken);
                }
                let (party, header, whole) = parse(&head, &rest).ok_or(Broken)?;
                let mut body = Vec::with_capacity(length - FIRST);
                if length - FIRST == whole {
                    // Nearly all frames are one record.
                    self.take_from_queue(&mut body);
                    return Ok(Some((party, lane, Frame { header, body })));
                }
                *place = Some(Partial { party, header, length: whole, body });
            }
            let partial = place.as_mut().ok_or(Broken)?;
            // Each record of a frame but its only one brings something, so frames end.
            let empty = length <= HEAD;
            self.consumer.append(&mut partial.body);
            self.consumer.end();
            if partial.body.len() > partial.length || empty {
                return Err(Broken);
            }
            if partial.body.len() == partial.length
                && let Some(Partial { party, header, body, .. }) = place.take()
            {
                return Ok(Some((party, lane, Frame { header, body })));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{Rng, SeedableRng, rngs::StdRng};
    use std::os::fd::AsFd;

    fn frame(number: u64, length: usize) -> Frame {
        let header = Header {
            kind: Kind::Post,
            status: 0,
            sequence: 1,
            dc: DcId(7),
            source: 1,
            destination: 2,
            request: number,
        };
        Frame { header, body: vec![number as u8; length] }
    }

    fn pair() -> ((Channel, Input), (Channel, Input)) {
        let (memory, fd) = SharedMemory::create(c"channel", MEMORY).unwrap();
        (Channel::open(memory, Side::First).unwrap(), Channel::join(fd.as_fd()).unwrap())
    }

    #[test]
    fn frames_of_both_lanes_keep_their_order_and_long_ones_let_short_ones_pass() {
        let ((one, _), (_, mut two)) = pair();
        let party = (NodeId(3), 9);
        let lengths = [0, 64, MAX_RECORD, MAX_MESSAGE, 1, MAX_MESSAGE];
        for (number, length) in lengths.iter().enumerate() {
            one.send(party, Lane::Bulk, frame(number as u64, *length)).unwrap();
        }
        one.send(party, Lane::Small, frame(100, 10)).unwrap();
        let mut seen = Vec::new();
        while seen.len() < lengths.len() + 1 {
            while let Some((from, lane, frame)) = two.next().unwrap() {
                assert_eq!(from, party);
                assert!(frame.body.iter().all(|byte| *byte == frame.header.request as u8));
                seen.push((lane, frame.header.request, frame.body.len()));
            }
            one.flush().unwrap();
        }
        assert_eq!(one.waiting(), 0);
        let bulk: Vec<usize> =
            seen.iter().filter(|(lane, ..)| *lane == Lane::Bulk).map(|seen| seen.2).collect();
        assert_eq!(bulk, lengths);
        let short = seen.iter().position(|(lane, ..)| *lane == Lane::Small).unwrap();
        assert!(short < lengths.len(), "the short one came after all blocks");
    }

    /// Records of a process that obeys the ring's rules and no others.
    #[test]
    fn malformed_records_end_a_channel_and_bring_nothing_unbounded() {
        let mut ended = 0;
        for seed in 0..500 {
            let mut random = StdRng::seed_from_u64(seed);
            let (memory, fd) = SharedMemory::create(c"channel", MEMORY).unwrap();
            let mut producer = Producer::new(Arc::new(memory), 0).unwrap();
            let (_, mut input) = Channel::join(fd.as_fd()).unwrap();
            for _ in 0..40 {
                let honest = frame(1, random.random_range(0..200));
                let party = (NodeId(1), 1);
                let mut first = encode(party, Lane::Small, &honest.header, honest.body.len());
                first[0] = random.random_range(0..4);
                let mut bytes = [&first[..], &honest.body].concat();
                for _ in 0..random.random_range(0..3) {
                    let at = random.random_range(0..bytes.len());
                    bytes[at] = random.random();
                }
                bytes.truncate(random.random_range(0..=bytes.len() * 2));
                assert!(producer.push(&[&bytes]).unwrap());
                match input.next() {
                    Ok(frame) => {
                        assert!(
                            frame.is_none_or(
                                |(_, _, frame)| frame.body.len() <= MAX_MESSAGE + ENVELOPE
                            )
                        );
                    }
                    Err(Broken) => {
                        ended += 1;
                        break;
                    }
                }
            }
        }
        assert!(ended > 0);
    }
}
