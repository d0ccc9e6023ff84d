//! Sends the engine's notes to all members, and tells it which ones a majority has (ADR-0066).
//! [`model::notes`] makes the decisions.

mod collect;
mod stream;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use dataplane::Gone;
use dataplane_core::EchoVoter;
use futures_util::future::{Fuse, FutureExt};
use model::ids::NodeId;
use model::notes::{Batch, Item, Streams, Voters};
use model::planted::{self, Bug};
use model::state::State;
use openraft::async_runtime::WatchReceiver;
use tokio::sync::{mpsc, watch};
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::task::AbortOnDropHandle;

use self::stream::{Event, Queue};
use super::replicator::ReplicatorCounters;
use crate::cluster::Node;
use crate::cluster::peer::notes::to_messages;
use crate::cluster::raft::{StoredMembership, membership, voters};

/// While notes wait, this is how often an ATM looks whether it has begun to serve alone.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The events of all streams that may wait. Each has one request in flight.
const EVENTS_MAX: usize = 64;

struct Owner {
    node: Arc<Node>,
    counters: Arc<ReplicatorCounters>,
    voters: Voters,
    streams: Streams,
    tasks: BTreeMap<NodeId, AbortOnDropHandle<()>>,
    /// The queue of each connected member, and the key of its kernel.
    queues: BTreeMap<NodeId, (Queue, Option<[u64; 2]>)>,
    events: mpsc::Sender<(NodeId, Event)>,
    /// True from an owner's first batch on, so that a backup opens no streams.
    is_needed: watch::Sender<bool>,
    confirmed: u64,
}

/// Runs until the engine or Raft has stopped.
pub(crate) async fn run(
    node: Arc<Node>,
    mut batches: mpsc::Receiver<Batch>,
    counters: Arc<ReplicatorCounters>,
) {
    let (events, mut heard) = mpsc::channel(EVENTS_MAX);
    let mut owner = Owner {
        node: Arc::clone(&node),
        counters,
        voters: Voters::default(),
        streams: Streams::default(),
        tasks: BTreeMap::new(),
        queues: BTreeMap::new(),
        events,
        is_needed: watch::Sender::default(),
        confirmed: 0,
    };
    owner.streams.connect(node.id);
    let (mut roles, mut poll) = (node.raft.server_metrics(), interval(POLL_INTERVAL));
    poll.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut collection = Box::pin(Fuse::terminated());
    let mut early = None;
    let follow = async || -> Result<(), Gone> {
        loop {
            owner.follow_members().await?;
            owner.confirm().await?;
            let is_waiting =
                owner.streams.position(node.id) > owner.confirmed && node.is_forwarding();
            tokio::select! {
                biased;
                Some((member, event)) = heard.recv() => owner.handle(member, event).await?,
                batch = batches.recv() => {
                    let mut batch = batch.ok_or(Gone)?;
                    if let Some((ticket, services)) = batch.wanted.take() {
                        owner.is_needed.send_replace(true);
                        let collected = collect::run(&node, services, early.take());
                        collection.set(collected.map(move |it| (ticket, it)).fuse());
                    }
                    owner.send(batch);
                }
                (ticket, collected) = &mut collection => {
                    if let Some(collected) = collected {
                        node.engine.inherit_notes(ticket, collected).await?;
                    }
                }
                changed = roles.changed() => {
                    changed.map_err(|_| Gone)?;
                    if planted::is(Bug::EarlyCollection) && !node.has_lease() {
                        early = collect::at_election(&node).await.or(early);
                    }
                }
                _ = poll.tick(), if is_waiting => {}
            }
        }
    };
    let _shutting_down = follow().await;
}

fn voters_of(membership: &StoredMembership) -> Voters {
    Voters {
        version: membership.log_id().map_or(0, |id| id.index()),
        sets: voters(membership),
    }
}

/// Returns the addresses of the interfaces on which a member forwards, and so echoes.
fn addresses_of(state: &State, member: NodeId) -> Vec<IpAddr> {
    let ifaces = state
        .members()
        .get(&member)
        .into_iter()
        .flat_map(|it| &it.ifaces);
    ifaces.flat_map(|it| &it.addresses).copied().collect()
}

impl Owner {
    /// Keeps a task for each other member. A learner gets notes too, because it may take over.
    async fn follow_members(&mut self) -> Result<(), Gone> {
        let members = membership(&self.node.raft);
        let version = members.log_id().map_or(0, |id| id.index());
        if version == self.voters.version && !self.voters.sets.is_empty() {
            return Ok(());
        }
        self.voters = voters_of(&members);
        for (gone, _) in self
            .tasks
            .extract_if(.., |id, _| members.get_node(&id.0).is_none())
        {
            self.streams.disconnect(gone);
            self.queues.remove(&gone);
        }
        let others = members.nodes().map(|(id, _)| NodeId(*id));
        for member in others.filter(|it| *it != self.node.id) {
            self.tasks.entry(member).or_insert_with(|| {
                let (node, events) = (Arc::clone(&self.node), self.events.clone());
                let keep = stream::keep(node, member, self.is_needed.clone(), events);
                AbortOnDropHandle::new(tokio::spawn(keep))
            });
        }
        self.request_checkpoint().await
    }

    async fn handle(&mut self, member: NodeId, event: Event) -> Result<(), Gone> {
        match event {
            Event::Acknowledged(serial) => {
                self.streams.acknowledge(member, serial);
                return Ok(());
            }
            Event::Connected(queue, key) => {
                self.streams.connect(member);
                self.queues.insert(member, (queue, key));
            }
            // The others must get what only that member and this ATM may have had.
            Event::Broken => {
                self.streams.disconnect(member);
                self.queues.remove(&member);
            }
        }
        self.request_checkpoint().await
    }

    async fn request_checkpoint(&self) -> Result<(), Gone> {
        let (version, echoing) = (self.voters.version, self.echoing());
        self.node.engine.request_checkpoint(version, echoing).await
    }

    /// Returns just enough voters with a kernel for a majority, if there are that many.
    fn echoing(&self) -> Option<Vec<EchoVoter>> {
        let is_voter = |id: &NodeId| self.voters.sets.iter().any(|it| it.contains(id));
        let keys = self.queues.iter().filter(|it| is_voter(it.0));
        let mut keys = keys.filter_map(|(id, (_, key))| Some((*id, (*key)?)));
        let mut chosen = BTreeMap::new();
        while !(self.voters).is_quorum(|it| *it == self.node.id || chosen.contains_key(it)) {
            chosen.extend([keys.next()?]);
        }
        let voter = |(id, key)| EchoVoter {
            addresses: self.node.read(|state| addresses_of(state, id)),
            key,
        };
        Some(chosen.into_iter().map(voter).collect())
    }

    fn send(&mut self, batch: Batch) {
        if batch.begins_checkpoint {
            self.is_needed
                .send_if_modified(|it| !std::mem::replace(it, true));
        }
        let (me, voters) = (self.node.id, batch.voters);
        let messages = Vec::from_iter(batch.items.iter().flat_map(|it| to_messages(it, voters)));
        let receivers = self.streams.receivers(&batch);
        for member in receivers.iter().filter(|it| **it != me) {
            let queue = self.queues.get(member);
            if queue.is_none_or(|it| it.0.try_send((batch.serial, messages.clone())).is_err()) {
                // A stream must have no gap, so this one ends, and the next begins afresh.
                self.streams.disconnect(*member);
                self.queues.remove(member);
            }
        }
        let mut notebook = self.node.notebook();
        for item in batch.items {
            if let Item::Page(_, notes) = &item {
                self.counters
                    .notes
                    .fetch_add(notes.len() as u64, Ordering::Relaxed);
            }
            notebook.write_own(item, voters, batch.serial);
        }
        self.streams.acknowledge(me, batch.serial);
    }

    async fn confirm(&mut self) -> Result<(), Gone> {
        let (own, shared) = (
            self.streams.position(self.node.id),
            self.streams.confirmed(&self.voters),
        );
        let is_alone = own > shared && self.node.lacks_voters();
        let serial = if is_alone { own } else { shared };
        if serial > self.confirmed {
            self.node.notebook().confirm(shared);
            self.confirmed = serial;
            self.node.engine.confirm_notes(serial, is_alone).await?;
        }
        Ok(())
    }
}
