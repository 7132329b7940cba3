//! Decides which running process moves to which node.
