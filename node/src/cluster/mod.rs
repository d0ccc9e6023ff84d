//! The Raft cluster of the ATMs: consensus, membership, the lease and the RPC layer.

pub(crate) mod lease;
pub(crate) mod members;
pub(crate) mod monitor;
mod node;
pub(crate) mod node_lease;
pub(crate) mod peer;
pub(crate) mod peer_table;
pub(crate) mod planned_stop;
pub(crate) mod raft;
pub(crate) mod replica;
pub(crate) mod rpc;
mod scaled;
pub(crate) mod sync_latency;

pub(crate) use node::{FloatingReached, Node, ProposeError, TieBreakerStatus};
