//! Fragments a tunnel packet that exceeds the path MTU when the client cannot use smaller packets
//! (RFC 791 §3.2, RFC 8200 §4.5). The server's kernel reassembles it before decapsulating.

use dataplane_wire::{ethernet, ipv4, ipv6};

use super::{FrameHead, HEAD_MAX, Tunnel};
use crate::gate::TxPermit;
use crate::{IfaceId, Sink};

/// The longest headers of a fragment: those of the whole packet plus an IPv6 fragment header.
const FRAGMENT_HEAD_MAX: usize = HEAD_MAX + ipv6::FRAGMENT_LEN;
/// Fragment offsets are in units of 8 bytes.
const UNIT: usize = 8;

/// Sends the frame `head` + `body` in fragments of at most `mtu` bytes. `head` must contain the
/// Ethernet and outer headers.
///
/// Nothing is sent if the headers do not fit into `mtu`. Real paths carry at least 1280 bytes in
/// IPv6, and 68 in IPv4 (RFC 791 §3.2).
pub(super) fn send<S: Sink>(
    iface: IfaceId,
    (head, body): (&[u8], &[u8]),
    tunnel: Tunnel,
    mtu: u16,
    identification: &mut u32,
    permit: &mut TxPermit<'_, S>,
) {
    let overhead = usize::from(tunnel.overhead());
    let own = match tunnel {
        Tunnel::V4 { .. } => overhead,
        Tunnel::V6 { .. } => overhead + ipv6::FRAGMENT_LEN,
    };
    let room = usize::from(mtu).saturating_sub(own) / UNIT * UNIT;
    let Some((headers, load)) = head.split_at_checked(ethernet::HEADER_LEN + overhead) else {
        return;
    };
    if room < load.len() {
        return;
    }
    *identification = identification.wrapping_add(1);
    let len = load.len() + body.len();
    for offset in (0..len).step_by(room) {
        let end = len.min(offset + room);
        let mut head = FrameHead::<FRAGMENT_HEAD_MAX>::EMPTY;
        let outer = &mut head.push(headers)[ethernet::HEADER_LEN..];
        let (place, more) = (word(offset), end < len);
        match tunnel {
            Tunnel::V4 { .. } => {
                let more = if more { ipv4::MORE_FRAGMENTS } else { 0 };
                let total_len = word(overhead + end - offset);
                outer[2..4].copy_from_slice(&total_len.to_be_bytes());
                outer[6..8].copy_from_slice(&(more | place >> 3).to_be_bytes());
                ipv4::seal(outer);
            }
            Tunnel::V6 { .. } => {
                let payload_len = word(ipv6::FRAGMENT_LEN + end - offset);
                outer[4..6].copy_from_slice(&payload_len.to_be_bytes());
                let next_header = std::mem::replace(&mut outer[6], ipv6::FRAGMENT);
                let fragment = ipv6::fragment_header(next_header, place, more, *identification);
                head.push(&fragment);
            }
        }
        // The first fragment carries the inner headers that are in `head`.
        let (first, from) = match offset.checked_sub(load.len()) {
            None => (load, 0),
            Some(from) => (&[][..], from),
        };
        head.push(first);
        permit.transmit(iface, head.bytes(), &body[from..end - load.len()]);
    }
}

/// Converts a length within an IP packet to `u16`. Such a length always fits.
fn word(len: usize) -> u16 {
    u16::try_from(len).unwrap_or(u16::MAX)
}
