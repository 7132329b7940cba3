//! Raw Linux for DVS: the only crate with `unsafe` code.
//!
//! Each module wraps one part of the kernel's interface in safe types; every `unsafe` block says the
//! invariant that makes it sound. Nothing here knows what a DC is.

pub mod birth;
pub mod busy_poll;
pub mod capability;
pub mod clock;
pub mod close_on_fork;
pub mod datagram;
pub mod descriptor;
pub mod errand;
pub mod error;
pub mod fanotify;
pub mod features;
pub mod filelock;
pub mod flock;
pub mod fork;
pub mod fsids;
pub mod fuse;
pub mod futex;
pub mod ghost;
pub mod guest_file;
pub mod hostfile;
pub mod inet;
pub mod inotify;
pub mod limits;
pub mod listener;
pub mod memory;
pub mod mount;
pub mod namespace;
pub mod netdevice;
pub mod netlink;
pub mod packet_info;
pub mod pagemap;
pub mod pid_namespace;
pub mod pipe;
pub mod poll;
pub mod process;
pub mod procevents;
pub mod ptrace;
pub mod repair;
pub mod ring;
pub mod runner;
pub mod seccomp;
pub mod shared;
pub mod signals;
pub mod socket;
pub mod stat;
pub mod subordinate;
pub mod subvolume;
pub mod symlinks;
pub mod task;
pub mod terminal;
pub mod text;
pub mod untrapped;
pub mod words;
