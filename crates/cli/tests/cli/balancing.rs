//! The load balancer, worker pools and the evacuation of a node.
