//! Tells from the status what a drain or a deployment still waits for.

use std::time::Duration;

use crate::admin::v1::{Connection, GetStatusResponse, ServerServiceStatus};

/// A connection that its client has closed counts as in use until it has been silent for this long.
/// The server may still be sending, and the client then acknowledges that.
const HALF_CLOSED_IDLE_MS: u64 = 2000;

impl Connection {
    /// Returns true if its client has closed the connection, but still receives from the server.
    pub fn is_still_receiving(&self) -> bool {
        self.state == "closing" && self.idle_ms < HALF_CLOSED_IDLE_MS
    }
}

impl ServerServiceStatus {
    /// Returns the weight, as far as a slow start has raised it.
    pub fn present_weight(&self) -> f64 {
        match self.slow_start_percent {
            0 => self.weight.into(),
            percent => f64::from(self.weight * percent) / 100.0,
        }
    }
}

impl GetStatusResponse {
    /// Yields the services of the server `name`, or only `service`.
    fn offers<'s>(
        &'s self,
        name: &'s str,
        service: Option<&'s str>,
    ) -> impl Iterator<Item = &'s ServerServiceStatus> + Clone {
        let entries = self.servers.iter().filter(move |it| it.name == name);
        let offers = entries.flat_map(|it| &it.services);
        offers.filter(move |it| service.is_none_or(|service| it.name == service))
    }

    /// Returns the reasons why these servers do not serve yet.
    pub fn until_serving(&self, servers: &[String], service: Option<&str>) -> Vec<String> {
        // Only the active ATM is certain to know of the latest change.
        if self.active.is_none() {
            return vec!["no ATM is active".to_owned()];
        }
        let mut reasons = Vec::new();
        for name in servers {
            let mut offers = self
                .offers(name, service)
                .filter(|it| it.weight > 0)
                .peekable();
            if offers.peek().is_none() {
                reasons.push(format!("{name} has no service with a weight"));
            }
            for offer in offers {
                let state = match &offer.down {
                    _ if offer.mode != "enabled" => offer.mode.clone(),
                    Some(down) => format!("down: {}", down.reason),
                    None if !offer.healthy => "down".to_owned(),
                    None if offer.unchecked => "not checked yet".to_owned(),
                    None => continue,
                };
                reasons.push(format!("{} on {name} is {state}", offer.name));
            }
        }
        reasons
    }

    /// Returns the reasons why these servers are not drained yet. After a crash, unrecorded
    /// connections get `idle_after` to show up.
    ///
    /// # Errors
    ///
    /// Fails if a server is in rotation, so that waiting is of no use.
    pub fn until_drained(
        &self,
        servers: &[String],
        service: Option<&str>,
        idle_after: Duration,
        ignore_silent: bool,
    ) -> Result<Vec<String>, String> {
        // An ATM that is not active counts all connections as idle.
        if self.last_failover.is_none() || self.active.is_none() {
            return Ok(vec!["no ATM is active".to_owned()]);
        }
        let mut busy = Vec::new();
        for name in servers {
            let offers = self.offers(name, service);
            // Require a nonzero weight. A removed server loses its admin state and so appears
            // enabled, but its weight is 0.
            let mut enabled = offers.clone().filter(|it| it.mode == "enabled");
            if let Some(offer) = enabled.find(|it| it.weight > 0) {
                return Err(format!(
                    "{} of {name} is enabled, so it will not drain",
                    offer.name
                ));
            }
            let live: u64 = offers.clone().map(|it| it.connections).sum();
            let silent: u64 = offers.map(|it| it.silent_connections).sum();
            let ignored = if ignore_silent { silent } else { 0 };
            let hint = match silent - ignored {
                0 => String::new(),
                _ => format!(
                    ", {silent} silent (see `atmctl connections --server {name}`, or use \
                     --ignore-silent)"
                ),
            };
            match live.saturating_sub(ignored) {
                0 => {}
                1 => busy.push(format!("{name} has 1 connection{hint}")),
                left => busy.push(format!("{name} has {left} connections{hint}")),
            }
        }
        if !self.silent_atms().is_empty() {
            let atms = self.silent_atms().join(", ");
            busy.push(format!("the connections on {atms} cannot be counted"));
        }
        let services = self.virtual_hosts.iter().flat_map(|host| &host.services);
        let hashing = services.filter_map(|service| service.homes.as_ref());
        let hashing = Vec::from_iter(
            hashing.filter(|it| servers.iter().any(|name| it.leaving.contains(name))),
        );
        if hashing.iter().any(|it| it.unconfirmed_ms > 0) {
            busy.push("not every ATM has confirmed the change".to_owned());
        }
        // A failed ATM's unrecorded connections are not counted until their next packets arrive,
        // and its records are not counted while their address is moving.
        let is_recent = Duration::from_millis(self.forwarders_unchanged_ms) < idle_after;
        let has_unsynced = is_recent && hashing.iter().any(|it| it.orphans);
        let mut placed = self.placed_addresses();
        if busy.is_empty() && placed.any(|it| has_unsynced || it.holder.is_empty()) {
            busy.push(
                "there may be connections from before the last change of the ATMs".to_owned(),
            );
        }
        Ok(busy)
    }
}

impl crate::admin::v1::GetStatusResponse {
    /// Counts `server` in `leaving` for each service whose new connections it takes. Returns a
    /// service, as `NAME at VIP`, that would then have no server left. The status must list
    /// members.
    pub fn count_leaving(
        &self,
        server: &str,
        leaving: &mut std::collections::BTreeMap<String, u32>,
    ) -> Option<String> {
        let services = self.virtual_hosts.iter().flat_map(|host| &host.services);
        let mut served = services.filter(|service| {
            let mut members = service.members.iter();
            members.any(|it| it.server == server && it.accepting)
        });
        served.find_map(|service| {
            let place = format!("{} at {}", service.name, service.vip);
            let lost = leaving.entry(place.clone()).or_insert(0);
            *lost += 1;
            let is_last = *lost >= service.servers_accepting + service.backups_waiting;
            (is_last && service.fallback.is_empty()).then_some(place)
        })
    }
}
