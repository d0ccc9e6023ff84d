//! The bounded queue through which the engine requests sync records.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use dataplane_core::DatagramKey;
use model::connections::ecmp::EcmpChange;
use model::connections::{ConnectionChange, ConnectionKey};
use model::ids::{Epoch, ServerId, VirtualServiceId};
use tokio::sync::{Notify, mpsc};

/// A change that the engine asks the node to replicate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncEvent {
    /// A sync record, which is valid only in the epoch in which it was requested. The node must
    /// respond to an `Open` with `commit` or `refuse`.
    Record(Epoch, ConnectionChange),
    /// A record change for an ECMP address (ADR-0037). Valid only in the epoch of its lease.
    Ecmp {
        epoch: Epoch,
        key: ConnectionKey,
        change: EcmpChange,
        /// The latest version of the hash table in the forwarding table when the request was made.
        seen: u32,
    },
    /// A datagram to an ECMP address lacks its first fragment, which another ATM may have
    /// forwarded.
    FindDatagram(DatagramKey),
    /// A service's hash table may move to this version of its server set (ADR-0032). Valid only in
    /// the given epoch, because a later epoch may introduce unsynced connections.
    CommitHashTable(Epoch, VirtualServiceId, u32),
    /// A service opens connections without a record, or is about to (ADR-0032).
    MarkHashed(VirtualServiceId),
    /// This ATM would like to avoid a hashed server of an ECMP service (ADR-0037).
    Watch(VirtualServiceId, ServerId),
}

impl SyncEvent {
    /// Returns whether the event asks for the record of a new connection, whose client usually
    /// waits for it.
    pub const fn is_open(&self) -> bool {
        matches!(
            self,
            Self::Record(_, ConnectionChange::Open(..))
                | Self::Ecmp {
                    change: EcmpChange::Acquire { .. },
                    ..
                }
        )
    }
}

/// The receiving end of the event queue.
#[derive(Debug)]
pub struct SyncEvents {
    queue: mpsc::Receiver<SyncEvent>,
    opens: Arc<Countdown>,
}

/// A sending end of the event queue.
#[derive(Clone, Debug)]
pub struct EventSender {
    queue: mpsc::Sender<SyncEvent>,
    opens: Arc<Countdown>,
}

/// The number of events that the receiver still waits for. A semaphore would make the engine take a
/// lock for each of them.
#[derive(Debug, Default)]
struct Countdown {
    left: AtomicUsize,
    ended: Notify,
}

/// Creates a queue for up to `capacity` events.
pub fn queue(capacity: usize) -> (EventSender, SyncEvents) {
    let (sender, queue) = mpsc::channel(capacity);
    let opens = Arc::default();
    let sender = EventSender {
        queue: sender,
        opens: Arc::clone(&opens),
    };
    (sender, SyncEvents { queue, opens })
}

impl SyncEvents {
    /// Returns the next event, or `None` once all senders are gone.
    pub async fn recv(&mut self) -> Option<SyncEvent> {
        self.queue.recv().await
    }

    /// Waits for an event, and appends up to `limit` queued events to `batch`. Returns their
    /// number, which is 0 once all senders are gone.
    pub async fn recv_many(&mut self, batch: &mut Vec<SyncEvent>, limit: usize) -> usize {
        self.queue.recv_many(batch, limit).await
    }

    /// Waits until `count` further [opens](SyncEvent::is_open) have been queued. Only the last of
    /// them wakes the task.
    pub async fn wait_for_opens(&mut self, count: usize) {
        self.opens.left.store(count, Relaxed);
        while self.opens.left.load(Relaxed) > 0 {
            self.opens.ended.notified().await;
        }
    }
}

impl EventSender {
    /// Queues an event. Returns `false` if the queue is full.
    pub fn send(&self, event: SyncEvent) -> bool {
        let is_queued = self.queue.try_send(event).is_ok();
        let Countdown { left, ended } = &*self.opens;
        if event.is_open() && left.fetch_update(Relaxed, Relaxed, |it| it.checked_sub(1)) == Ok(1) {
            ended.notify_one();
        }
        is_queued
    }
}
