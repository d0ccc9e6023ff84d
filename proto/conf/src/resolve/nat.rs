//! Checks the `NAT` block against the addresses of servers, ATMs and VIPs.

use std::net::IpAddr;

use super::super::code::Code;
use super::super::diagnostic::Finding;
use super::super::nat::Nat;
use super::super::places::ConfigPath;
use super::super::types::ForwardingMethod;
use super::ProblemSink;
use super::view::{HostKey, ResolvedView};

pub(super) fn check(view: &ResolvedView<'_>, report: &mut ProblemSink<'_>) {
    let Some(nat) = &view.config.nat else { return };
    owners(view, nat, report);
    outbound(view, nat, report);
    for (i, server) in view.config.servers.iter().enumerate() {
        let needs_gateway = server.method == ForwardingMethod::Nat && server.source.is_none();
        let address = view.servers.get(i).copied().flatten();
        let Some(address) = address.and_then(HostKey::address).filter(|_| needs_gateway) else {
            continue;
        };
        // A file with no gateway at all was already reported by the reference check.
        if nat.gateways().next().is_some() && nat.gateway_of(address).is_none() {
            let message = format!("no `Gateway` has the IP version of the server {address}");
            report(
                Finding::error(Code::NatWithoutGateway, ConfigPath::ServerHost(i), message)
                    .related(ConfigPath::Nat, "the gateway in this block has the other IP version")
                    .help("add a second `Gateway` line to the `NAT` block: replies must pass through the active ATM; or add `source=<address>`"),
            );
        }
        if let Some(subnet) = outside(nat, address) {
            let message = format!("the server {address} is outside the subnet {subnet}");
            report(
                Finding::warning(Code::OutsideSubnet, ConfigPath::ServerHost(i), message)
                    .related(ConfigPath::Nat, "the subnet is given in this block")
                    .help("its replies might bypass the gateway"),
            );
        }
    }
}

/// Checks that each `Outbound` address is a VIP and has a gateway in the same address family.
fn outbound(view: &ResolvedView<'_>, nat: &Nat, report: &mut ProblemSink<'_>) {
    for (i, line) in nat.outbound.iter().enumerate() {
        let from = line.from;
        let mut vips = view.vips.iter().flatten();
        // Report no error while any VIP is unresolved, since it might resolve to the `Outbound`
        // address.
        if !vips.any(|(place, _)| place.address().is_none_or(|vip| vip == from)) {
            let message = format!("{from} is not a virtual address");
            report(
                Finding::error(Code::OutboundFrom, ConfigPath::Outbound(i), message).help(
                    "use an address of a `VirtualHost`, so that replies reach the active ATM",
                ),
            );
        }
        // Skip virtual hosts without pools, which may exist only for `Outbound`.
        let hosts = view.config.virtual_hosts.iter().zip(&view.vips);
        let mixed = hosts.filter(|(host, _)| host.is_floating && !host.server_pools.is_empty());
        let mut mixed = mixed.flat_map(|(_, vips)| vips);
        if let Some((_, subject)) = mixed.find(|(place, _)| place.address() == Some(from)) {
            let message = format!("`Outbound` would take all free ports of {from} from the host");
            report(
                Finding::error(Code::OutboundFrom, ConfigPath::Outbound(i), message)
                    .related(*subject, "this address is floating")
                    .help("use another address, or let the host's own firewall translate"),
            );
        }
        if nat.gateway_of(from).is_none() {
            let message = format!("no `Gateway` has the IP version of {from}");
            report(
                Finding::error(Code::NatWithoutGateway, ConfigPath::Outbound(i), message)
                    .related(ConfigPath::Nat, "the `Gateway` belongs in this block")
                    .help("add a `Gateway` line: the servers need it as their default gateway"),
            );
        }
    }
}

/// Returns the NAT subnet for the family of `address`, formatted as text, if `address` lies outside
/// that subnet.
fn outside(nat: &Nat, address: IpAddr) -> Option<String> {
    match address {
        IpAddr::V4(address) => {
            let (network, mask) = nat.subnet?;
            (mask.network(address) != network).then(|| format!("{network}/{}", mask.0))
        }
        IpAddr::V6(address) => {
            let subnet = nat.subnet6?;
            (!subnet.contains(address)).then(|| subnet.to_string())
        }
    }
}

/// Checks that no gateway is the address of a server or an ATM. The active ATM claims the gateway
/// addresses, and would take over that host's traffic.
fn owners(view: &ResolvedView<'_>, nat: &Nat, report: &mut ProblemSink<'_>) {
    let servers = view.servers.iter().enumerate();
    let servers = servers.map(|(i, place)| (place, ConfigPath::ServerHost(i), "a server"));
    let atms = view.atms.iter().enumerate();
    let atms = atms.map(|(i, place)| (place, ConfigPath::Atm(i), "an ATM"));
    let owned: Vec<_> = servers.chain(atms).collect();
    for gateway in nat.gateways() {
        let owner = owned
            .iter()
            .find(|(place, _, _)| place.and_then(HostKey::address) == Some(gateway));
        if let Some((_, subject, what)) = owner {
            let message = format!("the gateway {gateway} is the address of {what}");
            report(
                Finding::error(Code::AddressConflict, ConfigPath::Nat, message)
                    .related(*subject, format!("{what} has it"))
                    .help("the gateway moves with the active ATM; give it an address of its own"),
            );
        }
    }
}
