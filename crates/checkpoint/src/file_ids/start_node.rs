//! The *start node* of a moved process: the node whose device numbers it sees.
//!
//! It is a word in the process's memory. While it is set, the [stubs](dvs_sys::call_stub) announce the calls after which
//! unpatched code would run. A restore clears it unless the image [names one](crate::Image::set_start_node).

use crate::error::Result;
use crate::tracee::{self, Tracee};
use dvs_sys::call_stub::START_NODE;
use dvs_sys::task;

/// The upper half of the word. The lower half is the node.
const MARK: [u8; 2] = *b"sn";

/// The start node of a thread's process, if it has one.
#[must_use]
pub fn read(thread: u32) -> Option<u16> {
    let mut word = [[0; 2]; 2];
    task::read_memory(thread, START_NODE, word.as_flattened_mut()).ok()?;
    (word[1] == MARK).then_some(u16::from_le_bytes(word[0]))
}

/// Ends the announcements of a running process that has a start node.
///
/// # Errors
/// Its memory cannot be written.
pub fn clear(thread: u32) -> Result<()> {
    tracee::write_memory(thread, &tracee::open_memory(thread)?, START_NODE, &[0; 4])
}

pub(super) fn write(tracee: &Tracee, node: u16) -> Result<()> {
    tracee.write(START_NODE, [node.to_le_bytes(), MARK].as_flattened())
}
