//! The programs that run on a scenario's servers.

use std::net::{IpAddr, UdpSocket};
use std::path::PathBuf;

use chaos_tests::lab::{Host, Lab, tool_path};
use chaos_tests::services::EchoServer;

use super::configuration::Ports;
use super::ftp;
use super::quic::QuicServer;
use super::scenario::{Family, Method, Scenario};
use crate::common::wait;

/// The test domain and its addresses. Its TXT record holds the responding server's name.
pub(super) const DNS_NAME: &str = "id.my.org";
pub(super) const DNS_ADDRESSES: [&str; 2] = ["192.0.2.1", "2001:db8::1"];

/// Returns the path of dnsmasq, if it is installed.
pub(super) fn dnsmasq() -> Option<PathBuf> {
    tool_path("dnsmasq")
}

/// Call this before the daemons start, or a first health check could take a server out of rotation.
pub(super) fn start_ftp(scenario: &Scenario, lab: &Lab) {
    let servers = lab.hosts().into_iter().filter(Host::is_server);
    for (host, method) in servers.zip(scenario.servers) {
        ftp::start(&host, *method, &lab.virtual_addresses());
    }
}

/// Starts the UDP programs, which need the addresses that the daemons add.
pub(super) fn start_udp(scenario: &Scenario, lab: &Lab) -> Vec<(EchoServer, QuicServer)> {
    let mut programs = Vec::new();
    let servers = lab.hosts().into_iter().filter(Host::is_server);
    for (host, method) in servers.zip(scenario.servers) {
        let served = served_addresses(scenario, *method, &host, &lab.virtual_addresses());
        for &address in &served {
            let start = || {
                wait("a server's address", || {
                    UdpSocket::bind((address, 0)).is_ok()
                });
                let echo = EchoServer::start((address, Ports::ECHO).into(), host.name());
                let quic = QuicServer::start((address, Ports::QUIC).into(), host.name());
                (echo.unwrap(), quic.unwrap())
            };
            programs.push(host.in_netns(start).unwrap());
        }
        start_dns(&host, &served);
    }
    programs
}

/// Returns the addresses on which the server receives traffic: its own with NAT, otherwise the
/// VIPs.
fn served_addresses(
    scenario: &Scenario,
    method: Method,
    host: &Host<'_>,
    vips: &[IpAddr],
) -> Vec<IpAddr> {
    match (method, scenario.family) {
        (Method::Tunnel | Method::Direct, _) => vips.to_vec(),
        (Method::Nat | Method::NatSource, Family::V4) => vec![host.address().into()],
        (Method::Nat | Method::NatSource, Family::V6 | Family::V6Only) => {
            vec![host.address6().into()]
        }
    }
}

/// Starts dnsmasq, if it is installed. It binds each of `addresses` separately, so that replies
/// come from the queried address.
fn start_dns(host: &Host<'_>, addresses: &[IpAddr]) {
    let Some(program) = dnsmasq() else { return };
    let mut argv = vec![
        program.to_string_lossy().into_owned(),
        "--keep-in-foreground".to_owned(),
        "--conf-file=/dev/null".to_owned(),
        "--no-resolv".to_owned(),
        "--no-hosts".to_owned(),
        "--pid-file".to_owned(),
        // A user namespace has no other user to switch to.
        "--user=root".to_owned(),
        "--log-facility=-".to_owned(),
        "--bind-interfaces".to_owned(),
        format!("--txt-record={DNS_NAME},{}", host.name()),
        format!("--host-record={DNS_NAME},{}", DNS_ADDRESSES.join(",")),
    ];
    for address in addresses {
        argv.push(format!("--listen-address={address}"));
    }
    host.spawn("dns", argv, &[]).unwrap();
}
