//! An index that finds a connection by the five-tuple of its NAT server's packets.
//!
//! Invariant: each five-tuple belongs to at most one connection.

use std::hash::BuildHasher;
use std::net::IpAddr;

use conf::Protocol;
use foldhash::fast::FixedState;
use hashbrown::HashTable;
use hashbrown::hash_table::Entry::Vacant;

use super::{Connection, index};
use crate::FiveTuple;
use crate::conntrack::packed::Packer;

/// The five-tuple of the packets that a connection's server sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReverseKey {
    pub(crate) protocol: Protocol,
    pub(crate) server: IpAddr,
    pub(crate) server_port: u16,
    /// The destination of the server's packets: the client or, with full NAT, the source address.
    pub(crate) peer: IpAddr,
    pub(crate) peer_port: u16,
}

/// A hash index of the ids of all connections that have a reverse key.
#[derive(Debug)]
pub(super) struct ReverseIndex {
    ids: HashTable<u32>,
    packer: Packer,
}

impl ReverseIndex {
    pub(super) fn with_capacity(capacity: usize) -> Self {
        Self {
            ids: index::table_for(capacity),
            packer: Packer::default(),
        }
    }

    #[inline]
    pub(super) fn get(&self, entry: &Connection) -> Option<ReverseKey> {
        unpack(&self.packer, entry)
    }

    pub(super) fn find(&self, peer: &ReverseKey, entries: &[Connection]) -> Option<u32> {
        let has_it = |id: &u32| self.get(&entries[*id as usize]).as_ref() == Some(peer);
        self.ids.find(hash(peer), has_it).copied()
    }

    /// Gives a reverse key to a connection that has none. Returns `false` if the key is taken.
    pub(super) fn add(&mut self, peer: ReverseKey, id: u32, entries: &mut [Connection]) -> bool {
        let read = |id: &u32| unpack(&self.packer, &entries[*id as usize]);
        let rehash = |id: &u32| read(id).as_ref().map_or(0, hash);
        let Vacant(place) = self
            .ids
            .entry(hash(&peer), |id| read(id) == Some(peer), rehash)
        else {
            return false;
        };
        place.insert(id);
        let tuple = FiveTuple {
            protocol: peer.protocol,
            source: (peer.server, peer.server_port).into(),
            destination: (peer.peer, peer.peer_port).into(),
        };
        let entry = &mut entries[id as usize];
        entry.reverse_key = Some(self.packer.pack(&tuple, entry.flow.client()));
        true
    }

    #[inline]
    pub(super) fn remove(&mut self, id: u32, entry: &mut Connection) {
        if let (Some(peer), Some(packed)) = (self.get(entry), entry.reverse_key.take())
            && let Ok(known) = self.ids.find_entry(hash(&peer), |known| *known == id)
        {
            known.remove();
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

fn hash(peer: &ReverseKey) -> u64 {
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
