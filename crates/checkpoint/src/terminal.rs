//! The state of a pseudoterminal: its settings, and the bytes that wait on either side.
//!
//! The kernel cannot show those bytes without removing them, so a dump takes them out and puts them back.

use crate::error::{Result, busy, failed};
use dvs_sys::descriptor::set_nonblocking;
use dvs_sys::terminal::{self, Attributes, WindowSize};
use dvs_sys::{pipe, poll};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

/// The line discipline's buffer. Once it is full, further bytes wait where they cannot be counted.
const BUFFER: usize = 4095;
/// Most unread input. The kernel processes so much in one piece, so under the settings with which it is put back.
const MAX_INPUT: usize = 1024;
const END_OF_FILE: u8 = 4;
const LITERAL_NEXT: u8 = 22;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TerminalState {
    /// Input, output, control and local flags.
    flags: [u32; 4],
    characters: [u8; 32],
    size: [u16; 4],
    /// Complete lines in canonical mode. One without a newline was ended by the end-of-file character.
    lines: Vec<ByteBuf>,
    /// The input after them.
    typed: ByteBuf,
    output: ByteBuf,
}

fn has(fd: &OwnedFd, events: i16) -> bool {
    poll::one(fd, events, Some(Duration::ZERO)).is_ok_and(|ready| ready & events != 0)
}

fn open_slave(master: &OwnedFd) -> Result<OwnedFd> {
    let slave = terminal::open_peer(master)?;
    set_nonblocking(slave.as_fd(), true)?;
    Ok(slave)
}

/// Refuses a terminal whose waiting bytes could not be put back.
pub(crate) fn check(master: &OwnedFd, has_slave: bool) -> Result<()> {
    // Closing the first descriptor of the slave would hang the master up.
    if !has_slave && !has(master, libc::POLLHUP) {
        return busy("one of its terminals has not been opened yet");
    }
    let slave = open_slave(master)?;
    // Polling waits until the kernel has delivered what was written.
    let waiting =
        |fd| Ok::<_, crate::Error>(if has(fd, libc::POLLIN) { pipe::available(fd)? } else { 0 });
    if waiting(master)? >= BUFFER || waiting(&slave)? > MAX_INPUT || !has(&slave, libc::POLLOUT) {
        return busy("one of its terminals is stopped, or has too much unread input or output");
    }
    Ok(())
}

/// One read. `None` if nothing waits.
fn read(fd: &OwnedFd) -> Option<Vec<u8>> {
    let mut bytes = vec![0; BUFFER + 1];
    let length = has(fd, libc::POLLIN).then(|| pipe::read(fd, &mut bytes).ok())??;
    bytes.truncate(length);
    Some(bytes)
}

fn read_all(fd: &OwnedFd) -> ByteBuf {
    Vec::from_iter(
        std::iter::from_fn(|| read(fd).filter(|it| !it.is_empty())).take(BUFFER).flatten(),
    )
    .into()
}

fn write_all(fd: &OwnedFd, bytes: &[u8]) -> Result<()> {
    if bytes.is_empty() || pipe::write(fd, bytes)? == bytes.len() {
        Ok(())
    } else {
        Err(failed("the unread bytes of a terminal do not fit"))
    }
}

impl TerminalState {
    /// Reads a terminal whose users are all frozen.
    pub(crate) fn dump(master: &OwnedFd) -> Result<TerminalState> {
        let slave = open_slave(master)?;
        let (found, size) = (terminal::attributes(&slave)?, terminal::window_size(master)?);
        let output = read_all(master);
        let is_canonical = found.local & libc::ICANON != 0;
        let lines = std::iter::from_fn(|| is_canonical.then(|| read(&slave)).flatten());
        let lines = Vec::from_iter(lines.take(BUFFER).map(ByteBuf::from));
        let mut raw = terminal::raw(&found);
        (raw.characters[libc::VMIN], raw.characters[libc::VTIME]) = (1, 0);
        terminal::set_attributes(&slave, &raw)?;
        let state = TerminalState {
            flags: [found.input, found.output, found.control, found.local],
            characters: found.characters,
            size: [size.rows, size.columns, size.width, size.height],
            lines,
            typed: read_all(&slave),
            output,
        };
        state.restore(master).map(|()| state)
    }

    /// Applies the state to an empty terminal. A change of its size sends `SIGWINCH`.
    pub(crate) fn restore(&self, master: &OwnedFd) -> Result<()> {
        let ([input, output, control, local], [rows, columns, width, height]) =
            (self.flags, self.size);
        let wanted =
            Attributes { input, output, control, local, line: 0, characters: self.characters };
        let mut plain = Attributes {
            input: 0,
            output: 0,
            local: local & libc::ICANON | libc::IEXTEN,
            characters: [0; 32],
            ..wanted
        };
        (plain.characters[libc::VEOF], plain.characters[libc::VLNEXT]) =
            (END_OF_FILE, LITERAL_NEXT);
        plain.characters[libc::VMIN] = 1;
        let slave = open_slave(master)?;
        terminal::set_attributes(&slave, &plain)?;
        let written =
            write_all(&slave, &self.output).and_then(|()| write_all(master, &self.keys()));
        has(&slave, libc::POLLIN);
        terminal::set_attributes(&slave, &wanted)?;
        terminal::set_window_size(master, WindowSize { rows, columns, width, height })?;
        written
    }

    /// What has to be typed to get the input again.
    fn keys(&self) -> Vec<u8> {
        if self.flags[3] & libc::ICANON == 0 {
            return self.typed.to_vec();
        }
        let escape = |text: &[u8]| {
            let key = |byte: &u8| {
                [b'\n', END_OF_FILE, LITERAL_NEXT]
                    .contains(byte)
                    .then_some(LITERAL_NEXT)
                    .into_iter()
                    .chain([*byte])
            };
            Vec::from_iter(text.iter().flat_map(key))
        };
        let line = |line: &ByteBuf| match line.strip_suffix(b"\n") {
            Some(text) => [escape(text), vec![b'\n']].concat(),
            None => [escape(line), vec![END_OF_FILE]].concat(),
        };
        self.lines.iter().flat_map(line).chain(escape(&self.typed)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dump_leaves_lines_typed_input_and_output_in_place_and_a_restore_repeats_them() {
        let pair = || terminal::open_pair(terminal::PTMX.as_ref()).unwrap();
        let (original, copy) = (pair(), pair());
        pipe::write(&original.0, b"one\rtwo\x04\x04a\x16\x04bx\x7f").unwrap();
        assert!(has(&original.1, libc::POLLIN));
        pipe::write(&original.1, b"out\n").unwrap();
        let state = TerminalState::dump(&original.0).unwrap();
        assert_eq!(state.lines, [&b"one\n"[..], b"two", b""].map(ByteBuf::from));
        assert_eq!(state.typed, b"a\x04b".to_vec());
        assert!(state.output.ends_with(b"out\r\n"), "{state:?}");
        state.restore(&copy.0).unwrap();
        for (master, _) in [&original, &copy] {
            assert_eq!(TerminalState::dump(master).as_ref(), Ok(&state));
        }
    }
}
