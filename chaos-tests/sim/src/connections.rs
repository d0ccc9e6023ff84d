//! Simulated clients with long-lived connections. An acknowledged connection must keep its server
//! across all failovers.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use dataplane_core::MacAddr;

use crate::configuration::{self, SERVERS};
use crate::frames::{self, ACK, SYN};

/// The interval between retransmissions of an unanswered SYN.
const RETRY_MS: u64 = 300;
/// The number of SYNs that a client sends before it gives up.
const SYNS_MAX: u32 = 8;
/// The interval between packets on an established connection.
const KEEPALIVE_MS: u64 = 400;

/// The client's side of a connection.
#[derive(Clone, Copy, Debug)]
struct Connection {
    /// The server that received the SYN. The connection is acknowledged once this is set.
    server: Option<u8>,
    syns: u32,
    next_ms: u64,
}

#[derive(Default)]
pub(crate) struct Connections {
    all: BTreeMap<(Ipv4Addr, u16), Connection>,
    next: u16,
}

impl Connections {
    /// Adds a connection whose first SYN is due at once.
    pub(crate) fn open(&mut self, now_ms: u64) {
        let client = Ipv4Addr::new(10, 9, 0, 1);
        self.next += 1;
        let connection = Connection {
            server: None,
            syns: 0,
            next_ms: now_ms,
        };
        self.all.insert((client, 10_000 + self.next), connection);
    }

    /// Returns the client address and TCP flags of each packet that is due.
    pub(crate) fn due_packets(&mut self, now_ms: u64) -> Vec<((Ipv4Addr, u16), u8)> {
        let mut packets = Vec::new();
        for (client, connection) in &mut self.all {
            if connection.next_ms > now_ms {
                continue;
            }
            if connection.server.is_some() {
                connection.next_ms = now_ms + KEEPALIVE_MS;
                packets.push((*client, ACK));
            } else if connection.syns < SYNS_MAX {
                connection.syns += 1;
                connection.next_ms = now_ms + RETRY_MS;
                packets.push((*client, SYN));
            }
        }
        packets
    }

    /// Records that a client's packet was sent to the MAC address `to`. Fails if that is not the
    /// connection's server.
    pub(crate) fn arrived(
        &mut self,
        to: MacAddr,
        client: (Ipv4Addr, u16),
        flags: u8,
    ) -> Result<(), String> {
        let Some(server) = (0..SERVERS).find(|index| configuration::server_mac(*index) == to)
        else {
            return Err(format!(
                "a packet of {client:?} went to {to}, which is not a server"
            ));
        };
        let Some(connection) = self.all.get_mut(&client) else {
            return Err(format!("a packet of the unknown client {client:?}"));
        };
        match connection.server {
            None if flags & SYN != 0 => {
                connection.server = Some(server);
                Ok(())
            }
            Some(known) if known != server => Err(format!(
                "the connection of {client:?} belongs to serv{known}, but a packet went to serv{server}"
            )),
            None | Some(_) => Ok(()),
        }
    }

    /// Returns the acknowledged connections and their servers.
    pub(crate) fn acknowledged(&self) -> impl Iterator<Item = ((Ipv4Addr, u16), u8)> {
        self.all
            .iter()
            .filter_map(|(client, connection)| Some((*client, connection.server?)))
    }

    /// Builds the frame that carries a client's packet to an ATM.
    pub(crate) fn frame(atm: usize, client: (Ipv4Addr, u16), flags: u8) -> Vec<u8> {
        frames::to_vip(configuration::atm_mac(atm), client, flags)
    }
}
