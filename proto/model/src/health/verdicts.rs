//! Applies health verdicts, and combines them with the admin states to decide which servers get new
//! connections.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use conf::{OnDown, PooledService};

use super::{Availability, CheckTarget, EventKind, HOST, Health, Mode, Outage, canary};
use crate::config::catalog::Catalog;
use crate::events::bounded;
use crate::ids::{ServerId, VirtualServiceId};
use crate::level::Level;
use crate::response::{Refusal, Response};

/// Identifies a virtual service for looking up its checks and admin states.
#[derive(Clone, Copy)]
struct CheckedService<'a> {
    name: &'a str,
    vip: IpAddr,
    pooled: Option<&'a PooledService>,
    /// Set if no preferred server passes the check. They then need only reply to ping (ADR-0043).
    fails_open: bool,
}

impl CheckedService<'_> {
    /// Returns true if `targets` contains a target on `server` that applies to this service.
    fn is_among(self, targets: &BTreeSet<CheckTarget>, server: ServerId) -> bool {
        let mut target = CheckTarget::new(server, HOST);
        // The `HOST` target sorts before the targets of the server's services.
        match targets.range(&target..).next() {
            Some(first) if *first == target => return true,
            Some(first) if first.server == server => {}
            Some(_) | None => return false,
        }
        self.name.clone_into(&mut target.service);
        let vip = Some(self.vip);
        targets.contains(&target) || targets.contains(&CheckTarget { vip, ..target })
    }
}

/// The active ATM's decision that a target is up or down.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthVerdict {
    pub target: CheckTarget,
    pub healthy: bool,
    /// Keeps a target that is down in rotation; see [`Availability::keep_last_servers`].
    pub is_kept: bool,
    /// A human-readable description of the check result that led to the verdict.
    pub reason: String,
}

impl<'a> Availability<'a> {
    fn checked_service(self, service: VirtualServiceId) -> Option<CheckedService<'a>> {
        let mut checked = CheckedService {
            vip: self.catalog.services.get(&service)?.vip,
            name: self.catalog.offered_as(service),
            pooled: self.catalog.pooled(service),
            fails_open: false,
        };
        if checked.pooled.is_some_and(|it| !it.preferred.is_empty()) {
            let offered = self.catalog.offers.weights(service).iter();
            let preferred = offered.filter(|(server, _)| self.is_preferred(*server, checked));
            let mut weights = preferred.filter_map(|it| self.effective_weight(it.0, checked, it.1));
            checked.fails_open = weights.all(|(_, weight)| weight == 0);
        }
        Some(checked)
    }

    fn is_preferred(self, server: ServerId, service: CheckedService<'_>) -> bool {
        let both = service.pooled.zip(self.catalog.servers.get(&server));
        both.is_some_and(|(pooled, server)| pooled.prefers(&server.name))
    }

    /// Returns the effective mode of a server's service, and the weight if an operator has set one.
    /// A part's server is out of rotation while the `Server` line of its host is.
    pub fn admin_state(self, server: ServerId, service: &str) -> (Mode, Option<u16>) {
        let name = self.catalog.servers.get(&server).map_or("", |it| &it.name);
        let (own, weight) = self.health.admin_state(name, service);
        let lines = self.catalog.lines_of(server).iter();
        let modes = lines.map(|line| self.health.admin_state(line, HOST).0);
        let strictest = modes.chain([own]).max_by_key(|mode| match mode {
            Mode::Enabled => 0,
            Mode::Draining { sticky: true } => 1,
            Mode::Draining { sticky: false } | Mode::Disabled => 2,
        });
        (strictest.unwrap_or(own), weight)
    }

    /// Returns true if the server is up and the service passes its checks at one or more VIPs.
    /// Targets that were never checked count as up.
    pub fn is_healthy(self, server: ServerId, service: &str) -> bool {
        !self.fails(server, HOST) && !self.fails(server, service)
    }

    /// Returns true if the server fails a selective check, meaning that it is not running the
    /// service.
    pub fn is_unselected(self, server: ServerId, service: &str) -> bool {
        self.catalog.offers.is_selective(server, service) && self.fails(server, service)
    }

    /// Returns true if `service` fails its checks at every checked address. Pass [`HOST`] to query
    /// the server itself.
    pub(crate) fn fails(self, server: ServerId, service: &str) -> bool {
        let mut vips = 0;
        for failure in self.health.failures(server, service) {
            if failure.vip.is_none() {
                return true;
            }
            vips += 1;
        }
        vips > 0 && vips >= self.catalog.offers.vips(server, service).len()
    }

    /// Returns true if a server passes the checks that apply to a virtual service.
    fn serves(self, server: ServerId, service: CheckedService<'_>) -> bool {
        match service.fails_open && self.is_preferred(server, service) {
            true => !self.fails(server, HOST),
            false => !service.is_among(&self.health.down, server),
        }
    }

    /// Returns true if a server passes its checks, or is kept in panic mode.
    fn is_usable(self, server: ServerId, service: CheckedService<'_>) -> bool {
        let is_kept = |it| self.health.outages.get(it).is_some_and(|it| it.is_kept);
        self.serves(server, service)
            || (!self.fails(server, HOST)
                && self
                    .health
                    .failures_at(server, service.name, service.vip)
                    .all(is_kept))
    }

    /// Returns the [`share`](Self::share) of a virtual service regardless of its sticky group.
    ///
    /// A server that awaits a verdict gets no new clients, unless no other can take them.
    pub(super) fn own_share(self, service: VirtualServiceId) -> Vec<(ServerId, u16)> {
        let Some(entry) = self.checked_service(service) else {
            return Vec::new();
        };
        let if_checked = |(server, weight)| match entry.is_among(&self.health.pending, server) {
            false => Some((server, weight)),
            true => entry
                .is_among(&self.health.pending_sticky, server)
                .then_some((server, 0)),
        };
        let mut share = self.share_among(service, entry, if_checked);
        if share.iter().all(|(_, weight)| *weight == 0) {
            share = self.share_among(service, entry, Some);
        }
        if self.health.overrides.values().any(|it| it.is_percent) {
            canary::scale(&mut share, |server| self.is_canary(server, entry.name));
        }
        share
    }

    /// Returns true if the weight that an operator has set is a percentage of the service.
    pub fn is_canary(self, server: ServerId, service: &str) -> bool {
        let entries = self
            .health
            .overrides_of(self.catalog.server_name(server), service);
        let mut weights = entries.filter(|it| it.weight.is_some());
        weights.next().is_some_and(|it| it.is_percent)
    }

    /// Returns true if a server awaits a verdict for a virtual service.
    pub fn is_pending(self, server: ServerId, service: VirtualServiceId) -> bool {
        let entry = self.checked_service(service);
        entry.is_some_and(|it| it.is_among(&self.health.pending, server))
    }

    fn share_among(
        self,
        service: VirtualServiceId,
        entry: CheckedService<'_>,
        restrict: impl Fn((ServerId, u16)) -> Option<(ServerId, u16)>,
    ) -> Vec<(ServerId, u16)> {
        let weigh = |(server, weight)| restrict(self.effective_weight(server, entry, weight)?);
        let offered = self.catalog.offers.weights(service).iter();
        let mut share: Vec<_> = offered.copied().filter_map(weigh).collect();
        let is_preferred = |(server, _): &(ServerId, u16)| self.is_preferred(*server, entry);
        if share.iter().any(|it| it.1 > 0 && is_preferred(it)) {
            share.retain(is_preferred);
        }
        if self.catalog.is_single_writer(entry.name) {
            let writer = self.writer(service);
            share.retain(|(server, _)| Some(*server) == writer);
        }
        for fallback in self.catalog.fallbacks(service) {
            if share.iter().all(|(_, weight)| *weight == 0)
                && let Some(taken) = weigh((*fallback, 1))
            {
                share.retain(|(server, _)| server != fallback);
                share.push(taken);
            }
        }
        if let Some(tiers) = self.tiers(service) {
            tiers.keep_first(&mut share);
        }
        share
    }

    /// Returns the servers that may keep clients of a virtual service, regardless of admin state,
    /// sorted. These are the healthy or kept servers, or the writer of a single-writer service.
    pub fn serving(self, service: VirtualServiceId) -> Vec<ServerId> {
        let mut servers = self.catalog.offering(service);
        let entry = self.checked_service(service);
        servers.retain(|server| entry.is_some_and(|entry| self.is_usable(*server, entry)));
        let name = self.catalog.offered_as(service);
        if self.catalog.is_single_writer(name) {
            let writer = self.writer(service);
            servers.retain(|server| Some(*server) == writer);
        }
        servers
    }

    /// Returns the healthy servers of a virtual service, regardless of admin state and role,
    /// sorted.
    pub fn healthy_servers(self, service: VirtualServiceId) -> Vec<ServerId> {
        let mut servers = self.catalog.offering(service);
        let entry = self.checked_service(service);
        servers.retain(|server| entry.is_some_and(|entry| self.serves(*server, entry)));
        servers
    }

    /// Returns the servers whose connections to this service must be reset, sorted.
    pub fn reset(self, service: VirtualServiceId) -> Vec<ServerId> {
        let mut servers = self.not_writers(service);
        servers.extend(self.reset_on_down(service));
        servers.extend(self.past_deadline(service));
        servers.into_iter().collect()
    }

    /// Returns the servers that are down or relieved, if the service has `on-down=reset`.
    fn reset_on_down(self, service: VirtualServiceId) -> Vec<ServerId> {
        let Some(entry) = self.checked_service(service) else {
            return Vec::new();
        };
        if let Some(pooled) = entry.pooled {
            let mut servers = self.catalog.offering(service);
            servers.retain(|it| pooled.service.on_down == OnDown::Reset && self.fails(*it, HOST));
            return servers;
        }
        if !self.catalog.offers.resetting.contains(entry.name) {
            return Vec::new();
        }
        let mut servers: BTreeSet<ServerId> =
            self.health.down.iter().map(|down| down.server).collect();
        servers.retain(|server| !self.serves(*server, entry));
        if let Some(tiers) = self.tiers(service) {
            servers.extend(tiers.relieved(&self.share(service)));
        }
        servers.into_iter().collect()
    }

    /// Returns the server with its effective weight, or `None` if it gets no connections of the
    /// service.
    fn effective_weight(
        self,
        server: ServerId,
        service: CheckedService<'_>,
        weight: u16,
    ) -> Option<(ServerId, u16)> {
        if !self.is_usable(server, service) {
            return None;
        }
        let (mode, override_weight) = self.admin_state(server, service.name);
        // A program has no other way to move the sticky clients of its server. `is_given_up` uses
        // the result to apply log entries, so a change of this rule needs a new format level.
        if service.pooled.is_some() && weight == 0 && override_weight.is_none() {
            return None;
        }
        match mode {
            Mode::Enabled => Some((server, override_weight.unwrap_or(weight))),
            Mode::Draining { sticky: true } => Some((server, 0)),
            Mode::Draining { sticky: false } | Mode::Disabled => None,
        }
    }

    /// Returns the services that fail at all their addresses, with their outages.
    pub(crate) fn failing(self) -> Vec<((ServerId, String), Outage)> {
        let services = self.health.down.iter().filter(|down| down.service != HOST);
        let mut pairs: Vec<_> = services
            .map(|down| (down.server, down.service.clone()))
            .collect();
        pairs.dedup();
        let failing = pairs.into_iter().filter_map(|(server, service)| {
            let (_, outage) = self.health.outage(server, &service)?;
            let fails = self.fails(server, &service);
            fails.then_some(((server, service), outage))
        });
        failing.collect()
    }
}

impl Health {
    pub fn is_down(&self, target: &CheckTarget) -> bool {
        self.down.contains(target)
    }

    /// Returns the first failing check target of `service` on `server`, and its outage. Pass
    /// [`HOST`] to query the server itself.
    pub fn outage(&self, server: ServerId, service: &str) -> Option<(&CheckTarget, Outage)> {
        let target = self.failures(server, service).next()?;
        let outage = self.outages.get(target).cloned();
        Some((target, outage.unwrap_or_default()))
    }

    /// Returns the failing check targets of `service` on `server`.
    fn failures(&self, server: ServerId, service: &str) -> impl Iterator<Item = &CheckTarget> {
        let from_first = self.down.range(CheckTarget::new(server, service)..);
        from_first.take_while(move |down| down.server == server && down.service == service)
    }

    /// Returns those of the [`failures`](Self::failures) that apply to `vip`.
    pub(super) fn failures_at(
        &self,
        server: ServerId,
        service: &str,
        vip: IpAddr,
    ) -> impl Iterator<Item = &CheckTarget> {
        self.failures(server, service)
            .filter(move |it| it.vip.is_none_or(|it| it == vip))
    }

    /// Returns the targets that are down but in rotation.
    pub(super) fn kept(&self) -> impl Iterator<Item = (&CheckTarget, &Outage)> {
        self.outages.iter().filter(|(_, it)| it.is_kept)
    }

    /// Applies health verdicts, skipping those for unchecked targets. Fails if all are skipped.
    pub(crate) fn apply_verdicts(
        &mut self,
        catalog: &Catalog,
        mut verdicts: Vec<HealthVerdict>,
        at_ms: u64,
        level: Level,
    ) -> Result<Response, Refusal> {
        let mut by_server = BTreeMap::new();
        verdicts.retain(|HealthVerdict { target, .. }| {
            let targets = by_server.entry(target.server);
            let targets = targets.or_insert_with(|| catalog.targets_of(target.server));
            targets.contains_key(target)
        });
        if verdicts.is_empty() {
            return Err(Refusal::Unknown);
        }
        let mut is_changed = false;
        for verdict in verdicts {
            let target = &verdict.target;
            // A server that panic mode has kept is warm already.
            let is_out = self.outages.get(target).is_some_and(|it| !it.is_kept);
            if level >= Level::THIRD && verdict.healthy && (is_out || self.pending.contains(target))
            {
                self.note_return(catalog, target, at_ms);
            }
            is_changed |= self.apply_verdict(catalog, verdict, at_ms);
        }
        Ok(Response::Changed(is_changed))
    }

    /// Records a verdict and its event, and queues any `Up` or `Down` scripts. Returns whether the
    /// state has changed.
    fn apply_verdict(&mut self, catalog: &Catalog, verdict: HealthVerdict, at_ms: u64) -> bool {
        let HealthVerdict {
            target,
            healthy,
            is_kept,
            reason,
        } = verdict;
        if !healthy
            && let Some(outage) = self.outages.get_mut(&target)
            && outage.is_kept != is_kept
        {
            outage.is_kept = is_kept;
            return true;
        }
        let (server, service) = (target.server, target.service.clone());
        let services = match service.as_str() {
            HOST => catalog.services_of(server),
            _ => BTreeSet::from([service.clone()]),
        };
        let health = |table: &Self| -> Vec<(String, bool)> {
            let healthy = |name: &String| table.availability(catalog).is_healthy(server, name);
            let all = services.iter();
            all.map(|name| (name.clone(), healthy(name))).collect()
        };
        let before = health(self);
        let was_pending = self.pending.remove(&target);
        if !self.set_down(target.clone(), !healthy) && !was_pending {
            return false;
        }
        let reason = bounded(reason);
        let kind = match (service.as_str(), healthy) {
            (HOST, true) => EventKind::ServerUp,
            (HOST, false) => EventKind::ServerDown,
            (_, true) => EventKind::ServiceUp,
            (_, false) => EventKind::ServiceDown,
        };
        let check_target = (catalog.server_name(server), service.as_str());
        let text = match target.vip {
            Some(vip) if catalog.offers.vips(server, &service).len() > 1 => {
                format!("at {vip}: {reason}")
            }
            _ => reason.clone(),
        };
        if !catalog.offers.is_selective(server, &service) {
            self.events.add(at_ms, kind, check_target, text);
        }
        if !healthy {
            let since_ms = at_ms;
            self.outages.insert(
                target,
                Outage {
                    since_ms,
                    reason,
                    is_kept,
                },
            );
        }
        for ((name, was), (_, is)) in before.into_iter().zip(health(self)) {
            if was != is {
                self.want_script(catalog, server, &name, is, at_ms);
            }
        }
        true
    }

    pub(super) fn set_down(&mut self, target: CheckTarget, down: bool) -> bool {
        if down {
            self.down.insert(target)
        } else {
            self.outages.remove(&target);
            self.down.remove(&target)
        }
    }

    /// Marks a failing service as down at newly configured VIPs too, until a check passes there.
    pub(crate) fn keep_down(
        &mut self,
        catalog: &Catalog,
        failing: Vec<((ServerId, String), Outage)>,
    ) {
        let failing = BTreeMap::from_iter(failing);
        let servers: BTreeSet<ServerId> = failing.keys().map(|(server, _)| *server).collect();
        for server in servers {
            for target in catalog.targets_of(server).into_keys() {
                let Some(outage) = failing.get(&(server, target.service.clone())) else {
                    continue;
                };
                if self.set_down(target.clone(), true) {
                    self.outages.insert(target, outage.clone());
                }
            }
        }
    }

    /// Removes the verdicts for targets that the new configuration no longer checks.
    pub(crate) fn drop_stale_verdicts(&mut self, catalog: &Catalog) {
        let mut by_server = BTreeMap::new();
        self.down.retain(|target| {
            let targets = by_server.entry(target.server);
            let targets = targets.or_insert_with(|| catalog.targets_of(target.server));
            targets.contains_key(target)
        });
        self.outages.retain(|target, _| self.down.contains(target));
    }
}
