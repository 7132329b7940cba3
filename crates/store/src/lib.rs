//! What a node keeps on disk: run and state folders, container records, logs, volumes, snapshots and networks.

#![forbid(unsafe_code)]

pub mod checkpoints;
pub mod config;
pub mod content_cache;
pub mod durable;
pub mod folders;
pub mod fuse_recovery;
pub mod images;
pub mod labels;
pub mod locked_folders;
pub mod logs;
pub mod machine;
pub mod module_cache;
pub mod networks;
pub mod periodic;
pub mod portable;
pub mod record;
mod removal;
pub mod replicas;
pub mod scratch;
pub mod secrets;
pub mod snapshots;
pub mod usage;
pub mod volumes;
