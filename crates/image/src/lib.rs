//! OCI images: a content-addressed store, the ways into and out of it, and Dockerfile builds.
//!
//! All of this runs in the `dvs` command. Daemons see an image only as a stack of folders, and never see credentials.

#![forbid(unsafe_code)]

pub mod archive;
pub mod backup;
pub mod build;
pub mod config;
pub mod diff;
mod error;
mod hash;
mod layer;
pub mod manifest;
mod name;
pub mod peer;
mod progress;
pub mod pull;
pub mod registry;
mod signal;
pub mod store;
pub mod volume;

pub use dvs_api::image::Digest;
pub use hash::digest_of;
pub use layer::{decompress, set_owner};
pub use name::Name;
pub use progress::Progress;
pub use signal::signal;
