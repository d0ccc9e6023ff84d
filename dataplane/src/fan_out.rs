//! Several threads send one batch, each the frames of its own connections.
//!
//! Sending a frame takes twenty times as long as deciding about it, so one thread still decides
//! and owns the table. Invariant: the engine waits until all threads are done. So a batch has left
//! before the next one begins, as it has with one thread.

use std::hash::BuildHasher;
use std::io;

use foldhash::fast::FixedState;
use rayon_core::{ThreadPool, ThreadPoolBuilder};

/// The threads beside the engine's own. Each thread has a lane, and the engine has lane 0.
pub(crate) struct FanOut(ThreadPool);

impl FanOut {
    /// Starts so many threads, at least one.
    pub(crate) fn start(helpers: usize) -> io::Result<Self> {
        let pool = ThreadPoolBuilder::new().num_threads(helpers);
        let pool = pool.thread_name(|index| format!("dp-send-{}", index + 1));
        let fan_out = Self(pool.build().map_err(io::Error::other)?);
        // Now they have their names, by which `realtime` finds them.
        fan_out.run(&|_| {});
        Ok(fan_out)
    }

    pub(crate) fn lanes(&self) -> usize {
        self.0.current_num_threads() + 1
    }

    /// Returns the lane of a received frame. As on a network card, fragments go by their addresses
    /// alone.
    pub(crate) fn lane(&self, frame: &[u8]) -> usize {
        // The addresses, and the ports if they follow at once (RFC 791 §3.1, RFC 8200 §3).
        let ends = match frame.get(12..24) {
            Some([0x08, 0, 0x45, .., 0 | 0x40, 0, _, 6 | 17]) => 26..38,
            Some([0x08, 0, ..]) => 26..34,
            Some([0x86, 0xdd, .., 6 | 17, _, _, _]) => 22..58,
            _ => 22..54,
        };
        let [low, high, ..] = FixedState::with_seed(0)
            .hash_one(frame.get(ends))
            .to_be_bytes();
        usize::from(u16::from_le_bytes([low, high])) % self.lanes()
    }

    /// Does `work` for all lanes at the same time, and returns when all of it is done.
    pub(crate) fn run(&self, work: &(impl Fn(usize) + Sync)) {
        self.0.in_place_scope(|scope| {
            scope.spawn_broadcast(|_, thread| work(thread.index() + 1));
            work(0);
        });
    }
}
