//! Derives a host's server role from a configuration. Servers use their local file as input, ATMs
//! use the replicated version, and `atmctl` uses the file that it is given.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use conf::{Config, ForwardingMethod, HostAddr, Protocol, Server, VirtualHost};
use serde::{Deserialize, Serialize};

use super::{Method, Names, Resolved, ServicePorts};
use crate::ids::{ServerId, VirtualServiceId};
use crate::state::State;
use crate::{PerList, SharedList};

/// The setup that a configuration requires of a server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerSpec {
    /// The server's name on its `Server` line.
    pub name: String,
    /// The server's own address.
    pub address: IpAddr,
    /// The VIPs that reach the server, sorted. It has them on `lo`, except the `dnat_vips`.
    pub vips: Vec<IpAddr>,
    /// Those of `vips` that another program on the server translates, sorted (ADR-0043).
    pub dnat_vips: Vec<IpAddr>,
    /// The ports that tunnel packets may reach: the server's service ports, and the ports of health
    /// checks that use the tunnel.
    pub ports: ServicePorts,
    pub method: Method,
    /// The gateway that the server must route its replies through, if it is reached by `nat`
    /// without `source=`.
    pub nat_gateway: Option<IpAddr>,
}

impl ServerSpec {
    /// Returns the role of the server called `name`, or `None` if it is unknown or has no address.
    ///
    /// A host may have several `Server` lines with the same address, one per forwarding method. It
    /// gets only the VIPs that reach it by `tunnel` or `direct`. With any other VIP on `lo`, the
    /// host's own connections to that VIP would loop back to itself.
    #[must_use]
    pub fn from_config(file: &Resolved<'_>, name: &str) -> Option<Self> {
        let named = file
            .config
            .servers
            .iter()
            .find(|server| server.name == name)?;
        let address = file.address(&named.host)?;
        let own: Vec<&Server> = file
            .config
            .servers
            .iter()
            .filter(|server| file.address(&server.host) == Some(address))
            .collect();
        let reached_by =
            |server: &Server| file.config.reached_by(server.method, address, file.hosts);
        let by = |method| own.iter().any(|server| reached_by(server) == method);
        let method = if by(ForwardingMethod::Tunnel) {
            Method::Tunnel
        } else if by(ForwardingMethod::Direct) {
            Method::Direct
        } else {
            Method::Nat
        };
        let with_vips: Vec<&str> = own
            .iter()
            .filter(|server| server.method != ForwardingMethod::Nat)
            .map(|server| server.name.as_str())
            .collect();
        let pools = pools_served_by(file.config, &with_vips);
        let mut vips: Vec<IpAddr> = file
            .config
            .virtual_hosts
            .iter()
            .filter(|host| host.server_pools.iter().any(|pool| pools.contains(pool)))
            .flat_map(VirtualHost::virtual_addresses)
            .filter_map(|host| file.address(&host))
            .collect();
        let mut ports = service_ports(file.config, &with_vips);
        for host in &file.config.virtual_hosts {
            for pooled in host.services.iter().filter(|it| pools.contains(&it.pool)) {
                ports.add(pooled.service.protocol, &pooled.service.ports);
                let all = host
                    .virtual_addresses()
                    .filter_map(|vip| file.address(&vip));
                vips.extend(
                    all.filter(|vip| method == Method::Tunnel || same_version(*vip, address)),
                );
            }
        }
        vips.sort_unstable();
        vips.dedup();
        let nat = file.config.nat.as_ref();
        let nat_gateway = nat.and_then(|nat| nat.gateway_of(address));
        Some(Self {
            name: name.to_owned(),
            address,
            dnat_vips: dnat_vips(file.config, &vips),
            vips,
            ports,
            method,
            // With full NAT, replies are addressed to the ATM and need no gateway.
            nat_gateway: nat_gateway.filter(|_| {
                own.iter()
                    .any(|server| server.method == ForwardingMethod::Nat && server.source.is_none())
            }),
        })
    }
}

/// The setup that a host must keep for live connections, although the current configuration no
/// longer requires it. The setup for a removed server, service or method is kept until its
/// connections have ended and no current server set refers to it (ADR-0032).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Draining {
    /// Names of the `Server` lines, current or removed, that the connections use.
    pub names: BTreeSet<String>,
    /// The VIPs that the connections use.
    pub vips: BTreeSet<IpAddr>,
    /// The ports that the connections may use.
    pub ports: ServicePorts,
    /// Whether any of the connections uses the tunnel.
    pub tunnel: bool,
}

/// Returns the draining requirements of each server, keyed by its address. Within one configuration
/// version the requirements only shrink, because new connections always use the current
/// configuration.
#[must_use]
pub fn draining(state: &State) -> BTreeMap<IpAddr, Draining> {
    let mut draining: BTreeMap<IpAddr, Draining> = BTreeMap::new();
    for (service, server) in no_longer_offered(state) {
        let (Some(service), Some(server)) =
            (state.services().get(&service), state.servers().get(&server))
        else {
            continue;
        };
        // NAT and outbound connections use the server's own address, so the server needs no VIP for
        // them.
        let by_own_address = server.method == ForwardingMethod::Nat || service.is_outbound();
        if by_own_address {
            continue;
        }
        let draining = draining.entry(server.address).or_default();
        draining.names.insert(server.name.clone());
        draining.vips.insert(service.vip);
        let ports = service.ports.with(&service.former_ports);
        draining.ports.add(service.protocol, &ports);
        draining.tunnel |=
            state.reached_by(server.method, server.address) == ForwardingMethod::Tunnel;
    }
    // Always keep a service's former ports. The connection counts are not per port, and they omit
    // unreplicated connections.
    for (id, service) in state.services() {
        let servers = (!service.former_ports.is_empty()).then(|| state.catalog().offering(*id));
        let servers = servers.iter().flatten();
        for server in servers.filter_map(|id| state.servers().get(id)) {
            if server.method != ForwardingMethod::Nat {
                let ports = &mut draining.entry(server.address).or_default().ports;
                ports.add(service.protocol, &service.former_ports);
            }
        }
    }
    draining
}

/// Returns the (service, server) pairs from [`crate::hashing::Usage::in_use`] in which
/// the server no longer offers the service.
fn no_longer_offered(state: &State) -> Vec<(VirtualServiceId, ServerId)> {
    let none = SharedList::default();
    let catalog = state.catalog();
    let offering = |id: VirtualServiceId| {
        catalog
            .server_group(id)
            .map_or(&none, |group| &group.servers)
    };
    let recorded = state.connections().counts().keys().copied();
    let mut pairs: Vec<_> = recorded
        .filter(|(id, server)| offering(*id).binary_search(server).is_err())
        .collect();
    let mut by_set = PerList::<_, PerList<_, Vec<ServerId>>>::default();
    for (id, set) in state.usage().hashed_servers_in_use() {
        let offering = offering(id);
        let gone = by_set.get(set, PerList::default).get(offering, || {
            let servers = set.iter().map(|it| it.server);
            servers
                .filter(|it| offering.binary_search(it).is_err())
                .collect()
        });
        pairs.extend(gone.iter().map(|server| (id, *server)));
    }
    pairs
}

impl ServerSpec {
    /// Returns the whole role of the host that `names` identifies, or `None` if it has none.
    ///
    /// `direct` cannot change the IP version, so a dual-stack host has a second `Server` line. It
    /// is found among the host's `addresses`, and adds only its VIPs. They are no secret, so the
    /// host need not prove that it has these addresses.
    #[must_use]
    pub fn for_host(
        file: &Resolved<'_>,
        names: &Names,
        addresses: &[IpAddr],
        draining: &BTreeMap<IpAddr, Draining>,
    ) -> Option<Self> {
        let find = |names: &Names| {
            let line = names.server(file);
            let current = line.and_then(|line| Self::from_config(file, &line.name));
            Self::with_draining(current, file.config, names, draining)
        };
        let mut spec = find(names)?;
        let second = find(&Names::in_other_version(spec.address, addresses));
        if let Some(second) = second.filter(|it| it.method == Method::Direct) {
            spec.add_vips(file.config, second.vips);
        }
        Some(spec)
    }

    /// Extends `part` with the VIPs, ports and tunnel that a host's draining connections still
    /// need. If `part` is `None`, `names` identifies the host. `config` is the current one.
    #[must_use]
    pub fn with_draining(
        part: Option<Self>,
        config: &Config,
        names: &Names,
        draining: &BTreeMap<IpAddr, Draining>,
    ) -> Option<Self> {
        let (address, draining) = match &part {
            Some(part) => draining.get_key_value(&part.address),
            None => draining.iter().find(|(address, draining)| {
                let mut lines = draining.names.iter();
                lines.any(|line| names.given.as_ref() == Some(line))
                    || names.matches(&HostAddr::Address(**address), Some(**address))
            }),
        }
        .map_or((None, None), |(address, found)| {
            (Some(*address), Some(found))
        });
        let (Some(address), Some(draining)) = (address, draining) else {
            return part;
        };
        let mut part = part.unwrap_or_else(|| Self {
            name: draining.names.first().cloned().unwrap_or_default(),
            address,
            vips: Vec::new(),
            dnat_vips: Vec::new(),
            ports: ServicePorts::default(),
            method: Method::Direct,
            nat_gateway: None,
        });
        part.add_vips(config, draining.vips.iter().copied());
        part.ports.add(Protocol::Tcp, &draining.ports.tcp);
        part.ports.add(Protocol::Udp, &draining.ports.udp);
        if draining.tunnel {
            part.method = Method::Tunnel;
        }
        Some(part)
    }

    /// Makes the host accept `direct` packets for `vips`. One that is set up for `tunnel` does so
    /// as well.
    fn add_vips(&mut self, config: &Config, vips: impl IntoIterator<Item = IpAddr>) {
        self.vips.extend(vips);
        self.vips.sort_unstable();
        self.vips.dedup();
        self.dnat_vips = dnat_vips(config, &self.vips);
        if self.method == Method::Nat {
            self.method = Method::Direct;
        }
    }
}

fn dnat_vips(config: &Config, vips: &[IpAddr]) -> Vec<IpAddr> {
    let translated = vips.iter().filter(|vip| config.has_dnat_on_servers(**vip));
    translated.copied().collect()
}

/// Returns the pools that use any of `servers`, as a member or as a service's fallback.
fn pools_served_by<'a>(config: &'a Config, servers: &[&str]) -> BTreeSet<&'a String> {
    let falls_back: Vec<&str> = fallbacks(config)
        .filter(|(_, server)| servers.contains(server))
        .map(|(service, _)| service)
        .collect();
    let pools = config.server_pools.iter().filter(|pool| {
        pool.servers.iter().any(|added| {
            let mut offers = added.offers.iter();
            servers.contains(&added.server.as_str())
                || (!falls_back.is_empty()
                    && offers.any(|offer| falls_back.contains(&offer.service.as_str())))
        })
    });
    pools.map(|pool| &pool.name).collect()
}

/// Returns the ports of the services that any of `servers` offers or is the fallback for.
fn service_ports(config: &Config, servers: &[&str]) -> ServicePorts {
    let added = config.server_pools.iter().flat_map(|pool| &pool.servers);
    let offered: BTreeSet<&str> = added
        .filter(|added| servers.contains(&added.server.as_str()))
        .flat_map(|added| &added.offers)
        .map(|offer| offer.service.as_str())
        .collect();
    let mut ports = ServicePorts::default();
    for service in &config.services {
        let mut fallbacks = service.fallbacks.iter();
        if offered.contains(service.name.as_str())
            || fallbacks.any(|server| servers.contains(&server.as_str()))
        {
            ports.add(service.protocol, &service.ports);
            if let Some(port) = service.check_port
                && config.is_checked_at_vips(service)
            {
                ports.add(service.protocol, &port.into());
            }
        }
    }
    ports
}

/// Returns a (service name, server name) pair for each fallback server, which need not be in a
/// pool.
fn fallbacks(config: &Config) -> impl Iterator<Item = (&str, &str)> {
    config.services.iter().flat_map(|service| {
        let servers = service.fallbacks.iter();
        servers.map(|server| (service.name.as_str(), server.as_str()))
    })
}

/// Returns the ATM addresses from which a server at `address` should accept tunnel packets.
///
/// `known` lists all addresses of each ATM. The configuration has only one per ATM, but a host name
/// may resolve to more. Only addresses in the server's address family are returned.
///
/// # Errors
/// Returns the name of an ATM that has no known address in that family. The caller must then accept
/// any sender, or it would drop that ATM's packets after a failover.
pub fn senders(known: &[(String, Vec<IpAddr>)], address: IpAddr) -> Result<Vec<IpAddr>, String> {
    let mut senders = Vec::new();
    for (atm, addresses) in known {
        let before = senders.len();
        senders.extend(
            addresses
                .iter()
                .copied()
                .filter(|known| same_version(*known, address)),
        );
        if senders.len() == before {
            return Err(atm.clone());
        }
    }
    senders.sort_unstable();
    senders.dedup();
    Ok(senders)
}

/// Returns true if both addresses are in the same address family.
#[must_use]
pub fn same_version(one: IpAddr, other: IpAddr) -> bool {
    one.is_ipv4() == other.is_ipv4()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::command::{Command, Control, Response};
    use crate::connections::{ConnectionChange, ConnectionKey};
    use crate::ids::{ConfigNumber, Epoch};
    use crate::testing::begin_epoch;
    use crate::tests::addresses;

    const FILE: &str = "\
NAT
  Gateway 192.168.7.1
EndNAT
Services
  Service http tcp:80 connect
  Service smtp tcp:25 connect
EndServices
Servers
  Server web1 10.1.0.11 tunnel
  Server mail1 10.1.0.11 nat
  Server web2 10.1.0.12 direct
  Server mail3 10.1.0.13 nat
  Server web6 2001:db8::11 tunnel
EndServers
ServerPool Web
  AddServer web1 http/1
  AddServer web2 http/1
  AddServer web6 http/1
EndServerPool
ServerPool Mail
  AddServer mail1 smtp/1
  AddServer mail3 smtp/1
EndServerPool
AtmPool ATMs
  AddAtm 10.1.0.1
  AddAtm 10.1.0.2
EndAtmPool
VirtualHost web
  Address 10.1.0.100
  Address 2001:db8::100
  AddAtmPool ATMs
  AddServerPool Web
EndVirtualHost
VirtualHost mail
  Address 10.1.0.200
  AddAtmPool ATMs
  AddServerPool Mail
EndVirtualHost
";

    fn config(text: &str) -> Config {
        conf::check("test", text).config.unwrap()
    }

    fn part(config: &Config, name: &str) -> Option<ServerSpec> {
        let hosts = BTreeMap::new();
        let hosts = &hosts;
        ServerSpec::from_config(&Resolved { config, hosts }, name)
    }

    #[test]
    fn each_host_gets_the_vips_that_reach_it_and_no_other() {
        // `direct` cannot change the IP version, so its pool gets a virtual host with only an IPv4
        // address.
        let text = FILE
            .replace("  AddServer web2 http/1\n", "")
            .replace(
                "EndServerPool\nServerPool Mail\n",
                "EndServerPool\nServerPool Local\n  AddServer web2 http/1\nEndServerPool\nServerPool Mail\n",
            )
            .replace(
                "VirtualHost mail\n",
                "VirtualHost local\n  Address 10.1.0.150\n  AddAtmPool ATMs\n  AddServerPool Local\nEndVirtualHost\nVirtualHost mail\n",
            );
        let file = config(&text);
        let gateway = addresses(&["192.168.7.1"]).pop();
        let web = ["10.1.0.100", "2001:db8::100"];
        for (name, address, vips, method, nat_gateway) in [
            ("web1", "10.1.0.11", &web[..], Method::Tunnel, gateway),
            // `mail1` is a second name for the host of `web1`.
            ("mail1", "10.1.0.11", &web[..], Method::Tunnel, gateway),
            (
                "web2",
                "10.1.0.12",
                &["10.1.0.150"][..],
                Method::Direct,
                None,
            ),
            ("mail3", "10.1.0.13", &[][..], Method::Nat, gateway),
            ("web6", "2001:db8::11", &web[..], Method::Tunnel, None),
        ] {
            let mut ports = ServicePorts::default();
            if method != Method::Nat {
                ports.add(Protocol::Tcp, &80.into());
            }
            let expected = ServerSpec {
                ports,
                name: name.to_owned(),
                address: address.parse().unwrap(),
                vips: addresses(vips),
                dnat_vips: Vec::new(),
                method,
                nat_gateway,
            };
            assert_eq!(part(&file, name), Some(expected), "{name}");
        }
        assert_eq!(part(&file, "nobody"), None);
    }

    #[test]
    fn a_direct_server_that_is_an_atm_prepares_a_tunnel() {
        let text = FILE
            .replace("web2 10.1.0.12 direct", "web2 10.1.0.2 direct")
            .replace("  Address 2001:db8::100\n", "");
        let found = part(&config(&text), "web2").unwrap();
        assert_eq!(found.method, Method::Tunnel);
        assert_eq!(found.vips, addresses(&["10.1.0.100"]));
    }

    /// Returns `FILE` with a fallback server `sorry`, which is in no pool.
    fn with_fallback(method: &str) -> String {
        FILE.replace("tcp:80 connect", "tcp:80 connect fallback=sorry")
            .replace("  Address 2001:db8::100\n", "")
            .replace(
                "EndServers",
                &format!("  Server sorry 10.1.0.19 {method}\nEndServers"),
            )
    }

    #[test]
    fn a_fallback_gets_the_vips_of_its_services() {
        for (method, vips) in [
            ("tunnel", &["10.1.0.100"][..]),
            ("direct", &["10.1.0.100"]),
            ("nat", &[]),
        ] {
            let found = part(&config(&with_fallback(method)), "sorry").unwrap();
            assert_eq!(found.vips, addresses(vips), "{method}");
        }
    }

    fn apply(state: &mut State, source: String) -> Response {
        let version = Control::apply_text(source, BTreeMap::new(), None, "10.1.0.1");
        state.apply(Command::Control(version.unwrap()))
    }

    /// Returns a state with the configuration `source`, and one `http` connection to `server`.
    fn connected(source: String, server: &str, vip_port: u16) -> State {
        let mut state = State::default();
        let applied = apply(&mut state, source);
        assert_eq!(applied, Response::Applied(ConfigNumber(1)));
        let begin = begin_epoch(1, "10.1.0.1", 1, Duration::from_millis(100));
        state.apply(Command::Control(begin));
        let mut services = state.services().iter();
        let key = ConnectionKey {
            service: *services.find(|(_, it)| it.name == "http").unwrap().0,
            client: "192.0.2.7".parse().unwrap(),
            port: 4_000,
            vip_port,
        };
        let mut servers = state.servers().iter();
        let server = *servers.find(|(_, it)| it.name == server).unwrap().0;
        let open = ConnectionChange::Open(key, server.into());
        state.apply(Command::connections(Epoch(1), vec![open]));
        state
    }

    #[test]
    fn connections_to_a_configured_fallback_are_not_draining() {
        let mut state = connected(with_fallback("tunnel"), "sorry", 80);
        assert_eq!(state.connections().len(), 1);
        assert_eq!(draining(&state), BTreeMap::new());
        let without = with_fallback("tunnel").replace(" fallback=sorry", "");
        let applied = apply(&mut state, without);
        assert_eq!(applied, Response::Applied(ConfigNumber(2)));
        let left: Vec<_> = draining(&state).into_keys().collect();
        assert_eq!(left, addresses(&["10.1.0.19"]), "it is one no more");
    }

    #[test]
    fn a_tunnel_reaches_the_ports_of_services_and_of_checks_at_the_vip() {
        for (service, tcp, udp) in [
            ("tcp:20,21,30000-30100 connect", "20,21,30000-30100", ""),
            ("tcp:80 connect check-port=8080", "80,8080", ""),
            ("tcp:80 connect check-port=8080 check=server", "80", ""),
            ("udp:53 none", "", "53"),
        ] {
            let text = with_fallback("tunnel").replace("tcp:80 connect", service);
            for server in ["web1", "sorry"] {
                let ports = part(&config(&text), server).unwrap().ports;
                let found = [ports.tcp.to_string(), ports.udp.to_string()];
                assert_eq!(found, [tcp, udp], "{service} on {server}");
            }
        }
    }

    #[test]
    fn connections_of_older_versions_keep_their_ports() {
        let with_ports = |ports| with_fallback("tunnel").replace("tcp:80", ports);
        for (next, expected) in [("tcp:80", "80,443"), ("tcp:81", "80,81,443")] {
            let mut state = connected(with_ports("tcp:80,443"), "web1", 443);
            apply(&mut state, with_ports(next));
            let file = config(&with_ports(next));
            let (now, names) = (part(&file, "web1"), Names::default());
            let kept = ServerSpec::with_draining(now, &file, &names, &draining(&state));
            assert_eq!(kept.unwrap().ports.tcp.to_string(), expected);
        }
    }

    #[test]
    fn senders_are_listed_only_where_all_are_known() {
        let v4: IpAddr = "10.1.0.11".parse().unwrap();
        let v6: IpAddr = "2001:db8::11".parse().unwrap();
        let known = |listed: &[&[&str]]| -> Vec<(String, Vec<IpAddr>)> {
            let named = (1..).zip(listed);
            named
                .map(|(n, listed)| (format!("atm{n}"), addresses(listed)))
                .collect()
        };
        let both = known(&[&["10.1.0.1"], &["10.1.0.2", "2001:db8::2"]]);
        assert_eq!(senders(&both, v4), Ok(addresses(&["10.1.0.1", "10.1.0.2"])));
        assert_eq!(senders(&both, v6), Err("atm1".to_owned()));
        let six = known(&[&["2001:db8::2"], &["2001:db8::1"]]);
        assert_eq!(
            senders(&six, v6),
            Ok(addresses(&["2001:db8::1", "2001:db8::2"]))
        );
    }

    #[test]
    fn live_connections_keep_their_vips_and_their_tunnel() {
        let draining = |names: &[&str], vips: &[&str], tunnel| {
            let draining = Draining {
                names: names.iter().map(|name| (*name).to_owned()).collect(),
                vips: addresses(vips).into_iter().collect(),
                ports: ServicePorts::default(),
                tunnel,
            };
            BTreeMap::from([("10.1.0.11".parse().unwrap(), draining)])
        };
        let part = |method, vips: &[&str]| ServerSpec {
            name: "web1".to_owned(),
            address: "10.1.0.11".parse().unwrap(),
            vips: addresses(vips),
            dnat_vips: Vec::new(),
            ports: ServicePorts::default(),
            method,
            nat_gateway: None,
        };
        let by_name = Names {
            given: Some("web1".to_owned()),
            ..Names::default()
        };
        let by_address = Names {
            addresses: addresses(&["192.0.2.1", "10.1.0.11"]),
            ..Names::default()
        };
        let (direct, nat) = (Method::Direct, Method::Nat);
        let file = config(&with_fallback("tunnel"));
        let both = ["10.1.0.100", "10.1.0.101"];
        for (before, names, left, after) in [
            // The method changed, or a VIP was removed.
            (
                Some(part(direct, &both[..1])),
                &by_name,
                draining(&["web1"], &both[..1], true),
                Some(part(Method::Tunnel, &both[..1])),
            ),
            (
                Some(part(direct, &both[..1])),
                &by_name,
                draining(&["web1"], &both[1..], false),
                Some(part(direct, &both)),
            ),
            (
                Some(part(nat, &[])),
                &by_name,
                draining(&["web1"], &both[..1], false),
                Some(part(direct, &both[..1])),
            ),
            // A removed server is found by its name or by its address.
            (
                None,
                &by_name,
                draining(&["web1"], &both, true),
                Some(part(Method::Tunnel, &both)),
            ),
            (
                None,
                &by_address,
                draining(&["web1"], &both, false),
                Some(part(direct, &both)),
            ),
            (None, &by_name, draining(&["web2"], &both, false), None),
            (
                Some(part(direct, &both)),
                &by_name,
                BTreeMap::new(),
                Some(part(direct, &both)),
            ),
        ] {
            let found = ServerSpec::with_draining(before, &file, names, &left);
            assert_eq!(found, after);
        }
    }
}
