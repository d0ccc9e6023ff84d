//! Finds the floating addresses whose remote clients complete no handshake, or get no data after it
//! (ADR-0046).
//!
//! The kernel serves these addresses, so the dataplane does not see their handshakes. Probes come
//! from neighbours, and pass although the replies to remote clients are lost.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use conf::Prefix;

use crate::host::tcp_sockets::{self, SOCKETS_MAX, TcpSocket};

/// A handshake is stuck once its SYN-ACK has been retransmitted this often, which takes up to 3 s.
const RETRANSMISSIONS_MIN: u8 = 2;

/// A connection has stalled once its data has been retransmitted this often, which takes 3 s or
/// more.
const STALL_RETRANSMISSIONS: u8 = 4;

/// Unless a known client is among them, this many handshakes must be stuck. Fewer may be a scan.
const STUCK_MIN: usize = 5;

/// The floating address of a connection, and its client.
type Connection = (IpAddr, SocketAddr);

/// A sample of the connections from other networks to this host's floating addresses.
#[derive(Clone, Debug, Default)]
pub(super) struct Handshakes {
    pub(super) completed: BTreeSet<Connection>,
    stuck: BTreeSet<Connection>,
    /// Those of `completed` that the previous sample lacked.
    new: BTreeSet<Connection>,
    /// Those of `completed` whose client does not acknowledge the data.
    stalled: BTreeSet<Connection>,
}

impl Handshakes {
    /// Samples the connections to `vips` from outside the `own` networks. This blocks briefly.
    pub(super) fn sample(vips: &BTreeSet<IpAddr>, own: &[Prefix]) -> Self {
        if vips.is_empty() {
            return Self::default();
        }
        let select = |sockets: Vec<TcpSocket>| {
            let all = sockets
                .iter()
                .map(|it| (it.address.ip().to_canonical(), it.peer));
            let is_remote = |client: &SocketAddr| !own.iter().any(|it| it.contains(client.ip()));
            BTreeSet::from_iter(all.filter(|(vip, client)| vips.contains(vip) && is_remote(client)))
        };
        let completed = tcp_sockets::accepted().unwrap_or_default();
        let mut stuck = tcp_sockets::half_open().unwrap_or_default();
        // An incomplete list may lack the connections that show that the address works.
        stuck.retain(|it| {
            it.retransmissions >= RETRANSMISSIONS_MIN && completed.len() < SOCKETS_MAX
        });
        let mut stalled = completed.clone();
        stalled.retain(|it| it.retransmissions >= STALL_RETRANSMISSIONS);
        Self {
            completed: select(completed),
            stuck: select(stuck),
            new: BTreeSet::new(),
            stalled: select(stalled),
        }
    }

    /// Makes this sample the successor of `before`.
    pub(super) fn following(mut self, before: &Self) -> Self {
        self.new = &self.completed - &before.completed;
        self
    }

    /// Returns an address at which handshakes have got stuck since the sample `before`, and none
    /// has completed, with one of their clients. `is_known` is true for earlier clients.
    pub(super) fn find_failing(
        &self,
        before: &Self,
        is_known: impl Fn(IpAddr) -> bool,
    ) -> Option<(IpAddr, IpAddr)> {
        let working = BTreeSet::from_iter(self.new.iter().map(|(vip, _)| *vip));
        let stuck = self.stuck.difference(&before.stuck);
        let stuck = Vec::from_iter(stuck.filter(|(vip, _)| !working.contains(vip)));
        stuck.chunk_by(|a, b| a.0 == b.0).find_map(|all| {
            let known = all.iter().find(|(_, client)| is_known(client.ip()));
            let (vip, client) = known.or(all.get(STUCK_MIN - 1))?;
            Some((*vip, client.ip()))
        })
    }

    /// Returns an address at which all connections that were new in the sample `before` have
    /// stalled, with one of their clients. That client has connected again, so it is not offline.
    pub(super) fn find_stalled(&self, before: &Self) -> Option<(IpAddr, IpAddr)> {
        let ends = |(vip, client): &Connection| (*vip, client.ip());
        let online = BTreeSet::from_iter(self.new.iter().map(ends));
        let earlier = Vec::from_iter(before.new.iter().copied());
        let by_vip = earlier.chunk_by(|a, b| a.0 == b.0);
        let stalled = by_vip.filter(|all| all.iter().all(|it| self.stalled.contains(it)));
        stalled.flatten().map(ends).find(|it| online.contains(it))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each digit is a connection from that client, to one address.
    fn sample((completed, stuck): (&str, &str)) -> Handshakes {
        let connection = |host| ([10, 1, 0, 100].into(), ([10, 2, 0, host - b'0'], 9).into());
        Handshakes {
            completed: completed.bytes().map(connection).collect(),
            stuck: stuck.bytes().map(connection).collect(),
            ..Handshakes::default()
        }
    }

    #[test]
    fn new_stuck_handshakes_count_unless_another_has_completed() {
        for (what, before, now, is_failing) in [
            ("a known client", ("9", ""), ("9", "1"), true),
            ("many strangers", ("", ""), ("", "23456"), true),
            ("a scan", ("", ""), ("", "2345"), false),
            ("a flood beside clients", ("9", ""), ("89", "123456"), false),
            (
                "left over from an outage",
                ("", "123456"),
                ("", "123456"),
                false,
            ),
        ] {
            let is_known = |client| client == IpAddr::from([10, 2, 0, 1]);
            let before = sample(before);
            let found = sample(now)
                .following(&before)
                .find_failing(&before, is_known);
            assert_eq!(found.is_some(), is_failing, "{what}");
        }
    }

    #[test]
    fn stalled_connections_count_if_their_client_connects_again_and_no_other_works() {
        // Each pair is a client and its port.
        let connections = |all: &[(u8, u16)]| {
            let connection = |&(host, port): &(u8, u16)| {
                ([10, 1, 0, 100].into(), ([10, 2, 0, host], port).into())
            };
            BTreeSet::from_iter(all.iter().map(connection))
        };
        for (what, earlier, later, is_stalled) in [
            ("an MTU black hole", &[(1, 1)][..], &[(1, 2)][..], true),
            ("a client that went offline", &[(1, 1)], &[(2, 1)], false),
            ("one client of two", &[(1, 1), (2, 1)], &[(1, 2)], false),
            ("left over from an outage", &[], &[(1, 2)], false),
        ] {
            let sample = |new| Handshakes {
                new: connections(new),
                stalled: connections(&[(1, 1)]),
                ..Handshakes::default()
            };
            let found = sample(later).find_stalled(&sample(earlier));
            assert_eq!(found.is_some(), is_stalled, "{what}");
        }
    }
}
