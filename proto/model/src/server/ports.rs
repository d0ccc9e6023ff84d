//! The ports on a server that tunnel packets may reach.

use std::ops::RangeInclusive;

use conf::{Ports, Protocol};
use serde::{Deserialize, Serialize};

/// A set of TCP ports and a set of UDP ports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServicePorts {
    #[serde(with = "ranges")]
    pub tcp: Ports,
    #[serde(with = "ranges")]
    pub udp: Ports,
}

impl ServicePorts {
    pub fn add(&mut self, protocol: Protocol, ports: &Ports) {
        let known = match protocol {
            Protocol::Tcp => &mut self.tcp,
            Protocol::Udp => &mut self.udp,
        };
        known.add(ports);
    }

    /// Returns the number of ports in both sets.
    pub(super) fn count(&self) -> usize {
        let ranges = self.tcp.ranges().chain(self.udp.ranges());
        ranges.map(RangeInclusive::count).sum()
    }
}

/// The JSON form of a set of ports: the first and the last port of each range.
mod ranges {
    use conf::Ports;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(ports: &Ports, to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(ports.ranges().map(|range| range.into_inner()))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Ports, D::Error> {
        let ranges = Vec::<(u16, u16)>::deserialize(from)?.into_iter();
        Ok(ranges.map(|(first, last)| first..=last).collect())
    }
}
