//! A simulated machine that implements [`node::Host`].

mod bgp;
mod clock;
mod disk;
mod kernel;
mod net;
mod port;

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dataplane::network::RouteTable;
use dataplane::{EngineConfig, Handle, LeaseCell, Port, StartError, SyncEvents};
use dataplane_core::Interface;
use futures_util::future::BoxFuture;
use node::{
    App, AtmView, BgpStream, Host, HostFirewall, HostFloating, IfaceView, Keyring, Listener,
    LogContents, LogDisk, LogLimits, Pings, Routes, Rules, Settings, StaticNetwork, View,
};
use rand::prelude::*;
use rand_pcg::Pcg64;
use tokio::sync::Notify;
use tonic::transport::{Channel, Endpoint};

pub(crate) use clock::Clock;
pub(crate) use disk::{Disk, Fault as DiskFault};
pub(crate) use kernel::Kernel;
pub(crate) use net::connect;
pub(crate) use port::SimPort;

/// The polling interval of the packet engine. On a real host, each frame wakes the engine.
const ENGINE_STEP: Duration = Duration::from_millis(1);

/// The TCP port that replaces the admin socket.
pub(crate) const OPERATORS_PORT: u16 = 7411;

/// The number of network interfaces of each machine.
pub(crate) const IFACES: usize = 2;

/// A simulated machine. Its disk, clock and ports survive restarts of the ATM.
pub(crate) struct Machine {
    pub(crate) name: String,
    pub(crate) clock: Clock,
    pub(crate) disk: Disk,
    pub(crate) kernel: Kernel,
    /// The first interface faces the clients, and the second the private network.
    ifaces: [(Interface, SimPort); IFACES],
    directory: PathBuf,
    rng: Mutex<Pcg64>,
    atm: Mutex<Option<AtmView>>,
    /// The servers that reply to no ping.
    dead_servers: Arc<Mutex<Vec<IpAddr>>>,
    /// Whether the routing daemon has a route from the ATM.
    has_route: Arc<AtomicBool>,
    /// Wakes the task that forces an election.
    pub(crate) election: Notify,
    /// Starts an orderly shutdown.
    pub(crate) terminate: Notify,
}

impl Machine {
    /// Creates a machine with its files in `directory`. `configuration` is the clusterserver.conf
    /// for the first start.
    pub(crate) fn new(
        name: String,
        configuration: &str,
        directory: PathBuf,
        interfaces: [Interface; IFACES],
        clock: Clock,
        seed: u64,
    ) -> io::Result<Self> {
        std::fs::create_dir_all(&directory)?;
        std::fs::write(directory.join("clusterserver.conf"), configuration)?;
        let settings = format!(
            "name = {name:?}\ninterfaces = [\"sim0\", \"sim1\"]\n\
             peer_listen = \"0.0.0.0:7410\"\n\
             cluster_config = {:?}\ndata_dir = {:?}\nkey = {:?}\n",
            directory.join("clusterserver.conf"),
            directory.join("data"),
            directory.join("cluster.key")
        );
        std::fs::write(directory.join("atmd.toml"), settings)?;
        Ok(Self {
            name,
            clock,
            disk: Disk::new(seed ^ 0xd15c),
            kernel: Kernel::new(clock),
            ifaces: interfaces.map(|interface| (interface, SimPort::new(clock))),
            directory,
            rng: Mutex::new(Pcg64::seed_from_u64(seed)),
            atm: Mutex::default(),
            dead_servers: Arc::default(),
            has_route: Arc::default(),
            election: Notify::new(),
            terminate: Notify::new(),
        })
    }

    /// Runs the ATM until it fails or is terminated. A simulated crash drops this future.
    pub(crate) async fn run(self: Arc<Self>) -> Result<(), String> {
        let settings = Settings::load(&self.directory.join("atmd.toml"));
        let settings = settings.map_err(|error| error.to_string())?;
        let host = Arc::<Self>::clone(&self);
        let app = App::start(settings, host).await;
        let app = app.map_err(|failure| failure.to_string())?;
        *lock(&self.atm) = app.atm();
        tokio::select! {
            biased;
            ended = app.run(self.terminate.notified()) => ended.map_err(|failure| failure.to_string()),
            never = self.force_elections() => match never {},
        }
    }

    async fn force_elections(&self) -> Infallible {
        loop {
            self.election.notified().await;
            if let Some(atm) = self.atm() {
                atm.force_election().await;
            }
        }
    }

    /// Returns a view of the running ATM, or `None` while it is down.
    pub(crate) fn atm(&self) -> Option<AtmView> {
        lock(&self.atm).clone()
    }

    /// Discards what a crash loses: unsynced writes, addresses and queued frames.
    pub(crate) fn crashed(&self) {
        self.disk.crashed();
        self.kernel.crashed();
        self.killed();
    }

    /// Discards what the end of the process loses.
    pub(crate) fn killed(&self) {
        *lock(&self.atm) = None;
        self.has_route.store(false, Ordering::Relaxed);
        for (_, port) in &self.ifaces {
            port.clear();
        }
    }

    pub(crate) fn has_route(&self) -> bool {
        self.has_route.load(Ordering::Relaxed)
    }

    pub(crate) fn set_dead_servers(&self, servers: Vec<IpAddr>) {
        *lock(&self.dead_servers) = servers;
    }

    pub(crate) fn port(&self, iface: usize) -> &SimPort {
        &self.ifaces[iface].1
    }

    /// Stalls or resumes the packet engine. Frames and control messages queue up during a stall.
    pub(crate) fn stall(&self, stalled: bool) {
        for (_, port) in &self.ifaces {
            port.stall(stalled);
        }
    }

    /// Returns the kernel's view, which has only the routes to the directly connected networks.
    fn view(&self) -> View {
        let network = |(interface, _): &(Interface, SimPort)| {
            Some((IpAddr::V4(interface.address?), interface.prefix_len))
        };
        let networks: Vec<_> = self.ifaces.iter().filter_map(network).collect();
        View {
            ifaces: vec![IfaceView::default(); IFACES],
            routes: Arc::new(RouteTable::connected(&networks)),
            own: self.addresses(),
        }
    }
}

impl Host for Machine {
    fn name(&self) -> String {
        self.name.clone()
    }

    fn addresses(&self) -> Vec<IpAddr> {
        let own = |(interface, _): &(Interface, SimPort)| interface.addresses();
        self.ifaces.iter().flat_map(own).collect()
    }

    fn clock(&self) -> Arc<dyn dataplane::Clock> {
        Arc::new(self.clock)
    }

    fn random(&self) -> u64 {
        lock(&self.rng).next_u64()
    }

    /// Runs `work` at once, because the simulation has only one thread.
    fn run_blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        work();
        Box::pin(std::future::ready(()))
    }

    fn connect(&self, endpoint: &Endpoint, _: Option<IpAddr>, _: &Keyring) -> Channel {
        connect(endpoint)
    }

    fn listen<'a>(
        &'a self,
        address: SocketAddr,
        _: &'a Rules,
        _: &'a Keyring,
        _: [&'a [IpAddr]; 2],
    ) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(net::listen(address))
    }

    fn connect_bgp(
        &self,
        _: IpAddr,
        _: SocketAddr,
    ) -> BoxFuture<'static, io::Result<Box<dyn BgpStream>>> {
        let stream: Box<dyn BgpStream> = Box::new(bgp::connect(Arc::clone(&self.has_route)));
        Box::pin(std::future::ready(Ok(stream)))
    }

    /// Listens on a TCP port, because simulated operators run on other hosts.
    fn listen_unix<'a>(&'a self, _: &'a Path) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(net::listen_unix(([0, 0, 0, 0], OPERATORS_PORT).into()))
    }

    /// Creates `directory` to mark that a log exists, as a real store does.
    fn open_log(
        &self,
        directory: &Path,
        may_create: bool,
    ) -> io::Result<(Box<dyn LogDisk>, LogContents)> {
        // An ATM that restarts with an empty data directory has moved its old log away.
        if !directory.exists() {
            if !may_create {
                return Err(io::ErrorKind::InvalidData.into());
            }
            self.disk.wiped();
        }
        std::fs::create_dir_all(directory)?;
        Ok((Box::new(self.disk.clone()), self.disk.contents()))
    }

    fn spawn_thread(&self, _name: &str, work: BoxFuture<'static, ()>) -> io::Result<()> {
        tokio::spawn(work);
        Ok(())
    }

    /// Keeps the log short, so that followers need snapshots even in a brief run.
    fn log_limits(&self) -> LogLimits {
        LogLimits {
            bytes: 16 * 1024,
            entries: 20,
        }
    }

    fn routes(&self, _: &[String], _: Option<Ipv6Addr>) -> io::Result<Box<dyn Routes>> {
        Ok(Box::new(self.kernel.routes(self.view())))
    }

    fn firewall(&self, _: &[String]) -> Box<dyn HostFirewall> {
        Box::new(StaticNetwork(self.view()))
    }

    fn floating(&self, _: &[String], _: &Handle) -> Box<dyn HostFloating> {
        Box::new(self.kernel.clone())
    }

    fn pings(&self) -> Option<Pings> {
        let dead = Arc::clone(&self.dead_servers);
        Some(Arc::new(move |server| !lock(&dead).contains(&server)))
    }

    /// Steps the engine from a task. A stalled engine stops in the middle of a batch, after it has
    /// received frames and before it processes them.
    fn start_engine(
        &self,
        config: EngineConfig,
        lease: Arc<LeaseCell>,
    ) -> Result<(Handle, SyncEvents), StartError> {
        self.kernel.set_lease(Arc::clone(&lease));
        let ports = self.ifaces.each_ref().map(|(_, port)| port.clone());
        let ifaces = self.ifaces.clone().map(|(interface, port)| {
            let port: Arc<dyn Port> = Arc::new(port);
            (interface, port)
        });
        let (handle, events, mut stepper) =
            dataplane::start_stepped(config, &ifaces, self.clock(), lease)?;
        tokio::spawn(async move {
            let mut works = true;
            while works {
                if ports.iter().any(SimPort::stalled) {
                    stepper.receive();
                } else if ports.iter().any(SimPort::has_frames) || stepper.is_due() {
                    works = stepper.step();
                }
                tokio::time::sleep(ENGINE_STEP).await;
            }
        });
        Ok((handle, events))
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
