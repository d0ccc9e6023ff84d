//! The `clusterserver.conf` of a scenario.

use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use chaos_tests::lab::{LINES_PORT, Network, twin};

use super::ftp;
use super::scenario::{Family, Method, Path, Scenario, Vips};

/// The ports of all services except `lines`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ports;

impl Ports {
    /// HTTP, with bulk content.
    pub(super) const HTTP: u16 = 80;
    /// UDP echo.
    pub(super) const ECHO: u16 = 7007;
    /// DNS over UDP.
    pub(super) const DNS: u16 = 53;
    /// QUIC.
    pub(super) const QUIC: u16 = 443;
}

/// Kept short, so that a check can wait for it to expire.
pub(super) const CONNECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// The scenario's three networks: one for the ATMs, VIPs and most servers, one for NAT servers, and
/// one for servers behind a router.
const CLUSTER: Network = Network([10, 1, 0]);
const PRIVATE: Network = Network([192, 168, 7]);
const BEYOND: Network = Network([10, 5, 0]);

/// Host parts of the VIP, the SNAT address, the NAT gateway and the first server.
const VIP: u8 = 100;
const SOURCE: u8 = 90;
const GATEWAY: u8 = 1;
const FIRST_SERVER: u8 = 11;

/// Text of the configuration.
pub(crate) fn configuration(scenario: &Scenario) -> String {
    let mut text = String::new();
    let family = scenario.family;
    if scenario.has(Method::Nat) {
        let gateway = address(family, PRIVATE.host(GATEWAY));
        let [v4, v6] = PRIVATE.prefixes();
        let subnet = match family {
            Family::V4 => v4,
            Family::V6 | Family::V6Only => v6,
        };
        let _ = write!(text, "NAT\n Subnet {subnet}\n Gateway {gateway}\n");
        if scenario.path == Path::TwoNetworks {
            // The NAT servers reach all clients through this gateway.
            let vip = address(family, CLUSTER.host(VIP));
            let servers = 1..=scenario.servers.len();
            let names: String = servers.map(|n| format!(" serv{n}")).collect();
            let _ = writeln!(text, " Outbound{names} from {vip}");
        }
        text += "EndNAT\n";
    }
    let services = [
        ("lines", format!("tcp:{LINES_PORT} connect")),
        ("http", format!("tcp:{} connect", Ports::HTTP)),
        ("echo", format!("udp:{} none", Ports::ECHO)),
        ("dns", format!("udp:{} none", Ports::DNS)),
        ("quic", format!("udp:{} none", Ports::QUIC)),
        ("ftp", ftp::SERVICE.to_owned()),
    ];
    text += "Services\n";
    for (name, rest) in &services {
        let _ = writeln!(text, " Service {name} {rest}");
    }
    text += "EndServices\nServers\n";
    for (n, method) in (0..).zip(scenario.servers) {
        let own = address(
            family,
            server_network(scenario, *method).host(FIRST_SERVER + n),
        );
        let _ = write!(text, " Server serv{} {own} {}", n + 1, method.words());
        if *method == Method::NatSource {
            let _ = write!(text, "{}", address(family, CLUSTER.host(SOURCE)));
        }
        text.push('\n');
    }
    text += "EndServers\nServerPool pool fall=1\n";
    for n in 1..=scenario.servers.len() {
        let _ = write!(text, " AddServer serv{n}");
        for (name, _) in &services {
            let _ = write!(text, " {name}/1");
        }
        text.push('\n');
    }
    // Infrequent health checks keep the servers in rotation on a busy machine.
    text += " CheckServerFrequency 30\n CheckServerTimeout 10\n CheckPortTimeout 10\n";
    text += " CheckPortFrequency 30\nEndServerPool\nAtmPool ATMs\n";
    let peers = match family {
        Family::V4 | Family::V6 => Family::V4,
        Family::V6Only => family,
    };
    for atm in 1..=3 {
        let _ = writeln!(text, " AddAtm {}", address(peers, CLUSTER.host(atm)));
    }
    // No datagram may be lost, so the lease has to outlast the pauses of a busy machine.
    let timeout = CONNECTION_TIMEOUT.as_secs();
    let _ = write!(
        text,
        " HeartBeatDelay 200ms\n MaxLostHeartbeats 5\n ConnectionTimeout {timeout}\nEndAtmPool\n"
    );
    text += "VirtualHost vip verify=possible\n";
    let families = match scenario.vips {
        Vips::V4 => &[Family::V4][..],
        Vips::V6 => &[Family::V6],
        Vips::Both => &[Family::V4, Family::V6],
    };
    for family in families {
        let _ = writeln!(text, " Address {}", address(*family, CLUSTER.host(VIP)));
    }
    text + " AddAtmPool ATMs\n AddServerPool pool\nEndVirtualHost\n"
}

fn server_network(scenario: &Scenario, method: Method) -> Network {
    match (method, scenario.path) {
        (Method::Nat, _) | (_, Path::TwoNetworks) => PRIVATE,
        (Method::Tunnel | Method::Direct | Method::NatSource, Path::ServerRouter) => BEYOND,
        (Method::Tunnel | Method::Direct | Method::NatSource, Path::Flat | Path::ClientRouter) => {
            CLUSTER
        }
    }
}

fn address(family: Family, v4: Ipv4Addr) -> IpAddr {
    match family {
        Family::V4 => v4.into(),
        Family::V6 | Family::V6Only => twin(v4).into(),
    }
}
