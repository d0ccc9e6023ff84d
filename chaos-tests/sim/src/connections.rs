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

/// The number of SYNs after which an undisturbed ATM must have served a connection.
const SYNS_ENOUGH: u32 = 4;

/// The client's side of a connection.
#[derive(Clone, Copy, Debug)]
struct Connection {
    /// The server that received the SYN. The connection is acknowledged once this is set.
    server: Option<u8>,
    syns: u32,
    next_ms: u64,
    /// The time of the last packet, until that packet reaches a server.
    unforwarded_ms: Option<u64>,
    /// The only ATM that can know the connection, because it had no other voter at the time.
    only_at: Option<usize>,
}

impl Connection {
    /// A connection whose client has given up.
    const ABANDONED: Self = Self {
        server: None,
        syns: SYNS_MAX,
        next_ms: 0,
        unforwarded_ms: None,
        only_at: None,
    };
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
            unforwarded_ms: None,
            only_at: None,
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
                connection.unforwarded_ms = Some(now_ms);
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
    /// connection's server. `only_at` is the sender, if no other ATM learns its connections.
    pub(crate) fn arrived(
        &mut self,
        to: MacAddr,
        client: (Ipv4Addr, u16),
        flags: u8,
        only_at: Option<usize>,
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
        connection.unforwarded_ms = None;
        match connection.server {
            None if flags & SYN != 0 => {
                (connection.server, connection.only_at) = (Some(server), only_at);
                Ok(())
            }
            Some(known) if known != server => Err(format!(
                "the connection of {client:?} belongs to serv{known}, but a packet went to serv{server}"
            )),
            None | Some(_) => Ok(()),
        }
    }

    /// Records that `atm` has replicated all its connections.
    pub(crate) fn share(&mut self, atm: usize) {
        for connection in self.all.values_mut() {
            connection.only_at.take_if(|only_at| *only_at == atm);
        }
    }

    /// Ends the acknowledged connections that no promise covers any more. `is_lost` gets the client
    /// and the only ATM that knows the connection, if there is just one.
    pub(crate) fn abandon(&mut self, is_lost: impl Fn((Ipv4Addr, u16), Option<usize>) -> bool) {
        for (client, connection) in &mut self.all {
            if connection.server.is_some() && is_lost(*client, connection.only_at) {
                *connection = Connection::ABANDONED;
            }
        }
    }

    /// Describes a connection that is not served, although an ATM has been active and undisturbed
    /// from `since_ms` to `now_ms`.
    pub(crate) fn unserved(&self, since_ms: u64, now_ms: u64) -> Option<String> {
        self.all.iter().find_map(|(client, connection)| {
            let first_syn_ms = connection
                .next_ms
                .saturating_sub(u64::from(SYNS_ENOUGH) * RETRY_MS);
            if let Some(sent_ms) = connection.unforwarded_ms {
                let is_lost = since_ms < sent_ms && sent_ms + KEEPALIVE_MS / 2 < now_ms;
                is_lost.then(|| format!("the packet of {client:?} at {sent_ms} ms was dropped"))
            } else {
                let waits = connection.server.is_none() && connection.syns == SYNS_ENOUGH;
                let is_late = waits && since_ms < first_syn_ms;
                is_late.then(|| format!("{client:?} has been connecting since {first_syn_ms} ms"))
            }
        })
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
