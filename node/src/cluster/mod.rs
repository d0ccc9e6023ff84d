//! The Raft group of the ATMs: consensus, membership, the lease and the RPC layer.

pub(crate) mod lease;
pub(crate) mod members;
pub(crate) mod notes;
pub(crate) mod peer;
pub(crate) mod raft;
pub(crate) mod readiness;
pub(crate) mod rpc;
