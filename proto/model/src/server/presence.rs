//! Tracks whether the server agent (`atmd` on a server) is connected to this ATM.
//!
//! A health check may probe a server's own address, while clients use a VIP. If the agent
//! decapsulates in user space and then dies, the server passes such checks but serves no client.
//! Agents therefore report whether the server depends on them. If a server has no agent, or its
//! kernel decapsulates, only the health checks determine whether it is up.
//!
//! Invariant: a server is never reported as gone while its agent is connected, or if its agent
//! never connected.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use crate::Instant;

/// How long an agent may be disconnected, for example to restart, before its server is considered
/// down. This exceeds the worst-case time to reconnect: one unanswered attempt (5 s) plus the
/// longest backoff (6.25 s).
pub const AWAY_MAX: Duration = Duration::from_secs(12);

/// The connection state of the server agents, keyed by server address.
#[derive(Clone, Debug, Default)]
pub struct Presence {
    hosts: BTreeMap<IpAddr, AgentState>,
}

#[derive(Clone, Copy, Debug, Default)]
struct AgentState {
    /// Number of open connections. An agent may reconnect before its old connection is seen to
    /// close.
    connections: usize,
    /// Whether the server depends on its agent to serve clients.
    needs_agent: bool,
    /// Time at which the agent's last connection closed, or `None` while it is connected.
    away_since: Option<Instant>,
}

impl Presence {
    /// Records that the agent of the server at `address` has connected.
    pub fn connected(&mut self, address: IpAddr) {
        let host = self.hosts.entry(address).or_default();
        host.connections += 1;
        host.away_since = None;
    }

    /// Records a status report from a connected agent. `needs_agent` is true if the server cannot
    /// serve clients without it.
    pub fn reported(&mut self, address: IpAddr, needs_agent: bool) {
        // The entry may be missing if a configuration version briefly omitted this server.
        let host = self.hosts.entry(address).or_default();
        host.needs_agent = needs_agent;
        host.away_since = None;
    }

    /// Records that an open connection no longer belongs to `address`, because the host has moved
    /// or is no longer a server.
    pub fn moved(&mut self, address: IpAddr) {
        if let Some(host) = self.hosts.get_mut(&address) {
            host.connections = host.connections.saturating_sub(1);
            if host.connections == 0 {
                self.hosts.remove(&address);
            }
        }
    }

    /// Records that one of the agent's connections has closed.
    pub fn disconnected(&mut self, address: IpAddr, now: Instant) {
        if let Some(host) = self.hosts.get_mut(&address) {
            host.connections = host.connections.saturating_sub(1);
            if host.connections == 0 {
                host.away_since = Some(now);
            }
        }
    }

    /// Returns true if the agent of the server at `address` is connected.
    #[must_use]
    pub fn is_connected(&self, address: IpAddr) -> bool {
        let host = self.hosts.get(&address);
        host.is_some_and(|host| host.connections > 0)
    }

    /// Forgets all servers whose addresses are not in `known`.
    pub fn retain(&mut self, known: &BTreeSet<IpAddr>) {
        self.hosts.retain(|address, _| known.contains(address));
    }

    /// Returns the servers that depend on an agent that has been disconnected for longer than
    /// [`AWAY_MAX`].
    #[must_use]
    pub fn gone(&self, now: Instant) -> BTreeSet<IpAddr> {
        let hosts = self.hosts.iter();
        let gone = hosts.filter(|(_, host)| {
            host.needs_agent && host.away_since.is_some_and(|since| now > since + AWAY_MAX)
        });
        gone.map(|(address, _)| *address).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::BOOT + Duration::from_secs(seconds)
    }

    /// Replays one event per second, and returns whether the host is gone `after` seconds after the
    /// last one.
    ///
    /// The events are `+` (agent connects), `u` (reports user-space decapsulation), `k` (reports
    /// kernel decapsulation), `x` (disconnects), `m` (host moves), `f` (all hosts are forgotten)
    /// and `.` (nothing).
    fn is_gone(events: &str, after: u64) -> bool {
        let host = "10.1.0.1".parse().unwrap();
        let mut presence = Presence::default();
        for (second, event) in (0..).zip(events.chars()) {
            match event {
                '+' => presence.connected(host),
                'u' => presence.reported(host, true),
                'k' => presence.reported(host, false),
                'x' => presence.disconnected(host, at(second)),
                'm' => presence.moved(host),
                'f' => presence.retain(&BTreeSet::new()),
                _ => {}
            }
        }
        let end = u64::try_from(events.len()).unwrap() - 1;
        presence.gone(at(end + after)).contains(&host)
    }

    #[test]
    fn a_host_is_gone_when_the_daemon_that_it_needs_is_away_for_long() {
        let long = AWAY_MAX.as_secs() + 1;
        for (what, events, after, expected) in [
            ("killed", "+ux", long, true),
            ("not for long yet", "+ux", long - 1, false),
            ("the kernel decapsulates on", "+kx", long, false),
            ("the kernel decapsulates after all", "+ukx", long, false),
            ("started anew in time", "+ux+u", long, false),
            ("started anew too late", "+ux..............+u", 1, false),
            ("started anew and killed again", "+ux+ux", long, true),
            ("the kernel decapsulates since then", "+ux+kx", long, false),
            ("it said nothing this time", "+ux+x", long, true),
            ("the next came before the first broke", "+u+ux", long, false),
            ("and broke, too", "+u+uxx", long, true),
            ("still there", "+u", 1000, false),
            ("never heard", ".", 1000, false),
            ("moved away", "+um", long, false),
            ("moved away, and the connection broke", "+umx", long, false),
            ("one of two moved away", "+u+umx", long, true),
            ("forgotten, and it went on", "+ufu", long, false),
            ("forgotten, heard again and killed", "+ufux", long, true),
            ("away and forgotten", "+uxf", long, false),
            (
                "forgotten, and the next came before the first broke",
                "+uf+uxu",
                long,
                false,
            ),
        ] {
            assert_eq!(is_gone(events, after), expected, "{what}");
        }
    }

    #[test]
    fn what_left_the_configuration_is_forgotten() {
        let host = "10.1.0.1".parse().unwrap();
        let mut presence = Presence::default();
        presence.connected(host);
        presence.reported(host, true);
        presence.retain(&BTreeSet::new());
        presence.disconnected(host, at(0));
        assert_eq!(presence.gone(at(100)), BTreeSet::new());
    }
}
