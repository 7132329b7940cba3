//! What must hold in every run, one idea per file.

pub mod calls_end;
pub mod disjoint_blocks;
pub mod kept;
pub mod no_duplicate;
pub mod no_loss;
pub mod once;
pub mod one_container;
pub mod one_holder;
pub mod one_place;
pub mod order;
