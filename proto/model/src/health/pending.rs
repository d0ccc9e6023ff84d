//! Keeps a server that is added to a service out of rotation until its checks have passed.
//!
//! This does not apply to a new service, including any in the first configuration, because such a
//! service has no other servers to use.

use std::collections::{BTreeMap, BTreeSet};

use super::{CheckTarget, HOST, Health};
use crate::config::catalog::Catalog;
use crate::ids::ServerId;

/// For each server, maps each service name and [`HOST`] to true if its first verdict is pending.
pub(crate) type Offered = BTreeMap<ServerId, BTreeMap<String, bool>>;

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
    ) {
        let known: BTreeSet<&String> = before.values().flat_map(BTreeMap::keys).collect();
        let is_pending = |target: &CheckTarget| {
            let own = before
                .get(&target.server)
                .filter(|_| is_kept(target.server));
            match own.and_then(|own| own.get(&target.service)) {
                Some(was_pending) => *was_pending,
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
    }
}
