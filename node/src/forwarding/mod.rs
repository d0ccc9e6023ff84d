//! Connects Raft to the dataplane: applied state goes down, new connections come up.

mod batcher;
pub(crate) mod dataplane;
pub(crate) mod replicator;
