//! Simulated clients with long-lived connections. An acknowledged connection must keep its server
//! across all failovers.

use std::collections::BTreeMap;

use crate::configuration;
use crate::frames::{ACK, Endpoint, FIN, SYN, Segment};

/// The interval between retransmissions of an unanswered SYN.
const RETRY_MS: u64 = 300;
/// The number of SYNs that a client sends before it gives up.
const SYNS_MAX: u32 = 8;
/// The interval between packets on an established connection.
const KEEPALIVE_MS: u64 = 400;

/// The number of SYNs after which an undisturbed ATM must have served a connection.
const SYNS_ENOUGH: u32 = 4;

/// The time between a client's FIN and its next SYN from the same port. If the SYN came sooner, the
/// ATM could treat it as a delayed duplicate and keep the old server (ADR-0016).
const RECONNECT_MS: u64 = 700;
/// The distance between the sequence numbers of two connections from one port.
const SEQUENCE_STEP: u32 = 1 << 24;

/// The client's side of a connection.
#[derive(Clone, Copy, Debug, Default)]
struct Connection {
    /// The index of the virtual host.
    host: usize,
    /// Whether the client completes its handshake at once.
    acks_at_once: bool,
    /// The server that received the SYN. The connection is acknowledged once this is set.
    server: Option<u8>,
    /// The sequence number of the SYN. It is 0 for the first connection from a port.
    sequence: u32,
    syns: u32,
    opened_ms: u64,
    next_ms: u64,
    /// The idle time after the handshake.
    idle_ms: u64,
    /// The send time of the last packet. Cleared when that packet reaches a server.
    unforwarded_ms: Option<u64>,
    /// The time of the last packet that reached the server after the SYN.
    forwarded_ms: u64,
    /// The only ATM that can have a record of the connection. Set if that ATM was the sole voter
    /// when the connection opened.
    only_at: Option<usize>,
}

impl Connection {
    fn segment(&self, client: Endpoint, flags: u8) -> Segment {
        Segment {
            client,
            host: self.host,
            flags,
            sequence: self.sequence + u32::from(flags != SYN),
        }
    }
}

/// A connection whose SYN has reached a server.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Acknowledged {
    pub(crate) client: Endpoint,
    pub(crate) host: usize,
    pub(crate) server: u8,
    pub(crate) opened_ms: u64,
    /// The time of the last packet that reached the server after the SYN, or 0.
    pub(crate) forwarded_ms: u64,
    /// Whether an earlier connection had the same port.
    pub(crate) reuses_port: bool,
    /// Whether an earlier SYN has reached no server.
    pub(crate) has_retried: bool,
}

#[derive(Default)]
pub(crate) struct Connections {
    all: BTreeMap<Endpoint, Connection>,
    next: u16,
    /// The clients that were acknowledged since [`Self::take_new`].
    new: Vec<Endpoint>,
    /// The forwarding errors that ATMs have made since [`Self::take_broken`].
    mistakes: Vec<(Endpoint, String)>,
    /// The clients whose SYN has meanwhile arrived once more, and at which other server.
    repeated: Vec<(Endpoint, u8)>,
}

impl Connections {
    /// Adds a connection whose first SYN is due at once. After its handshake, it sends nothing for
    /// `idle_ms`. Behind ECMP, the ACK is sent immediately, so that it may reach an ATM that has no
    /// record of the SYN yet.
    pub(crate) fn open(&mut self, host: usize, is_ecmp: bool, now_ms: u64, idle_ms: u64) {
        self.next += 1;
        let client = configuration::client(self.next);
        let connection = Connection {
            host,
            acks_at_once: is_ecmp || idle_ms > 0,
            opened_ms: now_ms,
            next_ms: now_ms,
            idle_ms,
            ..Connection::default()
        };
        self.all.insert((client, 10_000 + self.next), connection);
    }

    /// Closes every `one_in`th acknowledged connection, and returns the FINs. Each client then
    /// connects again from the same port.
    pub(crate) fn reconnect(&mut self, now_ms: u64, one_in: usize) -> Vec<Segment> {
        let all = self.all.iter_mut();
        let chosen = all.filter(|(_, connection)| connection.server.is_some());
        let close = |(client, connection): (&Endpoint, &mut Connection)| {
            let fin = connection.segment(*client, FIN | ACK);
            *connection = Connection {
                host: connection.host,
                acks_at_once: connection.acks_at_once,
                sequence: connection.sequence + SEQUENCE_STEP,
                opened_ms: now_ms + RECONNECT_MS,
                next_ms: now_ms + RECONNECT_MS,
                ..Connection::default()
            };
            fin
        };
        chosen.step_by(one_in.max(1)).map(close).collect()
    }

    /// Makes all idle connections resume sending.
    pub(crate) fn wake(&mut self, now_ms: u64) {
        for connection in self.all.values_mut() {
            connection.idle_ms = 0;
            if connection.server.is_some() {
                connection.next_ms = connection.next_ms.min(now_ms + KEEPALIVE_MS);
            }
        }
    }

    /// Returns the packets that are due.
    pub(crate) fn due_packets(&mut self, now_ms: u64) -> Vec<Segment> {
        let mut packets = Vec::new();
        for (client, connection) in &mut self.all {
            if connection.next_ms > now_ms {
                continue;
            }
            if connection.server.is_some() {
                connection.next_ms = now_ms + KEEPALIVE_MS;
                connection.unforwarded_ms = Some(now_ms);
                packets.push(connection.segment(*client, ACK));
            } else if connection.syns < SYNS_MAX {
                connection.syns += 1;
                connection.next_ms = now_ms + RETRY_MS;
                packets.push(connection.segment(*client, SYN));
            }
        }
        packets
    }

    /// Records that a client's packet has reached `server`. Fails if the client is unknown.
    /// `only_at` is the forwarding ATM, if its connections are not being replicated.
    pub(crate) fn arrived(
        &mut self,
        now_ms: u64,
        server: u8,
        segment: Segment,
        only_at: Option<usize>,
    ) -> Result<(), String> {
        let client = segment.client;
        let Some(connection) = self.all.get_mut(&client) else {
            return Err(format!("a packet of the unknown client {client:?}"));
        };
        if segment.sequence < connection.sequence {
            // The client has closed the connection to which this packet belongs.
            return Ok(());
        }
        match connection.server {
            None if segment.flags == SYN => {
                (connection.server, connection.only_at) = (Some(server), only_at);
                self.new.push(client);
                if connection.acks_at_once {
                    connection.next_ms = now_ms;
                }
            }
            Some(known) if known != server && segment.flags == SYN => {
                self.repeated.push((client, server));
            }
            Some(known) if known != server => {
                let flags = segment.flags;
                let mistake = format!("a packet with the flags {flags:#x} went to serv{server}");
                self.mistakes.push((client, mistake));
            }
            Some(_) if segment.flags != SYN => {
                (connection.unforwarded_ms, connection.forwarded_ms) = (None, now_ms);
                let idle_ms = std::mem::take(&mut connection.idle_ms);
                connection.next_ms = connection.next_ms.max(now_ms + idle_ms);
            }
            None | Some(_) => {}
        }
        Ok(())
    }

    /// Records that an ATM has sent an RST to a client.
    pub(crate) fn reset(&mut self, client: Endpoint) {
        self.mistakes.push((client, "an ATM has reset it".into()));
    }

    /// Describes a connection that an ATM has broken since the last call, unless it has been
    /// abandoned meanwhile. A copy of its SYN may get another server only if its own `has_left` the
    /// rotation, because an ATM that has just taken over cannot tell it from a new connection.
    pub(crate) fn take_broken(&mut self, has_left: impl Fn(u8) -> bool) -> Option<String> {
        for (client, server) in std::mem::take(&mut self.repeated) {
            self.abandon(|it, _| it.client == client && has_left(it.server));
            let mistake = format!("a copy of its SYN went to serv{server}");
            self.mistakes.push((client, mistake));
        }
        let mistakes = std::mem::take(&mut self.mistakes);
        mistakes.into_iter().find_map(|(client, mistake)| {
            let server = self.all.get(&client)?.server?;
            Some(format!(
                "the connection of {client:?} belongs to serv{server}, but {mistake}"
            ))
        })
    }

    /// Returns the connections that have been acknowledged since the last call.
    pub(crate) fn take_new(&mut self) -> Vec<Acknowledged> {
        let new = std::mem::take(&mut self.new).into_iter();
        new.filter_map(|client| acknowledged(client, self.all.get(&client)?))
            .collect()
    }

    /// Records that `atm` has replicated all its connections.
    pub(crate) fn share(&mut self, atm: usize) {
        for connection in self.all.values_mut() {
            connection.only_at.take_if(|only_at| *only_at == atm);
        }
    }

    /// Abandons the acknowledged connections that are no longer guaranteed to survive, as selected
    /// by `is_lost`. If only one ATM tracks a connection, that ATM is passed as the second
    /// argument.
    pub(crate) fn abandon(&mut self, mut is_lost: impl FnMut(Acknowledged, Option<usize>) -> bool) {
        for (client, connection) in &mut self.all {
            if acknowledged(*client, connection).is_some_and(|it| is_lost(it, connection.only_at)) {
                // Packets still in flight must not revive the connection.
                *connection = Connection {
                    sequence: connection.sequence + SEQUENCE_STEP,
                    syns: SYNS_MAX,
                    ..Connection::default()
                };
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

    pub(crate) fn acknowledged(&self) -> impl Iterator<Item = Acknowledged> {
        let all = self.all.iter();
        all.filter_map(|(client, connection)| acknowledged(*client, connection))
    }
}

fn acknowledged(client: Endpoint, connection: &Connection) -> Option<Acknowledged> {
    Some(Acknowledged {
        client,
        host: connection.host,
        server: connection.server?,
        opened_ms: connection.opened_ms,
        forwarded_ms: connection.forwarded_ms,
        reuses_port: connection.sequence > 0,
        has_retried: connection.syns > 1,
    })
}
