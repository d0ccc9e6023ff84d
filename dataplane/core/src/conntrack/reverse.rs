//! An index that finds a connection by the five-tuple of its NAT server's packets.
//!
//! Invariant: each five-tuple belongs to at most one connection.

use super::{Change, Connection, Entries, Half, Index};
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

    #[inline]
    pub(super) fn remove(&mut self, id: u32, entry: &mut Connection) {
        if let (Some(peer), Some(packed)) = (self.get(entry), entry.reverse_key.take()) {
            self.ids.remove(&peer, id);
            self.packer.release(packed);
        }
    }
}

impl Entries {
    /// Finds the connection that a server's packet belongs to.
    pub(crate) fn find_reverse(&self, peer: &ReverseKey) -> Option<u32> {
        let index = &self.by_reverse_key;
        index.ids.find(peer, |id| index.get(&self[id]))
    }

    /// Sets a connection's reverse key. Returns `false` if another connection already has that key,
    /// in which case the server's packets never match this connection.
    pub(crate) fn link(&mut self, id: u32, peer: Option<ReverseKey>) -> bool {
        let before = self.by_reverse_key.get(&self[id]);
        if before == peer {
            return true;
        }
        for changed in [before, peer].into_iter().flatten() {
            self.journal.push(Change::Binding(Half::Replies(changed)));
        }
        self.by_reverse_key.remove(id, &mut self.slots[id as usize]);
        let Some(peer) = peer else { return true };
        if self.find_reverse(&peer).is_some() {
            return false;
        }
        let ReverseIndex { ids, packer } = &mut self.by_reverse_key;
        ids.insert(&peer, id, |id| unpack(packer, &self.slots[id as usize]));
        let tuple = FiveTuple {
            protocol: peer.protocol,
            source: (peer.server, peer.server_port).into(),
            destination: (peer.peer, peer.peer_port).into(),
        };
        let entry = &mut self.slots[id as usize];
        entry.reverse_key = Some(packer.pack(&tuple, entry.flow.client()));
        true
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
