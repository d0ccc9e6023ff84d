//! Validates `per-packet` services, which schedule each datagram separately and track no
//! connections.

use std::collections::BTreeMap;

use super::code::Code;
use super::diagnostic::Finding;
use super::places::ConfigPath;
use super::types::{Config, ForwardingMethod, Protocol, Service};

/// Reports `per-packet` services that use TCP or have a `nat` server.
pub(super) fn check(config: &Config, report: &mut (dyn FnMut(Finding<ConfigPath>) + '_)) {
    let services = config.services.iter().enumerate();
    let per_packet: BTreeMap<&str, usize> = services
        .filter(|(_, service)| service.per_packet)
        .map(|(i, service)| (service.name.as_str(), i))
        .collect();
    if per_packet.is_empty() {
        return;
    }
    let servers = config.servers.iter();
    let by_nat: BTreeMap<&str, usize> = servers
        .enumerate()
        .filter(|(_, server)| server.method == ForwardingMethod::Nat)
        .map(|(i, server)| (server.name.as_str(), i))
        .collect();
    let mut unreachable = |server: &str, service: &str, subject| {
        if let (Some(server_at), Some(at)) = (by_nat.get(server), per_packet.get(service)) {
            let message =
                format!("`{service}` is `per-packet`, and the server `{server}` is behind NAT");
            report(
                Finding::error(Code::PerPacketNotPossible, subject, message)
                    .related(
                        ConfigPath::ServicePerPacket(*at),
                        "the service has no connections",
                    )
                    .related(
                        ConfigPath::ServerMethod(*server_at),
                        "NAT needs a connection to translate replies",
                    )
                    .help("reach the server by `tunnel` or `direct`, or remove `per-packet`"),
            );
        }
    };
    for (p, pool) in config.server_pools.iter().enumerate() {
        for (s, added) in pool.servers.iter().enumerate() {
            for (o, offer) in added.offers.iter().enumerate() {
                unreachable(&added.server, &offer.service, ConfigPath::Offer(p, s, o));
            }
        }
    }
    for (i, service) in config.services.iter().enumerate() {
        for fallback in &service.fallbacks {
            unreachable(fallback, &service.name, ConfigPath::ServiceFallback(i));
        }
    }
    for (i, service) in config.services.iter().enumerate() {
        if service.per_packet && service.protocol == Protocol::Tcp {
            let Service { name, .. } = service;
            let message = format!("`per-packet` is for UDP, and `{name}` is a service over TCP");
            report(
                Finding::error(
                    Code::PerPacketNotPossible,
                    ConfigPath::ServicePerPacket(i),
                    message,
                )
                .help("remove `per-packet`: all packets of a TCP connection must go to one server"),
            );
        }
    }
}
