//! Two real forwarders on the real replicated state. A fixed delay stands in for Raft, and one
//! notebook for the voters.

use std::collections::BTreeMap;
use std::mem::take;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use dataplane_core::testing::{Recorder, confirm_notes};
use dataplane_core::{
    Forwarder, ForwardingTable, Frame, HashSeed, IfaceId, Interface, Lease, Limits, NextHop,
    Offload, OtherAtms, Replacement,
};
use model::Instant;
use model::command::{Command, Control, Response};
use model::connections::{ConnectionChange, ConnectionKey};
use model::ids::{Epoch, NodeId};
use model::level::Level;
use model::notes::Notebook;
use model::state::{MemberEntry, State};

use crate::network::{Segment, answer_arp, mac};
use crate::site::ROUTER;

/// The time of a commit: a round trip and a sync.
pub(crate) const COMMIT: Duration = Duration::from_millis(2);
const ADDRESSES: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 1, 0, 1), Ipv4Addr::new(10, 1, 0, 2)];

pub(crate) struct Atms {
    state: State,
    index: u64,
    forwarders: [Forwarder; 2],
    /// The ATM to which the network delivers frames, even if it has crashed.
    active: usize,
    next_hop: NextHop,
    notebook: Notebook,
    /// The records that the active ATM has requested, in their order.
    records: Vec<ConnectionChange>,
    controls: Vec<Control>,
    commit_at: Option<Instant>,
    /// The segments that have left the ATMs, each with the host that receives it.
    pub(crate) sent: Vec<(Ipv4Addr, Segment)>,
    /// The connections whose records have been removed.
    pub(crate) closed: Vec<ConnectionKey>,
}

impl Atms {
    pub(crate) fn new() -> Self {
        let route = |to: IpAddr| match to {
            IpAddr::V4(local) if local.is_private() => Some(to.into()),
            IpAddr::V4(_) => Some(IpAddr::from(ROUTER).into()),
            IpAddr::V6(_) => None,
        };
        let mut state = State::default();
        for node in (1..=3).map(NodeId) {
            let member = MemberEntry {
                reads: Level::newest(),
                ..MemberEntry::default()
            };
            let _ = state.apply(Command::Control(Control::Register { node, member }));
        }
        Self {
            state,
            index: 0,
            forwarders: ADDRESSES.map(boot),
            active: 0,
            next_hop: NextHop::new(route),
            notebook: Notebook::default(),
            records: Vec::new(),
            controls: Vec::new(),
            commit_at: None,
            sent: Vec::new(),
            closed: Vec::new(),
        }
    }

    pub(crate) fn receive(&mut self, segment: Segment, now: Instant) {
        self.receive_frame(self.active, segment.frame(ADDRESSES[self.active]), now);
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let timers = self.forwarders.iter().filter_map(Forwarder::poll_timeout);
        timers.chain(self.commit_at).min()
    }

    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        if self.commit_at.is_some_and(|at| at <= now) {
            return self.commit(now);
        }
        for atm in 0..ADDRESSES.len() {
            if self.forwarders[atm]
                .poll_timeout()
                .is_some_and(|at| at <= now)
            {
                self.run(atm, now, |it, out| it.handle_timeout(now, out));
            }
        }
    }

    /// Applies an operator's command. Panics if it is refused.
    pub(crate) fn control(&mut self, control: Control, now: Instant) {
        let response = self.apply(Command::Control(control), now);
        assert!(!matches!(response, Response::Refused(_)), "{response:?}");
    }

    /// Ends the epoch as a planned switchover does.
    pub(crate) fn hand_over(&mut self, now: Instant) {
        self.run(self.active, now, |it, out| it.set_lease(None, now, out));
        let handover = self.forwarders[self.active].handover(now);
        let epoch = self.state.last_epoch();
        self.control(Control::EndEpoch { epoch, handover }, now);
    }

    /// Restarts the active ATM from a snapshot. It loses all that was not committed.
    pub(crate) fn crash(&mut self, now: Instant) {
        (self.records, self.controls) = Default::default();
        self.state = State::decode(&self.state.encode()).expect("a snapshot can be read");
        self.forwarders[self.active] = boot(ADDRESSES[self.active]);
        self.install(now);
        let mut snapshot = Replacement::from_state(&self.state);
        while !self.forwarders[self.active].replace_some(&mut snapshot, now) {}
    }

    /// Makes the other ATM active.
    pub(crate) fn take_over(&mut self, now: Instant) {
        self.active = 1 - self.active;
        let begin = Control::BeginEpoch {
            node: NodeId(1 + self.active as u64),
            name: ADDRESSES[self.active].to_string(),
            term: self.index,
            lease: Duration::from_secs(1),
            above: Epoch(0),
        };
        self.control(begin, now);
        for (atm, forwarder) in self.forwarders.iter_mut().enumerate() {
            let others = OtherAtms {
                active: (atm != self.active).then(|| ADDRESSES[self.active].into()),
                ..OtherAtms::default()
            };
            forwarder.set_other_atms(IfaceId::FIRST, others, now);
        }
        let lease = Some(Lease {
            epoch: self.state.last_epoch(),
            until: now + Duration::from_hours(24),
        });
        self.run(self.active, now, |it, out| it.set_lease(lease, now, out));
    }

    /// Returns the number of entries in the active ATM's table.
    pub(crate) fn entries(&self) -> usize {
        self.forwarders[self.active].connections()
    }

    /// Returns true if an earlier connection from `client` to `port` still has its entry.
    pub(crate) fn has_entry(
        &self,
        client: std::net::SocketAddrV4,
        port: u16,
        now: Instant,
    ) -> bool {
        self.state.services().keys().any(|&service| {
            let key = ConnectionKey {
                client: (*client.ip()).into(),
                port: client.port(),
                service,
                vip_port: port,
            };
            (self.forwarders[self.active].progress(&key, now, |_| None)).is_some()
        })
    }

    /// Returns each server's number of connections to `port`, as an operator would see it.
    pub(crate) fn counts(&self, port: u16) -> BTreeMap<IpAddr, u32> {
        let loads = self.forwarders[self.active].loads().into_iter();
        let counted = loads.filter_map(|((service, server), load)| {
            let is_wanted = self.state.services().get(&service)?.had_port(port);
            is_wanted.then_some((self.state.servers().get(&server)?.address, load.live))
        });
        counted.collect()
    }

    pub(crate) fn commit(&mut self, now: Instant) {
        self.commit_at = None;
        let (records, controls) = (take(&mut self.records), take(&mut self.controls));
        self.apply(Command::connections(self.state.last_epoch(), records), now);
        for control in controls {
            self.apply(Command::Control(control), now);
        }
    }

    fn apply(&mut self, command: Command, now: Instant) -> Response {
        self.index += 1;
        let response = self.state.apply(command);
        for atm in 0..ADDRESSES.len() {
            self.run(atm, now, |it, out| it.commit(response.records(), now, out));
        }
        if response.changes_forwarding() {
            self.install(now);
        }
        if let Response::Connections { refused, .. } = &response {
            for (key, _) in refused {
                self.forwarders[self.active].refuse(*key, now);
            }
        }
        response
    }

    fn install(&mut self, now: Instant) {
        for forwarder in &mut self.forwarders {
            let routes = self.next_hop.clone();
            let host = dataplane_core::HostView {
                next_hop: routes,
                ..Default::default()
            };
            let table = ForwardingTable::compile(&self.state, self.index, &host);
            forwarder.install(table, now);
        }
    }

    fn receive_frame(&mut self, atm: usize, mut bytes: Vec<u8>, now: Instant) {
        let frame = Frame {
            bytes: &mut bytes,
            offload: Offload::default(),
        };
        self.run(atm, now, |forwarder, out| {
            let _judged_by_clients =
                forwarder.receive(IfaceId::FIRST, frame, Duration::ZERO, now, out);
        });
    }

    /// Calls a forwarder, and passes its output on to the log and the network.
    fn run(&mut self, atm: usize, now: Instant, call: impl FnOnce(&mut Forwarder, &mut Recorder)) {
        let (mut out, epoch) = (Recorder::default(), self.state.last_epoch());
        call(&mut self.forwarders[atm], &mut out);
        while confirm_notes(&mut self.forwarders[atm], &mut self.notebook, now, &mut out) {}
        // An eviction precedes the connection that it makes room for.
        for key in out.closed {
            self.records.push(ConnectionChange::Close(key));
            self.closed.push(key);
        }
        self.records.extend(out.clients);
        for (key, binding) in out.opened {
            self.records.push(ConnectionChange::Open(key, binding));
        }
        for (key, update) in out.updated {
            self.records.push(ConnectionChange::Update(key, update));
        }
        for (service, seen) in out.settled {
            self.records.push(ConnectionChange::Settle(service, seen));
        }
        if !out.marked.is_empty() {
            let services = out.marked;
            self.controls.push(Control::MarkHashed { epoch, services });
        }
        if !out.hash_commits.is_empty() {
            let services = out.hash_commits;
            self.controls
                .push(Control::CommitHashTable { epoch, services });
        }
        if !self.records.is_empty() || !self.controls.is_empty() {
            self.commit_at.get_or_insert(now + COMMIT);
        }
        for frame in out.frames {
            match answer_arp(&frame) {
                Some(reply) => self.receive_frame(atm, reply, now),
                None => self.sent.extend(Segment::parse(&frame)),
            }
        }
    }
}

fn boot(address: Ipv4Addr) -> Forwarder {
    let interface = Interface {
        mac: mac(address),
        address: Some(address),
        prefix_len: 16,
        address6: None,
        link_local: None,
        mtu: 1500,
    };
    let seed = HashSeed::new(address.to_bits().into());
    Forwarder::new(interface, Limits::default(), &seed)
}
