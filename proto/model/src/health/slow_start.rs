//! Records when servers come into rotation, so that every ATM knows how far a slow start is.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Availability, CheckTarget, HOST, Health};
use crate::config::catalog::Catalog;
use crate::ids::{ServerId, VirtualServiceId};

/// The `slow-start=` of each service that has one, by name.
pub(crate) type SlowStarts = BTreeMap<String, Duration>;

impl Catalog {
    pub(crate) fn slow_starts(&self) -> SlowStarts {
        let groups = self.server_groups().iter();
        let all = groups.filter_map(|group| {
            let settings = self.settings(*group.services.first()?)?;
            Some((group.name.clone(), settings.slow_start?))
        });
        all.collect()
    }
}

impl Health {
    /// Notes that `target` has come into rotation. The whole server stands for all its services.
    pub(super) fn note_return(&mut self, catalog: &Catalog, target: &CheckTarget, at_ms: u64) {
        for group in catalog.offers.groups_of(target.server) {
            let settings = group.services.first().and_then(|id| catalog.settings(*id));
            if [HOST, &group.name].contains(&target.service.as_str())
                && settings.is_some_and(|it| it.slow_start.is_some())
            {
                let service = group.name.clone();
                self.returned
                    .insert(CheckTarget { service, ..*target }, at_ms);
            }
        }
    }

    /// Forgets the times that a new configuration has no use for. A longer `slow-start=` must not
    /// revive a slow start that has ended. `before` is that of the previous configuration.
    pub(crate) fn drop_stale_returns(
        &mut self,
        catalog: &Catalog,
        before: &SlowStarts,
        is_kept: impl Fn(ServerId) -> bool,
    ) {
        let (now_ms, after) = (self.events.last_at_ms(), catalog.slow_starts());
        self.returned.retain(|target, since_ms| {
            let age = Duration::from_millis(now_ms.saturating_sub(*since_ms));
            is_kept(target.server)
                && after.contains_key(&target.service)
                && before.get(&target.service).is_some_and(|it| age < *it)
        });
    }
}

impl Availability<'_> {
    /// Returns the Unix time in milliseconds at which a server last came into the rotation of a
    /// virtual service with `slow-start=`, if that is known.
    pub fn returned_ms(self, server: ServerId, service: VirtualServiceId) -> Option<u64> {
        let vip = Some(self.catalog.services.get(&service)?.vip);
        let own = CheckTarget::new(server, self.catalog.offered_as(service));
        let everywhere = self.health.returned.get(&own);
        let at_vip = self.health.returned.get(&CheckTarget { vip, ..own });
        everywhere.max(at_vip).copied()
    }

    /// Returns the percentage of its weight that a server has reached at `now_ms`, from 1 to 99, or
    /// `None` if it is not in slow start.
    pub fn slow_start_percent(
        self,
        server: ServerId,
        service: VirtualServiceId,
        now_ms: u64,
    ) -> Option<u8> {
        let duration = self.catalog.settings(service)?.slow_start?.as_millis();
        let age = now_ms.saturating_sub(self.returned_ms(server, service)?);
        let percent = u8::try_from((u128::from(age) * 100).checked_div(duration)?).ok()?;
        (percent < 100).then_some(percent.max(1))
    }
}
