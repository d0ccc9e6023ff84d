//! Assesses the cluster's health (P13, ADR-0046). `atmctl`, `/readyz`, the console, the metrics and
//! the alerts show the result of [`assess`], and have no rules of their own.
//!
//! Invariant: this module does no IO and reads no clock. It visits each ATM, server and service a
//! fixed number of times for each verdict.

mod addresses;
mod evidence;
mod parts;
mod states;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use model::health::Mode;
use model::planted::{self, Bug};
use proto::admin::v1::assessment::Level;
use proto::admin::v1::atm_status::Role;
use proto::admin::v1::evidence::State as EvidenceState;
use proto::admin::v1::problem::Kind;
use proto::admin::v1::{
    AddressStatus, Assessment, AtmStatus, GetStatusResponse, Problem, ServerServiceStatus,
    ServerStatus, VirtualServiceStatus,
};

pub(super) use self::parts::service_statuses;
pub(super) use self::states::add_states;
use crate::cluster::monitor::Kind as ConditionKind;
use crate::server_state::SECOND_PRIMARY;

/// A notice that needs an operator. The cluster is not OK while one exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Warning {
    /// The name of the ATM or server that is concerned.
    pub(super) host: String,
    /// The ATM's condition. `None` if the warning is about a server agent.
    pub(super) kind: Option<ConditionKind>,
    /// The condition's subject, if it has one.
    pub(super) subject: String,
    pub(super) text: String,
}

impl Warning {
    /// Returns true if it says that another program still has the addresses (ADR-0047).
    pub(super) fn is_of_migration(&self) -> bool {
        self.kind == Some(ConditionKind::Migration)
    }
}

/// The topic of the warnings about server agents.
const SERVER_TOPIC: &str = "server-agent";

/// The minimum number of voters needed to keep a quorum after one fails.
const VOTERS_MIN: usize = 3;

/// The maximum number of problems of each kind in the summary, which must fit a pager message.
const SPELLED_OUT_MAX: usize = 2;

/// The part of the objects that the operator's file defines.
const NO_PART: &str = "";

/// Assesses the cluster from its `status`. `warnings` are the notices that need operator action.
/// The services of parts are left to [`assess_part`].
pub(super) fn assess(status: &GetStatusResponse, warnings: &[Warning]) -> Assessment {
    let mut problems = Problems::default();
    problems.check_atms(status);
    problems.check_weights(status);
    problems.check_tie_breaker(status);
    // The addresses of a cluster that is in migration mode are expected to be elsewhere.
    let is_migrating = warnings.iter().any(Warning::is_of_migration);
    if status.active.is_some() {
        problems.check_redundancy(status);
        problems.check_election(status, warnings);
        problems.check_node_leases(status);
        problems.check_services(status, NO_PART);
        problems.check_servers(status, NO_PART);
        problems.check_server_hosts(status);
        if !is_migrating {
            problems.check_addresses(status);
            problems.check_evidence(status, NO_PART);
            problems.check_paths_of_parts(status);
        }
    } else if !status.heard_active.is_empty() {
        let (own, active) = (&status.answered_by, &status.heard_active);
        let text = format!(
            "{active} serves, but {own} only hears its ARP frames and gets no connections: open \
             the Peer port between them, and run `atmctl status` on {active}"
        );
        problems.add(Kind::BeaconOnly, own, active, text);
    } else {
        // Skip the server checks, because this ATM's replica may be arbitrarily stale.
        let text = match is_cut_off(status) {
            true => format!("no ATM is active that {} can reach", status.answered_by),
            false => "no ATM is active".to_owned(),
        };
        problems.add(Kind::NoActiveAtm, "", "", text);
    }
    for conflict in status.conflicts.iter().filter(|_| !is_migrating) {
        let text = format!("{} is claimed by another host", conflict.vip);
        problems.add(Kind::VipConflict, "", &conflict.vip, text);
    }
    for Warning {
        host,
        kind,
        subject,
        text,
    } in warnings
    {
        let is_held = |it: &AddressStatus| it.address == *subject && it.holder == *host;
        let stops_owner = kind.is_some_and(|it| it.rule().stops_owner);
        let is_repeated =
            *kind == Some(ConditionKind::MembersChanging) && !status.membership_change.is_empty();
        if stops_owner && status.addresses.iter().any(is_held) {
            problems.add(Kind::ClientsFail, host, subject, text.clone());
        } else if !is_repeated {
            let topic = kind.map_or(SERVER_TOPIC, ConditionKind::name);
            problems.add(Kind::Notice, host, topic, text.clone());
        }
    }
    problems.conclude(status.active.as_ref().map(|name| {
        let (atms, servers) = (status.atms.len(), status.servers.len());
        format!("{name} is active ({atms} ATMs, {servers} servers)")
    }))
}

/// Assesses the services of one part. A tenant can make them fail at will, so they must not page
/// the cluster's operator. Returns `None` if no ATM is active.
pub(super) fn assess_part(status: &GetStatusResponse, part: &str) -> Option<Assessment> {
    status.active.as_ref()?;
    let mut problems = Problems::default();
    problems.check_services(status, part);
    problems.check_servers(status, part);
    problems.check_evidence(status, part);
    let all_well = problems
        .0
        .is_empty()
        .then(|| "every service has a server".to_owned());
    Some(problems.conclude(all_well))
}

/// The problems by kind, host and subject. Within a level, the most urgent `Kind` sorts first.
#[derive(Default)]
struct Problems(BTreeMap<(Kind, String, String), Problem>);

impl Problems {
    /// Returns the verdict on these problems. Its summary ends with `context`.
    fn conclude(self, context: Option<String>) -> Assessment {
        let mut problems: Vec<Problem> = self.0.into_values().collect();
        problems.retain(|problem| {
            let is_unreachable = problem.kind() == Kind::AtmUnreachable;
            !(planted::is(Bug::StatusAlwaysOk)
                || is_unreachable && planted::is(Bug::UnreachableIgnored))
        });
        problems.sort_by_key(|problem| std::cmp::Reverse(problem.level()));
        let worst = problems.iter().map(Problem::level).max();
        Assessment {
            level: worst.unwrap_or(Level::Ok).into(),
            summary: summary(&problems, context),
            problems,
            ..Assessment::default()
        }
    }

    /// Checks that every member can vote and receive replicated changes.
    fn check_atms(&mut self, status: &GetStatusResponse) {
        let uses_bgp = status.atms.iter().any(|atm| atm.bgp.is_some());
        for atm in voters(status) {
            let name = &atm.name;
            let mut add = |kind, subject, text| self.add(kind, name, subject, text);
            if !atm.reachable {
                let text = match atm.is_heard {
                    true => format!(
                        "{name} cannot be reached, but was running a moment ago: {}",
                        open_port(atm)
                    ),
                    false => format!("{name} cannot be reached"),
                };
                add(Kind::AtmUnreachable, "", text);
                continue;
            }
            if !atm.fault.is_empty() {
                let text = format!("{name} cannot serve clients: {}", atm.fault);
                add(Kind::AtmFault, "", text);
            } else if atm.suspected {
                let text = format!("{name} alone sees all servers down");
                add(Kind::AtmFault, "", text);
            } else if uses_bgp && lacks_bgp_session(atm) {
                // The first connection attempt is not a fault until it fails.
                let text = format!("{name} has no BGP session yet");
                add(Kind::AtmFault, "", text);
            }
            let mut checks = atm.tracked.iter();
            let drops = checks.any(|check| check.drops_addresses && check.is_down());
            // Addresses assigned by placement are left to `check_addresses`, which checks whether
            // another ATM can take them over.
            let owns_all = || status.placed_addresses().next().is_none();
            if drops && status.active.as_ref() == Some(name) && owns_all() {
                let text = format!("{name} has dropped the addresses until its checks pass");
                add(Kind::NoFitAtm, "", text);
            }
            if atm.behind {
                let text = format!("{name} is {} entries behind", atm.lag);
                add(Kind::AtmBehind, "", text);
            }
            for other in &atm.cannot_reach {
                let text = format!("{name} cannot reach {other}");
                add(Kind::AtmCutOff, other, text);
            }
        }
        if !status.membership_change.is_empty() {
            let text = status.membership_change.clone();
            self.add(Kind::MembershipChange, "", "", text);
        }
    }

    /// Checks that some ATM passes each tracked check with a weight. Such a check may be one that
    /// only a single host can pass.
    fn check_weights(&mut self, status: &GetStatusResponse) {
        let checks = || status.atms.iter().flat_map(|atm| &atm.tracked);
        let passed = checks().filter(|it| !it.is_down());
        let passed: BTreeSet<&String> = passed.map(|it| &it.name).collect();
        for check in checks().filter(|it| it.weight > 0 && !passed.contains(&it.name)) {
            let text = format!("the tracked check `{}` fails on every ATM", check.name);
            self.add(Kind::AtmFault, "", &check.name, text);
        }
    }

    /// Checks that every ATM could serve alone, if the cluster relies on that.
    fn check_tie_breaker(&mut self, status: &GetStatusResponse) {
        for atm in status.atms.iter().filter(|atm| atm.tie_breaker_silent) {
            let name = &atm.name;
            let consequence = match status.alone && status.active.as_ref() == Some(name) {
                true => "it serves only while a client or a server answers instead",
                false => "it cannot serve alone",
            };
            let text = match atm.tie_breaker.as_str() {
                "" => format!(
                    "{name} has no usable tie-breaker, so {consequence}: give it a \
                     default route, or set `TieBreaker` to a host of its network \
                     that is neither an ATM nor a VIP"
                ),
                address => format!(
                    "the tie-breaker {address} does not answer {name}, so {consequence}: \
                     repair it, or name another host with `TieBreaker`"
                ),
            };
            self.add(Kind::TieBreakerSilent, name, "", text);
        }
    }

    /// Checks that another ATM could take over if the active one failed, using a quorum or a
    /// tie-breaker.
    fn check_redundancy(&mut self, status: &GetStatusResponse) {
        let candidates = voters(status).filter(|atm| atm.role() != Role::Witness);
        let has_arbiter = voters(status).count() >= VOTERS_MIN || status.tie_breaker.is_some();
        let active = status.active.as_deref().unwrap_or_default();
        if status.alone {
            let remedy = match status.atms.iter().find(|atm| !atm.reachable) {
                None => "wait for the ATMs to rejoin; if they do not, check their disks".to_owned(),
                Some(other) if other.is_heard => "let the ATMs reach each other".to_owned(),
                Some(AtmStatus { name, .. }) if status.atms.len() == 2 => format!(
                    "bring the other ATM back or, if it is gone for good, run `atmctl atm forget \
                     {name} --force`"
                ),
                Some(_) => "bring the other ATMs back".to_owned(),
            };
            let mut text = format!(
                "{active} serves alone, and accepts no change of the configuration: {remedy}"
            );
            // ATMs that only wait for their disks still keep the notes.
            if status.atms.iter().any(|atm| !atm.reachable) {
                text +=
                    &format!("; until then, a crash of {active} would lose the new connections");
            }
            self.add(Kind::Alone, active, "", text);
        } else if let [first, second] = &status.atms[..]
            && let Some(atm) = [first, second].into_iter().find(|atm| atm.without_vote)
        {
            let name = &atm.name;
            let text = match atm.reachable {
                true => format!("{name} has no vote yet, and may lack the latest changes"),
                false if atm.is_heard => format!("{name} has no vote: {}", open_port(atm)),
                false => format!(
                    "{name} has no vote, and cannot take over from {active}: start its atmd"
                ),
            };
            self.add(Kind::OneVoter, name, "", text);
        } else if !has_arbiter || candidates.count() < 2 {
            let remedy = match status.membership_change.is_empty() {
                true => ": the cluster needs three ATMs, or two and a witness or a `TieBreaker`",
                false => " until the membership change is complete",
            };
            let text = format!("the loss of one ATM can be an outage{remedy}");
            self.add(Kind::TooFewAtms, "", "", text);
        } else if !voters(status).any(can_take_over) {
            let disabled = voters(status).filter(|atm| !atm.disabled_by.is_empty());
            let disabled: Vec<&str> = disabled.map(|atm| atm.name.as_str()).collect();
            let text = match disabled.join(", ").as_str() {
                "" => "no ATM could take over".to_owned(),
                names => format!("no ATM could take over (disabled: {names})"),
            };
            self.add(Kind::NoSuccessor, "", "", text);
        }
        // An active ATM with a fault switches over, unless it has no successor.
        if let Some(active) = status.active.as_ref().and_then(|name| status.atm(name))
            && !active.fault.is_empty()
            && !voters(status).any(can_take_over)
        {
            let text = "no ATM can serve clients".to_owned();
            self.add(Kind::NoFitAtm, "", "", text);
        }
    }

    /// Checks that a takeover needs no bad disk and no lossy link. A vote must be stored and sent.
    /// A tie-breaker replaces the votes, but must be reached as well (ADR-0051).
    fn check_election(&mut self, status: &GetStatusResponse, warnings: &[Warning]) {
        let has = |atm: &AtmStatus, is_wanted: fn(ConditionKind) -> bool| {
            let own = warnings.iter().filter(|it| it.host == atm.name);
            own.filter_map(|it| it.kind).any(is_wanted)
        };
        let active = status.active.as_deref().unwrap_or_default();
        let (mut good, mut bad) = (0, Vec::new());
        for atm in voters(status).filter(|it| it.reachable && it.name != active) {
            let is_backup = atm.role() == Role::Backup && atm.disabled_by.is_empty();
            if has(atm, |it| it == ConditionKind::Loss) {
                bad.push(format!("the link of {}", atm.name));
            } else if is_backup && status.tie_breaker.is_some() && !atm.tie_breaker_silent {
                return;
            } else if has(atm, ConditionKind::is_of_disk) {
                bad.push(format!("the disk of {}", atm.name));
            } else {
                good += 1;
            }
        }
        if !bad.is_empty() && good <= voters(status).count() / 2 {
            let text = format!(
                "another ATM may not take over from {active} in time, because that needs {}",
                bad.join(" and ")
            );
            self.add(Kind::Notice, active, "election", text);
        }
    }

    /// Checks that every service of `part` has a server now, and would have one after the loss of a
    /// host.
    fn check_services(&mut self, status: &GetStatusResponse, part: &str) {
        // The programs of parts put their services where they like.
        let on_atms = match part {
            NO_PART => servers_on_atms(status),
            _ => BTreeSet::new(),
        };
        let hosts = status.virtual_hosts.iter().filter(|host| host.part == part);
        for service in hosts.flat_map(|host| &host.services) {
            let VirtualServiceStatus {
                name,
                vip,
                only_server,
                ..
            } = service;
            let subject = subject(service);
            // An operator who leaves a service one server means that. Report it only if another one
            // has failed, or if that server is also an ATM (P13).
            let expected = service
                .servers_configured
                .saturating_sub(service.servers_resting);
            if service.servers_accepting == 0 {
                let text = match service.servers_up {
                    0 => format!("no server of {name} is up at {vip}"),
                    _ if service.single_writer => {
                        format!("no primary of {name} takes connections at {vip}")
                    }
                    _ => format!(
                        "every server of {name} that is up at {vip} is drained, disabled or has \
                         weight 0"
                    ),
                };
                self.add(Kind::NoServer, "", &subject, text);
            } else if !only_server.is_empty() && *only_server == service.fallback {
                let (kind, state) = match expected {
                    0 => (Kind::LastServer, "in rotation"),
                    _ => (Kind::NoServer, "up"),
                };
                let text = format!(
                    "no server of {name} is {state} at {vip}, so clients get the sorry server \
                     {only_server}"
                );
                self.add(kind, only_server, &subject, text);
            } else if service.servers_up == 0 {
                let text = format!(
                    "panic mode: every server of {name} fails its checks at {vip}, but the last \
                     ones are kept while clients can connect"
                );
                let is_proven = service.evidence.as_ref().is_some_and(|it| {
                    matches!(
                        it.state(),
                        EvidenceState::Handshake | EvidenceState::Probe | EvidenceState::Accepted
                    )
                });
                let kind = match is_proven {
                    true => Kind::ServerDown,
                    false => Kind::NoServer,
                };
                self.add(kind, "", &subject, text);
            } else if service.backups_waiting > 0
                || (service.single_writer && service.servers_up > 1)
            {
                // A single server is not a problem here, because another one can take over.
                continue;
            } else if !only_server.is_empty() && (expected > 1 || on_atms.contains(only_server)) {
                let text = format!("only {only_server} takes new connections of {name} at {vip}");
                self.add(Kind::LastServer, only_server, &subject, text);
            }
        }
    }

    /// Checks the services on the servers of `part`.
    fn check_servers(&mut self, status: &GetStatusResponse, part: &str) {
        for server in status.servers.iter().filter(|server| server.part == part) {
            let host = &server.name;
            for offer in in_rotation(server) {
                let (kind, state) = match (offer.healthy, &offer.down) {
                    (false, _) => (Kind::ServerDown, "is down"),
                    (true, Some(_)) => (Kind::ServerDown, "is down at some VIPs"),
                    (true, None) if offer.role == SECOND_PRIMARY => (
                        Kind::SecondPrimary,
                        "is a second primary and gets no connections: make it a standby, or \
                         disable the other primary",
                    ),
                    (true, None) if offer.unchecked => (Kind::ServerUnchecked, "is not checked"),
                    (true, None) => continue,
                };
                let text = format!("{} on {host} {state}", offer.name);
                self.add(kind, host, &offer.name, text);
            }
        }
    }

    /// Checks the hosts of all servers. They are the operator's, even if a part uses them.
    fn check_server_hosts(&mut self, status: &GetStatusResponse) {
        for server in &status.servers {
            let host = &server.name;
            // `check_servers` has reported the operator's own servers, once for each service.
            let is_down = server.part != NO_PART && server.down.is_some();
            if is_down && in_rotation(server).next().is_some() {
                self.add(Kind::ServerDown, host, "", format!("{host} is down"));
            }
            let is_silent = server.report.as_ref().is_some_and(|report| report.stale);
            if is_silent && in_rotation(server).any(|offer| offer.healthy) {
                let text = format!("the atmd of server {host} is silent and would miss a change");
                self.add(Kind::ServerSilent, host, "", text);
            }
        }
    }

    /// Adds a problem, unless there is one of the same kind, host and subject.
    fn add(&mut self, kind: Kind, host: &str, subject: &str, text: String) {
        let key = (kind, host.to_owned(), subject.to_owned());
        self.0.entry(key).or_insert_with(|| Problem {
            level: level(kind).into(),
            kind: kind.into(),
            host: host.to_owned(),
            subject: subject.to_owned(),
            text,
        });
    }
}

/// Returns `Critical` for problems that already affect clients.
const fn level(kind: Kind) -> Level {
    match kind {
        Kind::NoActiveAtm
        | Kind::NoFitAtm
        | Kind::NoServer
        | Kind::VipConflict
        | Kind::ClientsFail
        | Kind::NoHolder => Level::Critical,
        Kind::Unspecified
        | Kind::AtmUnreachable
        | Kind::AtmFault
        | Kind::AtmBehind
        | Kind::AtmCutOff
        | Kind::NoSuccessor
        | Kind::MembershipChange
        | Kind::TooFewAtms
        | Kind::ServerDown
        | Kind::LastServer
        | Kind::ServerUnchecked
        | Kind::ServerSilent
        | Kind::SecondPrimary
        | Kind::Alone
        | Kind::BeaconOnly
        | Kind::TieBreakerSilent
        | Kind::OneVoter
        | Kind::NoNodeLease
        | Kind::NotAnnounced
        | Kind::LastHolder
        | Kind::Stuck
        | Kind::Unverified
        | Kind::PortClosed
        | Kind::Notice => Level::Warning,
    }
}

/// Returns the remedy for an unreachable ATM with a recent beacon. It may have crashed since.
fn open_port(atm: &AtmStatus) -> String {
    let port = atm.address.rsplit(':').next().unwrap_or_default();
    format!("if this lasts, allow TCP port {port} between the ATMs in their firewalls")
}

fn voters(status: &GetStatusResponse) -> impl Iterator<Item = &AtmStatus> {
    status.atms.iter().filter(|atm| atm.role() != Role::Joining)
}

/// Returns true if ATMs that the responding one cannot ask may be serving.
fn is_cut_off(status: &GetStatusResponse) -> bool {
    let unreachable = voters(status).filter(|atm| !atm.reachable).count();
    let may_serve = match status.tie_breaker {
        Some(_) => status.atms.iter().any(|atm| !atm.reachable),
        None => unreachable * 2 > voters(status).count(),
    };
    status.active.is_none() && (may_serve || !status.heard_active.is_empty())
}

/// Returns the subject of the problems that concern a service.
fn subject(service: &VirtualServiceStatus) -> String {
    format!("{}@{}", service.name, service.vip)
}

/// Returns the enabled services of a server that have a weight. The others may well be stopped.
fn in_rotation(server: &ServerStatus) -> impl Iterator<Item = &ServerServiceStatus> {
    server
        .services
        .iter()
        .filter(|it| it.mode == Mode::Enabled.as_str() && it.weight > 0)
}

fn lacks_bgp_session(atm: &AtmStatus) -> bool {
    let may_serve = atm.role() != Role::Witness && atm.disabled_by.is_empty();
    may_serve && atm.bgp.as_ref().is_none_or(|session| !session.is_usable())
}

fn can_take_over(atm: &AtmStatus) -> bool {
    atm.role() == Role::Backup && atm.disabled_by.is_empty() && atm.fault.is_empty()
}

/// Returns the names of the servers whose host is also an ATM.
fn servers_on_atms(status: &GetStatusResponse) -> BTreeSet<&String> {
    let mut addresses = BTreeSet::<IpAddr>::new();
    for atm in &status.atms {
        addresses.extend(atm.address.parse().ok().map(|at: SocketAddr| at.ip()));
        let own = atm.interfaces.iter().flat_map(|iface| &iface.addresses);
        addresses.extend(own.filter_map(|address| address.parse::<IpAddr>().ok()));
    }
    let is_atm = |address: &str| {
        address
            .parse()
            .is_ok_and(|at: IpAddr| addresses.contains(&at))
    };
    let servers = status.servers.iter();
    let servers = servers.filter(|server| is_atm(&server.address));
    servers.map(|server| &server.name).collect()
}

/// Describes the problems in one line, followed by `context`.
fn summary(problems: &[Problem], context: Option<String>) -> String {
    let mut parts = Vec::new();
    for same in problems.chunk_by(|a, b| a.kind == b.kind) {
        // Every ATM reports what its checks find on a server, such as an expired certificate.
        let mut seen = BTreeSet::new();
        let same = Vec::from_iter(same.iter().filter(|it| seen.insert(&it.text)));
        // "1 more like that" would be as long as what it hides.
        let hidden = Some(same.len().saturating_sub(SPELLED_OUT_MAX)).filter(|it| *it > 1);
        let texts = same.iter().take(same.len() - hidden.unwrap_or(0));
        parts.extend(texts.map(|problem| problem.text.clone()));
        parts.extend(hidden.map(|it| format!("{it} more like that")));
    }
    parts.extend(context);
    parts.join("; ")
}
