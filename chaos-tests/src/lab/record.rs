//! The lab's state on disk: `lab.json` in its directory, and a copy in the registry.
//!
//! The registry entry (`/run/atm-lab/PREFIX.json`) is written before anything is created, so the
//! next lab can clean up no matter how the owning process died.

use std::fmt;
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::error::LabError;
use super::place::Place;
use super::process::Identity;

/// Directory of the records of all labs in this mount namespace.
pub const REGISTRY: &str = "/run/atm-lab";

/// Name of the record in the lab's directory.
pub const RECORD_FILE: &str = "lab.json";

/// The maximum size of a record file. Even the largest lab's record is far smaller.
const RECORD_BYTES_MAX: u64 = 4 << 20;

/// The packet port that `atmd` uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum PortKind {
    /// TPACKET_V3 and `sendmmsg`.
    #[default]
    Ring,
    /// pnet's datalink channel.
    Pnet,
}

impl PortKind {
    /// Reads the environment variable `ATM_PORT`. Panics if its value is not a known packet port.
    pub(super) fn from_env() -> Self {
        std::env::var("ATM_PORT").map_or(Self::Ring, |name| {
            clap::ValueEnum::from_str(&name, false).expect("ATM_PORT is ring or pnet")
        })
    }
}

impl fmt::Display for PortKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ring => "ring",
            Self::Pnet => "pnet",
        })
    }
}

/// The record of one lab.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Prefix of the lab's namespace names.
    pub prefix: String,
    /// Absolute path of the lab's directory.
    pub dir: PathBuf,
    /// Whether teardown removes the directory.
    pub dir_is_temporary: bool,
    /// The process that built the lab.
    pub owner: Identity,
    /// Whether the lab outlives its owner.
    pub persistent: bool,
    /// The boot id. Pids and namespaces from another boot are meaningless.
    pub boot: String,
    /// The process that keeps a rootless lab's user namespace alive.
    pub anchor: Option<Identity>,
    /// The ATMs' packet port.
    pub port: PortKind,
    /// Whether the userspace switch connects the hosts instead of a bridge.
    #[serde(default)]
    pub switched: bool,
    /// IPv4 addresses of the virtual hosts.
    pub vips: Vec<Ipv4Addr>,
    /// The NAT servers' gateway address, which moves with the VIPs.
    #[serde(default)]
    pub gateway: Option<Ipv4Addr>,
    /// All addresses of the virtual hosts, in file order.
    #[serde(default)]
    pub virtual_addresses: Vec<IpAddr>,
    /// The subset of [`Self::virtual_addresses`] that is configured in the active ATM's kernel.
    #[serde(default)]
    pub floating: Vec<IpAddr>,
    pub hosts: Vec<HostRecord>,
    /// Inodes of the lab's network namespaces, including the switch's.
    pub namespace_inodes: Vec<u64>,
    /// The latest process started under each name.
    pub processes: Vec<ProcessRecord>,
}

/// One host of a lab.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostRecord {
    /// The host's name in the lab, such as `atm1`, `serv1` or `client`.
    pub name: String,
    pub namespace: String,
    /// Address of `eth0`.
    pub address: Ipv4Addr,
    /// MAC of `eth0`.
    pub mac: [u8; 6],
    /// Whether the host is listed in the ATM pool.
    pub atm: bool,
    pub server: bool,
    /// The host's name in the configuration.
    pub written: Option<String>,
    /// The host's segment, additional addresses and routes.
    #[serde(default)]
    pub place: Place,
}

/// One process of a lab.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessRecord {
    pub host: String,
    /// The process's name. Its log is `<dir>/<host>/<name>.log`.
    pub name: String,
    /// Pid and start time. The process is a session leader.
    pub identity: Identity,
    pub argv: Vec<String>,
    /// Extra environment variables.
    pub env: Vec<(String, String)>,
}

impl Record {
    /// Name of the namespace that holds the bridge.
    pub fn switch(&self) -> String {
        format!("{}-sw", self.prefix)
    }

    /// All namespaces of the lab.
    pub fn namespaces(&self) -> impl Iterator<Item = String> + '_ {
        std::iter::once(self.switch()).chain(self.hosts.iter().map(|h| h.namespace.clone()))
    }

    pub fn host(&self, name: &str) -> Result<&HostRecord, LabError> {
        self.hosts
            .iter()
            .find(|h| h.name == name)
            .ok_or_else(|| LabError::NoHost {
                name: name.to_owned(),
                known: self
                    .hosts
                    .iter()
                    .map(|h| h.name.as_str())
                    .collect::<Vec<_>>()
                    .join(", "),
            })
    }

    /// Returns the router of a routed lab, or `None` in any other lab.
    pub fn central_router(&self) -> Option<&HostRecord> {
        let mut hosts = self.hosts.iter();
        hosts.find(|host| host.place.router && host.place.router_interface().is_some())
    }

    /// The process called `name` on `host`.
    pub fn process(&self, host: &str, name: &str) -> Result<&ProcessRecord, LabError> {
        self.host(host)?;
        self.processes
            .iter()
            .find(|p| p.host == host && p.name == name)
            .ok_or_else(|| LabError::NoProcess {
                host: host.to_owned(),
                process: name.to_owned(),
            })
    }

    /// Directory of a host's files.
    pub fn host_dir(&self, host: &str) -> PathBuf {
        self.dir.join(host)
    }

    /// Returns the directory that a host sees as `/run/atmd`.
    pub(crate) fn sockets(&self, host: &str) -> PathBuf {
        self.host_dir(host).join("run")
    }

    /// Log of the process `name` of `host`.
    pub fn log(&self, host: &str, name: &str) -> PathBuf {
        self.host_dir(host).join(format!("{name}.log"))
    }

    /// Returns whether the lab is abandoned. This is the case after a reboot, or if the owner of a
    /// non-persistent lab has died.
    pub fn is_stale(&self) -> bool {
        self.boot != boot_id() || (!self.persistent && !self.owner.is_alive())
    }

    /// Returns whether the lab's namespaces still exist, as seen from this mount namespace.
    pub fn is_up(&self) -> bool {
        self.boot == boot_id() && Path::new("/run/netns").join(self.switch()).exists()
    }

    /// Lists what is left of the lab in this mount namespace: namespaces, registry entry and
    /// temporary directory.
    pub fn remains(&self) -> Vec<String> {
        let namespaces = self.namespaces();
        let namespaces = namespaces.map(|name| Path::new("/run/netns").join(name));
        let dir = self.dir_is_temporary.then(|| self.dir.clone());
        let paths = namespaces.chain([registry_path(&self.prefix)]).chain(dir);
        paths
            .filter(|path| path.exists())
            .map(|path| path.display().to_string())
            .collect()
    }

    /// Atomically writes each copy of the record: in the lab's directory and in the registry.
    pub(crate) fn save(&self) -> Result<(), LabError> {
        let text = serde_json::to_string_pretty(self).map_err(|e| LabError::Record {
            path: self.dir.join(RECORD_FILE),
            reason: e.to_string(),
        })?;
        for path in [registry_path(&self.prefix), self.dir.join(RECORD_FILE)] {
            replace(&path, &text).map_err(LabError::io(format!("write {}", path.display())))?;
        }
        Ok(())
    }

    /// Reads the record in `path`.
    pub fn read(path: &Path) -> Result<Self, LabError> {
        let bad = |reason: String| LabError::Record {
            path: path.to_owned(),
            reason,
        };
        let length = match fs::metadata(path) {
            Ok(metadata) => metadata.len(),
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                let dir = path.parent().unwrap_or(path).to_owned();
                return Err(LabError::NoLab { dir });
            }
            Err(e) => return Err(bad(e.to_string())),
        };
        if length > RECORD_BYTES_MAX {
            return Err(bad(format!(
                "{length} bytes are more than {RECORD_BYTES_MAX}"
            )));
        }
        let text = fs::read_to_string(path).map_err(|e| bad(e.to_string()))?;
        let record: Self = serde_json::from_str(&text).map_err(|e| bad(e.to_string()))?;
        // Validate the prefix, because it is used in commands and paths.
        if record.prefix.is_empty() || !record.prefix.bytes().all(|b| b.is_ascii_alphanumeric()) {
            return Err(bad(format!("{:?} is no prefix", record.prefix)));
        }
        Ok(record)
    }

    /// Removes the record from the lab's directory and from the registry.
    pub(crate) fn forget(&self) {
        let _ = fs::remove_file(registry_path(&self.prefix));
        // Another lab may have reused the directory in the meantime.
        let own = self.dir.join(RECORD_FILE);
        if Self::read(&own).is_ok_and(|r| r.prefix == self.prefix) {
            let _ = fs::remove_file(own);
        }
    }
}

/// Returns all labs in the registry. Ignores other files.
pub fn registered() -> Vec<Record> {
    let Ok(entries) = fs::read_dir(REGISTRY) else {
        return Vec::new();
    };
    entries
        .filter_map(|e| Some(e.ok()?.path()))
        .filter(|p| p.extension().is_some_and(|x| x == "json"))
        .filter_map(|p| Record::read(&p).ok())
        .collect()
}

/// Reserves a prefix that is unique among this machine's labs.
pub(crate) fn reserve_prefix() -> Result<String, LabError> {
    /// There are 36^5 prefixes, so a few attempts are enough unless the registry is broken.
    const TRIES_MAX: usize = 16;
    fs::create_dir_all(REGISTRY).map_err(LabError::io(format!("create {REGISTRY}")))?;
    for _ in 0..TRIES_MAX {
        let prefix = random_prefix().map_err(LabError::io("read /dev/urandom"))?;
        match fs::File::create_new(registry_path(&prefix)) {
            Ok(_) => return Ok(prefix),
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
            Err(e) => return Err(LabError::io(format!("write to {REGISTRY}"))(e)),
        }
    }
    Err(LabError::io("find a free prefix")(
        io::ErrorKind::AlreadyExists.into(),
    ))
}

pub(crate) fn boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id")
        .map(|s| s.trim().to_owned())
        .unwrap_or_default()
}

fn registry_path(prefix: &str) -> PathBuf {
    Path::new(REGISTRY).join(format!("{prefix}.json"))
}

/// Returns `l` and five base-36 digits, which is short enough to read in `ip netns`.
fn random_prefix() -> io::Result<String> {
    use std::io::Read as _;
    let mut bytes = [0_u8; 5];
    fs::File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    let digits = bytes
        .iter()
        .map(|b| char::from_digit(u32::from(b % 36), 36).unwrap_or('0'));
    Ok(std::iter::once('l').chain(digits).collect())
}

fn replace(path: &Path, text: &str) -> io::Result<()> {
    let fresh = path.with_extension("json.new");
    fs::write(&fresh, text)?;
    fs::rename(fresh, path)
}
