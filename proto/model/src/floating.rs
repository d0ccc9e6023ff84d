//! Derives the floating addresses from the replicated state (ADR-0030).

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::server::ServicePorts;
use crate::state::State;

/// An address that is configured in the active ATM's kernel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Floating {
    pub address: IpAddr,
    /// The configured prefix length. Defaults to /32 or /128.
    pub prefix_len: u8,
    /// The configured interface, if any.
    pub device: Option<String>,
    /// The program that moves the address at a provider, if there is one.
    pub claim: Option<conf::Claim>,
    /// The name of the address's virtual host.
    pub virtual_host: String,
    /// The load-balanced ports, including removed ports that still have connections.
    pub ports: ServicePorts,
}

/// Returns the floating addresses of the current version, sorted.
#[must_use]
pub fn addresses(state: &State) -> Vec<Floating> {
    let Some(current) = state.current() else {
        return Vec::new();
    };
    let mut found = BTreeMap::new();
    let hosts = current.config.virtual_hosts.iter();
    for host in hosts.filter(|host| host.is_floating) {
        for name in host.virtual_addresses() {
            let Some(address) = current.address(&name) else {
                continue;
            };
            let single = if address.is_ipv4() { 32 } else { 128 };
            let floating = Floating {
                address,
                prefix_len: host.prefix_lengths.get(&address).copied().unwrap_or(single),
                device: host.devices.get(&address).cloned(),
                claim: host.claim.clone(),
                virtual_host: host.host.to_string(),
                ports: ServicePorts::default(),
            };
            found.insert(address, floating);
        }
    }
    for service in state.services().values() {
        if let Some(floating) = found.get_mut(&service.vip) {
            let ports = service.ports.with(&service.former_ports);
            floating.ports.add(service.protocol, &ports);
        }
    }
    found.into_values().collect()
}
