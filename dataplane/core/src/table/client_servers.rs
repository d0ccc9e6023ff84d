//! The servers that release 0.2.0 has stored for the clients of one sticky service. Its connections
//! may rely on them until the hash table is committed at format level 3. No new one does.

use std::collections::BTreeMap;
use std::net::IpAddr;

use model::ids::ServerId;

/// A copy of the replicated stored servers, by masked address.
#[derive(Debug, Default)]
pub(crate) struct ClientServers(BTreeMap<IpAddr, ServerId>);

impl ClientServers {
    pub(super) fn get(&self, client: IpAddr) -> Option<ServerId> {
        self.0.get(&client).copied()
    }

    /// Applies a committed record.
    pub(super) fn set(&mut self, client: IpAddr, server: Option<ServerId>) {
        match server {
            Some(server) => self.0.insert(client, server),
            None => self.0.remove(&client),
        };
    }

    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }
}
