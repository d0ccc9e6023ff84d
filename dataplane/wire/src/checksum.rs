//! The Internet checksum (RFC 1071) and its incremental update (RFC 1624).

/// A one's complement sum under construction.
///
/// Kept unfolded: 2^16 = 1 (mod 2^16 - 1), so wider words may be added first and folded at the end (RFC 1071 §2 (C)).
/// 64 bits hold 2^32 words of 32 bits, far more than a packet has.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sum(u64);

impl Sum {
    /// Adds bytes that begin at an even offset. An odd last byte is padded with zero (RFC 1071 §4.1), so only the
    /// last piece of a packet may have an odd length.
    #[inline]
    pub fn bytes(self, bytes: &[u8]) -> Self {
        let (words, rest) = bytes.as_chunks::<4>();
        let mut sum = self.0;
        for word in words {
            sum += u64::from(u32::from_be_bytes(*word));
        }
        sum += match *rest {
            [] => 0,
            [a] => u64::from(u16::from_be_bytes([a, 0])),
            [a, b] => u64::from(u16::from_be_bytes([a, b])),
            [a, b, c, ..] => {
                u64::from(u16::from_be_bytes([a, b])) + u64::from(u16::from_be_bytes([c, 0]))
            }
        };
        Self(sum)
    }

    /// Takes bytes away that are in it: adds the complement of each word, which is what its negative is in one's complement (RFC 1624 §2).
    /// They begin at an even offset and are even in number.
    #[inline]
    pub fn without(self, bytes: &[u8]) -> Self {
        let (words, rest) = bytes.as_chunks::<4>();
        let mut sum = self.0;
        for word in words {
            sum += u64::from(!u32::from_be_bytes(*word));
        }
        if let [a, b] = *rest {
            sum += u64::from(!u16::from_be_bytes([a, b]));
        }
        Self(sum)
    }

    /// Adds one 16-bit word.
    #[inline]
    pub fn word(self, word: u16) -> Self {
        Self(self.0 + u64::from(word))
    }

    /// The sum folded to 16 bits, not complemented.
    #[inline]
    pub fn folded(self) -> u16 {
        let mut sum = self.0;
        while sum > 0xffff {
            sum = (sum >> 16) + (sum & 0xffff);
        }
        #[expect(clippy::cast_possible_truncation, reason = "the loop leaves 16 bits")]
        let folded = sum as u16;
        folded
    }

    /// The checksum: the complement of the folded sum (RFC 1071 §1).
    #[inline]
    pub fn finish(self) -> u16 {
        !self.folded()
    }
}

/// Replaces one 16-bit word under an Internet checksum: `HC' = ~(~HC + ~m + m')` (RFC 1624 §3, eqn. 3).
#[inline]
pub fn update(checksum: u16, old: u16, new: u16) -> u16 {
    Sum::default().word(!checksum).word(!old).word(new).finish()
}
