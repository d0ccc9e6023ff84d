//! Orders the servers of a service into tiers: the regular ones, then each backup, then each sorry
//! server. Only the first tier that can take clients gets any.

use super::Availability;
use crate::config::offers::ServerGroup;
use crate::ids::{ServerId, VirtualServiceId};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Tier {
    Regular,
    Backup(usize),
    Fallback(usize),
}

/// The tiers of one virtual service.
#[derive(Clone, Copy)]
pub(super) struct Tiers<'a> {
    group: &'a ServerGroup,
    /// `backups=all`: the backups form one tier.
    uses_all_backups: bool,
}

impl<'a> Availability<'a> {
    /// Returns `None` if the service has only regular servers.
    pub(super) fn tiers(self, service: VirtualServiceId) -> Option<Tiers<'a>> {
        let group = self.catalog.server_group(service)?;
        if group.backups.is_empty() && group.fallbacks.is_empty() {
            return None;
        }
        Some(Tiers {
            group,
            uses_all_backups: self.catalog.settings(service)?.uses_all_backups,
        })
    }
}

impl Tiers<'_> {
    fn tier(self, server: ServerId) -> Tier {
        let position = |all: &[ServerId]| all.iter().position(|it| *it == server);
        let is_in_pool = || self.group.weights.iter().any(|it| it.0 == server);
        match (
            position(&self.group.backups),
            position(&self.group.fallbacks),
        ) {
            (Some(at), _) => Tier::Backup(if self.uses_all_backups { 0 } else { at }),
            (None, Some(at)) if !is_in_pool() => Tier::Fallback(at),
            (None, _) => Tier::Regular,
        }
    }

    fn first_weighted(self, share: &[(ServerId, u16)]) -> Option<Tier> {
        let weighted = share.iter().filter(|(_, weight)| *weight > 0);
        weighted.map(|(server, _)| self.tier(*server)).min()
    }

    /// Removes from `share` the tiers after the first one that has a weight.
    pub(super) fn keep_first(self, share: &mut Vec<(ServerId, u16)>) {
        if let Some(first) = self.first_weighted(share) {
            share.retain(|(server, _)| self.tier(*server) <= first);
        }
    }

    /// Returns the backups and sorry servers that an earlier tier of `share` has relieved.
    pub(super) fn relieved(self, share: &[(ServerId, u16)]) -> Vec<ServerId> {
        let first = self.first_weighted(share);
        let spares = self.group.backups.iter().chain(&self.group.fallbacks);
        let is_relieved = |it: &ServerId| first.is_some_and(|first| self.tier(*it) > first);
        spares.copied().filter(is_relieved).collect()
    }
}
