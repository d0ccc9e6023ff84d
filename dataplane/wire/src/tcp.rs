//! TCP headers (RFC 9293 §3.1).

use crate::Malformed;
use crate::word;

/// A header without options.
pub const MIN_HEADER_LEN: usize = 20;
/// The most that the data offset field can say.
pub const MAX_HEADER_LEN: usize = 60;
/// Where the sequence number is.
pub const SEQUENCE_AT: usize = 4;
/// Where the flags are.
pub const FLAGS_AT: usize = 13;
/// Where the checksum is.
pub const CHECKSUM_AT: usize = 16;

pub const FIN: u8 = 0x01;
pub const SYN: u8 = 0x02;
pub const RST: u8 = 0x04;
pub const PSH: u8 = 0x08;
pub const ACK: u8 = 0x10;
/// Congestion Window Reduced (RFC 3168 §6.1.2).
pub const CWR: u8 = 0x80;

/// What the packet path needs of a header whose length was proved to lie inside its packet.
#[derive(Clone, Copy, Debug)]
pub struct Tcp {
    pub source_port: u16,
    pub destination_port: u16,
    pub sequence: u32,
    pub flags: u8,
    /// `20 <= header_len <= segment length`.
    pub header_len: usize,
}

impl Tcp {
    /// Reads the header of a whole segment.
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
            flags: header[FLAGS_AT],
            header_len,
        })
    }

    /// The first packet of a connection: SYN, and nothing that contradicts it (RFC 9293 §3.5).
    #[inline]
    pub fn opens(&self) -> bool {
        self.flags & (SYN | ACK | RST | FIN) == SYN
    }
    /// The answer to such a packet.
    #[inline]
    pub fn accepts(&self) -> bool {
        self.flags & (SYN | ACK | RST | FIN) == SYN | ACK
    }
}
