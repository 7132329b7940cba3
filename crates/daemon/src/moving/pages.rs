//! Passes a moving container's memory to the destination while it is written, and keeps a copy for a failed move.

use super::Step;
use dvs_api::wire;
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;

/// Most bytes of one message.
const PIECE: usize = 512 << 10;

/// Returns the number of bytes. After a failure the writer's next write fails, and its earlier ones are still copied.
pub(super) fn forward(mut from: &UnixStream, mut copy: &File, to: &UnixStream) -> io::Result<u64> {
    let (mut buffer, mut sent) = (vec![0; PIECE], Ok(0));
    loop {
        let piece = match from.read(&mut buffer) {
            Ok(0) => return sent,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            length => &buffer[..length?],
        };
        let stored = copy.write_all(piece);
        sent = sent.and_then(|bytes| {
            stored?;
            wire::send(to, &Step::Pages(piece.len()), &[]).map_err(io::Error::other)?;
            { to }.write_all(piece).map(|()| bytes + piece.len() as u64)
        });
        if sent.is_err() {
            from.shutdown(Shutdown::Read)?;
        }
    }
}

/// Appends the bytes that follow a [`Step::Pages`] to the log.
pub(super) fn receive(from: &UnixStream, length: usize, mut log: &File) -> io::Result<()> {
    let mut piece = vec![0; length.min(PIECE)];
    { from }.read_exact(&mut piece)?;
    log.write_all(&piece)
}
