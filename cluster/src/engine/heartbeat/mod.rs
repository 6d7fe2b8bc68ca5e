//! Exchanges disk heartbeats and datagrams, renews the lease, and tracks the records of the peers.

pub(super) mod continuity;
pub(super) mod disk;
pub(super) mod network;
pub mod steady;
pub(super) mod view;
