//! A cable with a delay, for kernels without netem: frames of one device come out of another one later.

use dvs_sys::descriptor::wait_readable;
use dvs_sys::netdevice::{open_packets, read_frame, write_frame};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

/// Most frames on their way.
const MAX_FRAMES: usize = 1024;
/// More than any frame that a kernel has left to be cut into segments.
const FRAME: usize = 128 << 10;

/// One direction, between devices given by their indices; until it is killed.
pub(crate) fn run(from: u32, to: u32, delay: Duration) -> std::io::Result<()> {
    let (from, to) = (open_packets(from)?, open_packets(to)?);
    let (sender, frames) = std::sync::mpsc::sync_channel::<(Instant, Vec<u8>)>(MAX_FRAMES);
    std::thread::spawn(move || {
        for (due, frame) in frames {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            // Lost, as on any cable.
            let _ = write_frame(&to, &frame);
        }
    });
    let mut buffer = vec![0; FRAME];
    loop {
        wait_readable(from.as_fd(), None)?;
        let length = read_frame(&from, &mut buffer)?;
        sender
            .send((Instant::now() + delay, buffer[..length].to_vec()))
            .map_err(std::io::Error::other)?;
    }
}
