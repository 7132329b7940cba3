//! Terminals beyond their output: what is typed, and attributes.
//!
//! Editing, echo and signals of keys are the business of the real terminal alone. Its stand-in shows
//! the same attributes; what was typed is put into it as it is ([`terminal::feed`]), when a program
//! waits for it (see [`crate::core::Keyboard`]).

use std::os::fd::OwnedFd;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use dvs_sys::stat::fstat;
use dvs_sys::task::TaskStat;
use dvs_sys::terminal;

use super::{Effects, Engine, IN, ONCE, State, Watched};
use crate::core::{Keyboard, KeyboardStep, Newlines};
use crate::messages::{
    CarryMessage, MAX_RECORD, ProgramKey, StreamId, TerminalAttributes, TerminalOrder, TerminalSize,
};

/// A program that has asked for single keys, and is not seen to wait for one within this time, looks for them
/// without waiting (a game, `ffmpeg`). One that only sets the mode, as `stty`, has ended by then.
const POLLS_AFTER: Duration = Duration::from_millis(100);
/// Bytes that such a program is given at a time: enough for the sequence of any key.
const POLLED: u32 = 32;

/// Who can see what the programs of this node wait for.
pub trait TerminalHost: Send + Sync {
    /// How many bytes a program asks for at most that waits in a call that reads, or waits for, the
    /// terminal with this device number; 0: there is none.
    fn wanted(&self, device: u64) -> u32;
}

/// The host, once it is known; without it nobody is seen to read.
#[derive(Default)]
pub(crate) struct Terminals(OnceLock<Arc<dyn TerminalHost>>);

/// Home: what is typed for one program elsewhere.
pub(super) struct Typed {
    fd: OwnedFd,
    key: u64,
    /// The terminal's number.
    device: u64,
    core: Keyboard,
    /// The program's ghost (its pid outside), 0: not known.
    ghost: u32,
    again: Option<Instant>,
    /// Bytes that the next read takes at most: what the program asks for, so that the rest is left for
    /// the next one.
    wanted: usize,
    /// The program was asked on behalf of another node.
    relays: bool,
}

impl Typed {
    /// Whether the program may read: it is in the terminal's foreground, or that is not its controlling
    /// terminal, and so has no job control over it.
    fn is_in_front(&self) -> bool {
        let reads = |stat: TaskStat| {
            u64::from(stat.terminal) != self.device || stat.group == stat.foreground
        };
        self.ghost == 0 || TaskStat::read(self.ghost).is_ok_and(reads)
    }
}

/// Away: a stand-in.
pub(crate) struct StandIn {
    device: u64,
    pub(super) inode: u64,
    /// Open until the program ends: a program may close its terminal before, and when nobody has it
    /// open its master is over, which would hang up on the program.
    pub(super) held: Option<OwnedFd>,
    /// How its output is undone; `None`: it is not.
    pub(super) newlines: Option<Newlines>,
    /// Programs on further nodes that have been asked whether they wait for what was typed, and whether
    /// the question was relayed to here, too.
    asked: (usize, bool),
    /// Since when a program of this node wants single keys, and was not seen to wait for one.
    keys_since: Option<Instant>,
}

impl StandIn {
    pub(crate) fn new(slave: OwnedFd, output: u32) -> dvs_sys::error::Result<Self> {
        let (device, inode) = fstat(&slave).map(|it| (it.rdev, it.inode))?;
        let newlines = undone(output);
        Ok(StandIn {
            device,
            inode,
            held: Some(slave),
            newlines,
            asked: (0, false),
            keys_since: None,
        })
    }

    /// Closes the slave after the program's exit. A terminal cannot take input back, so unread input is reported on it.
    pub(super) fn release(&mut self) {
        if let Some(slave) = self.held.take()
            && let Ok(count @ 1..) = dvs_sys::pipe::available(&slave)
        {
            let line = format!(
                "dvs: a program on another node exited without reading {count} typed bytes; type them again\n"
            );
            let _ = super::write_now(&slave, line.as_bytes());
        }
    }

    /// Bytes for a program that is not seen to wait.
    fn polled(&self) -> u32 {
        if self.keys_since.is_some_and(|since| since.elapsed() >= POLLS_AFTER) { POLLED } else { 0 }
    }
}

fn undone(output: u32) -> Option<Newlines> {
    (Newlines::undoes(output) == Some(true)).then(Newlines::default)
}

/// Attributes as the stand-in has them: those of the real terminal, unless they do something to output
/// that cannot be undone.
pub(crate) fn shown(attributes: &TerminalAttributes) -> terminal::Attributes {
    let keep = Newlines::undoes(attributes.output).is_some();
    terminal::Attributes {
        input: attributes.input,
        output: if keep { attributes.output } else { attributes.output & !libc::OPOST },
        control: attributes.control,
        local: attributes.local,
        line: 0,
        characters: attributes.characters,
    }
}

/// Attributes on their way.
pub(crate) fn carried(from: &terminal::Attributes) -> TerminalAttributes {
    TerminalAttributes {
        input: from.input,
        output: from.output,
        control: from.control,
        local: from.local,
        line: from.line,
        characters: from.characters,
    }
}

impl Engine {
    /// See [`crate::Carrier::watch_terminals`].
    pub(crate) fn watch_terminals(&self, host: Arc<dyn TerminalHost>) {
        let _ = self.terminals.0.set(host);
    }

    /// Whether the terminal with this device number is a stand-in.
    pub(crate) fn is_stand_in(&self, device: u64) -> bool {
        self.locked(|state, _| state.away_terminal(device).is_some())
    }

    /// A program sets the attributes of a stand-in; errno. `None`: it is none.
    pub(crate) fn set_terminal(
        &self,
        device: u64,
        attributes: TerminalAttributes,
        flush: bool,
    ) -> Option<Result<(), i32>> {
        self.locked(|state, effects| {
            let done = state.away_set(device, attributes, flush, effects)?;
            let name = state.away_terminal(device)?;
            if let (Ok(()), Some(stand_in)) = (done, state.away.terminals.get_mut(&name)) {
                let keys = attributes.local & libc::ICANON == 0;
                stand_in.keys_since =
                    keys.then(|| stand_in.keys_since.unwrap_or_else(Instant::now));
            }
            Some(done)
        })
    }

    /// Asks the host whether a stand-in is read, and tells home.
    fn terminal_typed(&self, home: u16, stream: StreamId, relayed: bool) {
        let empty = self.locked(|state, _| {
            let stand_in = state.away.terminals.get(&(home, stream))?;
            (!state.away_has_typed(home, stream)).then(|| (stand_in.device, stand_in.polled()))
        });
        let (device, polled) = (empty.map(|it| it.0), empty.map_or(0, |it| it.1));
        let host = self.terminals.0.get();
        let waited = device.zip(host).map_or(0, |(device, host)| host.wanted(device));
        let wanted = if waited > 0 { waited } else { polled };
        self.locked(|state, effects| {
            // It may be about to end because of this key, and what follows is the shell's.
            if let Some(stand_in) =
                state.away.terminals.get_mut(&(home, stream)).filter(|_| waited > 0)
            {
                stand_in.keys_since = stand_in.keys_since.map(|_| Instant::now());
            }
            if wanted > 0 || !device.is_some_and(|device| state.home_ask_further(device, effects)) {
                effects.post(home, CarryMessage::TerminalWanted { stream, wanted, relayed });
            } else if let Some(stand_in) = state.away.terminals.get_mut(&(home, stream)) {
                stand_in.asked.1 = relayed;
            }
        });
    }
}

/// Home.
impl State {
    /// What is typed into a terminal goes to the program whose output stream this is.
    pub(crate) fn home_keyboard(
        &mut self,
        stream: StreamId,
        fd: OwnedFd,
        ghost: u32,
    ) -> dvs_sys::error::Result<()> {
        let key = self.watch(&fd, IN | ONCE, Watched::Keyboard(stream))?;
        let core = Keyboard::default();
        let device = fstat(&fd)?.rdev;
        let typed = Typed { fd, key, device, core, ghost, again: None, wanted: 0, relays: false };
        self.home.keyboards.insert(stream, typed);
        Ok(())
    }

    pub(super) fn home_keyboard_gone(&mut self, stream: StreamId, to: u16, effects: &mut Effects) {
        self.home_wanted_further(to, stream, 0, effects);
        self.home.sizes.remove(&stream);
        if let Some(typed) = self.home.keyboards.remove(&stream) {
            self.watched.remove(&typed.key);
            let _ = self.epoll.remove(&typed.fd);
        }
    }

    /// Something may have been typed.
    pub(super) fn home_typed(&mut self, stream: StreamId, effects: &mut Effects) {
        let Some(typed) = self.home.keyboards.get_mut(&stream) else { return };
        let readable = terminal::has_input(&typed.fd).unwrap_or(false);
        let step = typed.core.looked(readable, readable && typed.is_in_front());
        self.home_keyboard_step(stream, step, effects);
    }

    pub(super) fn home_wanted(
        &mut self,
        from: u16,
        stream: StreamId,
        wanted: u32,
        effects: &mut Effects,
    ) {
        if !self.home_knows_output(from, stream) {
            return;
        }
        let Some(typed) = self.home.keyboards.get_mut(&stream) else { return };
        // It may have been stopped meanwhile; then the shell has the terminal.
        let step = typed.core.answered(wanted > 0 && typed.is_in_front());
        typed.wanted = usize::try_from(wanted).unwrap_or(MAX_RECORD).min(MAX_RECORD);
        self.home_keyboard_step(stream, step, effects);
    }

    fn home_keyboard_step(&mut self, stream: StreamId, step: KeyboardStep, effects: &mut Effects) {
        let Some(to) = self.home_goes_to(stream) else { return };
        let Some(typed) = self.home.keyboards.get_mut(&stream) else { return };
        typed.again = None;
        match step {
            KeyboardStep::Nothing => return,
            KeyboardStep::Ask => {
                effects.post(to, CarryMessage::TerminalTyped { stream, relayed: false });
                return;
            }
            KeyboardStep::Pause(time) => {
                typed.again = Some(Instant::now() + time);
                let _ = self.wake.signal();
                return;
            }
            KeyboardStep::Watch => {}
            KeyboardStep::Read => {
                let space = self.buffer.get_mut(..typed.wanted).unwrap_or_default();
                match dvs_sys::pipe::read(&typed.fd, space) {
                    Ok(0) => effects.post(to, CarryMessage::StreamEnd { stream }),
                    Ok(length) => {
                        let bytes = self.buffer.get(..length).unwrap_or_default().to_vec();
                        let records = Vec::new();
                        effects.post(to, CarryMessage::StreamData { stream, records, bytes });
                    }
                    // Somebody at home was faster, or it hung up, which the output shows.
                    Err(_) => {}
                }
            }
        }
        let _ = self.epoll.modify(&typed.fd, IN | ONCE, typed.key);
    }

    /// When the next keyboard is to be looked at again.
    pub(super) fn home_next_look(&self) -> Option<Duration> {
        let next = self.home.keyboards.values().filter_map(|typed| typed.again).min()?;
        // A whole millisecond more: waiting is rounded down.
        Some(next.saturating_duration_since(Instant::now()) + Duration::from_millis(1))
    }

    /// Looks at the keyboards whose time has come.
    pub(super) fn home_look_again(&mut self, effects: &mut Effects) {
        let now = Instant::now();
        let due = |typed: &Typed| typed.again.is_some_and(|at| at <= now);
        let due: Vec<StreamId> = self
            .home
            .keyboards
            .iter()
            .filter(|(_, typed)| due(typed))
            .map(|(stream, _)| *stream)
            .collect();
        for stream in due {
            self.home_typed(stream, effects);
        }
    }

    /// The terminal with this device number is itself a stand-in, and what was typed at its home may be
    /// waited for by programs further on, which are asked. False: there are none.
    fn home_ask_further(&mut self, device: u64, effects: &mut Effects) -> bool {
        let further: Vec<(u16, StreamId)> = self
            .home
            .keyboards
            .iter()
            .filter(|(_, typed)| typed.device == device && typed.is_in_front())
            .filter_map(|(stream, _)| Some((self.home_goes_to(*stream)?, *stream)))
            .collect();
        let Some(name) = self.away_terminal(device) else { return false };
        if let Some(stand_in) = self.away.terminals.get_mut(&name) {
            stand_in.asked.0 = further.len();
        }
        for (to, stream) in &further {
            if let Some(typed) = self.home.keyboards.get_mut(stream) {
                typed.relays = true;
            }
            effects.post(*to, CarryMessage::TerminalTyped { stream: *stream, relayed: true });
        }
        !further.is_empty()
    }

    /// One of them has answered, or is over. The first that waits counts, or the last that does not.
    pub(super) fn home_wanted_further(
        &mut self,
        from: u16,
        stream: StreamId,
        wanted: u32,
        effects: &mut Effects,
    ) {
        if self.home_goes_to(stream) != Some(from) {
            return;
        }
        let Some(typed) = self.home.keyboards.get_mut(&stream) else { return };
        if !std::mem::take(&mut typed.relays) {
            return;
        }
        let device = typed.device;
        let Some((home, stream)) = self.away_terminal(device) else { return };
        let Some(stand_in) = self.away.terminals.get_mut(&(home, stream)) else { return };
        let (left, relayed) = stand_in.asked;
        if left == 0 {
            return;
        }
        stand_in.asked.0 = if wanted > 0 { 0 } else { left - 1 };
        if stand_in.asked.0 == 0 {
            effects.post(home, CarryMessage::TerminalWanted { stream, wanted, relayed });
        }
    }

    /// The program has set the attributes of its stand-in.
    pub(super) fn home_terminal_set(
        &mut self,
        from: u16,
        stream: StreamId,
        attributes: TerminalAttributes,
        flush: bool,
        effects: &mut Effects,
    ) {
        if !self.home_knows_output(from, stream) {
            return;
        }
        let device = self.home_descriptor(stream).and_then(|fd| fstat(fd).ok()).map(|it| it.rdev);
        if device.and_then(|device| self.away_set(device, attributes, flush, effects)).is_some() {
            // It stands in for one of a further node, which has them now, too.
            return;
        }
        let Some(fd) = self.home_descriptor(stream) else { return };
        // A terminal that is being closed has none.
        let _ = terminal::set_attributes(
            fd,
            &terminal::Attributes {
                input: attributes.input,
                output: attributes.output,
                control: attributes.control,
                local: attributes.local & !libc::EXTPROC,
                line: attributes.line,
                characters: attributes.characters,
            },
        );
        if flush {
            let _ = terminal::drop_input(fd);
        }
    }

    /// The program has done something else to its stand-in.
    pub(super) fn home_terminal_order(
        &mut self,
        from: u16,
        stream: StreamId,
        order: TerminalOrder,
        effects: &mut Effects,
    ) {
        let Some(fd) =
            self.home_descriptor(stream).filter(|_| self.home_knows_output(from, stream))
        else {
            return;
        };
        // A terminal that is being closed takes none.
        let _ = match order {
            TerminalOrder::Resize(size) => terminal::set_window_size(fd, window_size(size)),
            TerminalOrder::DropInput => terminal::drop_input(fd),
        };
        if let Ok(found) = fstat(fd) {
            self.away_order(found.rdev, order, effects);
        }
        if let TerminalOrder::Resize(size) = order {
            self.home.sizes.insert(stream, size);
        }
    }

    /// Tells the other side what the program's terminals are like now.
    pub(crate) fn home_terminal_changed(&mut self, program: ProgramKey, effects: &mut Effects) {
        let mut sizes = std::mem::take(&mut self.home.sizes);
        for (stream, to, fd) in self.home_terminals(program) {
            if let (Ok(size), Ok(attributes)) =
                (terminal::window_size(fd), terminal::attributes(fd))
            {
                let (size, attributes) = (terminal_size(size), carried(&attributes));
                // Its own doing is no news, and it may have set another size since.
                let size = (sizes.get(&stream) != Some(&size)).then_some(size);
                if size.is_some() {
                    sizes.remove(&stream);
                }
                effects.post(to, CarryMessage::TerminalChanged { stream, size, attributes });
            }
        }
        self.home.sizes = sizes;
    }
}

/// Away.
impl State {
    pub(crate) fn away_terminal(&self, device: u64) -> Option<(u16, StreamId)> {
        let mut terminals = self.away.terminals.iter();
        terminals.find(|(_, stand_in)| stand_in.device == device).map(|(name, _)| *name)
    }

    /// Has something done to the real terminal, if this is a stand-in.
    pub(crate) fn away_order(&mut self, device: u64, order: TerminalOrder, effects: &mut Effects) {
        if let Some((home, stream)) = self.away_terminal(device) {
            effects.post(home, CarryMessage::TerminalOrder { stream, order });
        }
    }

    /// Has a stand-in send the signal of a key to its foreground; whether it has.
    pub(crate) fn away_press(&self, device: u64, signal: i32) -> bool {
        let master =
            self.away_terminal(device).and_then(|(home, stream)| self.away_master(home, stream));
        master.is_some_and(|master| terminal::signal_foreground(master, signal).is_ok())
    }

    /// Gives a stand-in new attributes, and the real terminal with it.
    fn away_set(
        &mut self,
        device: u64,
        attributes: TerminalAttributes,
        flush: bool,
        effects: &mut Effects,
    ) -> Option<Result<(), i32>> {
        let (home, stream) = self.away_terminal(device)?;
        // What was written before goes before.
        self.away_pump(home, stream, effects);
        let done = self.away_show(home, stream, &attributes);
        if done.is_ok() {
            effects.post(home, CarryMessage::TerminalSet { stream, attributes, flush });
        }
        Some(done)
    }

    /// Gives a stand-in new attributes.
    fn away_show(
        &mut self,
        home: u16,
        stream: StreamId,
        attributes: &TerminalAttributes,
    ) -> Result<(), i32> {
        let master = self.away_master(home, stream).ok_or(libc::EIO)?;
        terminal::open_peer(master)
            .and_then(|slave| terminal::set_attributes(slave, &shown(attributes)))
            .map_err(|error| error.errno)?;
        if let Some(stand_in) = self.away.terminals.get_mut(&(home, stream)) {
            stand_in.newlines = undone(attributes.output);
            stand_in.keys_since.take_if(|_| attributes.local & libc::ICANON != 0);
        }
        Ok(())
    }

    pub(super) fn away_terminal_changed(
        &mut self,
        home: u16,
        stream: StreamId,
        size: Option<TerminalSize>,
        attributes: &TerminalAttributes,
    ) {
        if let Some(master) = self.away_master(home, stream) {
            // A terminal that is being closed has no size.
            let _ = size.map(|size| terminal::set_window_size(master, window_size(size)));
            let _ = self.away_show(home, stream, attributes);
        }
    }

    /// Whether something typed is in a stand-in and has not been read.
    fn away_has_typed(&self, home: u16, stream: StreamId) -> bool {
        self.away_master(home, stream)
            .and_then(|master| terminal::open_peer(master).ok())
            .is_none_or(|slave| terminal::has_input(slave).unwrap_or(true))
    }

    /// Home asks whether somebody waits for what was typed.
    pub(super) fn away_typed(
        &mut self,
        (home, stream): (u16, StreamId),
        relayed: bool,
        engine: Weak<Engine>,
        effects: &mut Effects,
    ) {
        if self.away.terminals.contains_key(&(home, stream)) {
            effects.closing.push(Box::new(move || {
                if let Some(engine) = engine.upgrade() {
                    engine.terminal_typed(home, stream, relayed);
                }
            }));
        } else {
            // Not made yet, or over.
            effects.post(home, CarryMessage::TerminalWanted { stream, wanted: 0, relayed });
        }
    }

    /// Input for a stand-in, `None`: its end. True if it is one.
    pub(super) fn away_type(&mut self, home: u16, stream: StreamId, input: Option<&[u8]>) -> bool {
        let Some(master) = self.away_master(home, stream) else { return false };
        // Fails only when the program has closed it.
        let _ = match input {
            Some(bytes) => terminal::feed(master, bytes),
            None => terminal::feed_end(master),
        };
        true
    }
}

pub(crate) fn terminal_size(size: terminal::WindowSize) -> TerminalSize {
    TerminalSize { rows: size.rows, columns: size.columns, width: size.width, height: size.height }
}

pub(crate) fn window_size(size: TerminalSize) -> terminal::WindowSize {
    terminal::WindowSize {
        rows: size.rows,
        columns: size.columns,
        width: size.width,
        height: size.height,
    }
}
