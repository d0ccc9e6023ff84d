//! Builds a lab from a configuration.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use super::configuration::{read_configuration, with_routing, with_tie_breaker};
use super::default_conf::default_configuration;
use super::error::LabError;
use super::handle::{Lab, Owned, tail};
use super::netns;
use super::network;
use super::place::{Segment, has_ipv6};
use super::plan::{GATEWAY_NAME, Plan, Router, Surroundings, atmd_toml};
use super::privileges::{Privileges, Unavailable, available, tool};
use super::process::{Condition, Identity};
use super::record::{HostRecord, PortKind, RECORD_FILE, Record, boot_id, reserve_prefix};
use super::routing::{self, RoutingDaemon};
use super::spawn::{ATMD, HOSTS_FILE, Janitor, Spawner, program};
use super::teardown::{end, end_stale_labs};

/// How long a new daemon must survive to be considered started.
const SETTLE: Duration = Duration::from_millis(300);

/// Time limit for the daemons' first log line. A daemon may log nothing at all.
const FIRST_LINE_MAX: Duration = Duration::from_secs(10);

/// Kernel settings for every host. Without them, a new namespace may inherit settings such as IP
/// forwarding from the machine.
const SYSCTLS: [(&str, &str); 4] = [
    ("/proc/sys/net/ipv4/ip_forward", "0"),
    ("/proc/sys/net/ipv4/conf/all/rp_filter", "0"),
    ("/proc/sys/net/ipv4/conf/default/rp_filter", "0"),
    // Reno is available everywhere, so connections recover in the same way on every machine.
    ("/proc/sys/net/ipv4/tcp_congestion_control", "reno"),
];

/// Options for a new lab.
#[derive(Clone, Debug)]
pub struct Builder {
    atms: usize,
    servers: usize,
    around: Surroundings,
    routing: Option<RoutingDaemon>,
    rogue: bool,
    gateway: Option<Segment>,
    gateway_routes: bool,
    further: Vec<String>,
    names: Vec<(String, String)>,
    switch: Option<u64>,
    conf: Option<(String, String)>,
    port: PortKind,
    settings: String,
    dir: Option<PathBuf>,
    daemons: bool,
    persistent: bool,
}

impl Default for Builder {
    fn default() -> Self {
        Self {
            atms: 3,
            servers: 3,
            around: Surroundings::default(),
            routing: None,
            rogue: false,
            gateway: None,
            gateway_routes: false,
            further: Vec::new(),
            names: Vec::new(),
            switch: None,
            conf: None,
            port: PortKind::from_env(),
            settings: String::new(),
            dir: None,
            daemons: true,
            persistent: false,
        }
    }
}

impl Builder {
    /// Sets the number of ATMs, 1 to 7; default 3. Ignored if a configuration is given.
    pub fn atms(mut self, atms: usize) -> Self {
        self.atms = atms;
        self
    }

    /// Sets the number of servers, 1 to 64; default 3. Ignored if a configuration is given.
    pub fn servers(mut self, servers: usize) -> Self {
        self.servers = servers;
        self
    }

    /// Adds the host `client`, with the observer's interface.
    pub fn client(mut self) -> Self {
        self.around.client = true;
        self
    }

    /// Puts the client in its own network behind the host `router`. The router rejects packets over
    /// `path_mtu` bytes in both directions with an ICMP error; `None` sets no extra limit.
    pub fn client_behind_router(mut self, path_mtu: Option<u16>) -> Self {
        self.around.client_router = Some(Router { path_mtu });
        self
    }

    /// Puts the servers outside the ATMs' network behind the host `srouter`. For `path_mtu`, see
    /// [`Self::client_behind_router`].
    pub fn servers_behind_router(mut self, path_mtu: Option<u16>) -> Self {
        self.around.server_router = Some(Router { path_mtu });
        self
    }

    /// Gives each ATM 1 to 3 interfaces. The second connects to a separate network for NAT servers,
    /// and the third to a network between the ATMs.
    pub fn networks(mut self, networks: usize) -> Self {
        self.around.ifaces = networks;
        self
    }

    /// Gives each host a network of its own, and connects them through the host `router`. The ATMs
    /// run `daemon` and the router runs BIRD, with BFD and ECMP; `None` starts neither. A
    /// configuration needs `announce=bgp`: see [`with_routing`].
    pub fn routed(mut self, daemon: Option<RoutingDaemon>) -> Self {
        self.around.routed = true;
        self.routing = daemon;
        self
    }

    /// Adds the host `rogue`, which is not part of the cluster.
    pub fn rogue(mut self) -> Self {
        self.rogue = true;
        self
    }

    /// Adds the host `gateway` as the ATMs' default gateway, unless a router has that role. It
    /// answers ARP and forwards nothing. The generated configuration makes it the tie-breaker.
    pub fn gateway(self) -> Self {
        self.gateway_on(Segment::Cluster)
    }

    /// Like [`Self::gateway`], but on another segment. Use [`Segment::Peers`] in a lab with three
    /// networks, or [`Segment::Uplink`], which adds an interface to each ATM.
    pub fn gateway_on(mut self, segment: Segment) -> Self {
        self.gateway = Some(segment);
        self
    }

    /// Makes the host `gateway` forward packets between the hosts of its network.
    pub fn gateway_routes(mut self) -> Self {
        self.gateway_routes = true;
        self
    }

    /// Adds a host that shares the network of the ATMs and servers but is not in the cluster.
    pub fn further_host(mut self, name: impl Into<String>) -> Self {
        self.further.push(name.into());
        self
    }

    /// Adds an alias for `host` to the lab's hosts file.
    pub fn name(mut self, host: impl Into<String>, name: impl Into<String>) -> Self {
        self.names.push((host.into(), name.into()));
        self
    }

    /// Connects the hosts through the userspace switch, which can delay frames, instead of a
    /// bridge. `seed` seeds its random choices. The switch runs in this process, so the lab cannot
    /// be persistent.
    pub fn switch(mut self, seed: u64) -> Self {
        self.switch = Some(seed);
        self
    }

    /// Uses this `clusterserver.conf` instead of the generated one.
    pub fn conf(self, text: impl Into<String>) -> Self {
        self.conf_named("clusterserver.conf", text)
    }

    /// Like [`Self::conf`], but uses `file` as the file name in messages.
    pub fn conf_named(mut self, file: impl Into<String>, text: impl Into<String>) -> Self {
        self.conf = Some((file.into(), text.into()));
        self
    }

    /// Sets the ATMs' packet port. The default is `ATM_PORT` from the environment, or the ring.
    pub fn port(mut self, port: PortKind) -> Self {
        self.port = port;
        self
    }

    /// Adds these lines to every host's `atmd.toml`.
    pub fn settings(mut self, lines: impl Into<String>) -> Self {
        self.settings = lines.into();
        self
    }

    /// Keeps files and logs in `dir`. By default they go in a temporary directory that is removed
    /// with the lab.
    pub fn dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.dir = Some(dir.into());
        self
    }

    /// Builds the lab without starting atmd.
    pub fn without_daemons(mut self) -> Self {
        self.daemons = false;
        self
    }

    /// Lets the lab outlive this process, until [`Lab::down`] is called.
    pub fn persistent(mut self) -> Self {
        self.persistent = true;
        self
    }

    /// Removes stale labs, then builds this one and starts its daemons. After an error, only the
    /// logs remain.
    pub fn start(self) -> Result<Lab, LabError> {
        if available()? == Privileges::NeedsUserNamespace {
            return Err(Unavailable::not_entered().into());
        }
        end_stale_labs();
        let (file, text) = match &self.conf {
            Some((file, text)) => (file.clone(), text.clone()),
            None => {
                let mut text = default_configuration(self.atms, self.servers, self.around.ifaces)?;
                if self.gateway.is_some() {
                    text = with_tie_breaker(&text)?;
                }
                if self.around.routed {
                    text = with_routing(&text)?;
                }
                ("clusterserver.conf".to_owned(), text)
            }
        };
        let mut plan = Plan::within(&read_configuration(&file, &text)?, &self.around)?;
        if self.rogue {
            plan.add_rogue()?;
        }
        for name in &self.further {
            plan.add_further(name)?;
        }
        if let Some(segment) = self.gateway {
            plan.add_gateway(segment)?;
        }
        for (host, name) in &self.names {
            plan.add_name(host, name)?;
        }
        if self.switch.is_some() && self.persistent {
            return Err(LabError::SwitchElsewhere);
        }
        if self.switch.is_some() && plan.hosts.iter().any(|host| !host.place.others.is_empty()) {
            return Err(LabError::NeedsBridge);
        }
        // Fail on a missing binary before building anything.
        let daemon = if self.daemons {
            Some(program(ATMD)?)
        } else {
            None
        };
        if let Some(routing) = self.routing {
            routing.require()?;
        }

        let mut lab = self.reserve(&plan)?;
        self.furnish(&lab, &plan, &text)?;
        if let Some(routing) = self.routing {
            routing::start(&lab, routing)?;
        }
        if let Some(daemon) = daemon {
            start_daemons(&lab, &daemon)?;
        }
        if self.persistent {
            lab.persist(anchor()?)?;
        }
        Ok(lab)
    }

    /// Writes the lab's record before creating anything, so that a later run can clean up.
    fn reserve(&self, plan: &Plan) -> Result<Lab, LabError> {
        let given = self.dir.as_deref().map(own_directory).transpose()?;
        let prefix = reserve_prefix()?;
        let dir_is_temporary = given.is_none();
        let dir = given.unwrap_or_else(|| std::env::temp_dir().join(format!("atm-lab-{prefix}")));
        fs::create_dir_all(&dir).map_err(LabError::io(format!("create {}", dir.display())))?;
        let hosts = plan.hosts.iter().map(|host| {
            let [a, b, c, d] = host.address.octets();
            HostRecord {
                name: host.name.clone(),
                namespace: format!("{prefix}-{}", host.name),
                address: host.address,
                // A locally administered MAC address that contains the IP address.
                mac: [2, 0, a, b, c, d],
                atm: host.atm,
                server: host.server,
                written: host.written.clone(),
                place: host.place.clone(),
            }
        });
        let record = Record {
            hosts: hosts.collect(),
            prefix,
            dir,
            dir_is_temporary,
            owner: Identity::own(),
            persistent: false,
            boot: boot_id(),
            anchor: None,
            port: self.port,
            switched: self.switch.is_some(),
            vips: plan.vips.clone(),
            gateway: plan.gateway,
            virtual_addresses: plan.virtual_addresses.clone(),
            floating: plan.floating.clone(),
            namespace_inodes: Vec::new(),
            processes: Vec::new(),
        };
        record.save()?;
        let spawner = Spawner::start().map_err(LabError::io("start a thread"))?;
        let janitor = Janitor::start(&record).map_err(LabError::io("start the janitor"))?;
        Ok(Lab::new(
            record,
            Owned {
                binding: !self.persistent,
                spawner,
                janitor: Some(janitor),
            },
        ))
    }

    /// Creates the namespaces, the links and the hosts' files.
    fn furnish(&self, lab: &Lab, plan: &Plan, conf: &str) -> Result<(), LabError> {
        let record = lab.record();
        network::build(&record)?;
        if let Some(seed) = self.switch {
            lab.start_switch(seed)?;
        }
        let mut inodes = Vec::new();
        for namespace in record.namespaces() {
            let path = Path::new("/run/netns").join(&namespace);
            inodes.push(
                fs::metadata(&path)
                    .map_err(LabError::io(format!("see {}", path.display())))?
                    .ino(),
            );
        }
        lab.set_namespace_inodes(inodes)?;

        write(&record.dir.join(HOSTS_FILE), &plan.hosts_file())?;
        for host in &record.hosts {
            netns::in_namespace(&host.namespace, || {
                let set = |path: &str, value: &str| {
                    fs::write(path, value).map_err(LabError::io(format!("write {value} to {path}")))
                };
                for (path, value) in SYSCTLS {
                    set(path, value)?;
                }
                if host.place.router || (self.gateway_routes && host.name == GATEWAY_NAME) {
                    set("/proc/sys/net/ipv4/ip_forward", "1")?;
                    if has_ipv6() {
                        set("/proc/sys/net/ipv6/conf/all/forwarding", "1")?;
                    }
                }
                Ok::<(), LabError>(())
            })??;
            let dir = record.host_dir(&host.name);
            // Remove files left by an earlier lab in this directory.
            let _ = fs::remove_dir_all(&dir);
            fs::create_dir_all(&dir).map_err(LabError::io(format!("create {}", dir.display())))?;
            if let Some(written) = &host.written {
                write(&dir.join("clusterserver.conf"), conf)?;
                let (place, dir) = (&host.place, dir.to_string_lossy());
                let mut toml = atmd_toml(written, host.address, place, &dir, self.port);
                if let Ok(offload) = std::env::var("ATM_OFFLOAD")
                    && !self.settings.contains("offload")
                {
                    toml += &format!("offload = {offload:?}\n");
                }
                // Make atmd stay root even if the package's user account exists. Also allow the
                // programs and login files that tests put in the lab's directory.
                let files = format!(
                    "[{:?}]",
                    Path::new(&*dir).parent().unwrap_or(Path::new("/"))
                );
                for (key, value) in [
                    ("user", "\"root\""),
                    ("programs", files.as_str()),
                    ("logins", files.as_str()),
                ] {
                    if !self.settings.lines().any(|line| line.starts_with(key)) {
                        toml += &format!("{key} = {value}\n");
                    }
                }
                write(
                    &Path::new(&*dir).join("atmd.toml"),
                    &(toml + &self.settings),
                )?;
            }
        }
        Ok(())
    }
}

/// Starts atmd on every ATM and server, and checks that none exits immediately.
fn start_daemons(lab: &Lab, daemon: &Path) -> Result<(), LabError> {
    let daemon = daemon.to_string_lossy().into_owned();
    let hosts: Vec<_> = lab
        .hosts()
        .into_iter()
        .filter(|h| h.is_atm() || h.is_server())
        .collect();
    for host in &hosts {
        let config = host.dir().join("atmd.toml").to_string_lossy().into_owned();
        host.spawn(ATMD, [daemon.as_str(), "--config", &config], &[])?;
    }
    // On a busy machine, entering a host's namespaces can take longer than `SETTLE`.
    let give_up = Instant::now() + FIRST_LINE_MAX;
    for host in &hosts {
        let is_silent = || fs::metadata(host.log(ATMD)).is_ok_and(|log| log.len() == 0);
        while is_silent() && Instant::now() < give_up {
            thread::sleep(Duration::from_millis(10));
        }
    }
    thread::sleep(SETTLE);
    for host in &hosts {
        if lab.condition(host.name(), ATMD)? == Condition::Dead {
            let log = host.log(ATMD);
            return Err(LabError::EndedAtOnce {
                host: host.name().to_owned(),
                process: ATMD.to_owned(),
                tail: tail(&log),
                log,
            });
        }
    }
    Ok(())
}

/// Returns `dir` as an absolute path. Fails if a running lab uses the directory. If a dead lab used
/// it, cleans that lab up.
fn own_directory(dir: &Path) -> Result<PathBuf, LabError> {
    let dir = std::path::absolute(dir).map_err(LabError::io(format!("use {}", dir.display())))?;
    match Record::read(&dir.join(RECORD_FILE)) {
        Err(LabError::NoLab { .. }) => {}
        Err(other) => return Err(other),
        Ok(record) if record.is_up() || record.anchor.is_some_and(Identity::is_alive) => {
            return Err(LabError::AlreadyUp {
                dir,
                prefix: record.prefix,
            });
        }
        Ok(record) => end(
            &Record {
                dir_is_temporary: false,
                ..record
            },
            || {},
        ),
    }
    Ok(dir)
}

/// Starts the process that keeps a user namespace alive between calls of `lab`.
fn anchor() -> Result<Option<Identity>, LabError> {
    if available()? != Privileges::UserNamespace {
        return Ok(None);
    }
    let mut command: Command = tool("setsid");
    command
        .args(["sleep", "infinity"])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let child = command.spawn().map_err(LabError::io(
        "start the process that keeps the user namespace",
    ))?;
    Ok(Identity::from_pid(child.id()))
}

pub(super) fn write(path: &Path, text: &str) -> Result<(), LabError> {
    fs::write(path, text).map_err(LabError::io(format!("write {}", path.display())))
}
