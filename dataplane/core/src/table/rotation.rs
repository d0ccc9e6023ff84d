//! Picks among the servers of a service, some of which may have less than their configured weight.

use std::net::IpAddr;

use model::Instant;
use model::ids::ServerId;

use super::services::CompiledService;
use crate::scheduler::FULL;
use crate::{DropReason, VirtualService};

impl CompiledService {
    /// Continues from the state that the service had in the previous table, if it was there.
    pub(super) fn resume(mut self, new: &VirtualService, old: Option<&Self>, now: Instant) -> Self {
        let mut slow_start = old.map(|old| old.slow_start.clone()).unwrap_or_default();
        slow_start.configure(new.slow_start, |server| self.has_weight(server), now);
        for server in self.weighted() {
            if old.is_some_and(|old| !old.has_weight(server)) {
                slow_start.begin(server, now);
            }
        }
        self.slow_start = slow_start;
        self
    }

    /// Picks the server for a new connection. `load` returns a server's live connections.
    pub(crate) fn pick(
        &mut self,
        client: (IpAddr, u16),
        load: impl Fn(ServerId) -> u32,
        now: Instant,
    ) -> Result<ServerId, DropReason> {
        if self.slow_start.is_empty() {
            return self.picker.pick(client.0, client.1, load);
        }
        self.slow_start.expire(now);
        self.pick_except(|_| false, client, load, now)
            .ok_or(DropReason::NoServer)
    }

    /// Picks a server that is not `excluded`, if there is one.
    fn pick_except(
        &mut self,
        excluded: impl Fn(ServerId) -> bool,
        client: (IpAddr, u16),
        load: impl Fn(ServerId) -> u32,
        now: Instant,
    ) -> Option<ServerId> {
        let draw = self.slow_start.draw();
        let slow_start = &self.slow_start;
        let percent = |server| match excluded(server) {
            true => 0,
            false => slow_start.percent(server, now),
        };
        // Weights are relative, so the server that is furthest along counts as having all of its
        // own. It is then a candidate for every connection.
        let highest = self.weighted().map(&percent).max().filter(|it| *it > 0)?;
        let relative = |server| {
            let scaled = u16::from(percent(server)) * u16::from(FULL) / u16::from(highest);
            u8::try_from(scaled).unwrap_or(FULL)
        };
        self.picker.pick_reduced(client, draw, load, relative)
    }
}
