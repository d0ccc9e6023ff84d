//! A hash table outside the forwarder, for the thread that fills it and for programs that verify
//! the forwarder.

use std::net::IpAddr;

use model::hashing::HashedServer;
use model::ids::ServerId;
use model::state::State;

use super::lookup::{Lookup, LookupTables};

/// The Maglev table of one server set (ADR-0032). Clones share their slots.
#[derive(Clone, Debug)]
pub struct HashingTable(pub(crate) Lookup);

impl HashingTable {
    /// Builds the table for `set`, taking the servers' addresses from `state`.
    pub fn new(state: &State, set: &[HashedServer]) -> Self {
        let mut tables = LookupTables::default();
        let servers = state.servers().iter();
        tables.set_addresses(servers.map(|(id, server)| (*id, (server.address, server.port))));
        let share: Vec<_> = set
            .iter()
            .map(|hashed_server| (hashed_server.server, hashed_server.weight))
            .collect();
        Self(tables.get(&share))
    }

    /// Fills the slots, which takes milliseconds. Otherwise the first lookup does.
    pub fn fill(&self) {
        self.0.fill();
    }

    /// Returns the server for a client's address and port, or `None` if the set is empty.
    pub fn server(&self, client: IpAddr, port: u16) -> Option<ServerId> {
        self.0.server_of(client, port)
    }

    /// Like [`Self::server`], for a service that ignores the port.
    pub fn server_of_address(&self, client: IpAddr) -> Option<ServerId> {
        self.0.server_of_address(client)
    }
}
