//! Assesses the node leases and the addresses assigned to them.

use std::collections::BTreeSet;

use proto::admin::v1::problem::Kind;
use proto::admin::v1::{AddressStatus, AtmStatus, GetStatusResponse};

use super::{Problems, voters};

/// A change that is pending for this long is considered stuck. By then, the active ATM should have
/// revoked the lease of any ATM that has not confirmed the change.
const STUCK_AFTER_MS: u64 = 10_000;

impl Problems {
    /// Checks that every ATM that should forward has a lease.
    pub(super) fn check_node_leases(&mut self, status: &GetStatusResponse) {
        for atm in voters(status).filter(|atm| atm.reachable && atm.disabled_by.is_empty()) {
            if lacks_node_lease(atm) {
                let name = &atm.name;
                let text = format!("{name} is not allowed to forward at present: see its log");
                self.add(Kind::NoNodeLease, name, "", text);
            }
        }
    }

    /// Checks that every address is served, and would survive the loss of any one ATM.
    pub(super) fn check_addresses(&mut self, status: &GetStatusResponse) {
        let services = || status.virtual_hosts.iter().flat_map(|host| &host.services);
        let with_server = services().filter(|service| service.servers_accepting > 0);
        let with_server: BTreeSet<&String> = with_server.map(|service| &service.vip).collect();
        let fit: Vec<&AtmStatus> = voters(status).filter(|atm| is_fit(atm)).collect();
        for it in status.placed_addresses() {
            let address = &it.address;
            if it.moving_ms >= STUCK_AFTER_MS {
                let (atms, seconds) = (it.waits_for.join(", "), it.moving_ms / 1000);
                let text = format!(
                    "the move of {address} has waited {seconds} s for {atms}: restart atmd there"
                );
                self.add(Kind::Stuck, "", address, text);
            }
            if !it.shared && it.holder.is_empty() {
                let text = format!("no ATM holds {address}");
                self.add(Kind::NoHolder, "", address, text);
            }
            self.check_tracked(it, &fit);
            // An anycast VIP without a server is deliberately not announced.
            if it.shared && (with_server.contains(address) || !it.announced_by.is_empty()) {
                self.check_announcers(it, &fit);
            }
        }
        for service in services() {
            let hashing = service.homes.as_ref();
            if let Some(hashing) = hashing.filter(|it| it.unconfirmed_ms >= STUCK_AFTER_MS) {
                let (name, vip) = (&service.name, &service.vip);
                let seconds = hashing.unconfirmed_ms / 1000;
                let text = match hashing.table_full {
                    true => format!(
                        "a change of {name} at {vip} has waited {seconds} s, because the records \
                         of its connections do not fit: raise NumConnections"
                    ),
                    false => format!(
                        "an ATM has not confirmed a change of {name} at {vip} for {seconds} s, so \
                         new connections wait: restart the ATM whose log reports a problem"
                    ),
                };
                self.add(Kind::Stuck, "", vip, text);
            }
        }
    }

    fn check_tracked(&mut self, it: &AddressStatus, fit: &[&AtmStatus]) {
        if it.failing_on.is_empty() {
            return;
        }
        let (address, failing) = (&it.address, it.failing_on.join(", "));
        let passing = fit.iter().filter(|atm| !it.failing_on.contains(&atm.name));
        match Vec::from_iter(passing)[..] {
            [] => {
                let text = format!("no ATM can serve {address}: its checks fail on {failing}");
                self.add(Kind::NoFitAtm, "", address, text);
            }
            [only] => {
                let name = &only.name;
                let text = format!("only {name} can serve {address}: its checks fail on {failing}");
                self.add(Kind::LastHolder, name, address, text);
            }
            // `check_announcers` handles ECMP addresses.
            _ if it.shared => {}
            _ => {
                let text = format!("the checks of {address} fail on {failing}");
                self.add(Kind::AtmFault, "", address, text);
            }
        }
    }

    fn check_announcers(&mut self, it: &AddressStatus, fit: &[&AtmStatus]) {
        let address = &it.address;
        if it.announced_by.is_empty() {
            let text = format!("no ATM announces {address}");
            return self.add(Kind::NoHolder, "", address, text);
        }
        let names = fit.iter().map(|atm| &atm.name);
        for name in names.filter(|name| !it.announced_by.contains(name)) {
            let why = match it.failing_on.contains(name) {
                true => "a tracked check fails",
                false => "see its log",
            };
            let text = format!("{name} does not announce {address}: {why}");
            self.add(Kind::NotAnnounced, name, address, text);
        }
    }
}

pub(super) fn lacks_node_lease(atm: &AtmStatus) -> bool {
    matches!(atm.node_lease.as_str(), "none" | "revoked")
}

/// Returns true if an ATM could serve an address. If not, other checks report the reason.
fn is_fit(atm: &AtmStatus) -> bool {
    atm.reachable && atm.node_lease == "open" && atm.disabled_by.is_empty() && atm.fault.is_empty()
}
