//! TCP headers (RFC 9293 §3.1).

use crate::Malformed;
use crate::word;

/// The size of a header without options.
pub const MIN_HEADER_LEN: usize = 20;
/// The maximum header size in bytes, including options.
pub const MAX_HEADER_LEN: usize = 60;
/// The offset of the sequence number in the header.
pub const SEQUENCE_AT: usize = 4;
/// The offset of the flags in the header.
pub const FLAGS_AT: usize = 13;
/// The offset of the checksum in the header.
pub const CHECKSUM_AT: usize = 16;

pub const FIN: u8 = 0x01;
pub const SYN: u8 = 0x02;
pub const RST: u8 = 0x04;
pub const PSH: u8 = 0x08;
pub const ACK: u8 = 0x10;
/// Congestion Window Reduced (RFC 3168 §6.1.2).
pub const CWR: u8 = 0x80;

/// The fields of a TCP header that forwarding needs.
#[derive(Clone, Copy, Debug)]
pub struct Tcp {
    pub source_port: u16,
    pub destination_port: u16,
    pub sequence: u32,
    /// The acknowledgement number, which is valid only if the ACK flag is set.
    pub acknowledgement: u32,
    pub flags: u8,
    /// The header's size in bytes, at least 20 and at most the segment's length.
    pub header_len: usize,
}

impl Tcp {
    /// Parses the header at the start of `segment`. Fails if the header does not fit into it.
    #[inline]
    pub fn parse(segment: &[u8]) -> Result<Self, Malformed> {
        let header = segment
            .first_chunk::<MIN_HEADER_LEN>()
            .ok_or(Malformed::Truncated)?;
        let header_len = usize::from(header[12] >> 4) * 4;
        if header_len < MIN_HEADER_LEN || header_len > segment.len() {
            return Err(Malformed::HeaderLength);
        }
        Ok(Self {
            source_port: word(header, 0),
            destination_port: word(header, 2),
            sequence: u32::from_be_bytes([header[4], header[5], header[6], header[7]]),
            acknowledgement: u32::from_be_bytes([header[8], header[9], header[10], header[11]]),
            flags: header[FLAGS_AT],
            header_len,
        })
    }

    /// Returns whether this is a SYN without ACK, RST or FIN, which opens a connection (RFC 9293
    /// §3.5).
    #[inline]
    pub fn opens(&self) -> bool {
        self.flags & (SYN | ACK | RST | FIN) == SYN
    }
    /// Returns whether this is a SYN-ACK without RST or FIN.
    #[inline]
    pub fn accepts(&self) -> bool {
        self.flags & (SYN | ACK | RST | FIN) == SYN | ACK
    }
}
