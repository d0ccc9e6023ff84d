//! Remembers the hashed half-open connections that were removed from the connection table. The
//! kernel takes a flood of SYNs so fast that it evicts real handshakes, which must still complete.

use std::time::Duration;

use model::Instant;

use crate::flow::Flow;
use crate::scheduler::hash_client;

/// The maximum segment lifetime (RFC 9293 §3.4.2), which bounds the delay of a duplicate SYN. Linux
/// also stops retransmitting its SYN-ACK within this time.
const SYN_LIFETIME: Duration = Duration::from_mins(2);

const BITS: u32 = 1 << 22;

/// A filter of client addresses and ports. Each key is kept for between one and two times
/// [`SYN_LIFETIME`]. False positives are possible.
#[derive(Debug, Default)]
pub(crate) struct LostHandshakes {
    /// The newer and the older bitmap, each with the time at which its first key was inserted.
    bitmaps: [Option<(Instant, Vec<u64>)>; 2],
}

impl LostHandshakes {
    pub(crate) fn insert(&mut self, flow: Flow, now: Instant) {
        let [newer, older] = &mut self.bitmaps;
        if let Some(full) = newer.take_if(|(since, _)| now >= *since + SYN_LIFETIME) {
            *older = Some(full);
        }
        let (_, bits) = newer.get_or_insert_with(|| (now, vec![0; BITS as usize / 64]));
        let bit = bit_of(flow);
        bits[bit as usize / 64] |= 1 << (bit % 64);
    }

    pub(crate) fn contains(&self, flow: Flow, now: Instant) -> bool {
        let bit = bit_of(flow);
        self.bitmaps.iter().flatten().any(|(since, bits)| {
            now < *since + 2 * SYN_LIFETIME && bits[bit as usize / 64] >> (bit % 64) & 1 == 1
        })
    }
}

#[expect(clippy::cast_possible_truncation, reason = "only the low bits count")]
fn bit_of(flow: Flow) -> u32 {
    hash_client(flow.client(), flow.port()) as u32 % BITS
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use model::ids::VirtualServiceId;

    use super::*;

    #[test]
    fn a_key_stays_for_two_to_four_minutes() {
        let flow = |port| Flow::new([192, 0, 2, 1].into(), port, VirtualServiceId(1), 80);
        let at = |second: u16| Instant::BOOT + Duration::from_secs(second.into());
        let mut lost = LostHandshakes::default();
        for second in 0..1000 {
            assert!(!lost.contains(flow(second), at(second)));
            lost.insert(flow(second), at(second));
            assert!(lost.contains(flow(second.saturating_sub(120)), at(second)));
            assert!(second < 240 || !lost.contains(flow(second - 240), at(second)));
        }
        assert!(!lost.contains(flow(999), at(1239)));
    }
}
