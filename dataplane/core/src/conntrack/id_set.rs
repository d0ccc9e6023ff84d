//! A set of entry IDs, as a bitmap.

#[derive(Clone, Debug, Default)]
pub(super) struct IdSet(Vec<u64>);

impl IdSet {
    /// Returns the set of the IDs below `len`, and of a few more.
    pub(super) fn filled(len: usize) -> Self {
        Self(vec![u64::MAX; len.div_ceil(64)])
    }

    /// Returns whether it has had any ID since it was made.
    pub(super) const fn is_used(&self) -> bool {
        !self.0.is_empty()
    }

    #[inline]
    pub(super) fn contains(&self, id: u32) -> bool {
        let bits = self.0.get(id as usize / 64);
        bits.is_some_and(|bits| bits >> (id % 64) & 1 == 1)
    }

    pub(super) fn insert(&mut self, id: u32) {
        let at = id as usize / 64;
        if self.0.len() <= at {
            self.0.resize(at + 1, 0);
        }
        self.0[at] |= 1 << (id % 64);
    }

    #[inline]
    pub(super) fn remove(&mut self, id: u32) {
        if let Some(bits) = self.0.get_mut(id as usize / 64) {
            *bits &= !(1 << (id % 64));
        }
    }

    /// Returns the lowest ID that is at least `from`.
    pub(super) fn first_from(&self, from: u32) -> Option<u32> {
        let words = (from / 64..).zip(self.0.get(from as usize / 64..)?);
        let later = |at: u32, bits: u64| bits & u64::MAX << from.saturating_sub(at * 64);
        let (at, bits) = words
            .map(|(at, bits)| (at, later(at, *bits)))
            .find(|(_, bits)| *bits != 0)?;
        Some(at * 64 + bits.trailing_zeros())
    }
}
