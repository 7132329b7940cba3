//! `--view dc` and limits that span nodes.
