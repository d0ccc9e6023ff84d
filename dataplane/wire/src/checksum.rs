//! The Internet checksum (RFC 1071) and its incremental update (RFC 1624).

/// A running one's complement sum.
///
/// The sum adds 32-bit words and folds only at the end (RFC 1071 §2 (C)). Its 64-bit accumulator
/// can take 2^32 words without overflow, far more than any packet has.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sum(u64);

impl Sum {
    /// Adds bytes that start at an even offset. An odd last byte is padded with zero (RFC 1071
    /// §4.1), so only the last chunk of a packet may have an odd length.
    #[inline]
    pub fn bytes(self, bytes: &[u8]) -> Self {
        let (mut sum, bytes) = match bytes.as_chunks() {
            ([], _) => (self.0, bytes),
            (blocks, rest) => (self.word(sum_blocks(blocks)).0, rest),
        };
        let (words, rest) = bytes.as_chunks::<4>();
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

    /// Subtracts bytes by adding their complement (RFC 1624 §2). Their offset and length must be
    /// even.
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

    /// Returns the sum folded to 16 bits, without complementing it.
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

    /// Returns the checksum, which is the complement of the folded sum (RFC 1071 §1).
    #[inline]
    pub fn finish(self) -> u16 {
        !self.folded()
    }
}

/// Updates a checksum for one changed 16-bit word: `HC' = ~(~HC + ~m + m')` (RFC 1624 §3, eqn. 3).
#[inline]
pub fn update(checksum: u16, old: u16, new: u16) -> u16 {
    Sum::default().word(!checksum).word(!old).word(new).finish()
}

/// Sums in the host's byte order, which vectorises, and swaps only the result (RFC 1071 §2 (B)).
fn sum_blocks(blocks: &[[u8; 64]]) -> u16 {
    let words = blocks.as_flattened().as_chunks().0.iter();
    u16::from_be(Sum(words.map(|word| u64::from(u32::from_ne_bytes(*word))).sum()).folded())
}
