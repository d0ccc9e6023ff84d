//! The queue through which the engine requests sync records. The reader sleeps until enough events
//! are queued, because waking a thread costs more than forwarding a packet.

use std::sync::Arc;

use model::connections::{Binding, ConnectionKey};
use model::sticky::StickyKey;
use tokio::sync::{Semaphore, mpsc};

/// A change that the engine asks the node to replicate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncEvent {
    /// A new connection. The node must respond with `commit` or `refuse`.
    Open(ConnectionKey, Binding),
    /// A connection has ended.
    Close(ConnectionKey),
    /// A sticky client has expired.
    Unstick(StickyKey),
}

/// The receiving end of the event queue.
#[derive(Debug)]
pub struct SyncEvents {
    queue: mpsc::Receiver<SyncEvent>,
    /// A semaphore that gains one permit per queued event, so that the reader can wait for a batch.
    permits: Arc<Semaphore>,
    sender: mpsc::WeakSender<SyncEvent>,
}

/// A sending end of the event queue.
#[derive(Clone, Debug)]
pub struct EventSender {
    queue: mpsc::Sender<SyncEvent>,
    permits: Arc<Semaphore>,
    unannounced: usize,
}

pub(crate) fn queue(capacity: usize) -> (EventSender, SyncEvents) {
    let (sender, queue) = mpsc::channel(capacity);
    let permits = Arc::new(Semaphore::new(0));
    let events = SyncEvents {
        queue,
        permits: Arc::clone(&permits),
        sender: sender.downgrade(),
    };
    (EventSender::new(sender, permits), events)
}

impl SyncEvents {
    /// Returns the next event, or `None` once all senders are gone.
    pub async fn recv(&mut self) -> Option<SyncEvent> {
        self.queue.recv().await
    }

    /// Waits until at least `count` events are queued. This method consumes no events, so it is
    /// cancel-safe.
    pub async fn wait_for(&mut self, count: u16) {
        loop {
            self.permits.forget_permits(usize::MAX);
            let waiting = u16::try_from(self.queue.len()).unwrap_or(u16::MAX);
            if waiting >= count {
                return;
            }
            // These permits may belong to events that were already counted, so check again.
            let _never_closed = self.permits.acquire_many((count - waiting).into()).await;
        }
    }

    /// Returns an iterator that removes queued events as it advances.
    pub fn take(&mut self) -> impl Iterator<Item = SyncEvent> {
        std::iter::from_fn(|| self.queue.try_recv().ok())
    }

    /// Returns another sender, unless the engine has stopped.
    pub fn sender(&self) -> Option<EventSender> {
        let queue = self.sender.upgrade()?;
        Some(EventSender::new(queue, Arc::clone(&self.permits)))
    }
}

impl EventSender {
    const fn new(queue: mpsc::Sender<SyncEvent>, permits: Arc<Semaphore>) -> Self {
        Self {
            queue,
            permits,
            unannounced: 0,
        }
    }

    /// Queues an event. Returns `false` if the queue is full.
    pub fn send(&mut self, event: SyncEvent) -> bool {
        let sent = self.queue.try_send(event).is_ok();
        self.unannounced += usize::from(sent);
        sent
    }

    /// Ends a batch of events, and wakes the reader if enough are queued.
    pub fn flush(&mut self) {
        self.permits
            .add_permits(std::mem::take(&mut self.unannounced));
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use model::ids::VirtualServiceId;

    use super::*;

    const EVENT: SyncEvent = SyncEvent::Unstick(StickyKey {
        service: VirtualServiceId(1),
        client: std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST),
    });

    #[test]
    fn the_reader_waits_until_enough_events_are_there() {
        let (mut sender, mut events) = queue(3);
        let context = &mut Context::from_waker(Waker::noop());
        // This event's permit arrives only after the reader has counted the event.
        assert!(sender.send(EVENT));
        {
            let mut waiting = pin!(events.wait_for(3));
            for _ in 0..2 {
                assert!(waiting.as_mut().poll(context).is_pending());
                assert!(sender.send(EVENT));
                sender.flush();
            }
            assert!(waiting.poll(context).is_ready());
        }
        assert!(!sender.send(EVENT));
        assert_eq!(events.take().count(), 3);
    }
}
