//! Connections as servers behind NAT know them: by the two ends of what the server sends.
//!
//! Invariant: what a server sends from one end to another belongs to one connection at most.

use std::hash::BuildHasher;
use std::net::IpAddr;

use conf::Protocol;
use foldhash::fast::FixedState;
use hashbrown::HashTable;
use hashbrown::hash_table::Entry::Vacant;

use super::{Entry, index};
use crate::FiveTuple;
use crate::conntrack::packed::Packer;

/// The ends of a connection on its server's side.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Peer {
    pub(crate) protocol: Protocol,
    pub(crate) server: IpAddr,
    pub(crate) server_port: u16,
    /// Whom the server answers: the client, or with full NAT the source address.
    pub(crate) peer: IpAddr,
    pub(crate) peer_port: u16,
}

/// Which connection it is. Holds the numbers of the entries that have a `peer`.
#[derive(Debug)]
pub(super) struct Peers {
    ids: HashTable<u32>,
    packer: Packer,
}

impl Peers {
    pub(super) fn with_capacity(capacity: usize) -> Self {
        Self {
            ids: index::table_for(capacity),
            packer: Packer::default(),
        }
    }

    #[inline]
    pub(super) fn get(&self, entry: &Entry) -> Option<Peer> {
        unpack(&self.packer, entry)
    }

    pub(super) fn find(&self, peer: &Peer, entries: &[Entry]) -> Option<u32> {
        let has_it = |id: &u32| self.get(&entries[*id as usize]).as_ref() == Some(peer);
        self.ids.find(hash(peer), has_it).copied()
    }

    /// Gives an entry that has none these ends. `false`: another connection has them.
    pub(super) fn add(&mut self, peer: Peer, id: u32, entries: &mut [Entry]) -> bool {
        let read = |id: &u32| unpack(&self.packer, &entries[*id as usize]);
        let rehash = |id: &u32| read(id).as_ref().map_or(0, hash);
        let Vacant(place) = self
            .ids
            .entry(hash(&peer), |id| read(id) == Some(peer), rehash)
        else {
            return false;
        };
        place.insert(id);
        let ends = FiveTuple {
            protocol: peer.protocol,
            source: (peer.server, peer.server_port).into(),
            destination: (peer.peer, peer.peer_port).into(),
        };
        let entry = &mut entries[id as usize];
        entry.peer = Some(self.packer.pack(&ends, entry.flow.client()));
        true
    }

    #[inline]
    pub(super) fn remove(&mut self, id: u32, entry: &mut Entry) {
        if let (Some(peer), Some(packed)) = (self.get(entry), entry.peer.take())
            && let Ok(known) = self.ids.find_entry(hash(&peer), |known| *known == id)
        {
            known.remove();
            self.packer.release(packed);
        }
    }
}

#[inline]
fn unpack(packer: &Packer, entry: &Entry) -> Option<Peer> {
    let ends = packer.unpack(entry.peer?, entry.flow.client());
    Some(Peer {
        protocol: ends.protocol,
        server: ends.source.ip(),
        server_port: ends.source.port(),
        peer: ends.destination.ip(),
        peer_port: ends.destination.port(),
    })
}

fn hash(peer: &Peer) -> u64 {
    let bits = |address| match address {
        IpAddr::V4(v4) => v4.to_bits().into(),
        IpAddr::V6(v6) => v6.to_bits(),
    };
    FixedState::with_seed(0).hash_one((
        bits(peer.server),
        bits(peer.peer),
        peer.server_port,
        peer.peer_port,
    ))
}
