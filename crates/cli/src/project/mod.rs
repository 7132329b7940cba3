//! Containers declared in a file: `dvs up`, `down` and `diff`.

pub(crate) mod compose;
pub(crate) mod dotenv;
pub(crate) mod interpolation;
pub(crate) mod up;
