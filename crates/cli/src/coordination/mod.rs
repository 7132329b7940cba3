//! The commands on the cluster's replicated state: `dvs cluster`, `dvs kv` and `dvs lock`.

pub(crate) mod cluster;
pub(crate) mod kv;
pub(crate) mod lock;
