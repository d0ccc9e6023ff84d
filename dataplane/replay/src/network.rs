//! Simulates the ATM's neighbours. Every host replies to ARP and to neighbour solicitations.

use std::collections::BTreeMap;
use std::net::IpAddr;

use dataplane_wire::MacAddr;
use dataplane_wire::arp::{Arp, Operation};
use dataplane_wire::ethernet::{self, Ethernet};
use dataplane_wire::ipv4;
use dataplane_wire::ipv6::{self, Ipv6};
use dataplane_wire::nd::{self, Neighbour};

/// The maximum number of learned MAC addresses. Further clients are assigned generated ones.
const HOSTS_MAX: usize = 1 << 20;

/// The MAC addresses of the simulated hosts.
#[derive(Clone, Debug, Default)]
pub(crate) struct SimulatedHosts {
    given: BTreeMap<IpAddr, MacAddr>,
}

impl SimulatedHosts {
    /// Creates the simulated hosts. A host that is not in `given` gets a generated MAC address; see
    /// [`mac`](Self::mac).
    pub(crate) const fn new(given: BTreeMap<IpAddr, MacAddr>) -> Self {
        Self { given }
    }

    /// Learns a client's MAC address from a captured IP packet, skipping servers and known hosts. A
    /// capture has no routing table, so this is how replies reach the client's router.
    pub(crate) fn learn_client(&mut self, frame: &[u8], is_server: impl Fn(IpAddr) -> bool) {
        let Some((link, packet)) = Ethernet::parse(frame) else {
            return;
        };
        let source = match link.ethertype {
            ethernet::IPV4 => ipv4::source(packet).map(IpAddr::V4),
            ethernet::IPV6 => ipv6::source(packet).map(IpAddr::V6),
            _ => None,
        };
        if let Some(client) = source.filter(|source| !is_server(*source))
            && self.given.len() < HOSTS_MAX
        {
            self.given.entry(client).or_insert(link.source);
        }
    }

    /// Returns a host's MAC address. The default is 02:00 followed by the last four bytes of the
    /// host's IP address.
    pub(crate) fn mac(&self, host: IpAddr) -> MacAddr {
        if let Some(mac) = self.given.get(&host) {
            return *mac;
        }
        let [a, b, c, d] = match host {
            IpAddr::V4(v4) => v4.octets(),
            IpAddr::V6(v6) => {
                let [.., a, b, c, d] = v6.octets();
                [a, b, c, d]
            }
        };
        MacAddr([2, 0, a, b, c, d])
    }

    /// Returns the reply to an address resolution request. Returns `None` for any other frame,
    /// including announcements and duplicate address detection.
    pub(crate) fn reply(&self, frame: &[u8]) -> Option<Vec<u8>> {
        let (header, packet) = Ethernet::parse(frame)?;
        match header.ethertype {
            ethernet::ARP => self.arp(packet, header.source),
            ethernet::IPV6 => self.advertisement(packet, header.source),
            _ => None,
        }
    }

    /// Returns whether the frame asks for a host's MAC address.
    pub(crate) fn is_request(frame: &[u8]) -> bool {
        Self::default().reply(frame).is_some()
    }

    fn arp(&self, packet: &[u8], asker: MacAddr) -> Option<Vec<u8>> {
        let request = Arp::parse(packet).ok()?;
        let reply = Arp {
            operation: Operation::Reply,
            sender_mac: self.mac(request.target.into()),
            sender: request.target,
            target_mac: request.sender_mac,
            target: request.sender,
        };
        let asks = request.operation == Operation::Request && request.sender != request.target;
        asks.then(|| reply.frame(asker).to_vec())
    }

    fn advertisement(&self, packet: &[u8], asker: MacAddr) -> Option<Vec<u8>> {
        let packet = Ipv6::parse(packet)
            .ok()
            .filter(|_| nd::is_message(packet))?;
        let Neighbour {
            kind,
            source,
            target,
            ..
        } = Neighbour::parse(&packet).ok()?;
        let reply = nd::advertisement(
            self.mac(target.into()),
            target,
            false,
            Some((asker, source)),
        );
        (kind == nd::Kind::Solicitation && !source.is_unspecified()).then(|| reply.to_vec())
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use super::*;

    const ASKER: MacAddr = MacAddr([2, 0, 10, 0, 0, 1]);

    fn network() -> SimulatedHosts {
        let given = (
            "10.0.0.12".parse().unwrap(),
            MacAddr([0x52, 0x54, 0, 0, 0, 0x12]),
        );
        SimulatedHosts::new(BTreeMap::from([given]))
    }

    fn request(sender: [u8; 4], target: [u8; 4]) -> Vec<u8> {
        let request = Arp {
            operation: Operation::Request,
            sender_mac: ASKER,
            sender: sender.into(),
            target_mac: MacAddr::ZERO,
            target: target.into(),
        };
        request.frame(MacAddr::BROADCAST).to_vec()
    }

    #[test]
    fn a_host_has_the_address_given_or_that_of_the_rule() {
        for (host, mac) in [
            ("10.0.0.11", [2, 0, 10, 0, 0, 11]),
            ("10.0.0.12", [0x52, 0x54, 0, 0, 0, 0x12]),
            ("2001:db8::1234:5678", [2, 0, 0x12, 0x34, 0x56, 0x78]),
        ] {
            assert_eq!(network().mac(host.parse().unwrap()), MacAddr(mac), "{host}");
        }
    }

    #[test]
    fn an_arp_request_gets_a_reply_from_its_target() {
        let reply = network()
            .reply(&request([10, 0, 0, 1], [10, 0, 0, 12]))
            .unwrap();
        let expected = [
            &[2, 0, 10, 0, 0, 1, 0x52, 0x54, 0, 0, 0, 0x12, 8, 6][..],
            &[
                0, 1, 8, 0, 6, 4, 0, 2, 0x52, 0x54, 0, 0, 0, 0x12, 10, 0, 0, 12,
            ],
            &[2, 0, 10, 0, 0, 1, 10, 0, 0, 1],
        ];
        assert_eq!(reply, expected.concat());
    }

    #[test]
    fn an_announcement_gets_no_reply() {
        assert_eq!(
            network().reply(&request([10, 0, 0, 100], [10, 0, 0, 100])),
            None
        );
        let good = request([10, 0, 0, 1], [10, 0, 0, 12]);
        for cut in 1..=good.len() {
            assert_eq!(network().reply(&good[..good.len() - cut]), None);
        }
    }

    #[test]
    fn a_solicitation_is_answered_with_a_right_checksum() {
        let asking: Ipv6Addr = "fe80::1".parse().unwrap();
        let target: Ipv6Addr = "2001:db8::b".parse().unwrap();
        let request = nd::solicitation(ASKER, asking, target, None);
        let reply = network().reply(&request).unwrap();
        assert_eq!(
            reply[..14],
            [&ASKER.0[..], &[2, 0, 0, 0, 0, 0x0b], &[0x86, 0xdd]].concat()
        );
        assert_eq!(reply[18..22], [0, 32, 58, 255]);
        assert_eq!(reply[22..54], [target.octets(), asking.octets()].concat());
        assert_eq!(reply[54..56], [136, 0]);
        assert_eq!(reply[58..62], [0x60, 0, 0, 0]);
        assert_eq!(
            reply[62..],
            [&target.octets()[..], &[2, 1, 2, 0, 0, 0, 0, 0x0b]].concat()
        );
        // Parsing verifies the checksum.
        Neighbour::parse(&Ipv6::parse(&reply[14..]).unwrap()).unwrap();
        let duplicate = nd::solicitation(ASKER, Ipv6Addr::UNSPECIFIED, target, None);
        assert_eq!(network().reply(&duplicate), None);
    }
}
