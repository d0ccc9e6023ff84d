//! Validates `port=`, which lets a `nat` server listen on a port other than the service's.

use std::collections::BTreeMap;

use super::code::Code;
use super::diagnostic::Finding;
use super::places::ConfigPath;
use super::types::{Config, ForwardingMethod};

/// Reports `port=` on a server that is not behind NAT, or that has a service with several ports.
pub(super) fn check(config: &Config, report: &mut (dyn FnMut(Finding<ConfigPath>) + '_)) {
    let mut with_port = BTreeMap::new();
    let servers = config.servers.iter().enumerate();
    for (i, server) in servers.filter(|(_, server)| server.port.is_some()) {
        if server.method == ForwardingMethod::Nat {
            with_port.insert(server.name.as_str(), i);
            continue;
        }
        let method = server.method.as_str();
        let message = format!("`port=` is for method `nat`, not for `{method}`");
        report(
            Finding::error(Code::PortNotPossible, ConfigPath::ServerPort(i), message)
                .related(ConfigPath::ServerMethod(i), "the method is given here")
                .help("remove the option, or write `nat`: the other methods cannot change a port"),
        );
    }
    let services = config.services.iter().enumerate();
    let with_several: BTreeMap<&str, usize> = services
        .filter(|(_, service)| service.ports.ranges().flatten().nth(1).is_some())
        .map(|(i, service)| (service.name.as_str(), i))
        .collect();
    let mut check_offer = |server: &str, service: &str, subject| {
        if let (Some(server_at), Some(at)) = (with_port.get(server), with_several.get(service)) {
            let message = format!("`{service}` has several ports, and `{server}` has only one");
            report(
                Finding::error(Code::PortNotPossible, subject, message)
                    .related(ConfigPath::Service(*at), "the service")
                    .related(ConfigPath::ServerPort(*server_at), "the server's port")
                    .help("write one `Service` line and one `Server` line for each port"),
            );
        }
    };
    for (p, pool) in config.server_pools.iter().enumerate() {
        for (s, added) in pool.servers.iter().enumerate() {
            for (o, offer) in added.offers.iter().enumerate() {
                check_offer(&added.server, &offer.service, ConfigPath::Offer(p, s, o));
            }
        }
    }
    for (i, service) in config.services.iter().enumerate() {
        for fallback in &service.fallbacks {
            check_offer(fallback, &service.name, ConfigPath::ServiceFallback(i));
        }
    }
}
