//! Containers declared in a file: `dvs up`, `down` and `diff`.
//!
//! [`files`] finds and reads the files, [`yaml`] parses each, [`merge`] combines them, and [`compose`] turns the result
//! into arguments of `dvs run`. [`request`] checks those against the host, and [`up`] carries them out.

mod compose;
mod deployed;
mod dotenv;
mod field;
mod files;
mod images;
mod interpolation;
mod merge;
mod ownership;
mod request;
mod secrets;
pub(crate) mod up;
mod yaml;

pub(crate) use files::local_file;
