//! Fragments an IPv4 packet that exceeds the MTU and has DF clear (RFC 791 §2.3, §3.2).

use std::ops::Deref;

use dataplane_wire::ip::Ip;
use dataplane_wire::ipv4::{self, Ipv4};

use super::{Egress, FrameHead, HEAD_MAX};
use crate::Sink;
use crate::gate::TxPermit;

/// Fragment offsets are in units of 8 bytes.
const UNIT: usize = 8;
/// The two single-byte options: end of option list, and no operation (RFC 791 §3.1).
const END: u8 = 0;
const NO_OPERATION: u8 = 1;
/// The "copied" flag in an IPv4 option type. Such options are repeated in every fragment.
const COPIED: u8 = 0x80;

/// Returns the payload size of all fragments but the last, or `None` if not even 8 bytes fit.
pub(super) fn piece<B: Deref<Target = [u8]>>(packet: &Ipv4<B>, mtu: usize) -> Option<usize> {
    let room = mtu.checked_sub(packet.header().len())? / UNIT * UNIT;
    (room > 0).then_some(room)
}

/// Sends `packet` in fragments. `whole` is the same packet as an [`Ip`].
pub(super) fn send<B: Deref<Target = [u8]>, S: Sink>(
    whole: &Ip<B>,
    packet: &Ipv4<B>,
    egress: &Egress,
    identification: &mut u32,
    permit: &mut TxPermit<'_, S>,
) {
    let Some(piece) = piece(packet, usize::from(egress.mtu)) else {
        return;
    };
    let later = later_header(packet.header());
    let last = packet.payload().len().div_ceil(piece).saturating_sub(1);
    for (at, body) in packet.payload().chunks(piece).enumerate() {
        let header = if at == 0 {
            packet.header()
        } else {
            later.bytes()
        };
        let inner_len = header.len() + body.len();
        let mut head = FrameHead::<HEAD_MAX>::EMPTY;
        head.begin(egress, whole, inner_len, false, identification);
        // If the packet is itself a fragment, its last piece inherits the More Fragments flag.
        let more = if at == last {
            packet.more_fragments()
        } else {
            ipv4::MORE_FRAGMENTS
        };
        let offset = usize::from(packet.fragment_offset()) + at * piece;
        let offset = u16::try_from(offset / UNIT).unwrap_or(u16::MAX);
        let len = u16::try_from(header.len() + body.len()).unwrap_or(u16::MAX);
        let ip = head.push(header);
        ip[2..4].copy_from_slice(&len.to_be_bytes());
        ip[6..8].copy_from_slice(&(more | offset).to_be_bytes());
        ipv4::seal(ip);
        egress.emit(head.bytes(), body, identification, permit);
    }
}

/// The IP header for fragments after the first. It includes only options with the "copied" flag.
struct LaterHeader {
    bytes: [u8; ipv4::MAX_HEADER_LEN],
    len: usize,
}

impl LaterHeader {
    fn bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

fn later_header(header: &[u8]) -> LaterHeader {
    let mut later = LaterHeader {
        bytes: [0; ipv4::MAX_HEADER_LEN],
        len: ipv4::MIN_HEADER_LEN,
    };
    let (fixed, mut options) = header.split_at(ipv4::MIN_HEADER_LEN);
    later.bytes[..ipv4::MIN_HEADER_LEN].copy_from_slice(fixed);
    while let [kind, rest @ ..] = options {
        let len = match (*kind, rest) {
            (END, _) => break,
            (NO_OPERATION, _) => 1,
            (_, [len, ..]) if (2..=options.len()).contains(&usize::from(*len)) => usize::from(*len),
            // Stop at an option that runs past the header.
            _ => break,
        };
        let (option, after) = options.split_at(len);
        if kind & COPIED != 0 {
            later.bytes[later.len..later.len + len].copy_from_slice(option);
            later.len += len;
        }
        options = after;
    }
    // Pad to whole words with zeros, which mean "end of option list".
    later.len = later.len.next_multiple_of(4);
    later.bytes[0] = 0x40 | u8::try_from(later.len / 4).unwrap_or(5);
    later
}
