//! UDP headers (RFC 768).

use crate::Malformed;
use crate::word;

/// The size of the header: ports, length and checksum.
pub const HEADER_LEN: usize = 8;
/// The offset of the length field in the header.
pub const LENGTH_AT: usize = 4;
/// The offset of the checksum in the header.
pub const CHECKSUM_AT: usize = 6;

/// The ports of a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Udp {
    pub source_port: u16,
    pub destination_port: u16,
}

impl Udp {
    /// Parses the header. If `whole` is set, the length field is validated too, so pass `false` for
    /// a first fragment. Fails if the header is truncated or the length is invalid.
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
