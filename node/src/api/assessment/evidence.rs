//! Assesses the evidence that clients are served, and says where a failed probe has ended
//! (ADR-0046).

use std::collections::{BTreeMap, BTreeSet};

use proto::admin::v1::atm_status::Role;
use proto::admin::v1::evidence::State;
use proto::admin::v1::problem::Kind;
use proto::admin::v1::{
    AddressStatus, AtmStatus, ClosedPort, Evidence, GetStatusResponse, ServerStatus,
    VirtualServiceStatus,
};

use super::{NO_PART, Problems, subject, voters};

impl Problems {
    /// Checks that there is evidence for each service and floating address of `part`.
    pub(super) fn check_evidence(&mut self, status: &GetStatusResponse, part: &str) {
        let context = Context::new(status);
        for host in status.virtual_hosts.iter().filter(|host| host.part == part) {
            for service in &host.services {
                if let Some((kind, text)) = context.judge_service(service) {
                    self.add(kind, "", &subject(service), text);
                }
            }
            // The lack of an owner is reported elsewhere.
            for floating in host.floating.iter().filter(|it| !it.holder.is_empty()) {
                let (address, owner) = (&floating.address, &floating.holder);
                for evidence in &floating.evidence {
                    if let Some(text) = context.judge_floating(address, owner, evidence) {
                        self.add(kind(evidence), "", address, text);
                    }
                }
                for ClosedPort {
                    atm, port, failure, ..
                } in &floating.closed_ports
                {
                    let is_ready = |it: &AtmStatus| {
                        it.reachable
                            && it.role() != Role::Witness
                            && it.disabled_by.is_empty()
                            && it.fault.is_empty()
                    };
                    if atm != owner && status.atm(atm).is_some_and(is_ready) {
                        let text = format!(
                            "{atm} could not serve {address}: TCP port {port} is open on other ATMs, \
                             but not there ({failure}); check its firewall and its program"
                        );
                        self.add(Kind::PortClosed, atm, address, text);
                    }
                }
            }
        }
    }

    /// Reports the failed probes of parts whose cause may be the operator's. A tenant can make its
    /// own service drop probes, so one that has left for a server counts only if no service of the
    /// part works.
    pub(super) fn check_paths_of_parts(&mut self, status: &GetStatusResponse) {
        let context = Context::new(status);
        let hosts = status.virtual_hosts.iter().filter(|it| it.part != NO_PART);
        let services = hosts.flat_map(|host| host.services.iter().map(|it| (&host.part, it)));
        let services = services.filter_map(|(part, it)| Some((part, it, it.evidence.as_ref()?)));
        let works =
            |it: &Evidence| matches!(it.state(), State::Handshake | State::Probe | State::Stalled);
        let working = services.clone().filter(|(.., it)| works(it));
        let working = BTreeSet::from_iter(working.map(|(part, ..)| part));
        let failing = services.filter(|(.., it)| !works(it) && !it.failure.is_empty());
        for (part, service, evidence) in failing {
            let has_left = !evidence.forwarder.is_empty() && evidence.dropped.is_empty();
            if !(has_left && working.contains(part))
                && let Some((_, text)) = context.judge_service(service)
            {
                self.add(Kind::Unverified, "", &subject(service), text);
            }
        }
    }
}

/// Clients that fail are critical only if the probes fail too. Otherwise some are still served.
fn kind(evidence: &Evidence) -> Kind {
    let state = evidence.state();
    match state == State::Down || (state == State::ClientsFail && !evidence.failure.is_empty()) {
        true => Kind::ClientsFail,
        false => Kind::Unverified,
    }
}

/// The parts of a status that the messages need.
struct Context<'a> {
    /// False if no second ATM could send a probe. Other problems then say why.
    has_prober: bool,
    addresses: BTreeMap<&'a str, &'a AddressStatus>,
    servers: BTreeMap<&'a str, &'a ServerStatus>,
}

impl<'a> Context<'a> {
    fn new(status: &'a GetStatusResponse) -> Self {
        Self {
            has_prober: voters(status).any(|atm| atm.role() == Role::Backup),
            addresses: status
                .addresses
                .iter()
                .map(|it| (it.address.as_str(), it))
                .collect(),
            servers: status
                .servers
                .iter()
                .map(|it| (it.name.as_str(), it))
                .collect(),
        }
    }

    fn judge_service(&self, service: &VirtualServiceStatus) -> Option<(Kind, String)> {
        let evidence = service.evidence.as_ref()?;
        let what = format!("{} at {}", service.name, service.vip);
        let text = match evidence.state() {
            State::Unspecified | State::Handshake | State::Probe | State::Accepted => return None,
            State::ClientsFail => {
                let why = match evidence.failure.is_empty() {
                    true => "check the servers' routes to the clients, and the filters on that way"
                        .to_owned(),
                    false => self.describe_end(service, evidence),
                };
                format!("clients try {what}, but do not get through: {why}")
            }
            State::Stalled if !evidence.failure.is_empty() => {
                format!("{}: {}", service.name, evidence.failure)
            }
            State::Stalled => format!(
                "clients of {what} connect, but keep retransmitting their data: check the MTU and \
                 the filters from {} to {}, and from there to the clients",
                evidence.atm, evidence.server
            ),
            _ if !self.has_prober => return None,
            State::Pending if !evidence.atm.is_empty() => format!(
                "new connections to {what} through {} complete no handshake, and no probe has \
                 passed that way since",
                evidence.atm
            ),
            State::Pending => format!("no probe of {what} has passed yet"),
            State::NoProbe if service.protocol == "tcp" => format!(
                "{what} is unverified, because its servers allow only some clients: accept that \
                 with verify=possible"
            ),
            State::NoProbe => format!(
                "{what} is unverified, because UDP needs a built-in check for a probe: give it \
                 one, or accept that with verify=possible"
            ),
            State::ProbeFails | State::Down => {
                let port = match service.ports == evidence.port.to_string() {
                    true => String::new(),
                    false => format!(" at port {}", evidence.port),
                };
                format!(
                    "probes of {what} fail{port}: {}",
                    self.describe_end(service, evidence)
                )
            }
        };
        Some((kind(evidence), text))
    }

    /// Says where a failed probe has ended, and what to check there.
    fn describe_end(&self, service: &VirtualServiceStatus, evidence: &Evidence) -> String {
        let Evidence {
            atm,
            failure,
            forwarder,
            server,
            dropped,
            port,
            ..
        } = evidence;
        let (vip, protocol) = (&service.vip, service.protocol.to_uppercase());
        if forwarder.is_empty() {
            let place = self.addresses.get(vip.as_str());
            let owner = place.filter(|it| !it.shared && !it.holder.is_empty());
            let owner = owner.map_or("any ATM", |it| it.holder.as_str());
            let what = match place.is_some_and(|it| !it.announced_by.is_empty()) {
                true => "that the routers accept its route",
                false => {
                    "that the address is valid on their network, and that no other host has it"
                }
            };
            return format!(
                "those of {atm} do not reach {owner} ({failure}): check {what}, and the filters \
                 on the way; verify=none accepts a network in which ATMs cannot be clients"
            );
        }
        if !dropped.is_empty() {
            return format!(
                "{forwarder} drops them as {dropped}, instead of sending them to {server}"
            );
        }
        let known = self.servers.get(server.as_str());
        let report = known.and_then(|it| it.report.as_ref().filter(|it| !it.stale));
        let (has_agent, error) = (report.is_some(), report.map_or("", |it| &it.error));
        let remedy = match known.map_or("", |it| it.method.as_str()) {
            _ if !error.is_empty() => format!("its atmd reports: {error}"),
            _ if evidence.refused => {
                format!("its program must listen on {protocol} port {port} for {vip}")
            }
            "nat" => format!(
                "allow {protocol} port {port} there, and route its replies through the ATMs"
            ),
            _ if !has_agent => {
                format!("it runs no atmd, and so may lack {vip}: let it join as a server")
            }
            "tunnel" => {
                let tunnel = if vip.contains(':') { 41 } else { 4 };
                format!(
                    "allow IP protocol {tunnel} from {forwarder} there, and {protocol} port {port}; check its routes"
                )
            }
            _ => format!("allow {protocol} port {port} for {vip} there, and check its routes"),
        };
        format!("{forwarder} forwards them to {server}, but they end there ({failure}): {remedy}")
    }

    fn judge_floating(&self, address: &str, owner: &str, evidence: &Evidence) -> Option<String> {
        let Evidence {
            atm, failure, port, ..
        } = evidence;
        match (evidence.state(), port) {
            (State::NoProbe, _) => Some(format!(
                "{address} is unverified, because only a ping has passed: name its ports, as in \
                 ports=tcp:80,443, or accept that with verify=possible"
            )),
            _ if !self.has_prober => None,
            (State::Pending, _) => Some(format!("no probe of {address} has passed yet")),
            (State::ProbeFails | State::Down, 0) => Some(format!(
                "{atm} does not reach {address} on {owner} ({failure}): the firewall of \
                 {owner} and the network must pass the clients' packets to that address, and \
                 ping; verify=none accepts a network in which ATMs cannot be clients"
            )),
            (State::ProbeFails | State::Down, _) => Some(format!(
                "{atm} does not reach TCP port {port} of {address} on {owner} ({failure}): the \
                 firewall of {owner} must allow that port, its program must listen on that \
                 address, and its replies need a route; ports= names the ports that clients use"
            )),
            _ => None,
        }
    }
}
