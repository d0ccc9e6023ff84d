//! Keeps the services of a sticky group on the servers that can serve all of them (ADR-0064).

use std::collections::BTreeMap;

use super::Availability;
use crate::ids::{ServerId, VirtualServiceId};

impl<'a> Availability<'a> {
    /// Returns the servers that get new connections of a virtual service, with their weights, in
    /// configuration order. A server with weight 0 gets only its sticky clients.
    ///
    /// In a sticky group, a server counts only as far as it does for every service. If that leaves
    /// none for new clients, each service keeps its own servers.
    pub fn share(self, service: VirtualServiceId) -> Vec<(ServerId, u16)> {
        let own = self.own_share(service);
        let group = self.catalog.sticky_rules.group(service);
        if group.len() <= 1 {
            return own;
        }
        let mut common = own.clone();
        for other in group.iter().filter(|it| **it != service) {
            let theirs = BTreeMap::from_iter(self.own_share(*other));
            common.retain(|(server, _)| theirs.contains_key(server));
            for (_, weight) in common.iter_mut().filter(|it| theirs.get(&it.0) == Some(&0)) {
                *weight = 0;
            }
        }
        match common.iter().any(|(_, weight)| *weight > 0) {
            true => common,
            false => own,
        }
    }

    /// Returns the service of a sticky group that alone keeps `server` from getting new clients of
    /// the service named `name`.
    pub fn held_back_by(self, server: ServerId, name: &str) -> Option<&'a str> {
        let takes = |share: Vec<(ServerId, u16)>| share.iter().any(|it| it.0 == server && it.1 > 0);
        let named = self.catalog.sticky_rules.iter();
        let mut named = named.filter(|(id, _)| self.catalog.offered_as(*id) == name);
        let (_, rule) =
            named.find(|(id, _)| takes(self.own_share(*id)) && !takes(self.share(*id)))?;
        let other = rule.group.iter().find(|it| !takes(self.own_share(**it)))?;
        Some(self.catalog.offered_as(*other))
    }
}
