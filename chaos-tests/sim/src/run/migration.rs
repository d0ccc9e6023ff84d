//! Starts the cluster beside keepalived, and checks when it takes over (ADR-0047).

use std::net::IpAddr;
use std::sync::atomic::Ordering;

use super::{Violated, World};
use crate::checker::{LEASES, LIVENESS};
use crate::configuration;

/// The time for which keepalived stays in each state. It exceeds every timer of migration mode.
const STATE_MS: u64 = 6_000;
/// The time that all ATMs get to notice the end of keepalived.
const TAKEOVER_MS: u64 = 1_500;

impl World<'_> {
    /// Lets keepalived hold the addresses, lose them, and then stop on one machine after the other.
    pub(super) fn migrate(&mut self) -> Result<(), Violated> {
        let vips = Vec::from_iter(
            (0..self.cluster.shape.hosts.len()).map(|it| IpAddr::from(configuration::vip(it))),
        );
        let routers = self
            .cluster
            .shape
            .witness()
            .unwrap_or(self.cluster.atms.len());
        // Each state is the first machine that still runs keepalived, and that machine's addresses.
        for (first, held) in [
            (0, vips),
            (0, Vec::new()),
            (routers - 1, Vec::new()),
            (routers, Vec::new()),
        ] {
            for (index, atm) in self.cluster.atms[..routers].iter().enumerate() {
                let own = if index == first {
                    held.clone()
                } else {
                    Vec::new()
                };
                atm.machine
                    .keepalived
                    .send_replace((index >= first).then_some(own));
                atm.machine.has_cached_reply.store(true, Ordering::Relaxed);
            }
            let runs = first < routers;
            self.run_until(self.cluster.now_ms + if runs { STATE_MS } else { TAKEOVER_MS })?;
            let mut atms = self.cluster.atms[..routers].iter();
            if !atms.all(|it| it.machine.atm().is_some_and(|it| it.is_migrating() == runs)) {
                return Err(match runs {
                    true => self.fail(LEASES, "an ATM serves beside keepalived".into()),
                    false => self.fail(
                        LIVENESS,
                        "an ATM stays in migration mode without a reason".into(),
                    ),
                });
            }
        }
        Ok(())
    }
}
