//! Finds the addresses of this host whose remote clients complete no handshake, or whose
//! connections stall after it or are not accepted (ADR-0046).
//!
//! The owner of a floating address and each server use this. Only their kernels see that replies
//! are lost. Probes come from neighbours, carry no data, and so pass nevertheless.

use std::collections::{BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};

use conf::Prefix;
use dataplane::Handshake;

use super::Host;
use super::tcp_sockets::{self, SOCKETS_MAX, TcpSocket};

/// A handshake is stuck once its SYN-ACK has been retransmitted this often, which takes up to 3 s.
const RETRANSMISSIONS_MIN: u8 = 2;

/// A connection has stalled once its data has been retransmitted this often, which takes 3 s or
/// more.
const STALL_RETRANSMISSIONS: u8 = 4;

/// The number of served clients that are remembered. Anybody can forge a stranger's SYNs, so only
/// the stuck handshakes of these count.
const KNOWN_MAX: usize = 64;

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
    fn new(address: SocketAddr, client: SocketAddr) -> Self {
        Self {
            address: address.ip().to_canonical(),
            client: client.ip(),
            port: address.port(),
            client_port: client.port(),
        }
    }
}

/// The connections of remote clients to this host's addresses, at one time.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sample {
    completed: BTreeSet<Connection>,
    stuck: BTreeSet<Connection>,
    /// Those of `completed` that lose their data, in either direction.
    stalled: BTreeSet<Connection>,
    /// The connections that no program has accepted yet, including those of near clients.
    queued: BTreeSet<Connection>,
    /// The handshakes at the interface since the previous sample.
    served: BTreeSet<Connection>,
    unanswered: BTreeSet<Connection>,
}

impl Sample {
    /// Samples the connections to `addresses` from outside the `near` networks. This blocks
    /// briefly.
    pub(crate) fn take(host: &dyn Host, addresses: &BTreeSet<IpAddr>, near: &[Prefix]) -> Self {
        if addresses.is_empty() {
            return Self::default();
        }
        let select_outside = |sockets: &[TcpSocket], near: &[Prefix]| {
            let all = sockets
                .iter()
                .map(|it| Connection::new(it.address, it.peer));
            let is_remote = |client| !near.iter().any(|it| it.contains(client));
            all.filter(|it| addresses.contains(&it.address) && is_remote(it.client))
                .collect()
        };
        // Without the completed connections, a few stuck ones would look like an outage.
        let Ok(completed) = tcp_sockets::accepted(host) else {
            return Self::default();
        };
        let mut stuck = tcp_sockets::half_open(host).unwrap_or_default();
        // An incomplete list may lack the connections that show that the address works.
        stuck.retain(|it| {
            it.retransmissions >= RETRANSMISSIONS_MIN && completed.len() < SOCKETS_MAX
        });
        let mut stalled = completed.clone();
        stalled.retain(|it| it.retransmissions >= STALL_RETRANSMISSIONS || it.has_gap);
        let queued = Vec::from_iter(completed.iter().copied().filter(TcpSocket::is_queued));
        Self {
            completed: select_outside(&completed, near),
            stuck: select_outside(&stuck, near),
            stalled: select_outside(&stalled, near),
            queued: select_outside(&queued, &[]),
            ..Self::default()
        }
    }

    pub(crate) fn add(&mut self, handshake: Handshake) {
        let connection = Connection::new(handshake.address, handshake.client);
        match handshake.is_served {
            true => self.served.insert(connection),
            false => self.unanswered.insert(connection),
        };
    }

    /// Returns the address and the client of each connection that has completed its handshake.
    pub(crate) fn clients(&self) -> impl Iterator<Item = (IpAddr, IpAddr)> {
        let all = self.completed.union(&self.served);
        all.map(|it| (it.address, it.client))
    }
}

/// A sign that the clients of an address fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClientFault {
    example: Connection,
    symptom: Symptom,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Symptom {
    Stuck,
    Stalled,
    Queued,
}

impl ClientFault {
    /// Returns the address and the port at which one of the clients has failed.
    pub(crate) const fn endpoint(&self) -> SocketAddr {
        SocketAddr::new(self.example.address, self.example.port)
    }

    /// Describes the fault and its remedy. `host` is the name of this host.
    pub(crate) fn describe(&self, host: &str) -> String {
        let Connection {
            address,
            client,
            port,
            ..
        } = self.example;
        match self.symptom {
            Symptom::Stuck => format!(
                "clients of {address}, such as {client}, complete no handshake with {host}: check \
                 its router, its neighbour table and its firewall"
            ),
            Symptom::Stalled => format!(
                "clients of {address}, such as {client}, connect to {host} but then lose their \
                 data: check the MTU and the filters between them"
            ),
            Symptom::Queued => format!(
                "clients of {address} wait in the listen queue of TCP port {port} on {host}: see \
                 whether its program hangs, or has reached its connection limit"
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
    /// The clients that have completed a handshake, newest first.
    known: VecDeque<IpAddr>,
    /// The latest fault, with the number of samples for which it stays.
    fault: Option<(ClientFault, u8)>,
}

impl ClientWatch {
    pub(crate) fn fault(&self) -> Option<ClientFault> {
        self.fault.map(|(fault, _)| fault)
    }

    /// Takes the next sample. `was_served` is true for clients that another host has served.
    pub(crate) fn update(&mut self, sample: Sample, was_served: impl Fn(IpAddr) -> bool) {
        let opened = &sample.completed - &self.before.completed;
        for it in opened.union(&sample.served).take(KNOWN_MAX) {
            if !self.known.contains(&it.client) {
                self.known.push_front(it.client);
            }
        }
        self.known.truncate(KNOWN_MAX);
        let fault = |symptom| move |example| ClientFault { example, symptom };
        let working = BTreeSet::from_iter(opened.union(&sample.served).map(|it| it.address));
        let is_known = |client| self.known.contains(&client) || was_served(client);
        let mut stuck = sample.stuck.difference(&self.before.stuck).copied();
        let stuck = stuck.find(|it| !working.contains(&it.address) && is_known(it.client));
        let stuck = stuck.or(self.find_unanswered(&sample, &working, &was_served));
        let queued = sample.queued.intersection(&self.before.queued).next();
        let found = (queued.copied().map(fault(Symptom::Queued)))
            .or(stuck.map(fault(Symptom::Stuck)))
            .or_else(|| {
                self.find_stalled(&sample, &opened)
                    .map(fault(Symptom::Stalled))
            });
        let lasts = |fault: &ClientFault| match fault.symptom {
            Symptom::Stuck => !working.contains(&fault.example.address),
            Symptom::Stalled => true,
            Symptom::Queued => !sample.queued.is_empty(),
        };
        let earlier = self.fault.filter(|(fault, left)| *left > 1 && lasts(fault));
        self.fault = (found.map(|it| (it, FAULT_SAMPLES)))
            .or(earlier.map(|(fault, left)| (fault, left - 1)));
        (self.before, self.opened) = (sample, opened);
    }

    /// Looks for an address at which two known clients get no reply, and none is served. A client
    /// that fails while others are served has probably been banned, and is forgotten.
    fn find_unanswered(
        &mut self,
        sample: &Sample,
        working: &BTreeSet<IpAddr>,
        was_served: impl Fn(IpAddr) -> bool,
    ) -> Option<Connection> {
        let all = sample.unanswered.iter().copied();
        let (banned, mut failing): (Vec<_>, Vec<_>) =
            all.partition(|it| working.contains(&it.address));
        self.known
            .retain(|client| banned.iter().all(|it| it.client != *client));
        let is_new = self.known.is_empty();
        failing.retain(|it| self.known.contains(&it.client) || (is_new && was_served(it.client)));
        let pair = failing.windows(2).find(|it| it[0].address == it[1].address);
        pair.map(|it| it[0])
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
    /// connection: its client's number, a letter for its port, and `?` if it is stuck, `!` if it
    /// has stalled or `.` if it is queued. `+` and `-` mark a served and an unanswered handshake
    /// at the interface. Client 1 was served before.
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
                    Some(b'+') => sample.served.insert(connection),
                    Some(b'-') => sample.unanswered.insert(connection),
                    Some(b'.') => sample.queued.insert(connection),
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
            ("a client of this host", "9a / 9b?", true),
            ("forged SYNs", "/ 2a? 3a? 4a? 5a? 6a? 6b? 6c?", false),
            ("a flood beside clients", "9a / 8a 9a 1a? 2a?", false),
            ("a pause between attempts", "1a? / 1a? / 1a?", true),
            ("left over from an outage", "1a? / 1a? / 1a? / 1a?", false),
            ("a client with short connections", "9a+ / 9b?", true),
            ("a firewall", "8a+ 9a+ / 8b- 9b-", true),
            ("its repair", "8a+ 9a+ / 8b- 9b- / 8c+", false),
            ("a scan", "9a+ / 2a- 3a- 4a-", false),
            ("one ban", "8a+ 9a+ / 8b-", false),
            ("two bans", "1a+ 8a+ / 1b- 9a+ / 1c- 8b-", false),
            ("a repair", "1a? / 1a? 1b", false),
        ] {
            assert_eq!(has_fault(samples), is_failing, "{what}");
        }
    }

    #[test]
    fn a_queue_counts_only_if_the_same_connection_stays_in_it() {
        assert!(has_fault("2a. / 2a. 2b."));
        assert!(!has_fault("2a. / 2b. / 2c."));
        assert!(!has_fault("2a. / 2a. / 2a"));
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
