//! The ICMP echo requests (RFC 792) with which an ATM tests its link to another one.

use std::net::Ipv4Addr;

use crate::MacAddr;
use crate::checksum::Sum;
use crate::ethernet::{self, Ethernet};
use crate::icmp::{self, ECHO_REPLY, ECHO_REQUEST};
use crate::ipv4::{self, Ipv4, Ipv4Header};

/// The data of each request. It tells the replies from those to other programs of this host.
const DATA: &[u8] = b"atm link";

/// The length of the IP packet: both headers and [`DATA`].
const PACKET_LEN: u16 = 36;

/// Builds the frame of a request, from the MAC and IP addresses of both hosts.
pub fn request(from: (MacAddr, Ipv4Addr), to: (MacAddr, Ipv4Addr)) -> Vec<u8> {
    let link = Ethernet {
        destination: to.0,
        source: from.0,
        ethertype: ethernet::IPV4,
    };
    let ip = Ipv4Header {
        tos: 0,
        total_len: PACKET_LEN,
        identification: 0,
        dont_fragment: true,
        ttl: 64,
        protocol: ipv4::ICMP,
        source: from.1,
        destination: to.1,
    };
    let mut header = [ECHO_REQUEST, 0, 0, 0, 0, 0, 0, 0];
    let checksum = Sum::default().bytes(&header).bytes(DATA).finish();
    header[2..4].copy_from_slice(&checksum.to_be_bytes());
    [&link.bytes()[..], &ip.bytes(), &header, DATA].concat()
}

/// Returns the source of an unvalidated IP packet, if it is the reply to a [`request`].
#[inline]
pub fn reply_source(packet: &[u8]) -> Option<Ipv4Addr> {
    // Most of the host's packets are not worth parsing. Byte 9 is the protocol.
    if packet.get(9) != Some(&ipv4::ICMP) {
        return None;
    }
    let packet = Ipv4::parse(packet).ok()?;
    let (header, data) = packet.payload().split_at_checked(icmp::HEADER_LEN)?;
    (header[0] == ECHO_REPLY && data == DATA).then(|| packet.source())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_reply_with_the_data_of_a_request_counts() {
        let [from, to] = [1, 2].map(|it| (MacAddr([2; 6]), Ipv4Addr::new(10, 0, 0, it)));
        let mut packet = request(from, to).split_off(ethernet::HEADER_LEN);
        assert_eq!(Sum::default().bytes(&packet[20..]).finish(), 0);
        assert_eq!(reply_source(&packet), None);
        packet[20] = ECHO_REPLY;
        assert_eq!(reply_source(&packet), Some(from.1));
        assert!((0..packet.len()).all(|len| reply_source(&packet[..len]).is_none()));
        packet[28] ^= 1;
        assert_eq!(reply_source(&packet), None);
    }
}
