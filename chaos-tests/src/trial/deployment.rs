//! A cluster shape deployed in a lab. The product under test runs on the ATM hosts, and stand-ins
//! replace the servers.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fmt, fs, io};

use conf::Protocol;
use serde::{Deserialize, Serialize};

use super::shape::{Shape, spare_vip};
use super::vrrp;
use crate::cluster::{Cluster, ClusterError, on_every_address};
use crate::injectors::{DiskKind, Injectors, StandIn};
use crate::lab::{ATMD, Host, LINES_PORT, Lab, LabError, Segment, program, tool_path};
use crate::lines::{Server, ServerArgs};
use crate::nemesis::Nemesis;
use crate::run::{RunError, retransmit_often};
use crate::services::EchoServer;
use crate::workload::Everyday;

/// The lines of `atmd.toml` that short heartbeats need.
const REALTIME: &str = "realtime = 20\nlock_memory = true\n";

/// The disk is a tmpfs, which can be filled without root and is not slowed by the machine's other
/// work.
const DISK: DiskKind = DiskKind::Memory { mib: 2048 };

/// The product under test, which manages the VIPs.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, clap::ValueEnum,
)]
#[serde(rename_all = "kebab-case")]
pub enum Product {
    Atm,
    /// keepalived. If the shape has servers, nftables forwards to them by DNAT and conntrackd
    /// replicates the connections.
    Keepalived,
}

impl Product {
    /// Returns whether the product supports `shape`.
    pub fn has(self, shape: &Shape) -> bool {
        let is_ipv4 = |address: &SocketAddr| address.is_ipv4();
        let mut endpoints = shape.all_endpoints().iter();
        let is_plain = endpoints.all(|it| is_ipv4(&it.address) && it.servers.iter().all(is_ipv4));
        match self {
            Self::Atm => true,
            Self::Keepalived => is_plain && !shape.is_routed(),
        }
    }

    /// Returns a missing Debian package that the product needs for `shape`.
    pub fn missing_package(self, shape: &Shape) -> Option<&'static str> {
        let needed: &[(&str, &str)] = match self {
            Self::Atm if shape.is_routed() => &[("bird", "bird2")],
            Self::Atm => &[],
            Self::Keepalived if shape.config().servers.is_empty() => {
                &[("keepalived", "keepalived")]
            }
            Self::Keepalived => &[
                ("keepalived", "keepalived"),
                ("conntrackd", "conntrackd"),
                ("conntrack", "conntrack"),
            ],
        };
        let missing = needed.iter().find(|(it, _)| tool_path(it).is_none());
        missing.map(|(_, package)| *package)
    }
}

impl fmt::Display for Product {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Atm => "atm",
            Self::Keepalived => "keepalived",
        })
    }
}

/// The product to test and its run-time settings.
#[derive(Clone, Debug)]
pub struct Setup {
    pub product: Product,
    /// Whether the daemons have real-time priority and locked memory.
    pub is_realtime: bool,
    /// An alternative `atmd` binary to run, with extra environment variables.
    pub daemon: Option<(PathBuf, Vec<(String, String)>)>,
}

impl Setup {
    /// Returns the default settings of `product`.
    pub const fn new(product: Product) -> Self {
        Self {
            product,
            is_realtime: false,
            daemon: None,
        }
    }
}

/// A running deployment. Dropping it tears down the lab.
pub struct Deployment {
    /// Declared before the cluster, so that the stand-ins stop while their hosts still exist.
    _stand_ins: StandIns,
    cluster: Cluster,
    shape: Shape,
    product: Product,
    /// Whether the current configuration includes the spare VIP.
    has_spare: Cell<bool>,
    /// Declared after the cluster, so that the daemons have stopped before their logs are moved.
    _dir: LabDir,
}

/// A temporary directory for a lab. Dropping it moves the logs and the configurations elsewhere.
///
/// The report directory cannot be used: socket paths are limited to 107 bytes, and daemons refuse
/// to run programs from directories that other users can modify.
struct LabDir {
    path: PathBuf,
    logs: PathBuf,
}

impl LabDir {
    fn new(logs: &Path) -> Self {
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let name = format!("atm-trial-{}-{number}", std::process::id());
        Self {
            path: std::env::temp_dir().join(name),
            logs: logs.to_owned(),
        }
    }

    fn keep_logs(&self) -> io::Result<()> {
        fs::create_dir_all(&self.logs)?;
        let hosts = fs::read_dir(&self.path)?.flatten();
        for host in hosts.filter(|entry| entry.path().is_dir()) {
            for file in fs::read_dir(host.path())?.flatten() {
                if file
                    .path()
                    .extension()
                    .is_some_and(|it| it == "log" || it == "conf")
                {
                    let name = [host.file_name(), file.file_name()].join("-".as_ref());
                    fs::copy(file.path(), self.logs.join(name))?;
                }
            }
        }
        Ok(())
    }
}

impl Drop for LabDir {
    fn drop(&mut self) {
        match self.keep_logs() {
            Ok(()) => drop(fs::remove_dir_all(&self.path)),
            Err(error) => eprintln!("the logs stay in {}: {error}", self.path.display()),
        }
    }
}

#[derive(Default)]
struct StandIns {
    tcp: Vec<Server>,
    udp: Vec<EchoServer>,
}

impl Deployment {
    /// Builds a lab and starts the product. With ATM, the first ATM becomes active. The logs are
    /// moved to the directory `logs` when the deployment ends or fails to start.
    pub fn start(shape: &Shape, setup: &Setup, logs: &Path) -> Result<Self, RunError> {
        if let Some(package) = setup.product.missing_package(shape) {
            return Err(LabError::MissingPackage(package).into());
        }
        let dir = LabDir::new(logs);
        let mut stand_ins = StandIns::default();
        let mut prepare = |lab: &Lab| {
            retransmit_often(lab)?;
            StandIn::install_all(lab)?;
            if let Some(host) = shape.failing_host() {
                StandIn::set_failing(lab, &host, true)?;
            }
            stand_ins.start(lab, shape)
        };
        let cluster = if setup.product == Product::Atm {
            let prepare = |lab: &Lab| prepare(lab).and_then(|()| unset_interfaces(lab));
            start_atms(shape, setup, &dir.path, prepare)?
        } else {
            let cluster = Cluster::start_without_daemons(shape.builder(&dir.path))?;
            prepare(cluster.lab())?;
            vrrp::start(cluster.lab(), shape, setup)?;
            cluster
        };
        Everyday::add_routes(cluster.lab())?;
        Ok(Self {
            _stand_ins: stand_ins,
            cluster,
            shape: shape.clone(),
            product: setup.product,
            has_spare: Cell::new(false),
            _dir: dir,
        })
    }

    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    pub(super) fn lab(&self) -> &Lab {
        self.cluster.lab()
    }

    pub(super) fn shape(&self) -> &Shape {
        &self.shape
    }

    pub(super) fn product(&self) -> Product {
        self.product
    }

    pub(super) fn nemesis(&self) -> Nemesis<'_> {
        Nemesis::new(&self.cluster)
    }

    /// Returns the host of the active ATM, or of the competing product's master.
    pub(super) fn active(&self) -> Result<String, ClusterError> {
        match self.product {
            Product::Atm => Ok(self.cluster.active()?.0),
            Product::Keepalived => vrrp::master(self.lab(), &self.shape),
        }
    }

    /// Returns the host of the active ATM, without waiting for one.
    pub(super) fn active_now(&self) -> Option<String> {
        let mut atms = self.cluster.atms().into_iter();
        let name = atms.find_map(|atm| self.cluster.quick_status(&atm).ok()?.active)?;
        self.cluster.host_of(&name).ok()
    }

    /// Returns the first other host that could take over.
    pub(super) fn backup(&self) -> Result<String, ClusterError> {
        let active = self.active()?;
        let backup = self.shape.forwarders().into_iter().find(|it| *it != active);
        backup.ok_or_else(|| ClusterError::Ineffective("there is no backup".to_owned()))
    }

    /// Returns the number and segment of each ATM interface, starting with the client-facing one.
    pub(super) fn interfaces(&self) -> Vec<(usize, Segment)> {
        let record = self.lab().record();
        let first = record.hosts.iter().take(1);
        let segments = first.flat_map(|atm| atm.place.interfaces().map(|(_, segment)| segment));
        let mut interfaces: Vec<_> = segments.enumerate().collect();
        interfaces.sort_by_key(|(_, segment)| *segment != Segment::Cluster);
        interfaces
    }

    /// Adds a VIP that no client uses, or removes it again. The command may time out.
    pub(super) fn change_configuration(&self) -> Result<(), ClusterError> {
        /// The exit code of `atmctl` for a refusal.
        const REFUSED: i32 = 1;
        self.has_spare.set(!self.has_spare.get());
        let text = self.shape.text(&self.lab().dir(), self.has_spare.get());
        let output = self
            .cluster
            .apply(&self.active()?, &text, &["--timeout", "2"])?;
        if output.code == Some(REFUSED) {
            let why = output.stdout + &output.stderr;
            return Err(ClusterError::Ineffective(format!(
                "the change was refused: {why}"
            )));
        }
        Ok(())
    }
}

fn start_atms(
    shape: &Shape,
    setup: &Setup,
    dir: &Path,
    prepare: impl FnOnce(&Lab) -> Result<(), LabError>,
) -> Result<Cluster, ClusterError> {
    let (daemon, mut env) = match &setup.daemon {
        Some(daemon) => daemon.clone(),
        None => (program(ATMD)?, Vec::new()),
    };
    env.push(StandIn::search_path(dir));
    let injectors = Injectors {
        disk: DISK,
        faulty_disk: true,
        ..Injectors::default()
    };
    let settings = if setup.is_realtime { REALTIME } else { "" };
    let builder = shape.builder(dir).settings(settings);
    let cluster = Cluster::start_running(builder, &daemon, &env, &injectors, prepare)?.unchecked();
    if let Some(first) = shape.forwarders().first() {
        cluster.switchover(first)?;
    }
    Ok(cluster)
}

/// Lets each daemon choose its interfaces, as it does by default.
fn unset_interfaces(lab: &Lab) -> Result<(), LabError> {
    for host in lab.hosts().iter().filter(|host| host.is_atm()) {
        let path = host.dir().join("atmd.toml");
        let edit = || {
            let text = fs::read_to_string(&path)?;
            let kept = text.lines().filter(|line| !line.starts_with("interface"));
            fs::write(
                &path,
                kept.map(|line| format!("{line}\n")).collect::<String>(),
            )
        };
        edit().map_err(LabError::io(format!("edit {}", path.display())))?;
    }
    Ok(())
}

impl StandIns {
    /// Starts a server for each service on each of its hosts. The service behind the floating
    /// addresses runs on every ATM whose tracked checks pass.
    fn start(&mut self, lab: &Lab, shape: &Shape) -> Result<(), LabError> {
        for host in &lab.hosts() {
            let own = [
                host.address().into(),
                std::net::IpAddr::from(host.address6()),
            ];
            let mut sockets = BTreeSet::new();
            for endpoint in shape.all_endpoints() {
                let spare = SocketAddr::new(
                    spare_vip(endpoint.address.is_ipv6()),
                    endpoint.address.port(),
                );
                for server in endpoint.servers.iter().filter(|it| own.contains(&it.ip())) {
                    sockets.extend(match endpoint.protocol {
                        Protocol::Tcp => vec![(Protocol::Tcp, on_every_address(server.port()))],
                        // A reply's source address must match the request's destination address.
                        Protocol::Udp => [*server, endpoint.address, spare]
                            .map(|it| (Protocol::Udp, it))
                            .into(),
                    });
                }
            }
            let floating = (Protocol::Tcp, on_every_address(LINES_PORT));
            if host.is_server() {
                // Every server in a cluster already listens on this port.
                sockets.remove(&floating);
            } else if host.is_atm() && shape.failing_host().as_deref() != Some(host.name()) {
                sockets.insert(floating);
            }
            for (protocol, address) in sockets {
                let started = host.in_netns(|| self.listen(host, protocol, address))?;
                started.map_err(LabError::io(format!("serve {address} on {}", host.name())))?;
            }
        }
        Ok(())
    }

    fn listen(
        &mut self,
        host: &Host<'_>,
        protocol: Protocol,
        listen: SocketAddr,
    ) -> io::Result<()> {
        let name = host.name().to_owned();
        match protocol {
            Protocol::Tcp => {
                let server = Server::start(ServerArgs { listen, name });
                self.tcp.push(server.map_err(io::Error::other)?);
            }
            Protocol::Udp => self.udp.push(EchoServer::start(listen, &name)?),
        }
        Ok(())
    }
}
