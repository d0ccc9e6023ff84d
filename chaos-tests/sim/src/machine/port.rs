//! The packet port of a simulated interface.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dataplane::{Clock as _, Port};
use model::Instant;
use tokio::sync::Notify;

use super::clock::Clock;

/// The capacity of the receive queue. It holds over 100 ms of traffic; the forwarder drops older
/// frames as stale.
const FRAMES_MAX: usize = 4096;

/// A handle to a port's queues. Clones share the queues. Timestamps use the host's clock.
#[derive(Clone, Debug)]
pub(crate) struct SimPort {
    clock: Clock,
    queues: Arc<Mutex<Queues>>,
    arrived: Arc<Notify>,
}

#[derive(Debug, Default)]
struct Queues {
    received: VecDeque<(Instant, Vec<u8>)>,
    sent: Vec<(Instant, Vec<u8>)>,
}

impl SimPort {
    pub(crate) fn new(clock: Clock) -> Self {
        Self {
            clock,
            queues: Arc::default(),
            arrived: Arc::default(),
        }
    }

    /// Queues a frame that arrived at `at`. Returns `false` and drops the frame if the queue is
    /// full.
    pub(crate) fn deliver(&self, at: Instant, frame: Vec<u8>) -> bool {
        let mut queues = self.queues();
        let room = queues.received.len() < FRAMES_MAX;
        if room {
            queues.received.push_back((at, frame));
            self.arrived.notify_one();
        }
        room
    }

    pub(crate) fn has_frames(&self) -> bool {
        !self.queues().received.is_empty()
    }

    /// Removes and returns the transmitted frames with their timestamps.
    pub(crate) fn take_sent(&self) -> Vec<(Instant, Vec<u8>)> {
        std::mem::take(&mut self.queues().sent)
    }

    /// Completes when a frame has arrived. May also complete spuriously.
    pub(super) async fn arrival(&self) {
        self.arrived.notified().await;
    }

    /// Empties both queues.
    pub(crate) fn clear(&self) {
        *self.queues() = Queues::default();
    }

    fn queues(&self) -> MutexGuard<'_, Queues> {
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Port for SimPort {
    fn receive(&self) -> Option<(Vec<u8>, Duration)> {
        let (at, frame) = self.queues().received.pop_front()?;
        Some((frame, self.clock.now().saturating_since(at)))
    }

    fn send(&self, frame: &[u8]) {
        let at = self.clock.now();
        self.queues().sent.push((at, frame.to_vec()));
    }

    fn has_neighbours(&self) -> bool {
        true
    }
}
