//! Chooses the addresses and ports that a drill connects to.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use proto::admin::v1;
use tokio::net::TcpStream;

/// The port for a floating address whose ports are unknown: discard (RFC 863), which is usually
/// closed.
const CLOSED_PORT: u16 = 9;

/// The ports of OpenSSH and MySQL, which ban a client after many connections without a handshake.
const AVOIDED_PORTS: [u32; 2] = [22, 3306];

/// The time after which an attempt has failed. It ends before the first SYN is repeated, so that
/// each attempt tests one moment.
const CONNECT_MAX: Duration = Duration::from_millis(500);

/// The number of attempts before a target counts as unreachable. The first may wait for ARP.
const ATTEMPTS: usize = 4;

/// A TCP endpoint that clients use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) address: SocketAddr,
    pub(super) kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// A load-balanced service, whose connections must survive a failover.
    Service,
    /// A program on a floating address. Its connections end with its host.
    Program,
    /// Only a floating address. A reset from its owner counts as a reply.
    Address,
}

impl Target {
    /// Makes one attempt to connect. Returns the connection, if the target accepts any.
    pub(super) async fn connect(self) -> io::Result<Option<TcpStream>> {
        let is_reset = |error: &io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
        match tokio::time::timeout(CONNECT_MAX, TcpStream::connect(self.address)).await? {
            Err(error) if self.kind == Kind::Address && is_reset(&error) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Like [`Self::connect`], but tolerates lost packets.
    pub(super) async fn connect_patiently(self) -> io::Result<Option<TcpStream>> {
        for _ in 1..ATTEMPTS {
            if let Ok(stream) = self.connect().await {
                return Ok(stream);
            }
        }
        self.connect().await
    }
}

/// Returns one target for each address, and the addresses that have none.
pub(super) fn find(status: &v1::GetStatusResponse) -> (Vec<Target>, Vec<IpAddr>) {
    let (mut targets, mut untested) = (Vec::<Target>::new(), Vec::new());
    for host in &status.virtual_hosts {
        for vip in host.addresses.iter().filter_map(|it| it.parse().ok()) {
            let usable = services(host, vip).filter(|it| it.servers_accepting > 0);
            let mut usable = usable.filter(|it| !AVOIDED_PORTS.contains(&it.port));
            let (port, kind) = match usable.find_map(|it| u16::try_from(it.port).ok()) {
                _ if targets.iter().any(|it| it.address.ip() == vip) => continue,
                Some(port) => (port, Kind::Service),
                None if !host.floating.is_empty() => match find_program_port(host, vip) {
                    Some(port) => (port, Kind::Program),
                    None => (CLOSED_PORT, Kind::Address),
                },
                None => {
                    untested.push(vip);
                    continue;
                }
            };
            let address = SocketAddr::new(vip, port);
            targets.push(Target { address, kind });
        }
    }
    untested.retain(|vip| targets.iter().all(|it| it.address.ip() != *vip));
    (targets, untested)
}

/// Returns a port of the floating address `vip` that the configuration names.
fn find_program_port(host: &v1::VirtualHostStatus, vip: IpAddr) -> Option<u16> {
    let floating = host
        .floating
        .iter()
        .find(|it| it.address.parse() == Ok(vip))?;
    let mut ports = floating.evidence.iter().map(|it| it.port);
    let port = ports.find(|it| *it != 0 && !AVOIDED_PORTS.contains(it))?;
    port.try_into().ok()
}

/// Returns the target for an endpoint that the operator has named.
pub(super) fn named(status: &v1::GetStatusResponse, address: SocketAddr) -> Target {
    let (vip, port) = (address.ip(), u32::from(address.port()));
    let is_program = status.virtual_hosts.iter().any(|host| {
        host.floating.iter().any(|it| it.address.parse() == Ok(vip))
            && services(host, vip).all(|it| it.port != port)
    });
    let kind = if is_program {
        Kind::Program
    } else {
        Kind::Service
    };
    Target { address, kind }
}

/// Returns true unless `status` shows that another ATM than `atm` holds `address` alone.
pub(super) fn depends_on(status: &v1::GetStatusResponse, address: IpAddr, atm: &str) -> bool {
    let mut places = status
        .addresses
        .iter()
        .filter(|it| it.address.parse() == Ok(address));
    places.all(|it| it.shared || it.holder == atm)
}

/// Returns true if this host has `address`, so that its connections to it cross no network.
pub(super) fn is_local(address: IpAddr) -> bool {
    // Connecting a UDP socket sends nothing. Only a local destination is its own source.
    let any = if address.is_ipv4() {
        "0.0.0.0:0"
    } else {
        "[::]:0"
    };
    let source = UdpSocket::bind(any).and_then(|socket| {
        socket.connect((address, CLOSED_PORT))?;
        socket.local_addr()
    });
    source.is_ok_and(|source| source.ip() == address)
}

fn services(
    host: &v1::VirtualHostStatus,
    vip: IpAddr,
) -> impl Iterator<Item = &v1::VirtualServiceStatus> {
    let all = host.services.iter();
    all.filter(move |it| it.protocol == "tcp" && it.vip.parse() == Ok(vip))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_floating_address_is_tested_at_a_port_that_it_names() {
        let evidence = [22, 443].map(|port| v1::Evidence {
            port,
            ..Default::default()
        });
        let status = v1::GetStatusResponse {
            virtual_hosts: vec![v1::VirtualHostStatus {
                addresses: vec!["10.0.0.1".into()],
                floating: vec![v1::FloatingAddressStatus {
                    address: "10.0.0.1".into(),
                    evidence: evidence.into(),
                    ..Default::default()
                }],
                ..Default::default()
            }],
            ..Default::default()
        };
        let (address, kind) = ("10.0.0.1:443".parse().unwrap(), Kind::Program);
        assert_eq!(find(&status).0, [Target { address, kind }]);
    }

    #[test]
    fn each_address_gets_a_tcp_service_with_a_server_or_else_its_owner() {
        let host = |vip: &str, is_floating: bool, services: &[(&str, u32, u32)]| {
            let service = |&(protocol, port, servers_accepting): &(&str, u32, u32)| {
                v1::VirtualServiceStatus {
                    vip: vip.into(),
                    protocol: protocol.into(),
                    port,
                    servers_accepting,
                    ..Default::default()
                }
            };
            let floating = v1::FloatingAddressStatus {
                address: vip.into(),
                ..Default::default()
            };
            v1::VirtualHostStatus {
                addresses: vec![vip.into()],
                services: services.iter().map(service).collect(),
                floating: Vec::from_iter(is_floating.then_some(floating)),
                ..Default::default()
            }
        };
        let status = v1::GetStatusResponse {
            virtual_hosts: vec![
                host(
                    "10.0.0.1",
                    false,
                    &[
                        ("udp", 53, 1),
                        ("tcp", 22, 1),
                        ("tcp", 25, 0),
                        ("tcp", 80, 1),
                    ],
                ),
                host("10.0.0.2", false, &[("udp", 53, 1)]),
                host("10.0.0.3", true, &[]),
            ],
            ..Default::default()
        };
        let (targets, untested) = find(&status);
        let found = targets.iter().map(|it| (it.address.port(), it.kind));
        assert_eq!(
            Vec::from_iter(found),
            [(80, Kind::Service), (9, Kind::Address)]
        );
        assert_eq!(untested, [IpAddr::from([10, 0, 0, 2])]);
        let kind = |address: &str| named(&status, address.parse().unwrap()).kind;
        assert_eq!(
            ["10.0.0.1:25", "10.0.0.3:443"].map(kind),
            [Kind::Service, Kind::Program]
        );
    }
}
