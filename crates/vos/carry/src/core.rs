//! The pure halves of streams: what to do next, given what happened. No descriptor, clock or thread.
//!
//! An output stream is an [`OutputSender`] away (it empties the body's pipe) and an
//! [`OutputReceiver`] at home (it fills the real one). An input stream is an [`InputSender`] at home
//! (it looks into the real pipe) and an [`InputFeeder`] away (it fills the body's pipe). A terminal is
//! an output stream that away undoes [`Newlines`] of, and whose input home lets go by a [`Keyboard`].
//! A socket has an [`InputSender`] too, and a [`Backlog`] on either side.

mod backlog;
mod input;
mod keyboard;
mod newlines;
mod output;
#[cfg(test)]
mod simulation;

pub use backlog::Backlog;
pub(crate) use input::SentBytes;
pub use input::{INPUT_WINDOW, InputFeeder, InputSender, layout, would_merge};
pub use keyboard::{Keyboard, KeyboardStep, MAX_PAUSE};
pub use newlines::Newlines;
pub use output::{MAX_SLOTS, MAX_WINDOW, OutputReceiver, OutputSender};

/// A peer did what the protocol forbids (more than its credit, a total that cannot be): its stream
/// is ended, nothing it says about it is believed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("peer broke the protocol of a stream: {0}")]
pub struct Violation(pub &'static str);
