//! The daemon's interface to the operating system. Tests substitute a simulated [`Host`].

pub(crate) mod allocator;
mod api_thread;
pub(crate) mod arrivals;
pub(crate) mod caller;
pub(crate) mod capabilities;
pub(crate) mod changes;
mod check_thread;
pub(crate) mod clean_up;
pub(crate) mod client_watch;
mod coalesce;
mod connection;
mod connector;
pub(crate) mod conntrack;
#[cfg(test)]
pub(crate) mod damage;
pub(crate) mod filter;
mod firewall;
mod floating;
pub(crate) mod hairpin_routes;
pub(crate) mod helper;
mod host_filter;
mod journal;
mod keyring;
mod linux;
pub(crate) mod listener;
pub(crate) mod lock;
mod log_disk;
pub(crate) mod log_sink;
mod netlink;
pub(crate) mod own_usage;
mod pause;
pub(crate) mod processes;
mod programs;
mod rate_limit;
pub(crate) mod realtime;
pub(crate) mod routing;
mod socket;
pub(crate) mod startup_pages;
mod static_network;
pub(crate) mod tcp_sockets;
pub(crate) mod user;
pub(crate) mod witness;
pub(crate) mod workers;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use checks::program::{self, ProgramExit};
use dataplane::network::Network;
use dataplane::{
    Clock, EngineConfig, FirewallSpec, FloatingReport, FloatingSpec, Handle, LeaseCell, MacAddr,
    ProbePath, StartError, SyncEvents,
};
use futures_util::future::BoxFuture;
use model::Prefix;
use model::server::ServicePorts;
use model::state::IfaceEntry;
use rustix::process::{Resource, Rlimit};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{oneshot, watch};
use tonic::transport::server::Router;
use tonic::transport::{Channel, Endpoint};

use crate::rules::Rules;
use crate::settings::FirewallMode;
use crate::timing::LogLimits;
pub use connector::ConnectOptions;

pub(crate) use api_thread::ApiThread;
pub use caller::{Caller, ConnectionInfo};
pub use check_thread::CheckThread;
pub use connection::RpcConnection;
pub use firewall::FirewallReport;
pub use keyring::Keyring;
pub(crate) use keyring::{KeyringError, NO_KEYS};
pub use linux::Linux;
pub use log_disk::{Change, LogContents, LogDisk};
pub(crate) use processes::ProcessState;
pub(crate) use programs::Programs;
pub use programs::Run;
pub use routing::{IfaceView, View};
pub(crate) use static_network::NoFloating;
pub use static_network::StaticNetwork;
pub use tcp_sockets::TcpSocket;

/// The cap on the file descriptor limit, over twice what 16,000 connections and 8,000 checks need.
/// Child programs inherit the limit, and some are slow to close a million descriptors.
const DESCRIPTORS_MAX: usize = 65_536;

/// A function that returns whether an address replies to a ping.
pub type Pings = Arc<dyn Fn(IpAddr) -> bool + Send + Sync>;

/// A connection to the routing daemon.
pub trait BgpStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> BgpStream for T {}

/// The operating system services that an ATM uses.
pub trait Host: Send + Sync {
    /// Returns the host name in lower case.
    fn name(&self) -> String;

    /// Returns the addresses of all interfaces except loopback.
    fn addresses(&self) -> Vec<IpAddr>;

    /// Returns the Ethernet interfaces that are up. atmd picks from these if none is configured.
    fn ethernet_links(&self) -> Vec<EthernetLink> {
        Vec::new()
    }

    /// Returns false for `lo`, a tunnel or a VPN's device. A missing link may be Ethernet.
    fn is_ethernet(&self, _link: &str) -> bool {
        true
    }

    fn clock(&self) -> Arc<dyn Clock>;

    fn random(&self) -> u64;

    /// Runs blocking IO or a long computation without stalling async tasks.
    fn run_blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()>;

    /// Returns a channel that connects on first use and reconnects after each failure.
    fn connect(&self, endpoint: &Endpoint, options: ConnectOptions, keyring: &Keyring) -> Channel;

    /// Returns a function that tells whether the packet filter may treat new connections otherwise
    /// than at its last call.
    fn watch_filter(&self) -> Box<dyn FnMut() -> bool + Send> {
        Box::new(|| true)
    }

    /// Listens on a TCP address for clients that `rules` allow. Connection slots are reserved for
    /// the addresses in `known`, which is `[atms, servers]`.
    fn listen<'a>(
        &'a self,
        address: SocketAddr,
        rules: &'a Rules,
        keyring: &'a Keyring,
        known: [&'a [IpAddr]; 2],
    ) -> BoxFuture<'a, io::Result<Box<dyn Listener>>>;

    /// Returns true if only privileged processes can bind the ports below 1024.
    fn reserves_low_ports(&self) -> bool {
        true
    }

    /// Listens on the Unix socket for local administrators.
    fn listen_unix<'a>(&'a self, path: &'a Path) -> BoxFuture<'a, io::Result<Box<dyn Listener>>>;

    /// Listens on a TCP address for HTTP.
    fn listen_web(&self, _address: SocketAddr) -> io::Result<tokio::net::TcpListener> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Opens the TCP connection to this host's routing daemon, from the address `from`.
    fn connect_bgp(
        &self,
        _from: IpAddr,
        _to: SocketAddr,
    ) -> BoxFuture<'static, io::Result<Box<dyn BgpStream>>> {
        Box::pin(std::future::ready(Err(io::ErrorKind::Unsupported.into())))
    }

    /// Returns the used and total usable bytes of the file system that contains a directory.
    fn disk_usage(&self, _directory: &Path) -> Option<(u64, u64)> {
        None
    }

    /// Syncs an empty file in a directory, to find out whether its disk still completes writes.
    /// Never completes while the disk hangs.
    fn probe_disk(&self, _directory: &Path) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Opens and reads the storage of the Raft log. Fails with [`io::ErrorKind::InvalidData`] if it
    /// is damaged, or if it is missing and `may_create` is false.
    fn open_log(
        &self,
        directory: &Path,
        may_create: bool,
    ) -> io::Result<(Box<dyn LogDisk>, LogContents)>;

    /// Runs `work` on a new thread, where it may block or compute without delaying any other task.
    /// Its timers, sockets and spawned tasks belong to the caller's runtime.
    fn spawn_thread(&self, name: &str, work: BoxFuture<'static, ()>) -> io::Result<()>;

    /// Starts the thread for the health checks.
    fn start_check_thread(&self) -> io::Result<CheckThread> {
        Ok(CheckThread::NONE)
    }

    /// Returns the size limits of the Raft log.
    fn log_limits(&self) -> LogLimits {
        LogLimits::default()
    }

    /// Starts monitoring these interfaces, their routes and this host's addresses. `preferred6` is
    /// the IPv6 address to use on an interface that has it.
    fn routes(
        &self,
        interfaces: &[String],
        preferred6: Option<Ipv6Addr>,
    ) -> io::Result<Box<dyn Routes>>;

    /// Returns the firewall for these interfaces, with no rules installed yet.
    fn firewall(
        &self,
        interfaces: &[String],
        engine: &Handle,
        mode: FirewallMode,
    ) -> Box<dyn HostFirewall>;

    /// Returns the manager of the floating addresses on these interfaces. Its fence follows the
    /// lease of `engine`. The default does nothing.
    fn floating(&self, _interfaces: &[String], _engine: &Handle) -> Box<dyn HostFloating> {
        Box::new(NoFloating)
    }

    /// Opens the path for health checks that are addressed to a VIP. See [`ProbePath::open`].
    fn probe_path(&self, _ifaces: &[IfaceEntry]) -> io::Result<ProbePath> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Opens a TCP connection halfway, and resets it. See [`checks::half_open::handshake`].
    fn handshake<'a>(
        &'a self,
        _to: SocketAddr,
        _port: u16,
        _interface: Option<&'a str>,
    ) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(std::future::ready(Err(io::ErrorKind::Unsupported.into())))
    }

    /// Lists the TCP sockets whose state is in a set of bits, as in sock_diag(7): all of them, or
    /// a sample on a busy host. This blocks briefly.
    fn tcp_sockets(&self, _states: u32) -> io::Result<Vec<TcpSocket>> {
        Ok(Vec::new())
    }

    /// Looks up the route to an address, and returns the source address. `from` selects that
    /// address, which this host need not have. Nothing is sent.
    fn look_up_route(&self, _to: IpAddr, _from: Option<IpAddr>) -> io::Result<IpAddr> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns a replacement for ICMP echo requests, on a host without raw sockets.
    fn pings(&self) -> Option<Pings> {
        None
    }

    /// Runs a configured program that atmd.toml allows. Dropping the future kills it.
    fn run_program(&self, run: Run) -> BoxFuture<'static, ProgramExit> {
        Box::pin(async move {
            program::run_with(Path::new(&run.path), &run.rights, run.call, &run.limits).await
        })
    }

    /// Returns a replacement for the hours for which a connection may be silent, so that a short
    /// simulation sees the hash table being committed after a crash. See
    /// [`ForwardingTable::longest_silence`].
    ///
    /// [`ForwardingTable::longest_silence`]: dataplane_core::ForwardingTable::longest_silence
    fn longest_silence(&self) -> Option<Duration> {
        None
    }

    /// Stops all threads of this process, and returns when `time` has passed.
    fn pause(&self, _time: Duration) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Finds the MAC address that answers for an IP address on an interface. See
    /// [`dataplane::who_has`].
    fn who_has(&self, _: &str, _: IpAddr, _: Duration) -> io::Result<Option<MacAddr>> {
        Ok(None)
    }

    /// Returns the addresses for which this host answers ARP or NDP, except those that an `atmd`
    /// has added.
    fn answering_addresses(&self) -> Vec<IpAddr> {
        Vec::new()
    }

    /// Returns true if a process called keepalived exists.
    fn runs_keepalived(&self) -> BoxFuture<'_, bool> {
        Box::pin(async { false })
    }

    /// Opens the interfaces and starts the packet engine, which transmits only while `lease` is
    /// valid.
    fn start_engine(
        &self,
        config: EngineConfig,
        lease: Arc<LeaseCell>,
    ) -> Result<(Handle, SyncEvents), StartError>;
}

/// A bound socket that is ready to serve gRPC.
pub trait Listener: Send {
    /// Serves `services` until an error occurs. Each connection carries a
    /// [`Caller`](crate::Caller).
    fn serve(
        self: Box<Self>,
        services: Router,
    ) -> BoxFuture<'static, Result<(), tonic::transport::Error>>;
}

/// Monitors the kernel's routes and addresses.
pub trait Routes: Send {
    /// Reads the current state, which may block briefly. On failure, logs the error and returns
    /// `None`.
    fn read_view(&mut self) -> Option<View>;

    /// Passes the addresses whose routes must be kept if the kernel has too many to copy them all.
    fn follow_destinations(&mut self, _destinations: watch::Receiver<BTreeSet<IpAddr>>) {}

    /// Waits for a change and returns the new state, which may equal the previous one.
    fn next(&mut self) -> BoxFuture<'_, View>;
}

/// Stops the kernel from answering for the VIPs, and routes this host's own VIP traffic to the
/// active ATM. The rules stay installed after this value is dropped.
pub trait HostFirewall: Send + Sync {
    /// Replaces the installed rules. Failures are logged.
    fn put(&self, spec: FirewallSpec) -> BoxFuture<'_, ()>;

    /// Replaces the hairpin routes. The new routes cover `vips`, and the load-balanced ports that
    /// `mixed` lists for each floating address. Failures are logged.
    fn put_routes(
        &self,
        _vips: Vec<IpAddr>,
        _mixed: BTreeMap<IpAddr, ServicePorts>,
    ) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Subscribes to the effect of the host's own firewall, which [`keep`](Self::keep) follows.
    fn report(&self) -> watch::Receiver<FirewallReport> {
        watch::channel(FirewallReport::default()).1
    }

    /// Restores the rules whenever another process changes them. Never returns.
    fn keep(&self) -> BoxFuture<'_, ()>;

    /// Removes the firewall rules and hairpin routes.
    fn remove(&self) -> BoxFuture<'_, ()>;
}

/// Maintains the floating addresses, routes and rules in the kernel, and fences them (ADR-0030).
/// They stay installed after this value is dropped.
///
/// The kernel answers ARP and neighbour solicitations for these addresses. The engine only
/// announces them.
pub trait HostFloating: Send + Sync {
    /// Fences exactly the addresses in `spec`, adds or renews those that this ATM owns, and removes
    /// all others. The default spec removes everything, ending with the fence.
    fn put(&self, spec: FloatingSpec) -> BoxFuture<'_, FloatingReport>;

    /// Removes all addresses, routes and rules, including an earlier process's. Keeps the fence.
    fn withdraw(&self) -> BoxFuture<'_, FloatingReport>;

    /// Removes everything at shutdown. Sockets still bound to a floating address cannot send.
    fn remove(&self) -> BoxFuture<'_, FloatingReport> {
        self.put(FloatingSpec::default())
    }

    /// Waits until [`put`](Self::put) must be repeated, because the network has changed or a
    /// lifetime needs renewing. Cancel-safe.
    fn due(&self) -> BoxFuture<'_, ()>;
}

/// Runs blocking work through [`Host::run_blocking`] and returns its result.
pub(crate) async fn blocking<T: Send + 'static>(
    host: &dyn Host,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let (done, wait) = oneshot::channel();
    host.run_blocking(Box::new(move || {
        // The send fails only if the caller was cancelled.
        let _ = done.send(work());
    }))
    .await;
    wait.await
        .map_err(|_panicked| io::Error::other("it panicked; the log has its message"))
}

/// Returns this process's limit on open file descriptors.
pub(crate) fn descriptors_max() -> usize {
    let limit = rustix::process::getrlimit(Resource::Nofile).current;
    limit.map_or(DESCRIPTORS_MAX, |limit| {
        usize::try_from(limit).unwrap_or(usize::MAX)
    })
}

/// Raises the soft limit on file descriptors to the hard limit, but not above [`DESCRIPTORS_MAX`].
/// The common default of 1024 is too low for a large cluster.
pub(crate) fn raise_descriptors_max() {
    let limit = rustix::process::getrlimit(Resource::Nofile);
    let most = DESCRIPTORS_MAX as u64;
    let wanted = limit.maximum.map_or(most, |maximum| maximum.min(most));
    if limit.current.is_some_and(|current| current < wanted) {
        let raised = Rlimit {
            current: Some(wanted),
            ..limit
        };
        // Ignore errors: connections and checks then share the existing limit.
        let _kept = rustix::process::setrlimit(Resource::Nofile, raised);
    }
}

/// Returns true if the interface has this address, or has no IPv4 address and can borrow this one
/// from `lo`. Returns false if the lookup fails.
fn can_send_from(interface: &str, address: Ipv4Addr) -> bool {
    let Ok(network) = Network::read() else {
        return false;
    };
    let link = network.link(interface).into_iter();
    let mut there = link.flat_map(|link| network.addresses_of(link.index));
    let is_unnumbered = there.all(|found| found.address.is_ipv6());
    network.has_address(if is_unnumbered { "lo" } else { interface }, address)
}

/// An Ethernet interface that is up.
#[derive(Clone, Debug)]
pub struct EthernetLink {
    pub name: String,
    /// The networks of the interface's addresses.
    pub networks: Vec<Prefix>,
    /// True if a default gateway is in one of `networks`.
    pub has_default_gateway: bool,
}
