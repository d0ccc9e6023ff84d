//! Connects Raft to the dataplane: installs the applied state and replicates new connections.

pub(crate) mod connection_log;
pub(crate) mod dataplane;
pub(crate) mod firewall;
pub(crate) mod notes;
pub(crate) mod off_link;
pub(crate) mod reconciler;
pub(crate) mod replicator;
