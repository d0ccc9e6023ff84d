//! An array of small numbers, packed so that the lookup table of a small pool is small too.

/// Each number takes 1, 2, 4, 8 or 16 bits, so none spans two words.
#[derive(Debug, Default)]
pub(super) struct Slots {
    bits: u32,
    words: Box<[u64]>,
}

impl Slots {
    /// Creates `len` zeros, with room for numbers below `bound`, which is at most 65,536.
    pub(super) fn new(len: u32, bound: usize) -> Self {
        let bits = bound.next_power_of_two().ilog2().next_power_of_two();
        let words = vec![0; (len * bits).div_ceil(u64::BITS) as usize].into();
        Self { bits, words }
    }

    /// Sets a slot that is still zero.
    pub(super) fn set(&mut self, slot: u32, number: u16) {
        let (word, shift) = self.locate(slot);
        self.words[word] |= u64::from(number) << shift;
    }

    #[inline]
    pub(super) fn get(&self, slot: u32) -> Option<usize> {
        let (word, shift) = self.locate(slot);
        usize::try_from(self.words.get(word)? >> shift & ((1 << self.bits) - 1)).ok()
    }

    const fn locate(&self, slot: u32) -> (usize, u32) {
        let bit = slot * self.bits;
        ((bit / u64::BITS) as usize, bit % u64::BITS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_take_as_few_bits_as_they_need_and_do_not_overlap() {
        let sizes = [(1, 8), (2, 8), (3, 16), (16, 32), (17, 64), (257, 128)];
        for (bound, kib) in sizes.into_iter().chain([(65_536, 128)]) {
            let mut slots = Slots::new(65_536, bound);
            assert_eq!(size_of_val(&*slots.words), kib * 1024, "below {bound}");
            let number = |slot: u32| slot as usize * 7 % bound;
            (0..65_536).for_each(|slot| slots.set(slot, number(slot).try_into().unwrap()));
            assert!((0..65_536).all(|slot| slots.get(slot) == Some(number(slot))));
        }
    }
}
