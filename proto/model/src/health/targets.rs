//! Derives the check targets and their parameters from the current configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use conf::{Agent, AgentOptions, CheckTls, ForwardingMethod, Program, Protocol, ServerPool};

use super::service_checks::ServiceChecks;
use super::{CheckTarget, HOST};
use crate::config::catalog::Catalog;
use crate::config::entries::Current;
use crate::config::offers::Offers;
use crate::ids::ServerId;

/// The kind of check for a target.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "most checks are of services")]
pub enum Check {
    /// An ICMP echo request to the server.
    Ping,
    /// A protocol-level check of a service.
    Service {
        /// The check that the configuration names. This is never [`Agent::None`].
        agent: Agent,
        /// The `Check` program of the check's `UserCheck` block, if there is one.
        program: Option<Program>,
        /// The TLS mode. `None` uses the default for the port.
        tls: Option<CheckTls>,
        options: AgentOptions,
        protocol: Protocol,
        port: u16,
        /// The port that would be checked without the server's `port=`. NAT does not change the
        /// protocol, so TLS is the default if either this port or `port` is the well-known TLS
        /// port.
        service_port: u16,
    },
}

/// A check from an `AddCheck` line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddedCheck {
    pub check: Check,
    /// False if it goes to the server's own address, even if the target has a VIP.
    pub is_at_vip: bool,
}

/// The parameters of one target's checks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckSpec {
    pub target: CheckTarget,
    pub check: Check,
    /// The checks that must pass as well.
    pub added: Vec<AddedCheck>,
    /// The checks of the service's other ports, in the same order for all its servers. A failure
    /// there counts only if another server does better.
    pub further: Vec<Check>,
    /// The server's own address.
    pub address: IpAddr,
    /// The VIP to send the check to. `None` means the server's own address.
    pub vip: Option<IpAddr>,
    pub method: ForwardingMethod,
    /// The time from the start of one check to the start of the next.
    pub frequency: Duration,
    pub timeout: Duration,
    /// The number of consecutive successes that mark the target up.
    pub rise: u32,
    /// The number of consecutive failures that mark the target down.
    pub fall: u32,
}

impl CheckSpec {
    /// Returns true if `other` differs only in timing or thresholds, if at all. The two checks can
    /// then share results.
    #[must_use]
    pub fn asks_the_same(&self, other: &Self) -> bool {
        (&self.check, self.address, self.vip, self.method)
            == (&other.check, other.address, other.vip, other.method)
            && (&self.added, &self.further) == (&other.added, &other.further)
    }

    /// Returns the parameters of one of the added or further checks by itself.
    #[must_use]
    pub fn only(&self, check: &Check, is_at_vip: bool) -> Self {
        Self {
            target: self.target.clone(),
            check: check.clone(),
            added: Vec::new(),
            further: Vec::new(),
            vip: self.vip.filter(|_| is_at_vip),
            ..*self
        }
    }

    /// Returns true if the check passes without any reply: a plain `connect` over UDP.
    #[must_use]
    pub const fn is_one_way(&self) -> bool {
        matches!(
            &self.check,
            Check::Service { agent: Agent::Connect, protocol: Protocol::Udp, options, .. }
                if !options.exchanges_text()
        )
    }

    /// Returns the text by which a standby is recognised, if the service has a single writer.
    #[must_use]
    pub fn standby_text(&self) -> Option<Vec<u8>> {
        match &self.check {
            Check::Ping => None,
            Check::Service { options, .. } => conf::text_bytes(options.standby.as_deref()?),
        }
    }

    /// Returns how long a check result stays fresh. The period allows for one missed check plus a
    /// timeout of the next.
    #[must_use]
    pub fn fresh_for(&self) -> Duration {
        self.frequency * 2 + self.timeout
    }
}

/// The inputs that determine the check targets. Equal plans have equal targets, and comparing plans
/// is much cheaper than listing the targets.
#[derive(Clone, Debug)]
pub struct CheckPlan {
    current: Option<Current>,
    offers: Arc<Offers>,
}

impl CheckPlan {
    pub(crate) fn new(current: Option<&Current>, offers: &Arc<Offers>) -> Self {
        Self {
            current: current.cloned(),
            offers: Arc::clone(offers),
        }
    }
}

impl PartialEq for CheckPlan {
    fn eq(&self, other: &Self) -> bool {
        let (Some(ours), Some(theirs)) = (&self.current, &other.current) else {
            return self.current.is_none() && other.current.is_none();
        };
        let (one, two) = (&ours.config, &theirs.config);
        // The version number covers the remaining settings and the resolved host names.
        ours.number == theirs.number
            && one.services == two.services
            && one.servers == two.servers
            && one.server_pools == two.server_pools
            && self.offers.has_targets_of(&other.offers)
    }
}

impl Catalog {
    /// Returns the VIPs whose clients depend on a check target.
    pub fn vips_of(&self, target: &CheckTarget) -> BTreeSet<IpAddr> {
        let groups = self.offers.groups_of(target.server);
        let groups = groups.filter(|it| target.service == HOST || target.service == it.name);
        match target.vip {
            Some(vip) => BTreeSet::from([vip]),
            None => groups.flat_map(|it| &it.vips).copied().collect(),
        }
    }

    /// Returns the inputs of [`targets`](Self::targets).
    #[must_use]
    pub fn check_plan(&self) -> CheckPlan {
        CheckPlan::new(self.current.as_ref(), &self.offers)
    }

    /// Returns all check targets with their parameters.
    #[must_use]
    pub fn targets(&self) -> BTreeMap<CheckTarget, CheckSpec> {
        let servers = self.servers.keys();
        servers.flat_map(|id| self.targets_of(*id)).collect()
    }

    /// Returns one server's check targets. A server in several pools uses the settings of the first
    /// pool.
    pub(crate) fn targets_of(&self, id: ServerId) -> BTreeMap<CheckTarget, CheckSpec> {
        let mut found = BTreeMap::new();
        let known = self.servers.get(&id).filter(|known| known.configured);
        let (Some(known), Some(own), Some(current)) =
            (known, self.offers.of_server(id), &self.current)
        else {
            return found;
        };
        let config = &current.config;
        let services = self.services_of(id);
        // A fallback server need not be in a pool. If it is in none, it uses the settings of the
        // first pool that offers one of its services.
        let offers = |pool: &&ServerPool| {
            let mut offers = pool.servers.iter().flat_map(|added| &added.offers);
            offers.any(|offer| services.contains(&offer.service))
        };
        let pools = &config.server_pools;
        let first = own.pool.and_then(|position| pools.get(position));
        let Some(pool) = first.or_else(|| pools.iter().find(offers)) else {
            return found;
        };
        let method = current.reached_by(known.method, known.address);
        if own.is_pinged && !services.is_empty() {
            let spec = CheckSpec {
                target: CheckTarget::new(id, HOST),
                check: Check::Ping,
                added: Vec::new(),
                further: Vec::new(),
                address: known.address,
                vip: None,
                method,
                frequency: pool.check_server_frequency,
                timeout: pool.check_server_timeout,
                rise: pool.rise,
                fall: pool.fall,
            };
            found.insert(CheckTarget::new(id, HOST), spec);
        }
        for service in &config.services {
            if !services.contains(&service.name) {
                continue;
            }
            let Some(checks) = ServiceChecks::new(config, service, known.port) else {
                continue;
            };
            let is_fallback =
                !service.fallbacks.is_empty() && self.is_only_fallback(id, &service.name);
            let checks = match is_fallback {
                true => checks.of_fallback(service, known.port),
                false => checks,
            };
            // The VIPs are not configured on a NAT server, so it is checked at its own address.
            let is_at_vips = checks.is_at_vips && method != ForwardingMethod::Nat;
            let vips = match is_at_vips {
                true => self.offers.vips(id, &service.name).collect(),
                false => Vec::new(),
            };
            let spec = CheckSpec {
                target: CheckTarget::new(id, &service.name),
                check: checks.own,
                added: checks.added,
                further: checks.further,
                address: known.address,
                vip: None,
                method,
                frequency: pool.check_port_frequency,
                timeout: pool.check_port_timeout,
                rise: pool.rise,
                fall: pool.fall,
            };
            if vips.is_empty() {
                found.insert(spec.target.clone(), spec);
                continue;
            }
            found.extend(vips.into_iter().map(|vip| {
                let mut spec = spec.clone();
                (spec.target.vip, spec.vip) = (Some(vip), Some(vip));
                (spec.target.clone(), spec)
            }));
        }
        found
    }

    /// Returns true if a server is a sorry server of a service, and in none of its pools.
    fn is_only_fallback(&self, id: ServerId, service: &str) -> bool {
        let mut groups = self.offers.groups_of(id).filter(|it| it.name == service);
        groups.all(|it| it.fallbacks.contains(&id) && it.weights.iter().all(|it| it.0 != id))
    }
}
