//! Writes the `Service` lines, with the ports that IPVS gave each service.
//!
//! IPVS looks for a service of the packet's own port, then for an FTP service, and then for one of
//! port 0. ATM allows no overlap, so each of these kinds gets what the earlier ones leave.

use std::collections::{BTreeMap, BTreeSet};

use crate::comments::todo_comment;
use crate::hosts::VirtualHostKey;

pub(crate) const FTP_PORT: u16 = 21;

/// An inclusive range of ports.
type Range = (u16, u16);

/// The ports that a service asks for, in order of precedence.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Listen {
    One(u16),
    /// Port 21 with the data connections: port 20 and all unprivileged ports.
    Ftp,
    All,
    Mark(u32),
}

impl Listen {
    fn ranges(self) -> Vec<Range> {
        match self {
            Self::One(port) => vec![(port, port)],
            Self::Ftp => vec![(20, FTP_PORT), (1024, u16::MAX)],
            Self::All => vec![(1, u16::MAX)],
            Self::Mark(_) => Vec::new(),
        }
    }
}

/// A `Service` line whose ports are not settled.
pub(crate) struct ServiceLine {
    pub(crate) name: String,
    pub(crate) protocol: &'static str,
    pub(crate) listen: Listen,
    pub(crate) hosts: BTreeSet<VirtualHostKey>,
    /// The text after the ports, and any further lines of the service.
    pub(crate) rest: String,
}

/// Returns the lines of the `Services` block.
pub(crate) fn write_services(services: &[ServiceLine]) -> String {
    let mut claims: BTreeMap<_, BTreeSet<Listen>> = BTreeMap::new();
    for service in services {
        for host in &service.hosts {
            let key = (host, service.protocol);
            claims.entry(key).or_default().insert(service.listen);
        }
    }
    let mut text = String::new();
    for service in services {
        let protocol = service.protocol;
        let ports = match service.listen {
            Listen::One(port) => format!("{protocol}:{port}"),
            Listen::Mark(mark) => {
                text += &todo_comment(&format!(
                    "Write the protocol and ports that get mark {mark}, as in {protocol}:80,443. \
                     If it has TCP and UDP, write a Service for each. If they are sticky, give \
                     both sticky-group=mark-{mark}."
                ));
                format!("<{protocol}:ports>")
            }
            Listen::Ftp | Listen::All => {
                let earlier = service.hosts.iter().map(|host| {
                    let others = claims[&(host, protocol)].range(..service.listen);
                    BTreeSet::from_iter(others.flat_map(|other| other.ranges()))
                });
                let earlier = BTreeSet::from_iter(earlier);
                if earlier.len() > 1 {
                    text += &todo_comment(
                        "This service lacks the ports that other services have at any of its \
                         addresses. If clients need them elsewhere, add a Service there.",
                    );
                }
                let taken = earlier.into_iter().flatten().collect();
                format!("{protocol}:{}", write_rest(service.listen, &taken))
            }
        };
        text += &format!("  Service {} {ports} {}", service.name, service.rest);
    }
    text
}

/// Lists the ports of `listen` that are not `taken`.
fn write_rest(listen: Listen, taken: &BTreeSet<Range>) -> String {
    let mut parts = Vec::new();
    let mut add = |first: u32, last: u32| match last.checked_sub(first) {
        None => {}
        Some(0) => parts.push(first.to_string()),
        Some(_) => parts.push(format!("{first}-{last}")),
    };
    for (first, last) in listen.ranges() {
        let mut next = u32::from(first);
        for &(from, to) in taken.iter().filter(|(from, _)| *from <= last) {
            add(next, u32::from(from) - 1);
            next = next.max(u32::from(to) + 1);
        }
        add(next, last.into());
    }
    parts.join(",")
}
