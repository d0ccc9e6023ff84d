//! Starts a cluster in a lab and queries it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use checkers::Checker;
use proto::admin::v1::ListConnectionsResponse;
use serde::de::DeserializeOwned;

use super::editing::Edits;
use super::error::ClusterError;
use super::fault::SETTLE_MAX;
use super::safety::Safety;
use super::status::{AtmStatus, Status};
use super::wait::wait_until;
use crate::injectors::Injectors;
use crate::lab::{ATMD, Builder, Host, LINES_PORT, Lab, LabError, has_ipv6, program};
use crate::lines::{Server, ServerArgs};

/// Time limit for a new cluster to elect an active ATM on a busy machine.
const START_MAX: Duration = Duration::from_secs(60);

/// Time limit for one `atmctl`: its own timeout plus slack for a busy machine.
const ATMCTL_MAX: Duration = Duration::from_secs(20);

/// A running cluster: ATMs, servers with `lines` behind the VIP, and a client.
///
/// Dropping it panics after a split brain, or after a client of [`Self::lines`] has lost a balanced
/// connection. A test that causes either on purpose says so with [`Self::waive`].
pub struct Cluster {
    /// Declared first, so that the lab keeps its logs if a check fails.
    pub(super) safety: Safety,
    /// Declared before the lab, so that the servers stop while their hosts still exist.
    _servers: Vec<Server>,
    lab: Lab,
    pub(super) atmctl: PathBuf,
    edits: Edits,
}

impl Cluster {
    /// Starts a lab with a client and the daemons. Returns once one ATM is active and the others
    /// have caught up.
    pub fn start_with(builder: Builder) -> Result<Self, ClusterError> {
        Self::start_prepared(builder, |_| Ok(()))
    }

    /// Like [`Self::start_with`], but first calls `prepare` to modify the hosts' interfaces or
    /// atmd.toml.
    pub fn start_prepared(
        builder: Builder,
        prepare: impl FnOnce(&Lab) -> Result<(), LabError>,
    ) -> Result<Self, ClusterError> {
        Self::start_running(
            builder,
            &program(ATMD)?,
            &[],
            &Injectors::default(),
            prepare,
        )
    }

    /// Builds the lab and serves `lines`, but starts no `atmd`, so that another balancer can take
    /// its place.
    pub fn start_without_daemons(builder: Builder) -> Result<Self, ClusterError> {
        let atmctl = program("atmctl")?;
        let lab = builder.client().without_daemons().start()?;
        Ok(Self {
            safety: Safety::default(),
            _servers: serve_lines(&lab, |host| host.is_server())?,
            lab,
            atmctl,
            edits: Edits::default(),
        })
    }

    /// Like [`Self::start_prepared`], with another atmd, its environment variables, and the
    /// injectors that disk and clock faults need.
    pub fn start_running(
        builder: Builder,
        daemon: &Path,
        env: &[(String, String)],
        injectors: &Injectors,
        prepare: impl FnOnce(&Lab) -> Result<(), LabError>,
    ) -> Result<Self, ClusterError> {
        // Fail on a missing binary before building anything.
        let atmctl = program("atmctl")?;
        let lab = builder.client().without_daemons().start()?;
        prepare(&lab)?;
        let safety = Safety::start(&lab)?;
        let servers = serve_lines(&lab, |host| host.is_server())?;
        for host in lab
            .hosts()
            .iter()
            .filter(|host| host.is_atm() || host.is_server())
        {
            let (daemon, config) = (daemon.to_string_lossy(), host.dir().join("atmd.toml"));
            let mut argv = if host.is_atm() {
                injectors.install(&lab, host.name())?
            } else {
                Vec::new()
            };
            let command = [daemon.as_ref(), "--config", &config.to_string_lossy()];
            argv.extend(command.map(str::to_owned));
            host.spawn(ATMD, argv, env)?;
        }
        let cluster = Self {
            lab,
            atmctl,
            edits: Edits::default(),
            safety,
            _servers: servers,
        };
        cluster.wait_until_whole(START_MAX)?;
        Ok(cluster)
    }

    /// Allows [`Checker::SingleOwner`] or [`Checker::Connections`] to fail.
    pub fn waive(&self, checker: Checker) {
        self.safety.waive(checker);
    }

    /// Waives all checks, for a run that judges a history of its own, or that measures CPU time.
    #[must_use]
    pub fn unchecked(self) -> Self {
        self.waive(Checker::SingleOwner);
        self.waive(Checker::Connections);
        self
    }

    pub fn edits(&self) -> &Edits {
        &self.edits
    }

    pub fn lab(&self) -> &Lab {
        &self.lab
    }

    /// Serves `lines` on each ATM that is not a server, for the clients of floating addresses.
    pub fn serve_lines_on_atms(&self) -> Result<Vec<Server>, ClusterError> {
        serve_lines(&self.lab, |host| host.is_atm() && !host.is_server())
    }

    /// Returns the first VIP of either IP version.
    pub fn target(&self) -> IpAddr {
        let addresses = self.lab.virtual_addresses();
        addresses.first().copied().unwrap_or(self.vip().into())
    }

    /// Opens a connection from the client to `port` of `to`.
    pub fn connect(
        &self,
        to: IpAddr,
        port: u16,
        limit: Duration,
    ) -> Result<TcpStream, ClusterError> {
        let to = SocketAddr::from((to, port));
        let open = || TcpStream::connect_timeout(&to, limit);
        let opened = self.lab.in_netns("client", open)?;
        opened.map_err(|source| ClusterError::Workload {
            what: format!("connect to {to}"),
            source,
        })
    }

    /// Returns the first IPv4 VIP.
    pub fn vip(&self) -> Ipv4Addr {
        self.lab
            .vips()
            .first()
            .copied()
            .unwrap_or(Ipv4Addr::UNSPECIFIED)
    }

    /// Host names of the ATMs.
    pub fn atms(&self) -> Vec<String> {
        let hosts = self.lab.hosts();
        hosts
            .iter()
            .filter(|host| host.is_atm())
            .map(|host| host.name().to_owned())
            .collect()
    }

    /// The ATMs' hosts other than `host`.
    pub fn others(&self, host: &str) -> Vec<String> {
        self.atms()
            .into_iter()
            .filter(|other| other != host)
            .collect()
    }

    /// Returns the host of the ATM that the configuration calls `name`.
    pub fn host_of(&self, name: &str) -> Result<String, ClusterError> {
        let record = self.lab.record();
        let found = record
            .hosts
            .iter()
            .find(|host| host.written.as_deref() == Some(name));
        let known = || {
            record
                .hosts
                .iter()
                .filter_map(|host| host.written.clone())
                .collect::<Vec<_>>()
        };
        found.map(|host| host.name.clone()).ok_or_else(|| {
            LabError::NoHost {
                name: name.to_owned(),
                known: known().join(", "),
            }
            .into()
        })
    }

    /// Returns the configuration's name for the ATM on `host`.
    pub fn name_of(&self, host: &str) -> Result<String, ClusterError> {
        Ok(self
            .lab
            .record()
            .host(host)?
            .written
            .clone()
            .unwrap_or_default())
    }

    /// Runs `atmctl` on `host` with JSON output. A nonzero exit code is not an error.
    pub fn atmctl(&self, host: &str, args: &[&str]) -> Result<CommandOutput, ClusterError> {
        let program = self.atmctl.to_string_lossy();
        let argv = [&[program.as_ref(), "--output", "json"], args].concat();
        let output = self.lab.host(host)?.exec_within(ATMCTL_MAX, argv)?;
        Ok(CommandOutput {
            host: host.to_owned(),
            args: args.join(" "),
            code: output.status.code(),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        })
    }

    /// Runs `atmctl status` on `host`.
    pub fn status(&self, host: &str) -> Result<Status, ClusterError> {
        self.atmctl(host, &["--timeout", "10", "status"])?.json()
    }

    /// Like [`Self::status`] with a short timeout, for callers that can retry or ask another ATM.
    pub(crate) fn quick_status(&self, host: &str) -> Result<Status, ClusterError> {
        self.atmctl(host, &["--timeout", "2", "status"])?.json()
    }

    /// Polls the status of `hosts` in turn until one satisfies `holds`.
    pub fn wait_for(
        &self,
        what: &str,
        hosts: &[impl AsRef<str>],
        limit: Duration,
        holds: impl Fn(&Status) -> bool,
    ) -> Result<Status, ClusterError> {
        let mut turn = 0;
        let mut seen = BTreeMap::new();
        wait_until(what, limit, || {
            let host = hosts[turn % hosts.len().max(1)].as_ref();
            turn += 1;
            let status = self.quick_status(host);
            match status {
                Ok(status) if holds(&status) => return Ok(status),
                Ok(status) => seen.insert(host, format!("{status:?}")),
                Err(error) => seen.insert(host, error.to_string()),
            };
            Err(format!("{seen:#?}"))
        })
    }

    /// Waits for an active ATM and backups that have caught up.
    pub fn wait_until_whole(&self, limit: Duration) -> Result<Status, ClusterError> {
        let what = "an active ATM and backups that caught up";
        self.wait_until_caught_up(what, &self.atms(), limit, |_| true)
    }

    /// Polls `hosts` until an ATM is active and the selected ATMs have caught up. The target is the
    /// log index at the time they all first responded, because the log keeps growing under load.
    pub(crate) fn wait_until_caught_up(
        &self,
        what: &str,
        hosts: &[String],
        limit: Duration,
        is_meant: impl Fn(&AtmStatus) -> bool,
    ) -> Result<Status, ClusterError> {
        let ends = RefCell::new(BTreeMap::new());
        self.wait_for(what, hosts, limit, |status| {
            let meant = || status.atms.iter().filter(|atm| is_meant(atm));
            let end = meant().map(|atm| atm.applied_index + atm.lag).max();
            let is_there = status.active.is_some() && meant().all(|atm| atm.reachable);
            end.filter(|_| is_there).is_some_and(|end| {
                let first_end = *ends.borrow_mut().entry(status.epoch).or_insert(end);
                meant().all(|atm| atm.lag == 0 || atm.applied_index >= first_end)
            })
        })
    }

    /// Runs `atmctl config apply` with `text` on `host`. `further` holds extra options. A rejected
    /// configuration is not an error.
    pub fn apply(
        &self,
        host: &str,
        text: &str,
        further: &[&str],
    ) -> Result<CommandOutput, ClusterError> {
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let file = self.lab.dir().join(format!("applied-{number}.conf"));
        fs::write(&file, text).map_err(LabError::io("write a configuration"))?;
        let path = file.to_string_lossy();
        let response = self.atmctl(
            host,
            &[&["config", "apply", path.as_ref()], further].concat(),
        );
        // A long run would leave thousands of these files.
        let _ = fs::remove_file(&file);
        response
    }

    /// Waits for an active ATM, and returns its host and the status.
    pub fn active(&self) -> Result<(String, Status), ClusterError> {
        let active = |status: &Status| status.active.is_some();
        let status = self.wait_for("an active ATM", &self.atms(), START_MAX, active)?;
        let host = self.host_of(status.active.as_deref().unwrap_or_default())?;
        Ok((host, status))
    }

    /// Returns the connections known to the ATM on `host`, as a map from client address to server.
    pub fn connections(&self, host: &str) -> Result<BTreeMap<String, String>, ClusterError> {
        let list: ListConnectionsResponse =
            self.atmctl(host, &["connections", "--local"])?.json()?;
        Ok(list
            .connections
            .into_iter()
            .map(|c| (c.client, c.server))
            .collect())
    }

    /// Waits until the ATM on `host` lists `count` connections, and returns them. A connection on
    /// its hashed server is listed only after a second (ADR-0032).
    pub fn wait_for_records(
        &self,
        host: &str,
        count: usize,
    ) -> Result<BTreeMap<String, String>, ClusterError> {
        wait_until(
            &format!("{count} records on {host}"),
            SETTLE_MAX,
            || match self.connections(host) {
                Ok(listed) if listed.len() == count => Ok(listed),
                other => Err(format!("{other:?}")),
            },
        )
    }

    /// Returns a field of /proc/PID/status of the atmd on `host`, such as `VmRSS`, in bytes.
    pub fn memory(&self, host: &str, field: &str) -> Option<u64> {
        Some(1024 * self.process_status(host, field)?.parse::<u64>().ok()?)
    }

    /// Returns the first word of a field of /proc/PID/status of the atmd on `host`.
    pub fn process_status(&self, host: &str, field: &str) -> Option<String> {
        let mut processes = self.lab.record().processes.into_iter();
        let atmd = processes.find(|process| process.host == host && process.name == ATMD)?;
        let status = fs::read_to_string(format!("/proc/{}/status", atmd.identity.pid)).ok()?;
        let line = status.lines().find(|line| line.starts_with(field))?;
        line.split_whitespace().nth(1).map(str::to_owned)
    }

    /// Returns the log of atmd on `host`, including earlier runs.
    pub fn log(&self, host: &str) -> Result<String, ClusterError> {
        let path = self.lab.host(host)?.log(ATMD);
        Ok(fs::read(path)
            .map(|b| String::from_utf8_lossy(&b).into_owned())
            .unwrap_or_default())
    }

    /// Waits until the log of atmd on `host` contains `text`, and returns the log. A separate
    /// thread writes the log, so a line can appear after the effect that it reports.
    pub fn wait_for_log(&self, host: &str, text: &str) -> Result<String, ClusterError> {
        wait_until(
            &format!("{text:?} in the log of {host}"),
            SETTLE_MAX,
            || {
                let log = self.log(host).map_err(|error| error.to_string())?;
                if log.contains(text) {
                    Ok(log)
                } else {
                    Err(log)
                }
            },
        )
    }
}

/// Starts a server for `lines`, named after its host, on each host that `is_chosen` selects.
fn serve_lines(lab: &Lab, is_chosen: fn(&Host<'_>) -> bool) -> Result<Vec<Server>, ClusterError> {
    let serve = |host: Host<'_>| {
        let args = ServerArgs {
            listen: on_every_address(LINES_PORT),
            name: host.name().to_owned(),
        };
        let server = host.in_netns(|| Server::start(args))?;
        server.map_err(|error| ClusterError::Workload {
            what: format!("serve lines on {}", host.name()),
            source: std::io::Error::other(error),
        })
    };
    lab.hosts()
        .into_iter()
        .filter(is_chosen)
        .map(serve)
        .collect()
}

/// Returns a wildcard address. It accepts both IP versions if the kernel supports IPv6.
pub fn on_every_address(port: u16) -> SocketAddr {
    if has_ipv6() {
        SocketAddr::from(([0_u16; 8], port))
    } else {
        SocketAddr::from(([0, 0, 0, 0], port))
    }
}

/// The exit code and output of `atmctl`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandOutput {
    host: String,
    args: String,
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl CommandOutput {
    /// Parses the output. Fails if the exit code is nonzero.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, ClusterError> {
        if self.code != Some(0) {
            return Err(self.wrong(self.stderr.clone()));
        }
        self.json_of_any()
    }

    /// Parses the output regardless of the exit code.
    pub fn json_of_any<T: DeserializeOwned>(&self) -> Result<T, ClusterError> {
        serde_json::from_str(&self.stdout)
            .map_err(|error| self.wrong(format!("{error}: {}{}", self.stdout, self.stderr)))
    }

    pub(super) fn wrong(&self, why: String) -> ClusterError {
        ClusterError::Atmctl {
            host: self.host.clone(),
            args: self.args.clone(),
            code: self.code,
            stderr: why,
        }
    }
}
