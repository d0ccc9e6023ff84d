//! Keeps each connection on its server (P2), with one of two policies: [`Exclusive`] if one ATM
//! forwards the address, and [`Ecmp`] if several do.
//!
//! A policy makes decisions, and tells the voters or the log. `pipeline` sends the packets.

pub(crate) mod ecmp;
pub(crate) mod exclusive;
pub(crate) mod handover;
mod hash_commit;
pub(crate) mod recorder;
pub(crate) mod roles;
pub(crate) mod schedule;

use conf::Protocol;
use ecmp::{Ecmp, Intent};
use exclusive::{Exclusive, Opening};
use handover::Accounts;
use hash_commit::HashCommitter;
use model::Instant;
use model::connections::ecmp::{EcmpChange, Outcome, RefSet};
use model::connections::{Binding, ConnectionChange};
use model::ids::{ServerId, VirtualServiceId};
use recorder::Recorder;

use crate::conntrack::{Connections, ExpiryOwner};
use crate::flow::Flow;
use crate::frame::FrameInfo;
use crate::gate::Gate;
use crate::table::services::CompiledService;
use crate::tracker::context::Context;
use crate::transport::Segment;
use crate::{DropReason, Event, Sink};

/// A policy's decision for an accepted client packet. A refused packet has a [`DropReason`]
/// instead.
pub(crate) enum Decision {
    Forward(Target),
    /// Open a connection, provided that its first packet can be sent.
    Open(Opening),
    /// Hold the packet, and ask to join its connection's record. The first field is the
    /// connection's entry, if any.
    Request(Option<u32>, Intent),
    /// Queue the packet behind the held packets of this pending connection.
    Hold(u32),
    /// Reply to a SYN with an ACK that has this number. `None` consumes the client's answer.
    Challenge(Option<u32>),
    /// Drop a SYN, and ask its client which connections it still has.
    VerifyCount,
    /// Forward a remote host's reply on this outbound connection.
    OutboundReply(u32),
}

impl Decision {
    /// Schedules one datagram of a `per-packet` service.
    fn per_packet(cx: &mut Context<'_>, flow: Flow, now: Instant) -> Result<Self, DropReason> {
        schedule::pick_server(cx, flow, now).map(|server| Self::Forward(Target::untracked(server)))
    }
}

/// The server chosen for a packet. The service's settings are included to save a second lookup.
pub(crate) struct Target {
    /// The connection's entry, if it has one.
    pub(crate) id: Option<u32>,
    pub(crate) binding: Binding,
    /// Set if the server is down, so the packet is answered with an RST instead of being forwarded.
    pub(crate) resets: bool,
    pub(crate) max_per_client: Option<u32>,
    /// False if the next packet needs a new decision.
    pub(crate) may_offload: bool,
}

impl Target {
    #[inline(always)]
    fn new(
        service: &CompiledService,
        segment: &Segment,
        id: Option<u32>,
        binding: Binding,
    ) -> Self {
        let is_tcp = segment.protocol == Protocol::Tcp;
        Self {
            id,
            binding,
            resets: is_tcp && service.resets(binding.server) && !segment.resets(),
            max_per_client: service.max_per_client,
            may_offload: true,
        }
    }

    fn untracked(server: ServerId) -> Self {
        Self {
            id: None,
            binding: server.into(),
            resets: false,
            max_per_client: None,
            may_offload: false,
        }
    }
}

/// A policy's decision on the held packets of the connection with this ID.
#[must_use]
pub(crate) enum Resolution {
    Release(u32),
    Drop(u32, DropReason),
    /// Drop the held packets, and send a rejection for the first packet, which `FrameInfo`
    /// describes.
    Refuse(u32, FrameInfo, DropReason),
}

/// Holds both policies, and dispatches each event to the responsible one.
#[derive(Debug)]
pub(crate) struct Affinity {
    pub(crate) exclusive: Exclusive,
    pub(crate) ecmp: Ecmp,
    pub(crate) recorder: Recorder,
    /// The services whose addresses have moved away, until the node asks for their handover.
    pub(crate) moved_away: Accounts,
    hash_committer: HashCommitter,
}

impl Affinity {
    pub(crate) fn new() -> Self {
        Self {
            exclusive: Exclusive::new(),
            ecmp: Ecmp::new(),
            recorder: Recorder::default(),
            moved_away: Accounts::default(),
            hash_committer: HashCommitter::new(),
        }
    }

    /// Applies a committed change.
    #[inline]
    pub(crate) fn apply(
        &mut self,
        cx: &mut Context<'_>,
        change: ConnectionChange,
        now: Instant,
        out: &mut impl Sink,
    ) -> Option<Resolution> {
        use ConnectionChange::{ClientServer, Close, Open, Settle, Stick, Unstick, Update};
        let (connections, flow) = (&mut cx.flows.connections, Flow::from_key);
        match (change, connections.owners().of(change.service())) {
            (
                ConnectionChange::Ecmp(key, EcmpChange::Record(binding, users)),
                ExpiryOwner::Local,
            ) => {
                match connections.find_current(flow(&key)) {
                    Some(id) => connections.set_users(id, users),
                    None => ecmp::records::apply_record(cx, flow(&key), (binding, users), now),
                }
                return self
                    .exclusive
                    .apply_open(cx, (flow(&key), binding), now, out);
            }
            (ConnectionChange::Ecmp(key, change), _) => {
                if let EcmpChange::Reply {
                    slot,
                    ticket,
                    outcome,
                } = change
                    && connections.owners().slot(key.service) == Some(slot)
                {
                    let request = (flow(&key), Some(ticket));
                    self.recorder.apply_reply(cx, request, outcome, now);
                }
                return self.ecmp.apply(cx, flow(&key), change, now, out);
            }
            (Open(key, binding), ExpiryOwner::Ecmp { .. }) => {
                ecmp::records::apply_record(cx, flow(&key), (binding, RefSet::EXCLUSIVE), now);
            }
            (Close(key), ExpiryOwner::Ecmp { .. }) => ecmp::records::apply_end(cx, flow(&key)),
            (Open(key, binding), _) => {
                return self
                    .exclusive
                    .apply_open(cx, (flow(&key), binding), now, out);
            }
            (Close(key), _) => self.exclusive.apply_close(cx, flow(&key), now, out),
            (Update(key, update), _) => {
                let id = connections.find_current(flow(&key))?;
                if connections[id].record.is_recorded() {
                    connections.apply_update(id, update, now);
                }
            }
            (Stick(client, server), _) => connections.sticky_mut().stick(client, server, now),
            (ClientServer(client, hashed_server), _) => {
                cx.routing.table.set_client_server(client, hashed_server);
            }
            (Unstick(client), _) => {
                cx.counters.count_event(Event::ClientForgotten);
                connections.sticky_mut().unstick(client);
            }
            (Settle(..), _) => {}
        }
        None
    }

    /// Notes that a connection's request to the log was rejected or abandoned.
    pub(crate) fn refuse(&mut self, cx: &mut Context<'_>, flow: Flow, now: Instant) {
        self.recorder
            .apply_reply(cx, (flow, None), Outcome::Retry, now);
        if !self.ecmp.waits.retry(flow, now)
            && let Some(id) = cx.flows.connections.find(flow)
        {
            Exclusive::refuse(cx, id);
        }
    }

    /// Abandons a pending connection, and drops its held packets and fragments.
    pub(crate) fn give_up(&mut self, cx: &mut Context<'_>, id: u32, reason: DropReason) {
        cx.flows.drop_pending(cx.counters, id, reason);
        self.abandon(&mut cx.flows.connections, id);
    }

    /// Abandons the pending connections of the services that match `is_over`.
    pub(crate) fn give_up_if(
        &mut self,
        cx: &mut Context<'_>,
        is_over: impl Fn(VirtualServiceId) -> bool,
        reason: DropReason,
    ) {
        let mut from = 0;
        while let Some((id, next)) = cx.flows.connections.held.owner_from(from) {
            let flow = cx.flows.connections[id].flow;
            if is_over(flow.service()) {
                // After a switchover, the next owner would take such a SYN for a new connection.
                let reason = match self.ecmp.waits.may_be_hashed(flow) {
                    true => DropReason::HoldExpired,
                    false => reason,
                };
                self.give_up(cx, id, reason);
            }
            from = next;
        }
    }

    pub(crate) fn begin_hash_commits(&mut self, cx: &Context<'_>, now: Instant) {
        self.recorder.begin(cx, now);
        self.ecmp.next_watching = cx.routing.table.has_ecmp.then_some(now);
        self.hash_committer.begin(cx, &mut self.exclusive, now);
    }

    pub(crate) fn poll_timeout(&self, gate: &Gate, connections: &Connections) -> Option<Instant> {
        let hash_commit = |_| self.hash_committer.poll_timeout(&self.exclusive);
        let timers = [
            connections.poll_timeout(),
            gate.lease().and_then(hash_commit),
            self.exclusive.poll_timeout(connections),
            self.recorder.poll_timeout(),
            self.ecmp.next_watching,
            self.ecmp.waits.poll_timeout(),
            self.ecmp.unmatched.poll_timeout(),
        ];
        timers.into_iter().flatten().min()
    }

    /// Does the work that is due, except for [`Ecmp::retry_waits`].
    pub(crate) fn handle_timeout(
        &mut self,
        cx: &mut Context<'_>,
        now: Instant,
        out: &mut impl Sink,
    ) {
        let abandon = |connections: &mut Connections, id| self.abandon(connections, id);
        cx.flows.expire(cx.gate, cx.counters, abandon, now, out);
        self.recorder
            .handle_timeout(cx, &mut self.ecmp.waits, now, out);
        hash_commit::watch_avoided(cx, &mut self.ecmp.next_watching, now, out);
        self.hash_committer
            .handle_timeout(cx, &mut self.exclusive, now, out);
        self.exclusive.handle_timeout(cx, now, out);
        self.ecmp.unmatched.ask(cx, now, out);
    }

    fn abandon(&mut self, connections: &mut Connections, id: u32) {
        if self.ecmp.waits.remove(connections[id].flow) {
            connections.abandon_keeping_record(id);
        } else {
            Exclusive::abandon(connections, id);
        }
    }
}
