//! Tracks the flow keys whose segments the kernel must punt to user space instead of sending them
//! to their hashed servers. ADR-0034 calls these keys vetoes.
//!
//! Invariant: a bit of the kernel's bitmap is set while any such key hashes to it.

use crate::flow::Flow;
use crate::scheduler::hash_client;

/// The number of bits in the kernel's bitmap. It must match `VETOES` in atm.bpf.c.
pub(crate) const PUNT_BITS: u32 = 1 << 22;

/// A counting filter. It counts nothing until it is enabled.
#[derive(Debug, Default)]
pub(crate) struct Punts {
    /// The counts saturate: one that reaches its maximum is never decremented.
    counts: Vec<u8>,
    /// The bits that may differ from the kernel's.
    changed: Vec<u32>,
}

impl Punts {
    /// Starts counting. Call this before adding any key.
    pub(crate) fn enable(&mut self) {
        self.counts = vec![0; PUNT_BITS as usize];
    }

    pub(crate) const fn is_enabled(&self) -> bool {
        !self.counts.is_empty()
    }

    /// Adds a key, or removes one that was added.
    pub(crate) fn set(&mut self, flow: Flow, is_punted: bool) {
        if !self.is_enabled() {
            return;
        }
        let bit = bit_of(flow);
        let count = &mut self.counts[bit as usize];
        let before = *count;
        if before < u8::MAX {
            *count = if is_punted { before + 1 } else { before - 1 };
        }
        if before == 0 || *count == 0 {
            self.changed.push(bit);
        }
    }

    /// Returns the bits that have changed, each with its latest value.
    pub(crate) fn take_changes(&mut self) -> impl Iterator<Item = (u32, bool)> {
        let counts = &self.counts;
        let changed = self.changed.drain(..);
        changed.map(move |bit| (bit, counts[bit as usize] > 0))
    }
}

#[expect(clippy::cast_possible_truncation, reason = "only the low bits count")]
pub(crate) fn bit_of(flow: Flow) -> u32 {
    hash_client(flow.client(), flow.port()) as u32 % PUNT_BITS
}

#[cfg(test)]
mod tests {
    use model::ids::VirtualServiceId;

    use super::*;

    #[test]
    fn a_bit_is_set_until_its_last_key_is_removed() {
        // The hash ignores the service, so these keys share a bit.
        let flow = |service| Flow::new([192, 0, 2, 1].into(), 1, VirtualServiceId(service), 80);
        for (keys, at_last) in [(2, Some(false)), (254, Some(false)), (300, None)] {
            let mut punts = Punts::default();
            punts.enable();
            let mut set = |service, is_punted| {
                punts.set(flow(service), is_punted);
                punts.take_changes().last().map(|(_, is_set)| is_set)
            };
            assert_eq!(set(0, true), Some(true));
            for is_punted in [true, false] {
                assert!((1..keys).all(|service| set(service, is_punted).is_none()));
            }
            assert_eq!(set(0, false), at_last);
        }
    }
}
