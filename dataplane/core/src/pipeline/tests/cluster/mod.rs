//! Tests of several forwarders that share a log and the voters' notebooks. Each applies the log at
//! its own pace.

mod ecmp;
mod history;
mod notes;
mod voters;

use std::collections::{BTreeMap, VecDeque};
use std::mem::take;

use model::command::{Command, Control, Response};
use model::connections::ecmp::RefSet;
use model::ha::node_leases::LeaseChange;
use model::ha::ownership::AddressRole;
use model::health::{CheckTarget, HealthVerdict};
use model::ids::NodeId;
use model::level::Level;
use model::state::{MemberEntry, State};

use self::voters::{Member, Membership, Sender};
use super::blind::numbered;
use super::*;
use crate::Event;
use crate::testing::{FIN, RST};

/// A second VIP, which only the tests of roles use.
const OTHER_VIP: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 101);
const OWNERSHIP: Epoch = Epoch(1);
const MINUTE: Duration = Duration::from_mins(1);
const TCP_SILENCE: Duration = Duration::from_mins(124);

/// The weight of a server that the configuration leaves out.
const REMOVED: u16 = u16::MAX;

fn configuration(scheduler: &str, weights: [u16; 3], is_shared: bool) -> String {
    let options = ["", "announce=bgp active=all"][usize::from(is_shared)];
    let (mut servers, mut pool) = (String::new(), String::new());
    for (server, weight) in weights.into_iter().enumerate().filter(|it| it.1 != REMOVED) {
        let (name, method) = [("a", "tunnel"), ("b", "direct"), ("c", "tunnel")][server];
        servers += &format!("Server {name} {} {method}\n", SERVERS[server]);
        pool += &format!("AddServer {name} web/{weight} dns/{weight}\n");
    }
    format!(
        "Services\n\
         Service web tcp:{QUORUM} connect scheduler={scheduler}\n\
         Service dns udp:{UDP} none scheduler={scheduler}\n\
         EndServices\n\
         Servers\n{servers}EndServers\n\
         ServerPool P\n{pool}EndServerPool\n\
         AtmPool ATMs\nAddAtm 10.1.0.10\nAddAtm 10.1.0.11\nAddAtm 10.1.0.12\nEndAtmPool\n\
         VirtualHost {VIP} {options}\nAddAtmPool ATMs\nAddServerPool P\nEndVirtualHost\n\
         VirtualHost {OTHER_VIP}\nAddAtmPool ATMs\nAddServerPool P\nEndVirtualHost\n"
    )
}

/// The part of a log entry that is passed to an engine.
enum Entry {
    Table(Box<State>),
    Changes(Vec<ConnectionChange>),
}

struct Atm {
    rig: Rig,
    lease: Epoch,
    /// The number of log entries applied.
    applied: usize,
    /// The latest epoch in this ATM's table.
    reached: Epoch,
    batch: u64,
    /// The commands that have been proposed but not yet committed.
    proposed: VecDeque<Command>,
    sender: Sender,
}

/// Three ATMs, unless a test says otherwise. The first initially owns both VIPs.
struct Cluster {
    scheduler: &'static str,
    /// The format level that an ATM announces when it starts.
    reads: Level,
    state: State,
    log: Vec<Entry>,
    atms: Vec<Atm>,
    /// The ATMs, followed by witnesses and by hosts that may join.
    members: [Member; 5],
    membership: Membership,
    /// Every page of notes that has been written.
    pages: Vec<model::notes::Item>,
    /// Set if no update of a record's phase is committed.
    loses_updates: bool,
    weights: [u16; 3],
    /// Whether `VIP` has `active=all`.
    is_shared: bool,
    now: Instant,
}

impl Cluster {
    /// Returns a cluster in which `VIP` is an ECMP address and the third server has weight 0.
    fn new(scheduler: &'static str) -> Self {
        let mut cluster = Self::unshared(scheduler);
        cluster.share();
        cluster
    }

    fn unshared(scheduler: &'static str) -> Self {
        Self::of(3, 3, scheduler)
    }

    fn of(atms: usize, voters: usize, scheduler: &'static str) -> Self {
        Self::at_level(Level::newest(), (atms, voters), scheduler)
    }

    fn at_level(reads: Level, (atms, voters): (usize, usize), scheduler: &'static str) -> Self {
        let mut cluster = Self {
            scheduler,
            reads,
            state: State::default(),
            log: Vec::new(),
            atms: Vec::new(),
            members: Default::default(),
            membership: Membership::of(voters),
            pages: Vec::new(),
            loses_updates: false,
            weights: [0; 3],
            is_shared: false,
            now: at(0),
        };
        cluster.set_weights([1, 1, 0]);
        cluster.control(Control::BeginEpoch {
            node: NodeId(1),
            name: "10.1.0.10".to_owned(),
            term: 1,
            lease: SECOND,
            above: Epoch(0),
        });
        for server in [2, 0, 1] {
            cluster.set_health(server, true);
        }
        let versions = cluster.state.services().keys();
        let versions = versions.filter_map(|id| Some((*id, cluster.state.hashing(*id)?.version)));
        let services = versions.collect();
        cluster.control(Control::CommitHashTable {
            epoch: OWNERSHIP,
            services,
        });
        for atm in 0..3 {
            let started = cluster.start(atm);
            cluster.atms.push(started);
        }
        (atms..3).for_each(|atm| cluster.close(atm));
        cluster.atms.truncate(atms);
        assert_eq!(cluster.state.level(), reads);
        cluster.run();
        cluster
    }

    /// Starts an ATM with a new lease, and loads a snapshot into it.
    fn start(&mut self, atm: usize) -> Atm {
        let (node, start) = (NodeId(atm as u64 + 1), self.log.len().to_string());
        let member = MemberEntry {
            starts: self.log.len() as u64,
            start: start.clone(),
            name: format!("10.1.0.1{atm}"),
            reads: self.reads,
            ..MemberEntry::default()
        };
        self.control(Control::Register { node, member });
        self.change_lease(LeaseChange::Open {
            node,
            start,
            length: SECOND,
        });
        let mut rig = Rig::with(ForwardingTable::default(), 1000, 0);
        rig.now = self.now;
        let mut started = Atm {
            rig,
            lease: self.state.leases().lease_of(node).unwrap().epoch,
            applied: 0,
            reached: Epoch(0),
            batch: 0,
            proposed: VecDeque::new(),
            sender: Sender::new(atm, self.membership.clone()),
        };
        started.load(&self.state, self.log.len());
        started.rig.lease(started.lease.0, at(u64::MAX / 4_000_000));
        started.tick();
        started
    }

    /// Closes an ATM's lease and restarts the ATM. Its proposals may still be in flight.
    fn restart(&mut self, atm: usize) {
        self.forget(atm);
        self.close(atm);
        let started = self.start(atm);
        let proposed = take(&mut self.atms[atm].proposed);
        self.atms[atm] = Atm {
            proposed,
            ..started
        };
    }

    fn close(&mut self, atm: usize) {
        let lease = self.atms[atm].lease;
        self.change_lease(LeaseChange::Revoke(lease));
        self.change_lease(LeaseChange::Close(lease));
    }

    fn commit(&mut self, command: Command) -> Response {
        let response = self.state.apply(command);
        if let Response::Connections { accepted, .. } = &response {
            self.log.push(Entry::Changes(accepted.clone()));
        }
        let is_void = matches!(response, Response::Refused(_) | Response::Changed(false));
        let has_records = matches!(response, Response::Connections { .. });
        if response.changes_forwarding() || !(is_void || has_records) {
            self.log
                .push(Entry::Table(Box::new(self.state.for_forwarding())));
        }
        response
    }

    #[track_caller]
    fn control(&mut self, control: Control) {
        let response = self.commit(Command::Control(control));
        assert!(!matches!(response, Response::Refused(_)), "{response:?}");
    }

    #[track_caller]
    fn change_lease(&mut self, change: LeaseChange) {
        self.control(Control::Lease {
            epoch: OWNERSHIP,
            change,
        });
    }

    fn give(&mut self, address: Ipv4Addr, atm: usize, is_ecmp: bool) {
        self.control(Control::Move {
            epoch: OWNERSHIP,
            addresses: vec![address.into()],
            to: self.atms[atm].lease,
            is_ecmp,
        });
    }

    /// Returns the ATM that the log has made the owner of `VIP`.
    fn owner(&self) -> Option<usize> {
        let owner = self.state.owner_of(VIP.into())?;
        (0..self.atms.len()).find(|it| voters::node(*it) == owner.node)
    }

    fn set_shared(&mut self, is_shared: bool) {
        self.is_shared = is_shared;
        self.set_weights(self.weights);
    }

    /// Makes `VIP` an ECMP address, as the controller does.
    fn share(&mut self) {
        self.set_shared(true);
        self.run();
        let began = self.now;
        while !self.state.may_share(VIP.into()) {
            assert!(self.now < began + 5 * SECOND);
            self.wait(SECOND);
        }
        self.give(VIP, self.owner().unwrap(), true);
        self.run();
    }

    fn set_weights(&mut self, weights: [u16; 3]) {
        let text = configuration(self.scheduler, weights, self.is_shared);
        self.weights = weights;
        self.control(Control::apply_text(&text, BTreeMap::new(), None, "atm").unwrap());
    }

    fn set_health(&mut self, server: usize, healthy: bool) {
        let mut servers = self.state.servers().iter();
        let Some((id, _)) = servers.find(|(_, it)| it.address == SERVERS[server]) else {
            return;
        };
        let targets: Vec<CheckTarget> = self
            .state
            .catalog()
            .targets()
            .into_keys()
            .filter(|it| it.server == *id)
            .collect();
        for target in targets {
            self.control(Control::Verdicts {
                epoch: OWNERSHIP,
                verdicts: vec![HealthVerdict {
                    target,
                    healthy,
                    is_kept: false,
                    reason: String::new(),
                }],
                at_ms: 0,
            });
        }
    }

    /// Commits the progress that the ATMs report when they renew their leases.
    fn supervise(&mut self) {
        let is_open = |atm: &&Atm| self.state.leases().node_lease(atm.lease).is_some();
        let open = self.atms.iter().filter(is_open);
        let report = |atm: &Atm| (atm.lease, atm.reached, atm.rig.forwarder.recorded_version());
        let reports: Vec<_> = open.map(report).collect();
        for (lease, last_epoch, _) in reports.clone() {
            self.change_lease(LeaseChange::Reached { lease, last_epoch });
        }
        if let Some(version) = reports.iter().map(|it| it.2).min().flatten() {
            self.control(Control::HashingRecorded {
                epoch: OWNERSHIP,
                version,
            });
        }
    }

    /// Commits an ATM's oldest proposal. Returns `false` if it has none.
    fn propose(&mut self, atm: usize) -> bool {
        let Some(mut command) = self.atms[atm].proposed.pop_front() else {
            return false;
        };
        if let (Command::Connections { changes, .. }, true) = (&mut command, self.loses_updates) {
            changes.retain(|it| !matches!(it, ConnectionChange::Update(..)));
        }
        let stored = command.encode(self.state.level());
        if let Response::Connections { refused, .. } =
            self.commit(Command::decode(&stored).unwrap())
        {
            let rig = &mut self.atms[atm].rig;
            for (key, _) in refused {
                rig.forwarder.refuse(key, rig.now);
            }
        }
        true
    }

    /// Applies the next log entry on an ATM. Returns `false` if the ATM is up to date.
    fn apply(&mut self, index: usize) -> bool {
        let atm = &mut self.atms[index];
        let Some(entry) = self.log.get(atm.applied) else {
            return false;
        };
        atm.applied += 1;
        match entry {
            Entry::Table(state) => atm.install(state),
            Entry::Changes(changes) => atm.rig.commit(changes),
        }
        atm.tick();
        self.send_notes(index);
        true
    }

    /// Commits an ATM's proposals, delivers its notes, and applies the log on that ATM only.
    fn serve(&mut self, atm: usize) -> bool {
        let mut is_busy = false;
        while self.propose(atm) || self.apply(atm) || self.exchange(atm) {
            is_busy = true;
        }
        is_busy
    }

    /// Lets all ATMs catch up, until nothing is left to do.
    fn run(&mut self) {
        loop {
            let served = (0..self.atms.len()).filter(|atm| self.serve(*atm)).count();
            let len = self.log.len();
            self.supervise();
            if served == 0 && len == self.log.len() {
                return;
            }
        }
    }

    /// Advances the clocks, and runs the timers that are due.
    fn pass(&mut self, duration: Duration) {
        self.now = self.now + duration;
        for atm in &mut self.atms {
            atm.rig.now = self.now;
            atm.tick();
        }
        (0..self.atms.len()).for_each(|atm| self.send_notes(atm));
    }

    /// Advances the clocks in ten steps. The ATMs catch up at each step.
    fn wait(&mut self, duration: Duration) {
        for _ in 0..10 {
            self.pass(duration / 10);
            self.run();
        }
    }

    fn receive(&mut self, atm: usize, packet: &Packet) -> Verdict {
        let verdict = self.atms[atm].rig.packet(packet);
        self.atms[atm].collect();
        self.send_notes(atm);
        verdict
    }

    /// Returns the servers to which an ATM has sent IP packets since the last call.
    fn sent(&mut self, atm: usize) -> Vec<usize> {
        let frames = self.atms[atm].rig.sent();
        frames.iter().filter_map(|frame| server_of(frame)).collect()
    }

    /// Passes a packet to an ATM, which must send it at once. Returns its server.
    #[track_caller]
    fn at_once(&mut self, atm: usize, packet: &Packet) -> usize {
        self.sent(atm);
        assert_eq!(self.receive(atm, packet), Verdict::Transmit);
        self.sent(atm)[0]
    }

    /// Passes a packet to an ATM, which must hold it until a majority knows. Returns its server.
    #[track_caller]
    fn after_commit(&mut self, atm: usize, packet: &Packet) -> usize {
        self.sent(atm);
        assert_eq!(self.receive(atm, packet), Verdict::Held);
        self.serve(atm);
        let sent = self.sent(atm);
        assert_eq!(sent.len(), 1, "the held packet is sent");
        sent[0]
    }

    /// Replaces the first server with the third.
    fn replace_server(&mut self) {
        self.set_weights([0, 1, 1]);
        self.run();
    }

    /// Returns a cluster that may have unsynced connections, so that its hash table is not
    /// committed for two hours. An ATM has crashed long enough ago that no SYN can be the copy of
    /// one that opened an unsynced connection.
    fn after_crash(scheduler: &'static str) -> Self {
        let mut cluster = Self::new(scheduler);
        cluster.restart(2);
        cluster.run();
        cluster.wait(10 * SECOND);
        cluster
    }

    fn service(&self, vip: Ipv4Addr, protocol: Protocol) -> VirtualServiceId {
        let mut services = self.state.services().iter();
        *services
            .find(|(_, it)| it.vip == vip && it.protocol == protocol)
            .unwrap()
            .0
    }

    fn key(&self, port: u16) -> ConnectionKey {
        ConnectionKey {
            service: self.service(VIP, Protocol::Tcp),
            ..key(port, 1)
        }
    }

    fn users(&self, port: u16) -> Option<RefSet> {
        Some(self.state.connections().record(&self.key(port))?.1)
    }

    /// Returns the client ports that have the given `current` and `next` hashed servers on the
    /// first ATM.
    fn ports(&self, current: usize, next: usize) -> Vec<u16> {
        let table = &self.atms[0].rig.forwarder.pipeline.routing.table;
        let hashing = &table.service_of(self.key(0).service).unwrap().hashing;
        let is = |hashed_server: Option<ServerId>, server: usize| {
            hashed_server.is_some_and(|id| table.server(id).unwrap().address == SERVERS[server])
        };
        let fits = |port: &u16| {
            let flow = crate::flow::Flow::from_key(&self.key(*port));
            is(hashing.current(flow), current) && is(hashing.next(flow), next)
        };
        (1..200).filter(fits).collect()
    }

    fn is_table_committed(&self) -> bool {
        self.state
            .hashing(self.key(0).service)
            .unwrap()
            .is_table_committed()
    }
}

impl Atm {
    fn install(&mut self, state: &State) {
        let host = crate::HostView {
            lease: Some(self.lease),
            ..Default::default()
        };
        let table = ForwardingTable::compile(state, self.applied as u64, &host);
        self.rig.install(table);
        self.reached = state.last_epoch();
        self.tick();
    }

    /// Catches up by loading a snapshot that has been encoded and decoded.
    fn load(&mut self, state: &State, index: usize) {
        let state = State::decode(&state.encode()).unwrap();
        self.applied = index;
        self.rig.forwarder.expect_snapshot();
        self.install(&state);
        self.rig
            .replace(Replacement::new(state.connections().clone(), []));
        self.tick();
    }

    /// Runs the timers that are due, and keeps the servers resolved.
    fn tick(&mut self) {
        self.rig.resolve_neighbours();
        self.rig.sleep(Duration::ZERO);
        self.rig.resolve_neighbours();
        self.collect();
    }

    /// Turns the forwarder's requests into proposals, as the replicator does.
    fn collect(&mut self) {
        let (out, epoch) = (&mut *self.rig.out, self.lease);
        let seen = out.shared.first().map_or(0, |(.., seen)| *seen);
        let closed = take(&mut out.closed)
            .into_iter()
            .map(ConnectionChange::Close);
        let opened = take(&mut out.opened).into_iter();
        let opened = opened.map(|(key, binding)| ConnectionChange::Open(key, binding));
        let shared = take(&mut out.shared).into_iter();
        let shared = shared.map(|(key, change, _)| ConnectionChange::Ecmp(key, change));
        let settled = take(&mut out.settled).into_iter();
        let settled = settled.map(|(service, seen)| ConnectionChange::Settle(service, seen));
        let updated = take(&mut out.updated).into_iter();
        let updated = updated.map(|(key, update)| ConnectionChange::Update(key, update));
        let changes = closed.chain(opened).chain(shared).chain(updated);
        let changes = Vec::from_iter(changes.chain(take(&mut out.clients)).chain(settled));
        if !changes.is_empty() {
            self.batch += 1;
            let batch = self.batch;
            self.proposed.push_back(Command::Connections {
                epoch,
                batch,
                seen,
                changes,
            });
        }
        let (services, marked) = (take(&mut out.hash_commits), take(&mut out.marked));
        if !services.is_empty() {
            self.proposed
                .push_back(Command::Control(Control::CommitHashTable {
                    epoch,
                    services,
                }));
        }
        let servers = take(&mut out.watched);
        if !servers.is_empty() {
            let watch = Control::WatchServers { epoch, servers };
            self.proposed.push_back(Command::Control(watch));
        }
        if !marked.is_empty() {
            let mark = Control::MarkHashed {
                epoch,
                services: marked,
            };
            self.proposed.push_back(Command::Control(mark));
        }
    }
}

/// Returns the destination server of an IPv4 frame, if it is addressed to a server.
fn server_of(frame: &[u8]) -> Option<usize> {
    let server = SERVER_MACS.iter().position(|mac| frame[..6] == mac.0);
    server.filter(|_| frame[12..14] == [8, 0])
}

/// Builds a client segment. The connection's initial sequence number is 0.
fn segment(port: u16, flags: u8) -> Packet {
    numbered(tcp(port, QUORUM, flags, b""), 4, u32::from(flags != SYN))
}

fn datagram(port: u16) -> Packet {
    Packet::udp((CLIENT, port), (VIP, UDP), b"query")
}
