//! Copies of a placed program's streams, which the origin holds so that it can run the program again.
//!
//! They are closed as soon as the program uses any inherited descriptor, so they never delay an end of file.

use crate::Carrier;
use crate::classify::{Class, examine};
use crate::descriptor::{Carried, CarriedDescriptor, InheritedDescriptor, Kind};
use crate::messages::{
    CarryMessage, DescriptionOperation, Position, ProgramKey, SEEK_SHARED, StreamId,
};
use crate::sockets::SocketNote;
use std::collections::HashMap;
use std::os::fd::OwnedFd;

/// The pipes, sockets and terminals of a program, by descriptor number. Its ghost keeps all other descriptors.
pub type Streams = Vec<(i32, OwnedFd)>;

/// Duplicates the streams among a program's descriptors. `None` if it has a FIFO of the tree, or no descriptor is free.
#[must_use]
pub fn duplicate_streams(descriptors: &[InheritedDescriptor]) -> Option<Streams> {
    let mut streams = Vec::new();
    for descriptor in descriptors {
        match examine(&descriptor.fd, &descriptor.path).ok()?.class {
            Class::FifoReader | Class::FifoWriter | Class::FifoBoth => return None,
            Class::PipeReader
            | Class::PipeWriter
            | Class::Terminal
            | Class::Unsupported(Kind::Socket) => {
                streams.push((descriptor.number, descriptor.fd.try_clone().ok()?));
            }
            _ => {}
        }
    }
    Some(streams)
}

/// The programs that have not used an inherited descriptor yet.
#[derive(Debug, Default)]
pub(crate) struct Retained {
    programs: HashMap<ProgramKey, (Streams, Vec<u64>)>,
    /// By the number of a stream or description. One counter numbers both.
    owners: HashMap<u64, ProgramKey>,
}

impl Retained {
    pub(crate) fn remove(&mut self, program: ProgramKey) -> Option<Streams> {
        let (streams, numbers) = self.programs.remove(&program)?;
        numbers.iter().for_each(|number| _ = self.owners.remove(number));
        Some(streams)
    }

    /// Must see each message before it takes effect.
    pub(crate) fn observe(&mut self, message: &CarryMessage) {
        if let Some(program) = used_by(message).and_then(|it| self.owners.get(&it).copied()) {
            self.remove(program);
        }
    }
}

/// The stream or description that a message reads, writes, changes or closes.
fn used_by(message: &CarryMessage) -> Option<u64> {
    use CarryMessage as Message;
    use SocketNote::{Ready, Recalled, Taken};
    match message {
        Message::StreamReady { .. }
        | Message::Consumed { total: 0, .. }
        | Message::StreamRecalled { total: 0, .. }
        | Message::TerminalWanted { wanted: 0, .. }
        | Message::Socket { note: Ready | Taken(0) | Recalled(0), .. }
        | Message::Drained { .. }
        | Message::DescriptionCancel { .. }
        | Message::Fifo { .. }
        | Message::StreamFlush { .. }
        // An origin sends these.
        | Message::StreamCredit { .. }
        | Message::StreamRecall { .. }
        | Message::StreamFlushed { .. }
        | Message::StreamPaused { .. }
        | Message::TerminalChanged { .. }
        | Message::TerminalTyped { .. }
        | Message::DescriptionReply { .. }
        | Message::DescriptionReady { .. } => None,
        Message::StreamData { stream, .. }
        | Message::StreamEnd { stream }
        | Message::StreamBroken { stream, .. }
        | Message::Consumed { stream, .. }
        | Message::StreamRecalled { stream, .. }
        | Message::StreamRest { stream, .. }
        | Message::TerminalSet { stream, .. }
        | Message::TerminalWanted { stream, .. }
        | Message::TerminalOrder { stream, .. }
        | Message::Socket { stream, .. } => Some(stream.0),
        Message::DescriptionRequest { description, operation, .. } => {
            (!only_inspects(operation)).then_some(description.0)
        }
        Message::DescriptionDropped { description }
        | Message::DescriptionMoved { description, .. } => Some(description.0),
    }
}

fn only_inspects(operation: &DescriptionOperation) -> bool {
    use DescriptionOperation::{Attributes, FindWriter, LearnSize, Poll, Read, Seek, Sync};
    match *operation {
        Attributes | FindWriter | LearnSize | Poll { .. } | Sync { .. } => true,
        Read { position, .. } => matches!(position, Position::Apart(_)),
        Seek { offset, whence } => {
            let is_tell = offset == 0 && whence == SEEK_SHARED | libc::SEEK_CUR.cast_unsigned();
            is_tell || whence & SEEK_SHARED == 0
        }
        _ => false,
    }
}

fn number_of(carried: &Carried) -> Option<u64> {
    match *carried {
        Carried::Output { stream, .. } | Carried::Input { stream, .. } => stream.map(|it| it.0),
        Carried::Terminal { stream: StreamId(number), .. }
        | Carried::Socket { stream: StreamId(number), .. } => Some(number),
        Carried::Description { description, .. } | Carried::SharedPipe { description, .. } => {
            Some(description.0)
        }
        Carried::DuplicateOf(_) | Carried::Path { .. } => None,
    }
}

impl Carrier {
    /// Holds `streams` until the program uses one of its `exported` descriptors, or ends. Call it before the other node
    /// learns of the program.
    pub fn retain(&self, program: ProgramKey, exported: &[CarriedDescriptor], streams: Streams) {
        let numbers = Vec::from_iter(exported.iter().filter_map(|it| number_of(&it.what)));
        let mut retained = self.engine.retained();
        retained.owners.extend(numbers.iter().map(|number| (*number, program)));
        retained.programs.insert(program, (streams, numbers));
    }

    /// Whether the streams of a program are still held.
    #[must_use]
    pub fn is_unused(&self, program: ProgramKey) -> bool {
        self.engine.retained().programs.contains_key(&program)
    }

    /// The streams of a program whose node is gone, unless the program has used an inherited descriptor.
    #[must_use]
    pub fn take_unused(&self, program: ProgramKey) -> Option<Streams> {
        self.engine.retained().remove(program)
    }
}
