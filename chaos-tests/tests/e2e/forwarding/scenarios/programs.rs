//! The programs that run on a scenario's servers.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::time::Duration;

use chaos_tests::cluster::{SETTLE_MAX, on_every_address, wait_until};
use chaos_tests::lab::{Host, Lab, tool_path};
use chaos_tests::services::{EchoServer, HttpServer};

use super::configuration::Ports;
use super::ftp;
use super::quic::QuicServer;
use super::rig::RigError;
use super::scenario::{Family, Method, Scenario};

/// The test domain and its addresses. Its TXT record holds the responding server's name.
pub(super) const DNS_NAME: &str = "id.my.org";
pub(super) const DNS_ADDRESSES: [&str; 2] = ["192.0.2.1", "2001:db8::1"];

/// Time limit for a server's daemon to add the VIPs.
const ADDRESS_MAX: Duration = SETTLE_MAX;

/// The running programs. They stop on drop, except dnsmasq, which stops with the lab.
#[derive(Default)]
pub(super) struct Programs {
    http: Vec<HttpServer>,
    echo: Vec<EchoServer>,
    quic: Vec<QuicServer>,
}

/// Returns the path of dnsmasq, if it is installed.
pub(super) fn dnsmasq() -> Option<PathBuf> {
    tool_path("dnsmasq")
}

impl Programs {
    /// Starts the programs that have a health check. Call this before the daemons start, or a first
    /// check could take a server out of rotation.
    pub(super) fn start_checked(scenario: &Scenario, lab: &Lab) -> Result<Self, RigError> {
        let mut programs = Self::default();
        let hosts = lab.hosts();
        let servers = hosts.iter().filter(|host| host.is_server());
        for (host, method) in servers.zip(scenario.servers) {
            let name = host.name().to_owned();
            let http = host.in_netns(|| HttpServer::start(on_every_address(Ports::HTTP), &name))?;
            programs
                .http
                .push(http.map_err(failed(format!("serve HTTP on {name}")))?);
            ftp::start(host, *method, &lab.virtual_addresses())?;
        }
        Ok(programs)
    }

    /// Starts the UDP programs, which need the addresses that the daemons add.
    pub(super) fn start_udp(&mut self, scenario: &Scenario, lab: &Lab) -> Result<(), RigError> {
        let hosts = lab.hosts();
        let servers = hosts.iter().filter(|host| host.is_server());
        for (host, method) in servers.zip(scenario.servers) {
            let name = host.name().to_owned();
            let served = served_addresses(scenario, *method, host, &lab.virtual_addresses());
            for address in &served {
                let at = SocketAddr::from((*address, Ports::ECHO));
                let echo = host.in_netns(|| EchoServer::start(at, &name))?;
                self.echo
                    .push(echo.map_err(failed(format!("echo on {name}")))?);
            }
            start_dns(host, &served)?;
            for address in &served {
                let at = SocketAddr::from((*address, Ports::QUIC));
                let quic = host.in_netns(|| QuicServer::start(at, &name))?;
                self.quic
                    .push(quic.map_err(failed(format!("serve QUIC on {name}")))?);
            }
        }
        Ok(())
    }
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
fn start_dns(host: &Host<'_>, addresses: &[IpAddr]) -> Result<(), RigError> {
    let what = format!("{addresses:?} on {}", host.name());
    wait_until(&what, ADDRESS_MAX, || {
        let bind = || {
            let bound = addresses
                .iter()
                .map(|address| UdpSocket::bind((*address, 0)));
            bound.collect::<Result<Vec<_>, _>>().map(drop)
        };
        let bound = host.in_netns(bind).map_err(|error| error.to_string())?;
        bound.map_err(|error| error.to_string())
    })?;
    let Some(program) = dnsmasq() else {
        return Ok(());
    };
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
    host.spawn("dns", argv, &[])?;
    Ok(())
}

fn failed<E: std::fmt::Display>(what: String) -> impl FnOnce(E) -> RigError {
    move |error| RigError::Program {
        what,
        why: error.to_string(),
    }
}
