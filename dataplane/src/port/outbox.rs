//! A preallocated buffer for outgoing frames, which the core fills and the port sends as a batch.

use dataplane_core::TsoParams;

use super::{FRAME_LEN_MAX, offload};

/// The number of slots: enough for four batches of small frames, or for four 64 KiB GSO frames of
/// 46 segments each.
pub(crate) const FRAMES_MAX: usize = 256;

/// The length of a virtio-net header without `num_buffers` (VIRTIO 1.2 §5.1.6).
pub(crate) const VNET_HDR_LEN: usize = 10;

/// The result of adding a frame to an [`Outbox`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Push {
    Stored,
    /// The outbox must be flushed before it can accept this frame.
    Full,
    /// The frame exceeds the interface's MTU.
    TooLong,
}

#[derive(Debug)]
pub(crate) struct Outbox {
    /// The frames, stored back to back, each preceded by its virtio-net header. This buffer is
    /// reallocated only when the MTU grows.
    bytes: Vec<u8>,
    frame_len_max: usize,
    /// The end offset of each slot in `bytes`.
    ends: Vec<usize>,
}

impl Outbox {
    /// Creates an outbox for frames of up to `frame_len_max` bytes, including the Ethernet header.
    pub(crate) fn new(frame_len_max: usize) -> Self {
        let mut outbox = Self {
            bytes: Vec::new(),
            frame_len_max,
            ends: Vec::with_capacity(FRAMES_MAX),
        };
        outbox.set_frame_len_max(frame_len_max);
        outbox
    }

    /// Sets the maximum length of subsequent frames. Stored frames are kept.
    pub(crate) fn set_frame_len_max(&mut self, frame_len_max: usize) {
        let capacity = (VNET_HDR_LEN + frame_len_max) * FRAMES_MAX + FRAME_LEN_MAX;
        self.bytes
            .reserve_exact(capacity.saturating_sub(self.bytes.len()));
        self.frame_len_max = frame_len_max;
    }

    /// Stores the concatenation of `head` and `body` as one frame that needs no offloads.
    pub(crate) fn push(&mut self, head: &[u8], body: &[u8]) -> Push {
        if head.len() + body.len() > self.frame_len_max {
            return Push::TooLong;
        }
        self.store([&[0; VNET_HDR_LEN], head, body])
    }

    /// Stores a frame that the device must segment. Any such frame fits into an empty outbox.
    pub(crate) fn push_tso(&mut self, head: &[u8], body: &[u8], tso: TsoParams) -> Push {
        self.store([&offload::to_vnet_header(tso), head, body])
    }

    fn store(&mut self, parts: [&[u8]; 3]) -> Push {
        let end = self.bytes.len() + parts.iter().map(|part| part.len()).sum::<usize>();
        if self.ends.len() == FRAMES_MAX || end > self.bytes.capacity() {
            return Push::Full;
        }
        for part in parts {
            self.bytes.extend_from_slice(part);
        }
        self.ends.push(end);
        Push::Stored
    }

    pub(crate) fn len(&self) -> usize {
        self.ends.len()
    }

    /// Returns the frame in slot `index`, preceded by its virtio-net header.
    pub(crate) fn with_vnet_header(&self, index: usize) -> &[u8] {
        let start = index.checked_sub(1).map_or(0, |before| self.ends[before]);
        &self.bytes[start..self.ends[index]]
    }

    /// Returns the frame in slot `index`, without its virtio-net header.
    pub(crate) fn frame(&self, index: usize) -> &[u8] {
        &self.with_vnet_header(index)[VNET_HDR_LEN..]
    }

    pub(crate) fn clear(&mut self) {
        self.bytes.clear();
        self.ends.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_larger_mtu_keeps_the_stored_frames_and_every_slot() {
        let mut outbox = Outbox::new(100);
        assert_eq!(outbox.push(&[1; 100], &[]), Push::Stored);
        outbox.set_frame_len_max(9018);
        for _ in 1..FRAMES_MAX {
            assert_eq!(outbox.push(&[2; 9018], &[]), Push::Stored);
        }
        assert_eq!(outbox.frame(0), [1; 100]);
    }

    #[test]
    fn frames_come_out_as_they_went_in_and_full_is_named() {
        let mut outbox = Outbox::new(100);
        assert_eq!(outbox.push(&[1; 60], &[2; 400]), Push::TooLong);
        for _ in 0..FRAMES_MAX {
            assert_eq!(outbox.push(&[1, 2], &[3]), Push::Stored);
        }
        assert_eq!(outbox.push(&[1], &[]), Push::Full);
        assert_eq!(outbox.frame(FRAMES_MAX - 1), [1, 2, 3]);
        assert_eq!(
            outbox.with_vnet_header(0)[..VNET_HDR_LEN],
            [0; VNET_HDR_LEN]
        );
        outbox.clear();
        assert_eq!(outbox.push(&[9], &[]), Push::Stored);
        assert_eq!((outbox.len(), outbox.frame(0)), (1, &[9_u8][..]));
    }
}
