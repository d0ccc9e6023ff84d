//! The queue by which the engine asks for records. Whoever reads it sleeps until enough of them
//! wait: to wake a thread costs more than to forward a packet.

use std::sync::Arc;

use model::connections::{Binding, ConnectionKey};
use model::sticky::StickyKey;
use tokio::sync::{Semaphore, mpsc};

/// What the engine tells the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// A connection is to be opened: replicate it and give it back with `commit` (or `refuse`).
    Open(ConnectionKey, Binding),
    /// A connection is over: replicate that.
    Close(ConnectionKey),
    /// A sticky client's time is over: replicate that.
    Unstick(StickyKey),
}

/// The reading end.
#[derive(Debug)]
pub struct Events {
    queue: mpsc::Receiver<Event>,
    /// Gets a permit for each event.
    permits: Arc<Semaphore>,
    sender: mpsc::WeakSender<Event>,
}

/// A writing end.
#[derive(Clone, Debug)]
pub struct EventSender {
    queue: mpsc::Sender<Event>,
    permits: Arc<Semaphore>,
    unannounced: usize,
}

/// Makes a queue with room for so many events.
pub(crate) fn queue(capacity: usize) -> (EventSender, Events) {
    let (sender, queue) = mpsc::channel(capacity);
    let permits = Arc::new(Semaphore::new(0));
    let events = Events {
        queue,
        permits: Arc::clone(&permits),
        sender: sender.downgrade(),
    };
    (EventSender::new(sender, permits), events)
}

impl Events {
    /// Returns the next event, or `None` when nobody can send one any more.
    pub async fn recv(&mut self) -> Option<Event> {
        self.queue.recv().await
    }

    /// Returns once at least so many events wait. It takes none, so it may be cancelled.
    pub async fn wait_for(&mut self, count: u16) {
        loop {
            self.permits.forget_permits(usize::MAX);
            let waiting = u16::try_from(self.queue.len()).unwrap_or(u16::MAX);
            if waiting >= count {
                return;
            }
            // These may be for events that were counted already.
            let _never_closed = self.permits.acquire_many((count - waiting).into()).await;
        }
    }

    /// Takes the events that wait, as far as they are read.
    pub fn take(&mut self) -> impl Iterator<Item = Event> {
        std::iter::from_fn(|| self.queue.try_recv().ok())
    }

    /// Returns another writing end, unless the engine has ended.
    pub fn sender(&self) -> Option<EventSender> {
        let queue = self.sender.upgrade()?;
        Some(EventSender::new(queue, Arc::clone(&self.permits)))
    }
}

impl EventSender {
    const fn new(queue: mpsc::Sender<Event>, permits: Arc<Semaphore>) -> Self {
        Self {
            queue,
            permits,
            unannounced: 0,
        }
    }

    /// Adds an event. Returns `false` if there is no room.
    pub fn send(&mut self, event: Event) -> bool {
        let sent = self.queue.try_send(event).is_ok();
        self.unannounced += usize::from(sent);
        sent
    }

    /// Ends a batch of events, and wakes the reader if it has enough.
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

    const EVENT: Event = Event::Unstick(StickyKey {
        service: VirtualServiceId(1),
        client: std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST),
    });

    #[test]
    fn the_reader_waits_until_enough_events_are_there() {
        let (mut sender, mut events) = queue(3);
        let context = &mut Context::from_waker(Waker::noop());
        // Its permit comes after it was counted.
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
