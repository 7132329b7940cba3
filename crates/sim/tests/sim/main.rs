//! Seeded scenarios of simulated clusters.

mod calls;
mod containers;
mod links;
mod moving;
mod names;
mod pm;
mod renewal;
