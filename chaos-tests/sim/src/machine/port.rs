//! The cable of one simulated interface.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dataplane::{Clock as _, Port};
use model::Instant;

use super::clock::Clock;

/// Frames that wait for an engine: more than it takes in 100 ms of simulated time, in which the core calls them stale.
const FRAMES_MAX: usize = 4096;

/// A cable. Clones are the same one; its instants are those of its host's clock.
#[derive(Clone, Debug)]
pub(crate) struct SimPort {
    clock: Clock,
    queues: Arc<Mutex<Queues>>,
}

#[derive(Debug, Default)]
struct Queues {
    received: VecDeque<(Instant, Vec<u8>)>,
    sent: Vec<(Instant, Vec<u8>)>,
    stalled: bool,
}

impl SimPort {
    pub(crate) fn new(clock: Clock) -> Self {
        let queues = Arc::default();
        Self { clock, queues }
    }

    /// A frame arrives at the host, at this instant. `false`: its queue is full, the frame is lost.
    pub(crate) fn deliver(&self, at: Instant, frame: Vec<u8>) -> bool {
        let mut queues = self.queues();
        let room = queues.received.len() < FRAMES_MAX;
        if room {
            queues.received.push_back((at, frame));
        }
        room
    }

    /// Whether a frame waits for the engine.
    pub(crate) fn has_frames(&self) -> bool {
        !self.queues().received.is_empty()
    }

    /// Takes what the host has sent, and when.
    pub(crate) fn take_sent(&self) -> Vec<(Instant, Vec<u8>)> {
        std::mem::take(&mut self.queues().sent)
    }

    /// The engine gets no processor while it is stalled: frames and messages wait for it.
    pub(crate) fn stall(&self, stalled: bool) {
        self.queues().stalled = stalled;
    }

    /// Whether it is.
    pub(crate) fn stalled(&self) -> bool {
        self.queues().stalled
    }

    /// What waits for a process that has died is lost.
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
}
