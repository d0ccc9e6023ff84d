//! Computes which servers get connections. Services with the same servers share the result
//! (ADR-0041).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::Availability;
use crate::SharedList;
use crate::config::entries::ServiceEntry;
use crate::ids::{ServerId, VirtualServiceId};

/// The servers of a virtual service. Each field caches the result of the method with the same name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rotation {
    pub share: SharedList<(ServerId, u16)>,
    pub offering: SharedList<ServerId>,
    pub healthy_servers: SharedList<ServerId>,
    /// Also leaves out a server that gets no clients until its next verdict. Its old records must
    /// not bring it new connections.
    pub serving: SharedList<ServerId>,
    pub reset: SharedList<ServerId>,
}

impl<'a> Availability<'a> {
    /// Returns every virtual service with its servers, sorted by ID. The services of one
    /// [`ServerGroup`](crate::ServerGroup) get clones of the same lists, except at a VIP where a
    /// check fails or is pending, or if they prefer other servers.
    pub fn rotations(self) -> impl Iterator<Item = (VirtualServiceId, &'a ServiceEntry, Rotation)> {
        let targets = self.health.down.iter().chain(&self.health.pending);
        let special: BTreeSet<IpAddr> = targets.filter_map(|target| target.vip).collect();
        let mut known = BTreeMap::new();
        self.catalog.services.iter().map(move |(id, entry)| {
            let Some(group) = self.catalog.offers.position(*id) else {
                return (*id, entry, self.rotation(*id));
            };
            let pooled = self.catalog.pooled(*id);
            let own = pooled.map(|it| (&it.preferred, it.service.on_down == conf::OnDown::Reset));
            let sticky = Some(self.catalog.sticky_rules.group(*id)).filter(|it| it.len() > 1);
            let rotation = known.entry((group, special.get(&entry.vip).copied(), own, sticky));
            let rotation = rotation.or_insert_with(|| self.rotation(*id));
            (*id, entry, rotation.clone())
        })
    }

    fn rotation(self, id: VirtualServiceId) -> Rotation {
        let healthy_servers = SharedList::from(self.healthy_servers(id));
        let share = self.share(id);
        let is_waiting = |server: ServerId| {
            self.is_pending(server, id) && share.iter().all(|(it, _)| *it != server)
        };
        Rotation {
            offering: match self.catalog.server_group(id) {
                Some(group) => group.servers.clone(),
                None => self.catalog.offering(id).into(),
            },
            serving: match self.catalog.is_single_writer(self.catalog.offered_as(id))
                || self.health.kept().next().is_some()
                || !self.health.pending.is_empty()
            {
                true => {
                    let serving = self.serving(id).into_iter();
                    Vec::from_iter(serving.filter(|it| !is_waiting(*it))).into()
                }
                false => healthy_servers.clone(),
            },
            share: share.into(),
            healthy_servers,
            reset: self.reset(id).into(),
        }
    }
}
