//! An index that finds a connection by the five-tuple of its NAT server's packets.
//!
//! Invariant: each five-tuple belongs to at most one connection.

use super::{Connection, Entries, Index};
use crate::conntrack::packed::Packer;
use crate::flow::ReverseKey;
use crate::{FiveTuple, HashSeed};

/// A hash index of the ids of all connections that have a reverse key.
#[derive(Debug)]
pub(super) struct ReverseIndex {
    ids: Index,
    packer: Packer,
}

impl ReverseIndex {
    pub(super) fn new(seed: &HashSeed) -> Self {
        Self {
            ids: Index::new(seed),
            packer: Packer::default(),
        }
    }

    #[inline]
    pub(super) fn get(&self, entry: &Connection) -> Option<ReverseKey> {
        unpack(&self.packer, entry)
    }

    pub(super) fn find(&self, peer: &ReverseKey, entries: &Entries) -> Option<u32> {
        self.ids.find(peer, |id| self.get(&entries[id]))
    }

    /// Gives a reverse key to a connection that has none. Returns `false` if the key is taken.
    pub(super) fn add(&mut self, peer: ReverseKey, id: u32, entries: &mut Entries) -> bool {
        if self.find(&peer, entries).is_some() {
            return false;
        }
        let key_of = |id: u32| unpack(&self.packer, &entries[id]);
        self.ids.insert(&peer, id, key_of);
        let tuple = FiveTuple {
            protocol: peer.protocol,
            source: (peer.server, peer.server_port).into(),
            destination: (peer.peer, peer.peer_port).into(),
        };
        let entry = &mut entries[id];
        entry.reverse_key = Some(self.packer.pack(&tuple, entry.flow.client()));
        true
    }

    #[inline]
    pub(super) fn remove(&mut self, id: u32, entry: &mut Connection) {
        if let (Some(peer), Some(packed)) = (self.get(entry), entry.reverse_key.take()) {
            self.ids.remove(&peer, id);
            self.packer.release(packed);
        }
    }
}

#[inline]
fn unpack(packer: &Packer, entry: &Connection) -> Option<ReverseKey> {
    let tuple = packer.unpack(entry.reverse_key?, entry.flow.client());
    Some(ReverseKey {
        protocol: tuple.protocol,
        server: tuple.source.ip(),
        server_port: tuple.source.port(),
        peer: tuple.destination.ip(),
        peer_port: tuple.destination.port(),
    })
}
