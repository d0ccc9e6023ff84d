//! The schedulers, which pick the server for a new connection.
//!
//! A connection's server is stored in the connection table, so changing a scheduler never moves an
//! existing connection. This module does not depend on packets or on the connection table.

pub(crate) mod hash;
pub(crate) mod hashing_table;
mod lookup;
mod slots;
mod slow_start;
#[cfg(test)]
mod tests;
mod wlc;
mod wrr;

use std::net::IpAddr;

use conf::Scheduler;
use model::ids::ServerId;

use crate::DropReason;
pub(crate) use lookup::{Lookup, LookupTables};
pub(crate) use slow_start::{FULL, SlowStart};
use wlc::Wlc;
use wrr::Wrr;

/// Selects the hash function for clients, which is independent of those used for servers.
const CLIENT: u64 = 0;

/// Returns the hash that `maglev` uses to select a connection's slot. The BPF program computes the
/// same hash.
pub(crate) fn hash_client(client: IpAddr, port: u16) -> u64 {
    hash::client(CLIENT, client, Some(port))
}

/// The scheduler of one virtual service, with its state.
#[derive(Clone, Debug)]
pub(crate) enum Picker {
    Wrr(Wrr),
    Wlc(Wlc),
    /// Hashes the client's address and port.
    Maglev(Lookup),
    /// Hashes the client's address only, into a Maglev table.
    ///
    /// A client should keep its server when another server leaves. The 256-slot table of IPVS's
    /// `sh` does not ensure that, and weighted rendezvous hashing would cost a logarithm per server
    /// on every pick.
    Sh(Lookup),
}

impl Picker {
    /// Creates a scheduler for `share`, the servers and their weights in configuration order. A
    /// server of weight 0 is never picked.
    ///
    /// If `previous` is of the same kind, its round-robin state carries over. `tables` caches
    /// the lookup tables.
    pub(crate) fn new(
        kind: Scheduler,
        share: &[(ServerId, u16)],
        previous: Option<&Self>,
        tables: &mut LookupTables,
    ) -> Self {
        match kind {
            Scheduler::Auto | Scheduler::Wrr => Self::Wrr(Wrr::new(
                share,
                match previous {
                    Some(Self::Wrr(wrr)) => Some(wrr),
                    Some(Self::Wlc(_) | Self::Maglev(_) | Self::Sh(_)) | None => None,
                },
            )),
            Scheduler::Wlc => Self::Wlc(Wlc::new(
                share,
                match previous {
                    Some(Self::Wlc(wlc)) => Some(wlc),
                    Some(Self::Wrr(_) | Self::Maglev(_) | Self::Sh(_)) | None => None,
                },
            )),
            Scheduler::Maglev => Self::Maglev(tables.get(share)),
            Scheduler::Sh => Self::Sh(tables.get(share)),
        }
    }

    /// Picks the server for a new connection. `load` returns a server's live connections for this
    /// service.
    pub(crate) fn pick(
        &mut self,
        client: IpAddr,
        port: u16,
        load: impl Fn(ServerId) -> u32,
    ) -> Result<ServerId, DropReason> {
        match self {
            Self::Wrr(wrr) => wrr.pick(),
            Self::Wlc(wlc) => wlc.pick(load),
            Self::Maglev(lookup) => lookup.pick(hash::client(CLIENT, client, Some(port))),
            Self::Sh(lookup) => lookup.pick(hash::client(CLIENT, client, None)),
        }
        .ok_or(DropReason::NoServer)
    }

    /// Like [`pick`](Self::pick), but scales each server's weight by `percent`. At least one server
    /// must be at full weight.
    ///
    /// A server is a candidate only if `draw`, a number below [`FULL`], is less than its
    /// percentage. Simply reducing the weight would not work for `wlc`, which gives an idle server
    /// every short connection regardless of weight. It would also need a new lookup table for each
    /// step. The hashing schedulers derive the draw from the client's hash, so that a client stays
    /// with a server as its percentage rises.
    pub(crate) fn pick_reduced(
        &mut self,
        (client, port): (IpAddr, u16),
        draw: u8,
        load: impl Fn(ServerId) -> u32,
        percent: impl Fn(ServerId) -> u8,
    ) -> Option<ServerId> {
        let drawn = |server| Some(percent(server)).filter(|percent| *percent > draw);
        let by_hash = |lookup: &Lookup, port| {
            let hash = hash::client(CLIENT, client, port);
            // The upper half of the hash selects the slot.
            let draw = hash::below(hash << 32, FULL.into());
            lookup.find(hash, |server| u32::from(percent(server)) > draw)
        };
        match self {
            Self::Wrr(wrr) => wrr.pick_among(|server, _| drawn(server).is_some()),
            Self::Wlc(wlc) => wlc.pick_among(load, drawn),
            Self::Maglev(lookup) => by_hash(lookup, Some(port)),
            Self::Sh(lookup) => by_hash(lookup, None),
        }
    }

    /// Returns the turns that the kernel may repeat for `wrr`, and for the ties of `wlc`.
    pub(crate) fn cycle(&self, most: usize) -> Option<Vec<ServerId>> {
        match self {
            Self::Wrr(wrr) => wrr.cycle(most),
            Self::Wlc(wlc) => wlc.turns.restarted().cycle(most),
            Self::Maglev(_) | Self::Sh(_) => None,
        }
    }

    /// Follows a pick of the kernel.
    pub(crate) fn charge(&mut self, server: ServerId) {
        if let Self::Wrr(wrr) = self {
            wrr.charge(server);
        }
    }

    /// Picks a server other than `picked`, if there is one.
    pub(crate) fn pick_another(
        &mut self,
        picked: ServerId,
        client: IpAddr,
        port: u16,
    ) -> Option<ServerId> {
        let is_another = |server, _weight| server != picked;
        match self {
            Self::Wrr(wrr) => wrr.pick_among(is_another),
            Self::Wlc(wlc) => wlc.turns.pick_among(is_another),
            Self::Maglev(lookup) => lookup.next(hash::client(CLIENT, client, Some(port)), picked),
            Self::Sh(lookup) => lookup.next(hash::client(CLIENT, client, None), picked),
        }
    }
}

impl LookupTables {
    /// Collects the lookup tables of these schedulers for reuse.
    pub(crate) fn from_pickers<'a>(pickers: impl Iterator<Item = &'a Picker>) -> Self {
        let mut tables = Self::default();
        for picker in pickers {
            match picker {
                Picker::Maglev(lookup) | Picker::Sh(lookup) => tables.keep(lookup),
                Picker::Wrr(_) | Picker::Wlc(_) => {}
            }
        }
        tables
    }
}
