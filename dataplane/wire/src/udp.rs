//! UDP headers (RFC 768).

use crate::Malformed;
use crate::word;

/// Ports, length and checksum.
pub const HEADER_LEN: usize = 8;
/// Where the length is.
pub const LENGTH_AT: usize = 4;
/// Where the checksum is.
pub const CHECKSUM_AT: usize = 6;

/// The ports of a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Udp {
    pub source_port: u16,
    pub destination_port: u16,
}

impl Udp {
    /// Reads the header. `whole`: the datagram is not cut into fragments, so the length field must fit in it.
    #[inline]
    pub fn parse(datagram: &[u8], whole: bool) -> Result<Self, Malformed> {
        let header = datagram
            .first_chunk::<HEADER_LEN>()
            .ok_or(Malformed::Truncated)?;
        let length = usize::from(word(header, LENGTH_AT));
        if whole && !(HEADER_LEN..=datagram.len()).contains(&length) {
            return Err(Malformed::TotalLength);
        }
        Ok(Self {
            source_port: word(header, 0),
            destination_port: word(header, 2),
        })
    }
}
