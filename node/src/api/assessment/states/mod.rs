//! Decides the state of each ATM, address and service. The console, `atmctl` and the metrics only
//! draw them.
//!
//! Invariant: an address or a service that has a problem has at least that problem's severity, so
//! no state contradicts the verdict.

use std::collections::{BTreeMap, BTreeSet};

use proto::admin::v1::assessment::Level;
use proto::admin::v1::atm_status::Role;
use proto::admin::v1::health::{Severity, State};
use proto::admin::v1::problem::Kind;
use proto::admin::v1::{
    AddressStatus, AtmStatus, GetStatusResponse, Health, Problem, VirtualServiceStatus,
};

use super::addresses::lacks_node_lease;
use super::{is_cut_off, subject};
use crate::server_state::{add_server_states, health};

/// Adds the headline and all states but those of the members. `status` must have its assessments.
pub(in crate::api) fn add_states(status: &mut GetStatusResponse) {
    let (headline, cut_off) = (headline(status).to_owned(), is_cut_off(status));
    let assessment = status.assessment.get_or_insert_default();
    (assessment.headline, assessment.cut_off) = (headline, cut_off);
    // Each list has its most urgent problem first.
    let mut problems = BTreeMap::new();
    let own = status.assessment.iter().flat_map(|it| &it.problems);
    for problem in own.chain(status.problems_of_parts()) {
        let known = problems.entry(problem.subject.clone());
        let known = known.or_insert_with(|| problem.clone());
        if problem.level() > known.level() {
            *known = problem.clone();
        }
    }
    let has_active = status.active.is_some();
    add_server_states(&mut status.servers, has_active);
    let hosts = status.virtual_hosts.iter_mut();
    for it in hosts.flat_map(|host| &mut host.services) {
        let known = has_active.then(|| service(it, problems.get(&subject(it))));
        it.health = Some(known.unwrap_or_default());
    }
    let context = Context::new(status, &problems);
    let atms = Vec::from_iter(status.atms.iter().map(|it| context.atm(it)));
    let addresses = Vec::from_iter(status.addresses.iter().map(|it| context.address(it)));
    for (atm, health) in status.atms.iter_mut().zip(atms) {
        atm.health = Some(health);
    }
    for (address, health) in status.addresses.iter_mut().zip(addresses) {
        address.health = Some(health);
    }
}

/// Says in one line whether clients are served.
fn headline(status: &GetStatusResponse) -> &str {
    let Some(assessment) = &status.assessment else {
        return "";
    };
    let is_unverified = |it: &Problem| it.kind() == Kind::Unverified;
    match assessment.level() {
        Level::Ok if status.problems_of_parts().next().is_some() => {
            "any one ATM may fail, but a part has problems of its own"
        }
        Level::Ok if status.virtual_hosts.iter().all(|it| it.services.is_empty()) => {
            "every address has an owner, and any one ATM may fail"
        }
        Level::Ok => "every service has a server, and any one ATM may fail",
        _ if is_cut_off(status) => {
            "this ATM is cut off, and cannot tell whether clients are served"
        }
        Level::Warning if assessment.problems.iter().any(is_unverified) => {
            "nothing shows that all clients are served"
        }
        Level::Warning => "clients are served, but something needs attention",
        Level::Critical => "some clients are not served",
        Level::Unspecified => &assessment.summary,
    }
}

/// The parts of a status that decide the states of ATMs and addresses.
struct Context<'a> {
    status: &'a GetStatusResponse,
    /// The most urgent problem of each subject.
    problems: &'a BTreeMap<String, Problem>,
    /// The state of each VIP's worst service.
    worst: BTreeMap<&'a String, &'a Health>,
    /// The floating addresses that their holder has dropped.
    absent: BTreeSet<&'a String>,
    /// The ATMs that serve an address.
    forwarding: BTreeSet<&'a String>,
}

impl<'a> Context<'a> {
    fn new(status: &'a GetStatusResponse, problems: &'a BTreeMap<String, Problem>) -> Self {
        let mut worst = BTreeMap::<_, &Health>::new();
        let services = status.virtual_hosts.iter().flat_map(|it| &it.services);
        for (vip, health) in services.filter_map(|it| Some((&it.vip, it.health.as_ref()?))) {
            let rank = |it: &Health| (it.severity(), it.state() != State::Up);
            let known = worst.entry(vip).or_insert(health);
            *known = std::cmp::max_by_key(health, *known, |it| rank(it));
        }
        let floating = status.virtual_hosts.iter().flat_map(|it| &it.floating);
        let absent = floating.filter(|it| it.holder.is_empty());
        Self {
            status,
            problems,
            worst,
            absent: absent.map(|it| &it.address).collect(),
            forwarding: status.addresses.iter().flat_map(forwarders).collect(),
        }
    }

    fn atm(&self, atm: &AtmStatus) -> Health {
        let status = self.status;
        if !atm.reachable {
            let reason = match atm.name == status.heard_active {
                true => "it serves, but only its ARP frames arrive",
                false => "",
            };
            return health(State::Unreachable, Severity::Failed, reason);
        }
        if !atm.fault.is_empty() {
            return health(State::Fault, Severity::Failed, &atm.fault);
        }
        if atm.suspected {
            let reason = "only this ATM sees all servers down";
            return health(State::Suspected, Severity::Limited, reason);
        }
        let (state, severity) = match atm.role() {
            Role::Active if status.alone => {
                return health(State::Active, Severity::Good, "it serves alone");
            }
            Role::Active => (State::Active, Severity::Good),
            Role::Joining => (State::Joining, Severity::Limited),
            _ if !atm.disabled_by.is_empty() => {
                let reason = format!("by {}", atm.disabled_by);
                return health(State::Disabled, Severity::Limited, &reason);
            }
            Role::Backup if lacks_node_lease(atm) => (State::NoLease, Severity::Limited),
            Role::Backup if self.forwarding.contains(&atm.name) => {
                (State::Forwarding, Severity::Good)
            }
            Role::Backup => (State::Backup, Severity::Spare),
            Role::Witness => (State::Witness, Severity::Spare),
            Role::Claiming => (State::Claiming, Severity::Limited),
            Role::Unspecified => return Health::default(),
        };
        health(state, severity, "")
    }

    fn address(&self, place: &AddressStatus) -> Health {
        let status = self.status;
        if status.active.is_none() {
            // Node leases outlast the active ATM's.
            return match is_cut_off(status) || !place.leader_owned {
                true => Health::default(),
                false => health(State::NotServed, Severity::Failed, "no ATM is active"),
            };
        }
        let problem = self.problems.get(&place.address);
        if let Some(problem) = problem.filter(|it| it.kind() == Kind::VipConflict) {
            return with_problem(State::Conflict, problem);
        }
        let worst = self.worst.get(&place.address).copied();
        // A shared VIP without servers loses its routes, and the servers are then the cause.
        let lacks_server = place.shared && worst.is_some_and(|it| it.state() == State::NoServer);
        if !lacks_server && (forwarders(place).is_empty() || self.absent.contains(&place.address)) {
            let reason = problem.map_or("no ATM has the address", |it| &it.text);
            return health(State::NotServed, Severity::Failed, reason);
        }
        // This problem concerns every address of an ATM with a fault.
        let is_stranded = self.problems.get("").map(Problem::kind) == Some(Kind::NoFitAtm);
        let holder = status.atm(&place.holder).filter(|_| is_stranded);
        if let Some(AtmStatus { name, fault, .. }) = holder.filter(|it| !it.fault.is_empty()) {
            let reason = format!("{name} cannot serve clients: {fault}");
            return health(State::Down, Severity::Failed, &reason);
        }
        let mut found = worst.map_or_else(|| health(State::Up, Severity::Good, ""), Health::clone);
        if found.state() == State::Fallback {
            found.set_state(State::Degraded);
        }
        match problem.filter(|it| severity(it) > found.severity()) {
            Some(it) if it.level() == Level::Critical => with_problem(State::Down, it),
            Some(it) => with_problem(found.state(), it),
            None => found,
        }
    }
}

/// Returns the names of the ATMs that serve an address.
fn forwarders(place: &AddressStatus) -> &[String] {
    match (place.shared, place.holder.is_empty()) {
        (true, _) => &place.announced_by,
        (false, true) => &[],
        (false, false) => std::slice::from_ref(&place.holder),
    }
}

fn service(service: &VirtualServiceStatus, problem: Option<&Problem>) -> Health {
    let (up, configured) = (service.regular_servers_up(), service.servers_configured);
    let (state, severity) = if service.servers_accepting == 0 {
        (State::NoServer, Severity::Failed)
    } else if !service.only_server.is_empty() && service.only_server == service.fallback {
        (State::Fallback, Severity::Limited)
    } else if problem.is_some_and(|it| it.level() == Level::Critical) {
        (State::Down, Severity::Failed)
    } else if up < configured {
        (State::Degraded, Severity::Limited)
    } else {
        (State::Up, Severity::Good)
    };
    let reason = match state == State::Degraded {
        true => format!("{up} of {configured} servers of {} are up", service.name),
        false => String::new(),
    };
    problem.map_or_else(
        || health(state, severity, &reason),
        |it| with_problem(state, it),
    )
}

fn severity(problem: &Problem) -> Severity {
    match problem.level() {
        Level::Critical => Severity::Failed,
        Level::Unspecified | Level::Ok | Level::Warning => Severity::Limited,
    }
}

fn with_problem(state: State, problem: &Problem) -> Health {
    health(state, severity(problem), &problem.text)
}

#[cfg(test)]
mod tests;
