//! Divides a container's total limits among its nodes.
