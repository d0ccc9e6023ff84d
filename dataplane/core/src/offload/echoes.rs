//! Follows the notes that the kernel sends to the voters, until their echoes are back (ADR-0066).
//!
//! Invariant: either the kernel sends such a first packet, or the forwarder does. Whoever clears
//! its ticket has it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use dataplane_maps::{Egress, Maps, Noting, VOTERS_MAX, Voter};
use model::Instant;
use model::connections::Binding;
use model::notes::Stamp;

use super::reports::{Reported, binding};
use crate::flow::Flow;
use crate::routing::Routing;

/// A first packet whose echo takes longer goes to the Peer port.
const ECHO_MAX: Duration = Duration::from_millis(5);
/// After that the kernel pauses, twice as long each time until an echo comes.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// A member whose kernel keeps notes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EchoVoter {
    /// Its addresses. The first IPv4 address that this ATM can reach is used.
    pub addresses: Vec<IpAddr>,
    pub key: [u64; 2],
}

#[derive(Debug, Default)]
pub(crate) struct Echoes {
    /// The members that are a majority together with this ATM, if there are such.
    pub(crate) voters: Option<Vec<EchoVoter>>,
    /// The voters and the stamp that the kernel has.
    pub(crate) written: Option<(Vec<Voter>, Stamp)>,
    pub(crate) waiting: BTreeMap<Flow, Waiting>,
    /// The first packets that the forwarder must send.
    pub(crate) missed: Vec<Noting>,
    pause: Duration,
    paused_until: Instant,
}

/// A first packet that the kernel has noted.
#[derive(Debug)]
pub(crate) struct Waiting {
    pub(crate) report: Reported,
    pub(crate) noting: Noting,
    /// The oldest stamp that its note may have.
    pub(crate) stamp: Stamp,
    pub(crate) since: Instant,
}

impl Waiting {
    pub(crate) fn binding(&self) -> Binding {
        binding(self.report.server, self.noting.source_port)
    }

    pub(crate) fn is_overdue(&self, now: Instant) -> bool {
        now >= self.since + ECHO_MAX
    }
}

impl Echoes {
    /// Returns the ways to the voters, or `None` if one is unknown.
    pub(crate) fn routes(&self, routing: &Routing) -> Option<Vec<Voter>> {
        let voters = self.voters.as_ref().filter(|it| it.len() <= VOTERS_MAX)?;
        let reach = |it: &EchoVoter| {
            it.addresses
                .iter()
                .find_map(|to| route(routing, *to, it.key))
        };
        voters.iter().map(reach).collect()
    }

    /// Lets the kernel write notes if it has its voters, unless it pauses.
    pub(crate) fn switch(&self, is_on: bool, maps: &impl Maps, now: Instant) {
        let written = self
            .written
            .as_ref()
            .filter(|_| is_on && now >= self.paused_until);
        maps.set_noting(written.map(|it| it.0.len()));
    }

    /// Learns whether the voters' echoes come back.
    pub(crate) fn observe(&mut self, has_come: bool, now: Instant) {
        if has_come {
            self.pause = Duration::ZERO;
        } else if now >= self.paused_until {
            self.pause = (self.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
            self.paused_until = now + self.pause;
        }
    }

    /// Returns the oldest stamp with which the kernel may have written a note that has no entry.
    pub(crate) fn unread_from(&self) -> Option<Stamp> {
        let stamps = self.waiting.values().map(|it| it.stamp);
        stamps.chain(self.written.as_ref().map(|it| it.1)).min()
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.waiting.values().map(|it| it.since + ECHO_MAX).min()
    }
}

fn route(routing: &Routing, to: IpAddr, key: [u64; 2]) -> Option<Voter> {
    let (IpAddr::V4(voter), Some(hop)) = (to, routing.table.next_hop.lookup(to)) else {
        return None;
    };
    let nic = routing.ifaces.get(hop.iface);
    let on_link = nic.atms.resolved_ipv4().find(|it| it.1 == voter);
    let mac = on_link
        .map(|it| it.0)
        .or(nic.neighbours.known_mac(hop.address))?;
    Some(Voter {
        key,
        addresses: [nic.interface.address?, voter].map(|it| it.octets()),
        egress: Egress {
            link: [mac.0, nic.interface.mac.0],
            iface: hop.iface.0,
            ..Egress::default()
        },
    })
}
