//! What the machine provides to the daemon: [`Host`] is the seam at which the tests put another one
//! in its place.

pub(crate) mod caller;
pub(crate) mod capabilities;
pub(crate) mod changes;
mod connection;
mod connector;
pub(crate) mod filter;
mod firewall;
pub(crate) mod hairpin_routes;
mod keyring;
mod linux;
pub(crate) mod listener;
mod log_disk;
mod pace;
pub(crate) mod portless;
pub(crate) mod realtime;
pub(crate) mod routing;
mod socket;
mod still;

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use dataplane::network::Network;
use dataplane::{
    Clock, EngineConfig, Events, FirewallSpec, Handle, LeaseCell, MacAddr, ProbePath, StartError,
};
use futures_util::future::BoxFuture;
use model::state::IfaceEntry;
use rustix::process::{Resource, Rlimit};
use tokio::sync::oneshot;
use tonic::transport::server::Router;
use tonic::transport::{Channel, Endpoint};

use crate::rules::Rules;

pub use caller::{Caller, Visit};
pub use connection::Connection;
pub use keyring::Keyring;
pub use linux::Linux;
pub use log_disk::{Change, LogDisk, Records, Space};
pub use routing::{IfaceView, View};
pub use still::Still;

/// Descriptors for 16,000 connections and 8,000 checks, twice over. Programs that are started here
/// inherit the limit, and some of them take long to close a million.
const DESCRIPTORS_MAX: usize = 65_536;

/// What the machine provides to an ATM.
pub trait Host: Send + Sync {
    /// Its name, in lower case.
    fn name(&self) -> String;

    /// Addresses of all its interfaces but the loopback's.
    fn addresses(&self) -> Vec<IpAddr>;

    /// Its clocks.
    fn clock(&self) -> Arc<dyn Clock>;

    /// A random number.
    fn random(&self) -> u64;

    /// Does work that waits for a disk or computes for long, beside the tasks.
    fn run_blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()>;

    /// A channel that connects when it is first used, and again after every failure. Without `from`,
    /// the routes choose its source address.
    fn connect(&self, endpoint: &Endpoint, from: Option<IpAddr>, keyring: &Keyring) -> Channel;

    /// Takes an address to listen on, for those whom `rules` allow. However many others connect,
    /// there is room for the `known` ATMs and servers.
    fn listen<'a>(
        &'a self,
        address: SocketAddr,
        rules: &'a Rules,
        keyring: &'a Keyring,
        known: [&'a [IpAddr]; 2],
    ) -> BoxFuture<'a, io::Result<Box<dyn Listener>>>;

    /// Makes the socket by which administrators of this host reach the ATM.
    fn listen_here<'a>(&'a self, path: &'a Path) -> BoxFuture<'a, io::Result<Box<dyn Listener>>>;

    /// Takes an address for HTTP.
    fn listen_web(&self, _address: SocketAddr) -> io::Result<tokio::net::TcpListener> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns the used bytes of the file system that has a directory, and all that may be used.
    fn disk_usage(&self, _directory: &Path) -> Option<(u64, u64)> {
        None
    }

    /// Opens or creates what the log is stored in.
    fn open_log(&self, directory: &Path) -> io::Result<Box<dyn LogDisk>>;

    /// Runs the writer of the log where it may wait for its disk.
    fn run_writer(&self, writer: BoxFuture<'static, ()>) -> io::Result<()>;

    /// How much of the log there is room for.
    fn log_room(&self) -> LogRoom {
        LogRoom::default()
    }

    /// Follows the routes of these interfaces, the interfaces, and this host's addresses. `preferred6`: the
    /// IPv6 address to choose where an interface has it.
    fn routes(
        &self,
        interfaces: &[String],
        preferred6: Option<Ipv6Addr>,
    ) -> io::Result<Box<dyn Routes>>;

    /// The guard of these interfaces. It guards nothing yet.
    fn firewall(&self, interfaces: &[String]) -> Box<dyn HostFirewall>;

    /// Leads checks to virtual addresses; see [`ProbePath::open`].
    fn probe_path(&self, _ifaces: &[IfaceEntry]) -> io::Result<ProbePath> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Asks on an interface who has an address; see [`dataplane::who_has`].
    fn who_has(&self, _: &str, _: IpAddr, _: Duration) -> io::Result<Option<MacAddr>> {
        Ok(None)
    }

    /// Opens the interfaces and starts the packet engine, which obeys this lease.
    fn start_engine(
        &self,
        config: EngineConfig,
        lease: Arc<LeaseCell>,
    ) -> Result<(Handle, Events), StartError>;
}

/// An address that was taken.
pub trait Listener: Send {
    /// Answers whoever connects, for ever unless it fails. Each connection has a
    /// [`Caller`](crate::Caller).
    fn serve(
        self: Box<Self>,
        services: Router,
    ) -> BoxFuture<'static, Result<(), tonic::transport::Error>>;
}

/// Follows routes and addresses.
pub trait Routes: Send {
    /// Reads them now, which may block for a moment. `None`: that failed, and the log says so.
    fn look(&mut self) -> Option<View>;

    /// Waits for a change. The view may be equal to the last one.
    fn next(&mut self) -> BoxFuture<'_, View>;
}

/// Keeps this host's own kernel silent about VIPs, and leads what the host itself sends to them to
/// the active ATM. The guard stays when this value is dropped.
pub trait HostFirewall: Send + Sync {
    /// Guards these, and no longer what was guarded before. The log says what failed.
    fn put(&self, guarded: FirewallSpec) -> BoxFuture<'_, ()>;

    /// Restores the guard whenever somebody else changes it, for as long as this is awaited.
    fn keep(&self) -> BoxFuture<'_, ()>;

    /// Takes the guard away.
    fn remove(&self) -> BoxFuture<'_, ()>;
}

/// How much of the log is kept beside the snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogRoom {
    /// Bytes after which a snapshot takes their place.
    pub bytes: u64,
    /// Entries that stay all the same, within those bytes, for ATMs that are a little behind.
    pub entries: u64,
}

impl Default for LogRoom {
    /// A second's worth of a very busy cluster, and a small file to send.
    fn default() -> Self {
        Self {
            bytes: 4 * 1024 * 1024,
            entries: 1000,
        }
    }
}

/// Does work on a host that waits for a disk or computes for long, and returns its result.
pub(crate) async fn blocking<T: Send + 'static>(
    host: &dyn Host,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let (done, wait) = oneshot::channel();
    host.run_blocking(Box::new(move || {
        // Whoever waited has gone away.
        let _ = done.send(work());
    }))
    .await;
    wait.await
        .map_err(|_panicked| io::Error::other("it panicked; the log has its message"))
}

/// How many descriptors this process may have open.
pub(crate) fn descriptors_max() -> usize {
    let limit = rustix::process::getrlimit(Resource::Nofile).current;
    limit.map_or(DESCRIPTORS_MAX, |limit| {
        usize::try_from(limit).unwrap_or(usize::MAX)
    })
}

/// Lets this process open as many descriptors as the system allows it to, up to
/// [`DESCRIPTORS_MAX`]. Many systems begin with a limit of 1024 that every program may raise: fewer
/// than there may be servers.
pub(crate) fn raise_descriptors_max() {
    let limit = rustix::process::getrlimit(Resource::Nofile);
    let most = DESCRIPTORS_MAX as u64;
    let wanted = limit.maximum.map_or(most, |maximum| maximum.min(most));
    if limit.current.is_some_and(|current| current < wanted) {
        let raised = Rlimit {
            current: Some(wanted),
            ..limit
        };
        // What it may open in any case is shared out among connections and checks.
        let _kept = rustix::process::setrlimit(Resource::Nofile, raised);
    }
}

/// The host name, in lower case.
pub(crate) fn name() -> String {
    let system = rustix::system::uname();
    system.nodename().to_string_lossy().to_lowercase()
}

/// Whether an interface has an address, as far as the kernel tells.
fn has_address(interface: &str, address: Ipv4Addr) -> bool {
    let Ok(network) = Network::read() else {
        return false;
    };
    let link = network.link(interface);
    link.is_some_and(|link| {
        let mut there = network.addresses_of(link.index);
        there.any(|found| found.address == address)
    })
}

/// Addresses of all interfaces but the loopback's. None if the kernel does not answer.
pub(crate) fn local_addresses() -> Vec<IpAddr> {
    Network::read().map_or_else(|_unanswered| Vec::new(), |network| network.own())
}
