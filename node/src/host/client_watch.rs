//! Finds the addresses of this host whose remote clients complete no handshake, or whose
//! connections stall after it (ADR-0046).
//!
//! The owner of a floating address and each server use this. Only their kernels see that replies
//! are lost. Probes come from neighbours, carry no data, and so pass nevertheless.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use conf::Prefix;

use super::tcp_sockets::{self, SOCKETS_MAX, TcpSocket};

/// A handshake is stuck once its SYN-ACK has been retransmitted this often, which takes up to 3 s.
const RETRANSMISSIONS_MIN: u8 = 2;

/// A connection has stalled once its data has been retransmitted this often, which takes 3 s or
/// more.
const STALL_RETRANSMISSIONS: u8 = 4;

/// This many new handshakes of strangers must be stuck. Fewer may be a scan.
const STUCK_MIN: usize = 5;

/// A stranger with this many stuck handshakes at one port is a client that tries again.
const ATTEMPTS_MIN: usize = 3;

/// The number of samples for which a fault stays, so that a rare client does not make it flap.
const FAULT_SAMPLES: u8 = 3;

/// The order groups the connections by address, and then by client and port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Connection {
    address: IpAddr,
    client: IpAddr,
    port: u16,
    client_port: u16,
}

impl Connection {
    /// Returns the range of all connections of this client to this port.
    fn attempts(self) -> RangeInclusive<Self> {
        let from = |client_port| Self {
            client_port,
            ..self
        };
        from(0)..=from(u16::MAX)
    }
}

/// The connections of remote clients to this host's addresses, at one time.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sample {
    completed: BTreeSet<Connection>,
    stuck: BTreeSet<Connection>,
    /// Those of `completed` that lose their data, in either direction.
    stalled: BTreeSet<Connection>,
}

impl Sample {
    /// Samples the connections to `addresses` from outside the `near` networks. This blocks
    /// briefly.
    pub(crate) fn take(addresses: &BTreeSet<IpAddr>, near: &[Prefix]) -> Self {
        if addresses.is_empty() {
            return Self::default();
        }
        let select = |sockets: Vec<TcpSocket>| {
            let all = sockets.iter().map(|it| Connection {
                address: it.address.ip().to_canonical(),
                client: it.peer.ip(),
                port: it.address.port(),
                client_port: it.peer.port(),
            });
            let is_remote = |client| !near.iter().any(|it| it.contains(client));
            all.filter(|it| addresses.contains(&it.address) && is_remote(it.client))
                .collect()
        };
        let completed = tcp_sockets::accepted().unwrap_or_default();
        let mut stuck = tcp_sockets::half_open().unwrap_or_default();
        // An incomplete list may lack the connections that show that the address works.
        stuck.retain(|it| {
            it.retransmissions >= RETRANSMISSIONS_MIN && completed.len() < SOCKETS_MAX
        });
        let mut stalled = completed.clone();
        stalled.retain(|it| it.retransmissions >= STALL_RETRANSMISSIONS || it.has_gap);
        Self {
            completed: select(completed),
            stuck: select(stuck),
            stalled: select(stalled),
        }
    }

    /// Returns the address and the client of each connection that has completed its handshake.
    pub(crate) fn clients(&self) -> impl Iterator<Item = (IpAddr, IpAddr)> {
        self.completed.iter().map(|it| (it.address, it.client))
    }
}

/// A sign that the clients of an address fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClientFault {
    example: Connection,
    has_handshakes: bool,
}

impl ClientFault {
    /// Returns the address and the port at which one of the clients has failed.
    pub(crate) const fn endpoint(&self) -> SocketAddr {
        SocketAddr::new(self.example.address, self.example.port)
    }

    /// Describes the fault and its remedy. `host` is the name of this host.
    pub(crate) fn describe(&self, host: &str) -> String {
        let Connection {
            address, client, ..
        } = self.example;
        match self.has_handshakes {
            true => format!(
                "clients of {address}, such as {client}, connect to {host} but then lose their \
                 data: check the MTU and the filters between them"
            ),
            false => format!(
                "clients of {address}, such as {client}, complete no handshake with {host}: unless \
                 this is a SYN flood, check its router, its neighbour table and its firewall"
            ),
        }
    }
}

/// Compares each sample with the previous one. They should be about 5 s apart.
#[derive(Debug, Default)]
pub(crate) struct ClientWatch {
    before: Sample,
    /// The completed connections that were new in `before`.
    opened: BTreeSet<Connection>,
    /// The latest fault, with the number of samples for which it stays.
    fault: Option<(ClientFault, u8)>,
}

impl ClientWatch {
    pub(crate) fn fault(&self) -> Option<ClientFault> {
        self.fault.map(|(fault, _)| fault)
    }

    /// Takes the next sample. `is_known` is true for clients that were served before.
    pub(crate) fn update(&mut self, sample: Sample, is_known: impl Fn(IpAddr) -> bool) {
        let opened = &sample.completed - &self.before.completed;
        let fault = |has_handshakes| {
            move |example| ClientFault {
                example,
                has_handshakes,
            }
        };
        let working = BTreeSet::from_iter(opened.iter().map(|it| it.address));
        let stuck = self.find_stuck(&sample, &working, is_known);
        let stalled = || self.find_stalled(&sample, &opened).map(fault(true));
        let found = stuck.map(fault(false)).or_else(stalled);
        let earlier = self.fault.filter(|(fault, left)| {
            *left > 1 && (fault.has_handshakes || !working.contains(&fault.example.address))
        });
        self.fault = (found.map(|it| (it, FAULT_SAMPLES)))
            .or(earlier.map(|(fault, left)| (fault, left - 1)));
        (self.before, self.opened) = (sample, opened);
    }

    /// Looks for an address at which handshakes have got stuck, while none has completed.
    fn find_stuck(
        &self,
        sample: &Sample,
        working: &BTreeSet<IpAddr>,
        is_known: impl Fn(IpAddr) -> bool,
    ) -> Option<Connection> {
        let tries_again = |it: &Connection| {
            let attempts = sample.stuck.range(it.attempts());
            attempts.take(ATTEMPTS_MIN).count() == ATTEMPTS_MIN
        };
        let stuck = sample.stuck.difference(&self.before.stuck);
        let stuck = Vec::from_iter(stuck.filter(|it| !working.contains(&it.address)));
        let mut by_address = stuck.chunk_by(|a, b| a.address == b.address);
        by_address.find_map(|all| {
            let real = all.iter().find(|it| is_known(it.client) || tries_again(it));
            real.or(all.get(STUCK_MIN - 1)).map(|it| **it)
        })
    }

    /// Looks for an address at which all connections that were new in the previous sample have
    /// stalled. One of their clients must have connected again, so that it is not just offline.
    fn find_stalled(&self, sample: &Sample, opened: &BTreeSet<Connection>) -> Option<Connection> {
        let ends = |it: &Connection| (it.address, it.client);
        let online = BTreeSet::from_iter(opened.iter().map(ends));
        let earlier = Vec::from_iter(self.opened.iter().copied());
        let by_address = earlier.chunk_by(|a, b| a.address == b.address);
        let stalled = by_address.filter(|all| all.iter().all(|it| sample.stalled.contains(it)));
        let mut stalled = stalled.flatten().copied();
        stalled.find(|it| online.contains(&ends(it)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether there is a fault after the `samples`, which slashes separate. Each word is a
    /// connection: its client's number, a letter for its port, and `?` if it is stuck or `!` if it
    /// has stalled. Client 1 was served before.
    fn has_fault(samples: &str) -> bool {
        let mut watch = ClientWatch::default();
        for words in samples.split('/') {
            let mut sample = Sample::default();
            for word in words.split_whitespace().map(str::as_bytes) {
                let connection = Connection {
                    address: [10, 1, 0, 100].into(),
                    client: [10, 2, 0, word[0] - b'0'].into(),
                    port: 80,
                    client_port: word[1].into(),
                };
                match word.get(2) {
                    Some(b'?') => sample.stuck.insert(connection),
                    _ => sample.completed.insert(connection),
                };
                sample
                    .stalled
                    .extend(word.ends_with(b"!").then_some(connection));
            }
            watch.update(sample, |client| client == IpAddr::from([10, 2, 0, 1]));
        }
        watch.fault().is_some()
    }

    #[test]
    fn new_stuck_handshakes_count_unless_another_has_completed() {
        for (what, samples, is_failing) in [
            ("a known client", "9a / 9a 1a?", true),
            ("many strangers", "/ 2a? 3a? 4a? 5a? 6a?", true),
            ("a scan", "/ 2a? 3a? 4a? 5a?", false),
            ("a rare client", "2a? / 2a? 2b? / 2a? 2b? 2c?", true),
            ("a flood beside clients", "9a / 8a 9a 1a? 2a?", false),
            ("a pause between attempts", "1a? / 1a? / 1a?", true),
            ("left over from an outage", "1a? / 1a? / 1a? / 1a?", false),
            ("a repair", "1a? / 1a? 1b", false),
        ] {
            assert_eq!(has_fault(samples), is_failing, "{what}");
        }
    }

    #[test]
    fn stalled_connections_count_if_their_client_connects_again_and_no_other_works() {
        for (what, samples, is_stalled) in [
            ("an MTU black hole", "1a / 1a! 1b", true),
            ("a client that went offline", "1a / 1a! 2a", false),
            ("one client of two", "1a 2a / 1a! 2a 1b", false),
            ("left over from an outage", "1a / 1a! / 1a! 1b", false),
        ] {
            assert_eq!(has_fault(samples), is_stalled, "{what}");
        }
    }
}
