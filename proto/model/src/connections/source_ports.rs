//! Tracks the source ports that full NAT has allocated. If two connections shared a five-tuple, the
//! server's replies would be ambiguous.
//!
//! The set is derived from the connection table and never stored. Invariant: it holds exactly one
//! five-tuple per full-NAT connection.

use std::net::IpAddr;
use std::num::NonZeroU16;

use crate::connections::sharded::{Fnv, ShardKey, Sharded};
use crate::connections::to_ipv6_bytes;
use conf::Protocol;

/// The five-tuple of a full-NAT connection between the ATM and the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ServerTuple {
    /// The source address, from the server's `source=` option.
    pub source: IpAddr,
    pub source_port: NonZeroU16,
    pub server: IpAddr,
    pub protocol: Protocol,
    /// The destination port on the server: its `port=` if set, otherwise the port on the VIP.
    pub port: u16,
}

impl ShardKey for ServerTuple {
    fn feed(&self, hash: Fnv) -> Fnv {
        hash.bytes(&self.source_port.get().to_be_bytes())
            .bytes(&self.port.to_be_bytes())
            .bytes(&to_ipv6_bytes(self.server))
            .bytes(&to_ipv6_bytes(self.source))
    }
}

/// The set of five-tuples in use. Cloning is cheap, because shards are copied on write.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SourcePorts {
    taken: Sharded<ServerTuple, ()>,
}

impl SourcePorts {
    pub fn len(&self) -> usize {
        self.taken.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns true if a live connection uses `tuple`.
    pub fn is_taken(&self, tuple: &ServerTuple) -> bool {
        self.taken.get(tuple).is_some()
    }

    pub(crate) fn take(&mut self, tuple: ServerTuple) {
        self.taken.insert(tuple, ());
    }

    pub(crate) fn release(&mut self, tuple: &ServerTuple) {
        self.taken.remove(tuple);
    }
}
