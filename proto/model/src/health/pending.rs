//! Keeps a server out of rotation until its checks have passed, if it is new to a service or was
//! just enabled. Its last verdict may be from before a deployment.
//!
//! Below format level 3, this applies only to a server that is added to an existing service.

use std::collections::{BTreeMap, BTreeSet};

use super::{CheckTarget, HOST, Health, Mode};
use crate::config::catalog::Catalog;
use crate::ids::ServerId;
use crate::level::Level;

/// For each server, maps each service name and [`HOST`] to true if its first verdict is pending.
pub(crate) type Offered = BTreeMap<ServerId, BTreeMap<String, bool>>;

/// The services that admin states keep from their servers, each with true if sticky clients stay.
pub(crate) type Resting = BTreeMap<(ServerId, String), bool>;

impl Health {
    fn pending_of(&self, server: ServerId) -> impl Iterator<Item = &CheckTarget> {
        let from_first = self.pending.range(CheckTarget::new(server, HOST)..);
        from_first.take_while(move |target| target.server == server)
    }

    /// Returns the services that each server currently offers, for
    /// [`mark_pending`](Self::mark_pending).
    pub(crate) fn offered_so_far(&self, catalog: &Catalog) -> Offered {
        let offers = catalog.servers.keys().filter_map(|id| {
            let mut names = catalog.services_of(*id);
            names.first()?;
            names.insert(HOST.to_owned());
            let names = names.into_iter().map(|name| {
                let is_pending = self.pending_of(*id).any(|target| target.service == name);
                (name, is_pending)
            });
            Some((*id, names.collect()))
        });
        offers.collect()
    }

    /// Determines the pending targets of a new configuration version. `before` lists each server's
    /// services in the previous version. `is_kept` returns true if an ID still refers to the same
    /// server.
    pub(crate) fn mark_pending(
        &mut self,
        catalog: &Catalog,
        before: &Offered,
        is_kept: impl Fn(ServerId) -> bool,
        level: Level,
    ) {
        let known: BTreeSet<&String> = before.values().flat_map(BTreeMap::keys).collect();
        let is_pending = |target: &CheckTarget| {
            let own = before
                .get(&target.server)
                .filter(|_| is_kept(target.server));
            match own.and_then(|own| own.get(&target.service)) {
                Some(was_pending) => *was_pending,
                None if level >= Level::THIRD => true,
                None if target.service == HOST => {
                    let services = catalog.services_of(target.server);
                    services.iter().any(|name| known.contains(name))
                }
                None => known.contains(&target.service),
            }
        };
        let targets = catalog.targets().into_keys();
        let pending = targets.filter(|target| !self.is_down(target) && is_pending(target));
        self.pending = pending.collect();
        for server in catalog.servers.keys().filter(|_| level >= Level::THIRD) {
            let own = before.get(server).filter(|_| is_kept(*server));
            for name in catalog.services_of(*server) {
                if !own.is_some_and(|own| own.contains_key(&name)) {
                    let at_ms = self.events.last_at_ms();
                    self.note_return(catalog, &CheckTarget::new(*server, name), at_ms);
                }
            }
        }
    }

    /// Returns the services that get no new clients because of the admin states of the `Server`
    /// line `name`, for [`check_again`](Self::check_again).
    pub(crate) fn resting(&self, catalog: &Catalog, name: &str) -> Resting {
        let named = catalog.servers.iter().filter(|(id, server)| {
            server.name == name || catalog.lines_of(**id).iter().any(|it| it == name)
        });
        let mut resting = Resting::new();
        for (server, _) in named {
            for group in catalog.offers.groups_of(*server) {
                let configured = group.weights.iter().find(|it| it.0 == *server);
                let (mode, weight) = self.availability(catalog).admin_state(*server, &group.name);
                let keeps_clients = match mode {
                    Mode::Enabled if weight.or(configured.map(|it| it.1)) != Some(0) => continue,
                    Mode::Enabled | Mode::Draining { sticky: true } => true,
                    Mode::Draining { sticky: false } | Mode::Disabled => false,
                };
                resting.insert((*server, group.name.clone()), keeps_clients);
            }
        }
        resting
    }

    /// Asks for new verdicts on the services that were resting `before` a change of the admin
    /// states of `name`, and are no longer. One that is down is then checked at once too.
    pub(crate) fn check_again(
        &mut self,
        catalog: &Catalog,
        name: &str,
        before: Resting,
        at_ms: u64,
    ) {
        let after = self.resting(catalog, name);
        for (key, keeps_clients) in before.into_iter().filter(|(it, _)| !after.contains_key(it)) {
            let (server, service) = key;
            for target in catalog.targets_of(server).into_keys() {
                if target.service != service {
                    continue;
                }
                // A server that was never checked has no clients to keep.
                if self.pending.insert(target.clone()) && keeps_clients {
                    self.pending_sticky.insert(target);
                }
            }
            self.note_return(catalog, &CheckTarget::new(server, service), at_ms);
        }
    }
}
