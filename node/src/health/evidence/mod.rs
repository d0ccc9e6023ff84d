//! Collects the evidence that clients are served (P13, ADR-0046).
//!
//! Each ATM probes the addresses that it does not hold, and watches the handshakes at those that it
//! does. Its health reports carry the results to the active ATM.
//!
//! Invariant: the evidence takes no server out of rotation that passes its checks, and no
//! stranger's packets make it worse.

mod clients;
mod mtu;
mod outages;
mod plan;
mod ports;
mod probe;
mod schedule;
mod task;
mod verdict;
mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use conf::{ForwardingMethod, Protocol, Verify};
use dataplane_core::{Activity, Verdict};
use model::Instant;
use model::ids::VirtualServiceId;
use model::state::{ServiceEntry, State};
use parking_lot::Mutex;
use proto::admin::v1::{self, evidence};
use proto::peer::v1::EndpointObservation;
use tokio::sync::Notify;

use crate::cluster::{Node, monitor};
use plan::{Plan, PlannedService};
pub(crate) use ports::sample_at_start;
use probe::ProbeError;
use schedule::Schedule;
pub(crate) use task::run;

/// The time for which an ATM's report counts. The next one is due after 2 s.
const REPORT_VALIDITY: Duration = Duration::from_secs(10);

/// The maximum number of observations in a Hello response.
const SHARED_MAX: usize = 256;

/// An address and port at which clients are served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Endpoint {
    address: IpAddr,
    kind: Kind,
    /// 0 for a floating address as a whole.
    port: u16,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Tcp,
    Udp,
    /// A TCP port of a program on a floating address.
    Floating,
    /// Such a port at an ATM's own address. It shows whether that ATM could serve it.
    Atm,
}

impl Endpoint {
    const fn new(address: IpAddr, kind: Kind, port: u16) -> Self {
        Self {
            address,
            kind,
            port,
        }
    }

    fn is_floating_port(self) -> bool {
        self.kind == Kind::Floating && self.port != 0
    }

    /// Returns the same port at an ATM's `own` address.
    const fn on_atm(self, own: IpAddr) -> Self {
        Self::new(own, Kind::Atm, self.port)
    }
}

/// One ATM's knowledge of an endpoint.
#[derive(Clone, Debug, Default)]
struct Observation {
    /// The time of its latest probe that has passed.
    passed: Option<Instant>,
    failure: Option<Failure>,
    /// The time of the latest handshake that a client has completed through it.
    handshake: Option<Instant>,
    /// See [`Activity::failing_since`].
    clients_failing: Option<Instant>,
    /// See [`Activity::unanswered_since`].
    unanswered: Option<Instant>,
    /// See [`Activity::stalled`]. The server is given by its name.
    stalled: Option<(Instant, String)>,
    arrival: Option<Arrival>,
}

impl Observation {
    /// Returns true if the other ATMs should take a closer look at the endpoint `at`.
    fn has_doubts(&self, at: Endpoint) -> bool {
        self.unanswered.is_some() || at.kind == Kind::Floating && self.failure.is_some()
    }
}

/// A series of failed probes.
#[derive(Clone, Debug)]
struct Failure {
    since: Instant,
    why: ProbeError,
}

/// The latest probe that has reached an ATM's dataplane.
#[derive(Clone, Debug)]
struct Arrival {
    at: Instant,
    server: String,
    /// The name of the verdict if the probe was dropped, and otherwise empty.
    dropped: String,
}

type Observations = BTreeMap<Endpoint, Observation>;

/// A shared handle to this ATM's evidence, and to that which the others have reported.
#[derive(Clone, Debug, Default)]
pub(crate) struct Evidence {
    /// Locked after the replicated state, if both are needed.
    shared: Arc<Mutex<Shared>>,
    /// Wakes the health report.
    has_news: Arc<Notify>,
    /// Wakes the record of outages.
    changed: Arc<Notify>,
    /// Wakes the sampling of this ATM's ports.
    ports_are_due: Arc<Notify>,
    /// Wakes the sender of the probes.
    probe_is_due: Arc<Notify>,
}

#[derive(Debug, Default)]
struct Shared {
    plan: Arc<Plan>,
    schedule: Schedule,
    activity: BTreeMap<VirtualServiceId, Activity>,
    /// The latest report of each other ATM, with the time of its arrival.
    reports: BTreeMap<String, (Instant, Observations)>,
    /// The observations in each other ATM's latest Hello response. Unlike the reports, these reach
    /// the backups too.
    peers: BTreeMap<String, Observations>,
    /// The latest SYN of a client at each floating port whose probes have failed.
    clients: BTreeMap<Endpoint, Instant>,
    /// The time for which each address was not served, if this ATM was active at the end.
    outages: BTreeMap<IpAddr, Duration>,
}

impl Evidence {
    /// Takes the dataplane's latest record of handshakes and probes.
    pub(super) fn set_activity(
        &self,
        activity: BTreeMap<VirtualServiceId, Activity>,
        now: Instant,
    ) {
        if activity
            .values()
            .any(|it| it.unanswered_since(now).is_some())
        {
            self.changed.notify_one();
        }
        self.shared.lock().activity = activity;
    }

    /// Returns this ATM's observations.
    fn own(&self, node: &Node) -> Observations {
        node.read(|state| self.shared.lock().own(state, node.clock.now()))
    }

    /// Puts those of the `own` observations that every ATM needs into the Hello responses.
    fn share(&self, node: &Node, own: &Observations) {
        let (mut shared, now) = (self.shared.lock(), node.clock.now());
        let unanswered = own.iter().filter(|(_, it)| it.unanswered.is_some());
        let due = shared.schedule.due();
        (shared.schedule).set_unanswered(unanswered.map(|(at, _)| *at).collect(), now);
        if shared.schedule.due() != due {
            self.probe_is_due.notify_one();
        }
        let is_doubted = |at: &Endpoint| {
            let mut all = shared.peers.values().chain([own]);
            all.any(|it| it.get(at).is_some_and(|it| it.has_doubts(*at)))
        };
        let of_atms = own.iter().filter(|(at, _)| at.kind == Kind::Atm);
        let doubted = own.iter().filter(|(at, _)| is_doubted(at));
        let all = doubted.chain(of_atms).take(SHARED_MAX);
        let all = Vec::from_iter(all.map(|(at, it)| wire::encode(*at, it.clone(), now)));
        let count = all.len();
        if std::mem::replace(&mut *node.local.endpoints.lock(), all).len() < count {
            self.ports_are_due.notify_one();
            node.local.monitor.announce_change();
        }
    }

    /// Takes the observations in the other ATMs' Hello responses, and probes the services at which
    /// they see unanswered SYNs.
    fn follow_peers(&self, node: &Node) {
        let (statuses, now) = (node.local.peer_table.statuses(), node.clock.now());
        let peers = BTreeMap::from_iter(statuses.iter().map(|status| {
            let all = status.endpoints.iter().take(SHARED_MAX).cloned();
            let all = Observations::from_iter(all.filter_map(|it| wire::decode(it, now)));
            (status.name.clone(), all)
        }));
        let failing = peers.values().flatten();
        let failing = failing.filter(|(at, it)| at.kind == Kind::Floating && it.failure.is_some());
        let mut doubted = BTreeSet::from_iter(failing.map(|(at, _)| at.address));
        for status in &statuses {
            let conditions = monitor::wire::read(status);
            let all = conditions.all().iter();
            let claims = all.filter(|it| it.kind == monitor::Kind::ClaimFailed);
            doubted.extend(claims.flat_map(|it| &it.addresses));
        }
        if *node.doubted_addresses.borrow() != doubted {
            node.doubted_addresses.send_replace(doubted);
        }
        let mut shared = self.shared.lock();
        for (at, _) in peers
            .values()
            .flatten()
            .filter(|(at, it)| it.has_doubts(**at))
        {
            match at.is_floating_port() {
                true => self.ports_are_due.notify_one(),
                false => shared.schedule.doubt(*at, now),
            }
        }
        for (address, planned) in &Arc::clone(&shared.plan).floating {
            for (atm, own) in &planned.atms {
                if peers.contains_key(atm) && !shared.peers.contains_key(atm) {
                    for at in planned.endpoints(*address) {
                        shared.schedule.restart(at.on_atm(*own), now);
                    }
                }
            }
        }
        shared.peers = peers;
    }

    fn plan(&self) -> Arc<Plan> {
        Arc::clone(&self.shared.lock().plan)
    }

    /// Waits until there is a result that the active ATM should learn of at once. Cancel-safe.
    pub(super) async fn news(&self) {
        self.has_news.notified().await;
    }

    /// Returns this ATM's observations, for its health report.
    pub(super) fn report(&self, node: &Node) -> Vec<EndpointObservation> {
        let now = node.clock.now();
        self.own(node)
            .into_iter()
            .map(|(at, seen)| wire::encode(at, seen, now))
            .collect()
    }

    /// Replaces the observations of another ATM.
    pub(super) fn receive(&self, atm: String, report: Vec<EndpointObservation>, now: Instant) {
        let observations = report
            .into_iter()
            .filter_map(|it| wire::decode(it, now))
            .collect();
        let reports = &mut self.shared.lock().reports;
        reports.retain(|_, (at, _)| now < *at + REPORT_VALIDITY);
        reports.insert(atm, (now, observations));
    }

    /// Returns the total length of the outages of `address` that this process has recorded.
    pub(crate) fn outage_total(&self, address: IpAddr) -> Duration {
        self.shared
            .lock()
            .outages
            .get(&address)
            .copied()
            .unwrap_or_default()
    }

    /// Returns the services that may keep failing servers, because nothing shows that clients fail.
    /// The value is true if they may begin to, because clients have connected and handshakes still
    /// complete. With anycast, another site serves instead.
    pub(super) fn working_services(
        &self,
        state: &State,
        now: Instant,
    ) -> BTreeMap<VirtualServiceId, bool> {
        use evidence::State::{ClientsFail, Down, Handshake, Probe, ProbeFails, Stalled};
        let (vips, shared) = (model::bgp::configured_vips(state), self.shared.lock());
        let own = shared.own(state, now);
        let view = shared.view(("this ATM", &own), now);
        let working = shared.plan.services.iter().filter_map(|(id, planned)| {
            let endpoint = planned.endpoint;
            let found = view.judge_plainly(endpoint).state();
            let works = matches!(found, Handshake | Probe | Stalled);
            let has_clients = view
                .observations(endpoint)
                .iter()
                .any(|(_, it)| it.handshake.is_some());
            (!matches!(found, ClientsFail | Down | ProbeFails)
                && vips.get(&endpoint.address)?.0 != conf::Announce::Anycast)
                .then_some((*id, works && has_clients))
        });
        working.collect()
    }

    /// Adds the evidence to the services and floating addresses in the active ATM's `status`.
    pub(crate) fn describe(&self, status: &mut v1::GetStatusResponse, state: &State, now: Instant) {
        // The task's plan may lag behind `state`, and would then lack a new service.
        let plan = Plan::new(state);
        let shared = self.shared.lock();
        let Some(name) = status.active.clone() else {
            return;
        };
        let own = shared.own(state, now);
        let view = shared.view((&name, &own), now);
        let (mut of_services, faults) = (BTreeMap::new(), find_faults(status, state));
        for (id, planned) in plan.services.iter().filter(|(_, it)| it.has_server) {
            let mut found = view.judge_service(planned);
            if planned.method.is_none() && found.state() == evidence::State::Pending {
                found.set_state(match planned.verify {
                    Verify::All => evidence::State::NoProbe,
                    Verify::Possible | Verify::None => evidence::State::Accepted,
                });
            }
            let passes = matches!(
                found.state(),
                evidence::State::Handshake | evidence::State::Probe
            );
            if let Some(fault) = faults.get(id).filter(|_| passes)
                && planned.verify != Verify::None
            {
                let port = found.port;
                found = v1::Evidence {
                    port,
                    ..fault.clone()
                };
            }
            let entry = state.services().get(id);
            let seen = view.observations(planned.endpoint);
            if found.state() == evidence::State::Probe
                && seen.iter().any(|it| it.1.unanswered.is_some())
            {
                status.notices.extend(entry.map(describe_strangers));
            }
            of_services.extend(entry.map(|it| ((it.vip.to_string(), it.name.clone()), found)));
        }
        for host in &mut status.virtual_hosts {
            for service in &mut host.services {
                service.evidence = of_services.remove(&(service.vip.clone(), service.name.clone()));
            }
            for floating in &mut host.floating {
                if let Ok(address) = floating.address.parse::<IpAddr>()
                    && let Some(planned) = plan.floating.get(&address)
                {
                    for endpoint in planned.endpoints(address) {
                        let mut found = view.judge(endpoint, planned.verify, &[]);
                        if planned.lacks_ports && found.state() == evidence::State::Probe {
                            found.set_state(evidence::State::NoProbe);
                        }
                        floating.evidence.push(found);
                        let mut closed = view.closed_ports(endpoint, &planned.atms);
                        // Only that ATM can tell whether its listeners explain a refusal.
                        closed.retain(|it| !(planned.needs_listeners && it.refused));
                        floating.closed_ports.extend(closed);
                    }
                }
            }
        }
    }
}

/// Describes unanswered SYNs at a service whose probes pass. They change no level.
fn describe_strangers(service: &ServiceEntry) -> String {
    format!(
        "SYNs to {} at {} lead to no handshake, although the probes pass: unless they come from \
         scans or banned clients, check the servers' routes to the clients",
        service.name, service.vip
    )
}

/// Returns the services at which a server says that its clients fail, with that evidence.
fn find_faults(
    status: &v1::GetStatusResponse,
    state: &State,
) -> BTreeMap<VirtualServiceId, v1::Evidence> {
    let reports = status.servers.iter().filter_map(|server| {
        let report = server.report.as_ref().filter(|it| !it.stale)?;
        Some((server.name.as_str(), report.client_fault.as_ref()?))
    });
    let reports = BTreeMap::from_iter(reports);
    let rotations = state.availability().rotations();
    let rotations = rotations.take_while(|_| !reports.is_empty());
    let faults = rotations.filter_map(|(id, entry, rotation)| {
        let mut servers = rotation.share.iter();
        servers.find_map(|(server, _)| {
            let server = state.servers().get(server)?;
            let fault = reports.get(server.name.as_str())?;
            let (address, port) = match server.method {
                ForwardingMethod::Nat => (server.address, server.port),
                ForwardingMethod::Tunnel | ForwardingMethod::Direct => (entry.vip, None),
            };
            let failing = u16::try_from(fault.port).ok()?;
            let is_affected = entry.protocol == Protocol::Tcp
                && fault.address.parse() == Ok(address)
                && port.map_or(entry.ports.contains(failing), |it| it == failing);
            let evidence = || v1::Evidence {
                state: evidence::State::Stalled.into(),
                server: server.name.clone(),
                failure: fault.text.clone(),
                ..v1::Evidence::default()
            };
            is_affected.then(|| (id, evidence()))
        })
    });
    faults.collect()
}

impl Shared {
    /// Returns this ATM's own observations.
    fn own(&self, state: &State, now: Instant) -> Observations {
        let mut own: Observations = self.schedule.results(now).collect();
        for (id, activity) in &self.activity {
            let Some(planned) = self.plan.services.get(id) else {
                continue;
            };
            for at in planned.endpoints() {
                let seen = own.entry(at).or_default();
                seen.handshake = match planned.has_further_ports() {
                    true => activity.handshake_at_port(at.port),
                    false => activity.handshake_at,
                };
                seen.clients_failing = activity.failing_since(now);
                seen.unanswered = activity.unanswered_since(now);
                seen.stalled = activity.stalled(now).and_then(|(server, since)| {
                    Some((since, state.servers().get(&server)?.name.clone()))
                });
                seen.arrival = activity.probe.map(|probe| {
                    let server = probe.server.and_then(|id| state.servers().get(&id));
                    Arrival {
                        at: probe.at,
                        server: server.map(|it| it.name.clone()).unwrap_or_default(),
                        dropped: probe
                            .dropped
                            .map_or("", |it| Verdict::Drop(it).name())
                            .to_owned(),
                    }
                });
            }
        }
        for (at, time) in &self.clients {
            own.entry(*at).or_default().handshake = Some(*time);
        }
        own
    }

    /// Combines this ATM's name and observations with those in the Hello responses.
    fn view_of_peers<'a>(&'a self, own: (&'a str, &'a Observations), now: Instant) -> View<'a> {
        let peers = self.peers.iter().map(|(atm, it)| (atm.as_str(), it));
        View::new(peers.chain([own]).collect(), now)
    }

    /// Combines this ATM's name and observations with the recent reports.
    fn view<'a>(&'a self, own: (&'a str, &'a Observations), now: Instant) -> View<'a> {
        let reports = self
            .reports
            .iter()
            .filter(|(_, (at, _))| now < *at + REPORT_VALIDITY);
        let reports = reports.map(|(atm, (_, observations))| (atm.as_str(), observations));
        View::new(reports.chain([own]).collect(), now)
    }
}

/// The observations of all ATMs at one time.
struct View<'a> {
    atms: Vec<(&'a str, &'a Observations)>,
    fresh_for: Duration,
    now: Instant,
}

impl<'a> View<'a> {
    fn new(atms: Vec<(&'a str, &'a Observations)>, now: Instant) -> Self {
        let endpoints = atms.iter().map(|(_, it)| it.len()).max().unwrap_or(0);
        Self {
            fresh_for: schedule::fresh_for(endpoints),
            atms,
            now,
        }
    }

    fn observations(&self, endpoint: Endpoint) -> Vec<(&str, &Observation)> {
        let atms = self.atms.iter();
        atms.filter_map(|(atm, all)| Some((*atm, all.get(&endpoint)?)))
            .collect()
    }

    fn judge(&self, endpoint: Endpoint, verify: Verify, translating: &[String]) -> v1::Evidence {
        let seen = self.observations(endpoint);
        let mut found = verdict::judge(&seen, translating, self.fresh_for, self.now);
        if verify == Verify::None && found.state() != evidence::State::Handshake {
            found = v1::Evidence::default();
            found.set_state(evidence::State::Accepted);
        }
        found.port = endpoint.port.into();
        found
    }

    fn judge_plainly(&self, endpoint: Endpoint) -> v1::Evidence {
        self.judge(endpoint, Verify::All, &[])
    }

    /// See [`verdict::down_since`].
    fn down_since(&self, endpoint: Endpoint) -> Option<Instant> {
        verdict::down_since(&self.observations(endpoint), self.fresh_for, self.now)
    }

    /// Returns the evidence of the service's worst port.
    fn judge_service(&self, planned: &PlannedService) -> v1::Evidence {
        use evidence::State::{Accepted, Down, Handshake, Probe};
        let judge = |at| self.judge(at, planned.verify, &planned.translating_atms);
        let worst = planned.endpoints().map(judge).min_by_key(|it| {
            let state = it.state();
            (
                state != Down,
                it.failure.is_empty(),
                matches!(state, Handshake | Probe | Accepted),
            )
        });
        worst.unwrap_or_default()
    }

    /// Returns the `atms` at whose own address the port of a floating `endpoint` is closed. That
    /// counts only if it has been more open on another since, because firewalls and programs may
    /// rightly accept it at the floating address alone. A refusal is more open than no reply.
    fn closed_ports(&self, endpoint: Endpoint, atms: &[(String, IpAddr)]) -> Vec<v1::ClosedPort> {
        let judge = |own: &IpAddr| self.judge_plainly(endpoint.on_atm(*own));
        let all = Vec::from_iter(atms.iter().map(|(atm, own)| (atm, judge(own))));
        let is_more_open = |other: &v1::Evidence, closed: &v1::Evidence| {
            other.state() == evidence::State::Probe && other.age_ms < closed.age_ms
                || other.refused && !closed.refused
        };
        let closed = all.iter().filter(|(_, it)| {
            !it.failure.is_empty() && all.iter().any(|(_, other)| is_more_open(other, it))
        });
        let closed = closed.map(|(atm, it)| v1::ClosedPort {
            atm: (*atm).clone(),
            port: it.port,
            failure: it.failure.clone(),
            refused: it.refused,
        });
        closed.collect()
    }
}
