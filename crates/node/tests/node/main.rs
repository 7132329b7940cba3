//! Integration tests through the released paths.

mod moving_files;
mod released_items;
