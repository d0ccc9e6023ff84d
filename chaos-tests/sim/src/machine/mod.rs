//! A simulated machine that implements [`node::Host`].

mod bgp;
mod clock;
mod disk;
mod kernel;
mod net;
mod port;
mod programs;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use checks::program::ProgramExit;
pub(crate) use clock::Clock;
use dataplane::network::RouteTable;
use dataplane::{EngineConfig, Handle, LeaseCell, Port, StartError, SyncEvents};
use dataplane_core::{Interface, MacAddr};
pub(crate) use disk::{Disk, Fault as DiskFault};
use futures_util::future::BoxFuture;
pub(crate) use kernel::Kernel;
pub(crate) use net::connect;
use node::{
    App, AtmView, BgpStream, ConnectOptions, Host, HostFirewall, HostFloating, IfaceView, Keyring,
    Listener, LogContents, LogDisk, LogLimits, Pings, Routes, Rules, Run, Settings, View,
};
pub(crate) use port::SimPort;
pub(crate) use programs::RoleChange;
use rand::prelude::*;
use rand_pcg::Pcg64;
use tokio::sync::{Notify, oneshot, watch};
use tonic::transport::{Channel, Endpoint};

/// The shortest time between two batches of the packet engine.
const ENGINE_STEP: Duration = Duration::from_millis(1);

/// The longest run of a `Notify` program that does not hang, in milliseconds.
const NOTIFY_MS_MAX: u64 = 300;

/// The TCP port that replaces the admin socket.
pub(crate) const OPERATORS_PORT: u16 = 7411;

/// The number of network interfaces of each machine.
pub(crate) const IFACES: usize = 2;

/// The effects of the current faults on one machine. The default is a healthy machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Conditions {
    pub(crate) lacks_carrier: [bool; IFACES],
    /// Whether the ATM's requests to its kernel are blocked.
    pub(crate) is_paused: bool,
    /// Whether the packet engine is stalled. Frames and control messages queue up meanwhile.
    pub(crate) is_stalled: bool,
    /// The servers that do not answer pings.
    pub(crate) unpingable: Vec<IpAddr>,
    /// Whether attempts to connect to other ATMs go unanswered.
    pub(crate) cannot_connect: bool,
    /// Whether the routing daemon's session with the router is down.
    pub(crate) lacks_uplink: bool,
    pub(crate) firewall_delay_ms: u64,
    pub(crate) checks_fail: bool,
    pub(crate) programs_hang: bool,
    pub(crate) netlink_hangs: bool,
}

/// The SYN of one of the ATM's probes. The probe passes if `reply` is used.
pub(crate) struct Handshake {
    pub(crate) to: SocketAddr,
    pub(crate) from_port: u16,
    /// True if the socket is bound to an interface, and so bypasses the ATM's own dataplane.
    pub(crate) is_bound: bool,
    pub(crate) reply: oneshot::Sender<()>,
}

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
    conditions: watch::Sender<Conditions>,
    /// The addresses for which the routing daemon has a route from the ATM.
    routes: Arc<Mutex<BTreeSet<Ipv4Addr>>>,
    role_changes: Arc<Mutex<Vec<RoleChange>>>,
    handshakes: Mutex<Vec<Handshake>>,
    longest_silence: Option<Duration>,
    /// The addresses that keepalived has on this machine, or `None` if it does not run.
    pub(crate) keepalived: watch::Sender<Option<Vec<IpAddr>>>,
    pub(crate) has_cached_reply: AtomicBool,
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
        longest_silence: Option<Duration>,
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
        let conditions = watch::Sender::default();
        Ok(Self {
            name,
            clock,
            disk: Disk::new(seed ^ 0xd15c),
            kernel: Kernel::new(clock, conditions.subscribe()),
            ifaces: interfaces.map(|interface| (interface, SimPort::new(clock))),
            directory,
            rng: Mutex::new(Pcg64::seed_from_u64(seed)),
            atm: Mutex::default(),
            conditions,
            routes: Arc::default(),
            role_changes: Arc::default(),
            handshakes: Mutex::default(),
            longest_silence,
            election: Notify::new(),
            has_cached_reply: AtomicBool::new(false),
            keepalived: watch::Sender::default(),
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
        let ended = tokio::select! {
            biased;
            ended = app.run(self.terminate.notified()) => ended,
            never = self.force_elections() => match never {},
        };
        ended.map_err(|failure| failure.to_string())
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

    /// Discards the state that is lost in a crash: unsynced writes, addresses and queued frames.
    pub(crate) fn crashed(&self) {
        self.disk.crashed();
        self.kernel.crashed();
        self.killed();
    }

    /// Discards the state that is lost when the process exits.
    pub(crate) fn killed(&self) {
        *lock(&self.atm) = None;
        lock(&self.routes).clear();
        lock(&self.role_changes).clear();
        for (_, port) in &self.ifaces {
            port.clear();
        }
    }

    pub(crate) fn routes(&self) -> BTreeSet<Ipv4Addr> {
        lock(&self.routes).clone()
    }

    /// Returns the promotions and demotions that `Notify` programs have made since the last call.
    pub(crate) fn take_role_changes(&self) -> Vec<RoleChange> {
        std::mem::take(&mut lock(&self.role_changes))
    }

    /// Returns the probes that the ATM has begun since the last call.
    pub(crate) fn take_handshakes(&self) -> Vec<Handshake> {
        std::mem::take(&mut lock(&self.handshakes))
    }

    pub(crate) fn set_conditions(&self, conditions: Conditions) {
        if *self.conditions.borrow() != conditions {
            self.conditions.send_replace(conditions);
        }
    }

    pub(crate) fn port(&self, iface: usize) -> &SimPort {
        &self.ifaces[iface].1
    }

    /// Returns the kernel's interfaces, routes and addresses. The default route treats all
    /// destinations as directly connected to the first link, as with proxy ARP.
    fn view(&self) -> View {
        let network = |(interface, _): &(Interface, SimPort)| {
            Some((IpAddr::V4(interface.address?), interface.prefix_len))
        };
        let mut networks: Vec<_> = self.ifaces.iter().filter_map(network).collect();
        networks[0] = (Ipv4Addr::UNSPECIFIED.into(), 0);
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

    fn connect(&self, endpoint: &Endpoint, options: ConnectOptions, _: &Keyring) -> Channel {
        let mut endpoint = endpoint.clone();
        // The simulated TCP has no acknowledgements, so pings stand in for their timeout.
        if let Some(half) = options.ack_timeout.map(|it| it / 2) {
            endpoint = endpoint
                .http2_keep_alive_interval(half)
                .keep_alive_timeout(half);
        }
        connect(&endpoint, Some(self.conditions.subscribe()))
    }

    fn watch_filter(&self) -> Box<dyn FnMut() -> bool + Send> {
        let (conditions, mut was_blocked) = (self.conditions.subscribe(), false);
        Box::new(move || {
            let is_blocked = conditions.borrow().cannot_connect;
            std::mem::replace(&mut was_blocked, is_blocked) != is_blocked
        })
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
        let stream: Box<dyn BgpStream> = Box::new(bgp::connect(
            Arc::clone(&self.routes),
            self.conditions.subscribe(),
        ));
        Box::pin(std::future::ready(Ok(stream)))
    }

    /// Listens on a TCP port, because simulated operators run on other hosts.
    fn listen_unix<'a>(&'a self, _: &'a Path) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(net::listen_unix(([0, 0, 0, 0], OPERATORS_PORT).into()))
    }

    fn probe_disk(&self, _: &Path) -> BoxFuture<'static, io::Result<()>> {
        let mut disk = self.disk.clone();
        Box::pin(async move { disk.commit(&[], false).await })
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

    fn firewall(&self, _: &[String], _: &Handle, _: node::FirewallMode) -> Box<dyn HostFirewall> {
        Box::new(programs::Firewall(self.conditions.subscribe()))
    }

    fn floating(&self, _: &[String], _: &Handle) -> Box<dyn HostFloating> {
        Box::new(self.kernel.clone())
    }

    fn answering_addresses(&self) -> Vec<IpAddr> {
        self.keepalived.borrow().clone().unwrap_or_default()
    }

    fn runs_keepalived(&self) -> BoxFuture<'_, bool> {
        Box::pin(std::future::ready(self.keepalived.borrow().is_some()))
    }

    /// Replies like a switch that keeps the first ATM's MAC address in its cache for good.
    fn who_has(&self, _: &str, _: IpAddr, _: Duration) -> io::Result<Option<MacAddr>> {
        Ok(self
            .has_cached_reply
            .load(Ordering::Relaxed)
            .then(|| crate::configuration::atm_mac(0)))
    }

    fn handshake<'a>(
        &'a self,
        to: SocketAddr,
        from_port: u16,
        interface: Option<&'a str>,
    ) -> BoxFuture<'a, io::Result<()>> {
        let (reply, replied) = oneshot::channel();
        lock(&self.handshakes).push(Handshake {
            to,
            from_port,
            is_bound: interface.is_some(),
            reply,
        });
        Box::pin(async move {
            if replied.await.is_err() {
                std::future::pending::<()>().await;
            }
            Ok(())
        })
    }

    fn look_up_route(&self, _: IpAddr, from: Option<IpAddr>) -> io::Result<IpAddr> {
        let own = self.addresses().first().copied();
        from.or(own).ok_or(io::ErrorKind::NetworkUnreachable.into())
    }

    fn pings(&self) -> Option<Pings> {
        let conditions = self.conditions.subscribe();
        let replies = move |server| !conditions.borrow().unpingable.contains(&server);
        Some(Arc::new(replies))
    }

    fn run_program(&self, run: Run) -> BoxFuture<'static, ProgramExit> {
        let time = Duration::from_millis(self.random() % NOTIFY_MS_MAX);
        let changes = Arc::clone(&self.role_changes);
        Box::pin(programs::run(
            run,
            time,
            self.conditions.subscribe(),
            changes,
        ))
    }

    fn longest_silence(&self) -> Option<Duration> {
        self.longest_silence
    }

    /// Steps the engine from a task that wakes on frames, requests and timers. A stalled engine
    /// stops mid-batch, between receiving frames and processing them.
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
        let conditions = self.conditions.subscribe();
        tokio::spawn(async move {
            loop {
                if conditions.borrow().is_stalled {
                    stepper.receive();
                } else if !ports.iter().any(SimPort::has_frames) && !stepper.is_due() {
                    tokio::select! {
                        biased;
                        () = ports[0].arrival() => {}
                        () = ports[1].arrival() => {}
                        () = stepper.woken() => {}
                        () = tokio::time::sleep(stepper.next_timer()) => {}
                    }
                    continue;
                } else if !stepper.step() {
                    return;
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
