//! The [`Host`] implementation for a real Linux machine.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use dataplane::network::{Network, default_routers};
use dataplane::{
    Clock, EngineConfig, IfaceConfig, LeaseCell, MacAddr, ProbePath, StartError, SyncEvents,
    SystemClock,
};
use futures_util::future::BoxFuture;
use model::Prefix;
use model::state::IfaceEntry;
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpSocket, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tonic::transport::{Channel, Endpoint};

use super::Keyring;
use super::check_thread::CheckThread;
use super::firewall::KernelFirewall;
use super::floating::KernelFloating;
use super::journal::{Journal, SEGMENT_BYTES};
use super::listener::PeerListener;
use super::routing::RouteMonitor;
use super::{
    ConnectOptions, EthernetLink, Host, HostFirewall, HostFloating, Listener, LogContents, LogDisk,
    ProcessState, Programs, Routes, connector, helper, tcp_sockets,
};
use crate::rules::Rules;
use crate::settings::FirewallMode;

/// The minimum file descriptor number for the BGP session. Linux closes a killed process's
/// descriptors from the highest down, and closing each packet socket, BPF link or TUN device takes
/// tens of milliseconds. A low descriptor would therefore delay the withdrawal of the routes.
const BGP_DESCRIPTOR_MIN: i32 = 1000;

/// The Linux machine that the daemon runs on.
#[derive(Clone, Copy, Debug, Default)]
pub struct Linux;

impl Host for Linux {
    fn name(&self) -> String {
        let system = rustix::system::uname();
        system.nodename().to_string_lossy().to_lowercase()
    }

    fn addresses(&self) -> Vec<IpAddr> {
        Network::read().map_or_else(|_unanswered| Vec::new(), |network| network.own())
    }

    /// Returns the Ethernet interfaces that are up, or none if the kernel does not answer.
    fn ethernet_links(&self) -> Vec<EthernetLink> {
        let Ok(network) = Network::read() else {
            return Vec::new();
        };
        let gateways = [false, true].map(|v6| default_routers(v6).unwrap_or_default());
        // A link-local gateway does not identify an interface, because every interface is on the
        // link-local network.
        let is_link_local =
            |at: &IpAddr| matches!(at, IpAddr::V6(v6) if v6.is_unicast_link_local());
        let links = network.links.iter();
        let links = links
            .filter(|link| link.up && link.mac.is_some())
            .map(|link| {
                let own = network.addresses_of(link.index);
                let own = own.filter(|own| !is_link_local(&own.address));
                let networks: Vec<_> = own
                    .map(|own| Prefix::new(own.address, own.prefix_len))
                    .collect();
                let mut gateways = gateways.iter().flatten();
                EthernetLink {
                    name: link.name.clone(),
                    has_default_gateway: gateways
                        .any(|at| networks.iter().any(|it| it.contains(*at))),
                    networks,
                }
            });
        links.collect()
    }

    fn is_ethernet(&self, link: &str) -> bool {
        let network = Network::read().unwrap_or_default();
        network.link(link).is_none_or(|it| it.mac.is_some())
    }

    fn clock(&self) -> Arc<dyn Clock> {
        Arc::new(SystemClock)
    }

    fn random(&self) -> u64 {
        RandomState::new().hash_one(())
    }

    fn handshake<'a>(
        &'a self,
        to: SocketAddr,
        port: u16,
        interface: Option<&'a str>,
    ) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(checks::half_open::handshake(to, port, interface))
    }

    fn tcp_sockets(&self, states: u32) -> io::Result<Vec<tcp_sockets::TcpSocket>> {
        tcp_sockets::list(states, tcp_sockets::SOCKETS_MAX)
    }

    fn look_up_route(&self, to: IpAddr, from: Option<IpAddr>) -> io::Result<IpAddr> {
        /// The port is arbitrary.
        const DISCARD: u16 = 9;
        let Some(from) = from else {
            return dataplane::network::source_towards(to);
        };
        let to = SocketAddr::new(to, DISCARD);
        let socket = Socket::new(Domain::for_address(to), Type::DGRAM, None)?;
        // This allows a source address that the host does not have.
        let allowed = match from {
            IpAddr::V4(_) => socket.set_ip_transparent_v4(true),
            IpAddr::V6(_) => socket.set_ip_transparent_v6(true),
        };
        // If that is refused, the lookup uses one of the host's own addresses.
        let _unbound = allowed.and_then(|()| socket.bind(&SocketAddr::new(from, 0).into()));
        socket.connect(&to.into()).map(|()| from)
    }

    fn pause(&self, time: Duration) -> io::Result<()> {
        super::pause::pause(time)
    }

    fn run_blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        let done = tokio::task::spawn_blocking(work);
        Box::pin(async move {
            // If the work panics, the caller notices the missing result.
            let _ = done.await;
        })
    }

    fn connect(&self, endpoint: &Endpoint, options: ConnectOptions, keyring: &Keyring) -> Channel {
        connector::connect(endpoint, options, keyring)
    }

    fn watch_filter(&self) -> Box<dyn FnMut() -> bool + Send> {
        Box::new(super::filter::watch())
    }

    fn listen<'a>(
        &'a self,
        address: SocketAddr,
        rules: &'a Rules,
        keyring: &'a Keyring,
        known: [&'a [IpAddr]; 2],
    ) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let listener: Box<dyn Listener> =
                Box::new(PeerListener::open(address, rules, keyring, known)?);
            Ok(listener)
        })
    }

    fn reserves_low_ports(&self) -> bool {
        let start = std::fs::read_to_string("/proc/sys/net/ipv4/ip_unprivileged_port_start");
        let start = start.ok().and_then(|text| text.trim().parse::<u16>().ok());
        start.is_none_or(|start| start > *connector::PRIVILEGED_PORTS.end())
    }

    fn listen_unix<'a>(&'a self, path: &'a Path) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let listener: Box<dyn Listener> = Box::new(helper::open_socket(path).await?);
            Ok(listener)
        })
    }

    fn listen_web(&self, address: SocketAddr) -> io::Result<tokio::net::TcpListener> {
        super::listener::bind(address)
    }

    fn connect_bgp(
        &self,
        from: IpAddr,
        to: SocketAddr,
    ) -> BoxFuture<'static, io::Result<Box<dyn super::BgpStream>>> {
        Box::pin(async move {
            let stream: Box<dyn super::BgpStream> = Box::new(connect_bgp(from, to).await?);
            Ok(stream)
        })
    }

    fn disk_usage(&self, directory: &Path) -> Option<(u64, u64)> {
        let disk = rustix::fs::statvfs(directory).ok()?;
        let used = disk.f_blocks.saturating_sub(disk.f_bfree);
        Some((used * disk.f_frsize, (used + disk.f_bavail) * disk.f_frsize))
    }

    fn probe_disk(&self, directory: &Path) -> BoxFuture<'static, io::Result<()>> {
        let (done, outcome) = oneshot::channel();
        let path = directory.join("disk-probe");
        // The runtime joins its blocking threads at exit, so a hung probe must not run on one.
        let thread = thread::Builder::new().name("disk-probe".to_owned());
        let started = thread.spawn(move || {
            let synced = std::fs::File::create(path).and_then(|file| file.sync_all());
            // The send fails only at shutdown.
            let _ = done.send(synced);
        });
        Box::pin(async move {
            started?;
            outcome.await.map_err(io::Error::other)?
        })
    }

    fn open_log(
        &self,
        directory: &Path,
        may_create: bool,
    ) -> io::Result<(Box<dyn LogDisk>, LogContents)> {
        let (journal, contents) = Journal::open(directory, may_create, SEGMENT_BYTES)?;
        Ok((Box::new(journal), contents))
    }

    fn spawn_thread(&self, name: &str, work: BoxFuture<'static, ()>) -> io::Result<()> {
        let runtime = Handle::current();
        let thread = thread::Builder::new().name(name.into());
        thread.spawn(move || runtime.block_on(work))?;
        Ok(())
    }

    fn start_check_thread(&self) -> io::Result<CheckThread> {
        CheckThread::start()
    }

    fn routes(
        &self,
        interfaces: &[String],
        preferred6: Option<Ipv6Addr>,
    ) -> io::Result<Box<dyn Routes>> {
        Ok(Box::new(RouteMonitor::open(interfaces, preferred6)?))
    }

    fn firewall(
        &self,
        interfaces: &[String],
        engine: &dataplane::Handle,
        mode: FirewallMode,
    ) -> Box<dyn HostFirewall> {
        Box::new(KernelFirewall::new(interfaces, engine, mode))
    }

    fn floating(&self, interfaces: &[String], engine: &dataplane::Handle) -> Box<dyn HostFloating> {
        Box::new(KernelFloating::new(interfaces, engine))
    }

    fn probe_path(&self, ifaces: &[IfaceEntry]) -> io::Result<ProbePath> {
        ProbePath::open(ifaces)
    }

    fn who_has(&self, on: &str, address: IpAddr, wait: Duration) -> io::Result<Option<MacAddr>> {
        dataplane::who_has(on, address, wait)
    }

    fn answering_addresses(&self) -> Vec<IpAddr> {
        let network = Network::read().unwrap_or_default();
        let links = network.links.iter().filter(|link| link.has_arp);
        let addresses = links.flat_map(|link| network.addresses_of(link.index));
        addresses.map(|it| it.address).collect()
    }

    fn runs_keepalived(&self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            let found = Programs::find_process("keepalived").await;
            found.is_ok_and(|state| state > ProcessState::Zombie)
        })
    }

    fn start_engine(
        &self,
        mut config: EngineConfig,
        lease: Arc<LeaseCell>,
    ) -> Result<(dataplane::Handle, SyncEvents), StartError> {
        // Ignore an address that is not on the interface, since the ATMs may use a separate network
        // for peer traffic.
        for IfaceConfig { interface, address } in &mut config.ifaces {
            *address = address.filter(|address| super::can_send_from(interface, *address));
        }
        dataplane::start(config, lease)
    }
}

async fn connect_bgp(from: IpAddr, to: SocketAddr) -> io::Result<TcpStream> {
    let socket = match from {
        IpAddr::V4(_) => TcpSocket::new_v4()?,
        IpAddr::V6(_) => TcpSocket::new_v6()?,
    };
    socket.bind((from, 0).into())?;
    let stream = socket.connect(to).await?;
    stream.set_nodelay(true)?;
    let stream = stream.into_std()?;
    // If no high descriptor is free, keep the low one. The routes are then only withdrawn more
    // slowly after a crash.
    let moved = rustix::io::fcntl_dupfd_cloexec(&stream, BGP_DESCRIPTOR_MIN);
    TcpStream::from_std(moved.map_or(stream, Into::into))
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd as _;

    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn the_bgp_session_has_one_descriptor_and_it_is_high() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (from, to) = ([127, 0, 0, 2].into(), listener.local_addr().unwrap());
        let stream = connect_bgp(from, to).await.unwrap();
        assert!(stream.as_raw_fd() >= BGP_DESCRIPTOR_MIN);
        let (mut accepted, _) = listener.accept().await.unwrap();
        drop(stream);
        assert_eq!(accepted.read(&mut [0]).await.unwrap(), 0);
    }
}
