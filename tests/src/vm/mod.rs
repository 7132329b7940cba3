//! Virtual machines with kernels of their own, on one network: hosts that differ in kernel, clocks and
//! boot, and that can lose their power. Emulated (TCG), so that they run wherever QEMU does; they are
//! for correctness, not for speed.

pub mod guest;
pub mod hub;
mod restarts;

pub use guest::{Answer, Guest, Images, Spec};
pub use hub::Hub;
pub use restarts::restarts;
