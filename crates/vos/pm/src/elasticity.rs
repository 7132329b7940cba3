//! Decides when a container takes another node or gives one back.
