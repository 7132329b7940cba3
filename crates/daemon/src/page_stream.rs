//! Carries a container's memory from the process that writes it to other hosts, piece by piece.

use std::io::{self, Read};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

/// Most bytes of one piece.
pub(crate) const PIECE: usize = 512 << 10;

/// Runs `write` with a stream, and passes what it writes there to `take`. Returns its result, and the number of bytes.
///
/// Once `take` has failed, so does the next write. `take` still gets what was written before that.
pub(crate) fn pump<T>(
    write: impl FnOnce(OwnedFd) -> T,
    mut take: impl FnMut(&[u8]) -> io::Result<()> + Send,
) -> io::Result<(T, io::Result<u64>)> {
    let (reader, writer) = UnixStream::pair()?;
    dvs_sys::socket::set_buffers(&writer, [2 * PIECE as i32; 2])?;
    let forward = || {
        let (mut buffer, mut taken) = (vec![0; PIECE], Ok(0));
        loop {
            let piece = match (&reader).read(&mut buffer) {
                Ok(0) => return taken,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                length => &buffer[..length?],
            };
            let result = take(piece);
            taken = taken.and_then(|bytes| result.map(|()| bytes + piece.len() as u64));
            if taken.is_err() {
                reader.shutdown(Shutdown::Read)?;
            }
        }
    };
    std::thread::scope(|scope| {
        let forwarding =
            std::thread::Builder::new().name("pages".into()).spawn_scoped(scope, forward)?;
        let written = write(writer.into());
        // A shim that has not answered may still have the other end.
        let _ = reader.shutdown(Shutdown::Read);
        Ok((written, forwarding.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))))
    })
}

/// Reads a piece whose length a message has announced.
pub(crate) fn read_piece(
    mut from: &UnixStream,
    length: usize,
    piece: &mut Vec<u8>,
) -> io::Result<()> {
    if length > PIECE {
        return Err(io::ErrorKind::InvalidData.into());
    }
    piece.resize(length, 0);
    from.read_exact(piece)
}
