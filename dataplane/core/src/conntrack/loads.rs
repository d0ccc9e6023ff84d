//! Counts the connections of each server by virtual service.
//!
//! Invariant: the counts match the entries of the connection table, except the remote ones.

use std::collections::BTreeMap;

use model::ids::{ServerId, VirtualServiceId};

use super::entry::FlowState;
use crate::hashing::ConfigMap;

/// The number of connections that one server has for one virtual service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// The open TCP connections, and the UDP flows with a datagram within `ConnectionTimeout`. A
    /// server is fully drained when this reaches zero.
    pub live: u32,
    /// Closed connections, other UDP flows and single exchanges. On a backup, every connection
    /// counts as idle.
    pub idle: u32,
    /// The live connections that were taken over from another ATM within `ConnectionTimeout`, and
    /// have had no packet since.
    pub inherited: u32,
    /// The live connections that have had no packet for longer than that.
    pub silent: u32,
}

/// The classes by which connections are counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Class {
    Live,
    Exchange,
    Inherited,
    Silent,
    Idle,
}

/// The connection counts by service and server, indexed by [`Class`]. Counts of zero are not
/// stored.
#[derive(Debug, Default)]
pub(crate) struct LoadTable(ConfigMap<(VirtualServiceId, ServerId), [u32; 5]>);

impl LoadTable {
    /// Returns the load that the `wlc` scheduler uses. It includes the UDP exchanges.
    pub(crate) fn live(&self, service: VirtualServiceId, server: ServerId) -> u32 {
        let counts = self.0.get(&(service, server));
        counts.map_or(0, |[counted @ .., _idle]| counted.iter().sum())
    }

    pub(crate) fn all(&self) -> BTreeMap<(VirtualServiceId, ServerId), Load> {
        let load = |[live, exchanges, inherited, silent, idle]: [u32; 5]| Load {
            live: live + inherited + silent,
            idle: exchanges + idle,
            inherited,
            silent,
        };
        #[expect(clippy::disallowed_methods, reason = "a BTreeMap has an order")]
        let all = self.0.iter();
        all.map(|(pair, counts)| (*pair, load(*counts))).collect()
    }

    /// Updates the counts for a connection's change of state.
    pub(super) fn change(
        &mut self,
        (service, server): (VirtualServiceId, ServerId),
        before: FlowState,
        after: FlowState,
    ) {
        let (before, after) = (Class::of(before), Class::of(after));
        if before == after {
            return;
        }
        // The table has fewer than 2^32 entries, so no count overflows.
        let counts = self.0.entry((service, server)).or_default();
        if let Some(class) = before {
            counts[class as usize] -= 1;
        }
        if let Some(class) = after {
            counts[class as usize] += 1;
        }
        if *counts == [0; 5] {
            self.0.remove(&(service, server));
        }
    }
}

impl Class {
    const fn of(state: FlowState) -> Option<Self> {
        match state {
            FlowState::Gone | FlowState::Remote => None,
            FlowState::Exchange => Some(Self::Exchange),
            FlowState::Inherited | FlowState::Unconfirmed => Some(Self::Inherited),
            FlowState::Silent => Some(Self::Silent),
            FlowState::Pending | FlowState::HalfOpen | FlowState::Established => Some(Self::Live),
            FlowState::Idle
            | FlowState::Closing
            | FlowState::Finishing
            | FlowState::HalfClosed
            | FlowState::Reset
            | FlowState::Leaving => Some(Self::Idle),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::time::Duration;

    use conf::Protocol;
    use model::Instant;
    use model::connections::ecmp::RefSet;
    use proptest::prelude::*;

    use super::super::{Connections, Doubt, SyncState};
    use super::*;
    use crate::flow::Flow;
    use crate::frame::{FrameInfo, Packet};
    use crate::icmp::reset::{BARE_LEN_MAX, bare_reset};
    use crate::transport::SegmentKind;
    use crate::{HashSeed, Limits};

    #[derive(Clone, Copy, Debug)]
    enum Step {
        Open(u16, u16),
        OpenHeld(u16, u16),
        Adopt(u16, u16),
        Confirm(u16, u16),
        Assign(u16, u16),
        Touch(u16, SegmentKind),
        Doubt(u16, Doubt),
        Leave(u16),
        Remove(u16),
        Sweep,
        Pass(u64),
        Ownership,
    }

    fn step() -> impl Strategy<Value = Step> {
        let (port, server) = (0u16..24, 0u16..4);
        let kind = proptest::sample::select(vec![
            SegmentKind::Ack,
            SegmentKind::Data(1),
            SegmentKind::Syn,
            SegmentKind::Fin(1),
            SegmentKind::Reset,
        ]);
        let doubt = proptest::sample::select(vec![
            Doubt::None,
            Doubt::Unanswered,
            Doubt::Denied,
            Doubt::Unlisted,
            Doubt::ClosedByServer,
        ]);
        let pair = (port.clone(), server);
        prop_oneof![
            3 => pair.clone().prop_map(|(port, server)| Step::Open(port, server)),
            3 => pair.clone().prop_map(|(port, server)| Step::OpenHeld(port, server)),
            2 => pair.clone().prop_map(|(port, server)| Step::Adopt(port, server)),
            3 => pair.clone().prop_map(|(port, server)| Step::Confirm(port, server)),
            2 => pair.prop_map(|(port, server)| Step::Assign(port, server)),
            3 => (port.clone(), kind).prop_map(|(port, kind)| Step::Touch(port, kind)),
            3 => (port.clone(), doubt).prop_map(|(port, doubt)| Step::Doubt(port, doubt)),
            1 => port.clone().prop_map(Step::Leave),
            2 => port.prop_map(Step::Remove),
            1 => Just(Step::Sweep),
            2 => (0_u64..20).prop_map(Step::Pass),
            1 => Just(Step::Ownership),
        ]
    }

    /// Counts connections from scratch: all by service and server, and live ones by client.
    fn recount(
        connections: &Connections,
    ) -> (
        BTreeMap<(VirtualServiceId, ServerId), Load>,
        BTreeMap<u16, u32>,
    ) {
        let (mut loads, mut clients) = (BTreeMap::new(), BTreeMap::new());
        for id in connections.entries.ids() {
            let entry = &connections[id];
            if entry.state == FlowState::Gone {
                continue;
            }
            assert_eq!(connections.find(entry.flow), Some(id));
            let service = entry.flow.service();
            let load: &mut Load = loads.entry((service, entry.binding.server)).or_default();
            assert!(entry.doubt == Doubt::None || entry.state.is_connected());
            let mut verifiable = connections.counts.clients.verifiable(entry.flow, id);
            assert_eq!(
                verifiable.next() == Some(id),
                entry.standing().is_verifiable()
            );
            if entry.state.is_live() && matches!(entry.doubt, Doubt::None | Doubt::Unanswered) {
                load.live += 1;
                load.inherited += u32::from(entry.state.is_inherited());
                load.silent += u32::from(entry.state == FlowState::Silent);
                *clients.entry(service.0).or_insert(0) += u32::from(entry.doubt == Doubt::None);
            } else {
                load.idle += 1;
            }
        }
        (loads, clients)
    }

    /// Discards the held packets of a connection.
    fn drain(connections: &mut Connections, id: u32) {
        while connections.entries.next_held(id, &mut Vec::new()).is_some() {}
    }

    fn remove(connections: &mut Connections, id: u32) {
        drain(connections, id);
        connections.remove(id);
    }

    proptest! {
           #[test]
           fn counts_match_a_recount(steps in proptest::collection::vec(step(), 1..200)) {
               let limits = Limits { pending_max: 3 };
               let mut connections = Connections::new(&limits, &HashSeed::new(1));
               connections.set_limit(10, 1);
               connections.timers.set_timeouts(Duration::from_secs(30), BTreeMap::new());
               connections.counts.clients.set_services((0..3).map(VirtualServiceId));
               connections.scan_some();
               let mut now = Instant::BOOT;
               let (mut buffer, host) = ([0; BARE_LEN_MAX], Ipv4Addr::LOCALHOST.into());
               let any = Flow::new(host, 1, VirtualServiceId(0), 80);
               let mut bytes = bare_reset(&mut buffer, (host, host), any, 0).unwrap().bytes().to_vec();
               let packet = Packet::parse(&mut bytes, FrameInfo::default(), now).unwrap();
               for step in steps {
                   let flow = |port| Flow::new(Ipv4Addr::LOCALHOST.into(), port, VirtualServiceId(port % 3), 80);
                   match step {
                       Step::Open(port, server) if connections.find(flow(port)).is_none() => {
                           connections.open((flow(port), ServerId(server).into()), Protocol::Tcp, SyncState::Local, None, now).unwrap();
                       }
                       Step::OpenHeld(port, server) if connections.find(flow(port)).is_none() => {
                           connections.open((flow(port), ServerId(server).into()), Protocol::Tcp, SyncState::Requested, Some(&packet), now).ok();
                       }
                       Step::Adopt(port, server) if connections.find(flow(port)).is_none() => {
                           connections.adopt(flow(port), Protocol::Tcp, (ServerId(server).into(), RefSet::EXCLUSIVE), true, now);
                       }
                       Step::Open(..) | Step::OpenHeld(..) | Step::Adopt(..) => {}
                       Step::Confirm(port, server) => {
                           if let Some(id) = connections.find(flow(port)) {
                               connections.confirm(id, ServerId(server).into(), now);
                               drain(&mut connections, id);
                           }
                       }
                       Step::Assign(port, server) => {
                           if let Some(id) = connections.find(flow(port)) {
                               drain(&mut connections, id);
                               connections.confirm(id, ServerId(server).into(), now);
                               connections.set_binding(id, ServerId(server).into());
                           }
                       }
                       Step::Touch(port, kind) => {
                           if let Some(id) = connections.find(flow(port)) {
                               connections.touch(id, kind, now);
                           }
                       }
                       Step::Doubt(port, doubt) => {
                           if let Some(id) = connections.find(flow(port)) {
                               connections.set_doubt(id, doubt);
                           }
                       }
                       Step::Leave(port) => {
                           if let Some(id) = connections.find(flow(port))
                               && !connections[id].waits()
                           {
                               connections.leave(id, now);
                           }
                       }
                       Step::Pass(seconds) => {
                           now = now + Duration::from_secs(seconds);
                           let mut budget = 100;
                           while let Some((id, _due)) = connections.next_due(now, &mut budget, |_| None) {
                               remove(&mut connections, id);
                           }
                       }
                       Step::Remove(port) => {
                           if let Some(id) = connections.find(flow(port)) {
                               remove(&mut connections, id);
                               // Removing the connection a second time must have no effect.
                               connections.remove(id);
                           }
                       }
                       Step::Sweep => {
                           for id in connections.entries.ids() {
                               connections.remove_unless_in(id, &Default::default());
                           }
                       }
                       Step::Ownership => {
                           while let Some((id, _)) = connections.entries.held.owner_from(0) {
                               remove(&mut connections, id);
                           }
                           connections.begin_ownership(now);
    connections.scan_some();
                       }
                   }
                   let (loads, clients) = recount(&connections);
                   prop_assert_eq!(connections.counts.loads.all(), loads);
                   for service in 0..3 {
                       let live = clients.get(&service).copied().unwrap_or(0);
                       prop_assert_eq!(connections.counts.clients.count(flow(service)).total(), live);
                   }
               }
           }
       }
}
