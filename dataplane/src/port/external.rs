//! An adapter for packet ports that the caller implements, such as those of the simulator.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use dataplane_core::{Frame, Offload};

use super::{BATCH_FRAMES_MAX, Outbox};

/// A packet port that the caller provides.
pub trait Port: Send + Sync {
    /// Returns the next received frame and how long it was queued, or `None` if there is none.
    fn receive(&self) -> Option<(Vec<u8>, Duration)>;

    fn send(&self, frame: &[u8]);

    /// Returns whether other hosts reply to ARP on this port. Only then does the engine probe them.
    fn has_neighbours(&self) -> bool {
        false
    }
}

pub(crate) struct ExternalReceiver {
    port: Arc<dyn Port>,
    batch: Vec<(Vec<u8>, Duration)>,
}

pub(crate) struct ExternalSender(Arc<dyn Port>);

pub(crate) fn open(port: &Arc<dyn Port>) -> (ExternalReceiver, ExternalSender) {
    let receiver = ExternalReceiver {
        port: Arc::clone(port),
        batch: Vec::new(),
    };
    (receiver, ExternalSender(Arc::clone(port)))
}

impl ExternalReceiver {
    pub(crate) fn has_neighbours(&self) -> bool {
        self.port.has_neighbours()
    }

    pub(crate) fn fill(&mut self) -> usize {
        self.batch.clear();
        let arrived = std::iter::from_fn(|| self.port.receive());
        self.batch.extend(arrived.take(BATCH_FRAMES_MAX));
        self.batch.len()
    }

    pub(crate) fn frame(&mut self, index: usize) -> Option<(Frame<'_>, Duration)> {
        let (bytes, waited) = self.batch.get_mut(index)?;
        let offload = Offload::default();
        Some((Frame { bytes, offload }, *waited))
    }
}

impl ExternalSender {
    /// Sends all frames starting at slot `from`.
    pub(crate) fn send(&mut self, outbox: &Outbox, from: usize) -> io::Result<usize> {
        for slot in from..outbox.len() {
            self.0.send(outbox.frame(slot));
        }
        Ok(outbox.len() - from)
    }
}
