//! `atmd.toml`: what concerns this host alone. Everything the ATMs agree on is in clusterserver.conf.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use dataplane::OffloadMode;
use model::Prefix;
use serde::Deserialize;

use crate::rules::{Rule, Rules};

/// Where atmd looks without `--config`.
pub const DEFAULT_PATH: &str = "/etc/clusterserver/atmd.toml";

/// The checked file. docs/OPERATIONS.md lists every key with its default.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// This host as AtmPool or Servers writes it. Without it the host name and the local addresses are tried.
    pub name: Option<String>,
    /// The interfaces towards clients and servers, each an interface; none: only a witness can do without. A single one may stand
    /// without brackets, as `interface`.
    #[serde(default, alias = "interface", deserialize_with = "one_or_more")]
    pub interfaces: Vec<String>,
    /// clusterserver.conf, read at the first start only; afterwards the replicated version rules.
    #[serde(default = "default_cluster_config")]
    pub cluster_config: PathBuf,
    /// Log, snapshots and identity of this ATM.
    #[serde(default = "default_data_dir")]
    pub data_dir: PathBuf,
    /// How packets are received and sent.
    #[serde(default)]
    pub port: PortKind,
    /// Who forwards the packets of established connections.
    #[serde(default, with = "Offload")]
    pub offload: OffloadMode,
    /// Where the other ATMs reach this one. Its port is used for all ATMs.
    #[serde(default = "default_peer_listen")]
    pub peer_listen: SocketAddr,
    /// Where an ATM serves /metrics, /livez and /readyz.
    #[serde(default)]
    pub metrics_listen: Listen,
    /// Where an ATM serves the console.
    #[serde(default)]
    pub console_listen: Listen,
    /// The socket by which administrators of this host reach it.
    #[serde(default = "default_admin_socket")]
    pub admin_socket: PathBuf,
    /// The keys of this host. Without that file, addresses say who others are.
    #[serde(default = "default_key")]
    pub key: PathBuf,
    /// Who may connect to `peer_listen` at all; empty: everybody.
    #[serde(default, deserialize_with = "parsed::<Rule, Rules, _>")]
    pub access: Rules,
    /// Hosts that may do everything there without a certificate.
    #[serde(default, deserialize_with = "parsed::<Prefix, Vec<Prefix>, _>")]
    pub trust: Vec<Prefix>,
    /// Real-time scheduling of the threads that a failover hangs on.
    pub realtime: Option<RealtimePriority>,
    /// Keeps the process in memory.
    #[serde(default)]
    pub lock_memory: bool,
    /// What is logged, as tracing's EnvFilter writes it.
    #[serde(default = "default_log")]
    pub log: String,
    /// How.
    #[serde(default)]
    pub log_format: LogFormat,
}

/// The packet port.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum PortKind {
    /// TPACKET ring, sendmmsg and the virtio-net header.
    #[default]
    Ring,
    /// pnet's datalink channel: the simplest.
    Pnet,
}

/// Where a port that can be turned off listens.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub enum Listen {
    /// At its usual address.
    #[default]
    Usual,
    /// Nowhere.
    Off,
    /// At this address.
    At(SocketAddr),
}

impl Listen {
    pub(crate) fn or(self, usual: impl Into<SocketAddr>) -> Option<SocketAddr> {
        match self {
            Self::Usual => Some(usual.into()),
            Self::Off => None,
            Self::At(address) => Some(address),
        }
    }
}

impl TryFrom<String> for Listen {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let listen = text
            .parse()
            .ok()
            .map(Self::At)
            .or((text == "off").then_some(Self::Off));
        listen.ok_or(r#"write an address with a port, such as "10.0.0.1:9410", or "off""#)
    }
}

#[derive(Deserialize)]
#[serde(remote = "OffloadMode", rename_all = "lowercase")]
enum Offload {
    Auto,
    Xdp,
    Off,
}

/// Priority of the packet engine under real-time scheduling, 1 to 50; consensus has one more. 51 and above stay free: there
/// the kernel runs its threaded interrupts (at 50), and what an operator wants to be able to stop atmd with.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
#[serde(try_from = "u8")]
pub struct RealtimePriority(u8);

impl RealtimePriority {
    /// As sched(7) counts.
    pub fn get(self) -> u8 {
        self.0
    }
}

impl TryFrom<u8> for RealtimePriority {
    type Error = String;

    fn try_from(raw: u8) -> Result<Self, String> {
        match raw {
            1..=50 => Ok(Self(raw)),
            _ => Err(format!(
                "realtime = {raw}: the priority must be from 1 to 50"
            )),
        }
    }
}

/// How the log is written.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// For people.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// Interfaces of one ATM: clients, servers, and some more of either.
const IFACES_MAX: usize = 16;

/// A word, or a list of them. An empty word is no interface.
fn one_or_more<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(
        untagged,
        expecting = "expected the name of an interface, or a list of them"
    )]
    enum Names {
        One(String),
        More(Vec<String>),
    }
    Ok(match Names::deserialize(from)? {
        Names::One(name) if name.is_empty() => Vec::new(),
        Names::One(name) => vec![name],
        Names::More(names) => names,
    })
}

/// A list of texts that have a meaning.
fn parsed<'de, T, L, D>(from: D) -> Result<L, D::Error>
where
    T: FromStr<Err: std::fmt::Display>,
    L: FromIterator<T>,
    D: serde::Deserializer<'de>,
{
    let texts = Vec::<String>::deserialize(from)?;
    let values = texts.iter().map(|text| text.parse());
    values
        .collect::<Result<L, _>>()
        .map_err(serde::de::Error::custom)
}

fn default_cluster_config() -> PathBuf {
    "/etc/clusterserver/clusterserver.conf".into()
}

fn default_data_dir() -> PathBuf {
    "/var/lib/atmd".into()
}

fn default_peer_listen() -> SocketAddr {
    SocketAddr::from(([0, 0, 0, 0], 7410))
}

fn default_key() -> PathBuf {
    "/etc/clusterserver/cluster.key".into()
}

fn default_admin_socket() -> PathBuf {
    "/run/atmd/admin.sock".into()
}

fn default_log() -> String {
    "info,openraft=error,fjall=warn,lsm_tree=warn,h2=error".into()
}

/// An atmd.toml that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SettingsError {
    /// The file itself.
    #[error("{} cannot be read (--config names another file)", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// What the system says.
        #[source]
        source: io::Error,
    },
    /// Its content; the message shows the place.
    #[error("{}: {source}", path.display())]
    Parse {
        /// The file.
        path: PathBuf,
        /// What is wrong, with line and column.
        source: toml::de::Error,
    },
    /// A value that cannot work.
    #[error("{}: {what}", path.display())]
    Value {
        /// The file.
        path: PathBuf,
        /// What is wrong and what to do.
        what: String,
    },
}

impl Settings {
    /// Reads and checks a file.
    pub fn load(path: &Path) -> Result<Self, SettingsError> {
        let text = std::fs::read_to_string(path).map_err(|source| SettingsError::Read {
            path: path.to_owned(),
            source,
        })?;
        let settings: Self = toml::from_str(&text).map_err(|source| SettingsError::Parse {
            path: path.to_owned(),
            source,
        })?;
        settings.check().map_err(|what| SettingsError::Value {
            path: path.to_owned(),
            what,
        })?;
        Ok(settings)
    }

    fn check(&self) -> Result<(), String> {
        for (at, name) in self.interfaces.iter().enumerate() {
            // IFNAMSIZ is 16 with the terminating zero (linux/if.h).
            if name.is_empty() || name.len() > 15 {
                return Err(format!(
                    "interface \"{name}\": the name must have 1 to 15 characters"
                ));
            }
            if self.interfaces[..at].contains(name) {
                return Err(format!("interfaces: {name} is named twice"));
            }
        }
        if self.interfaces.len() > IFACES_MAX {
            return Err(format!("interfaces: there can be {IFACES_MAX} at most"));
        }
        if self.peer_listen.port() == 0 {
            return Err("peer_listen cannot have port 0: other hosts must know the port".into());
        }
        tracing_subscriber::EnvFilter::try_new(&self.log)
            .map_err(|error| format!("log = \"{}\": {error}", self.log))?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(text: &str) -> Result<Settings, String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("atmd.toml");
        std::fs::write(&path, text).unwrap();
        Settings::load(&path).map_err(|error| error.to_string())
    }

    #[test]
    fn one_line_is_enough() {
        let settings = load("interface = \"eth0\"").unwrap();
        assert_eq!(settings.interfaces, ["eth0"]);
        assert_eq!(settings.port, PortKind::Ring);
        assert_eq!(settings.peer_listen.to_string(), "0.0.0.0:7410");
        assert_eq!((settings.realtime, settings.lock_memory), (None, false));
    }

    #[test]
    fn mistakes_are_named() {
        for (text, named) in [
            ("interface = \"eth0\"\ncolour = 1", "colour"),
            ("interface = \"eth0\"\nport = \"dpdk\"", "dpdk"),
            ("interface = \"eth0\"\npeer_listen = \"here\"", "line 2"),
            ("interface = \"averyveryverylongname\"", "15"),
            ("interfaces = [\"eth0\", \"eth0\"]", "twice"),
            ("interfaces = [\"eth0\", \"\"]", "1 to 15"),
            ("interfaces = 3", "a list"),
            ("interface = \"eth0\"\ninterfaces = [\"eth1\"]", "duplicate"),
            ("peer_listen = \"0.0.0.0:0\"", "port 0"),
            ("access = [\"permit all\"]", "allow ADDRESS"),
            ("trust = [\"10.1.0.0/33\"]", "0 to 32"),
            ("interface = \"eth0\"\nrealtime = 0", "1 to 50"),
            ("interface = \"eth0\"\nrealtime = 51", "1 to 50"),
            ("interface = \"eth0\"\nlock_memory = 1", "line 2"),
            ("interface = \"eth0\"\nlog = \"a=b=c\"", "log"),
        ] {
            let error = load(text).unwrap_err();
            assert!(error.contains(named), "{text:?}: {error}");
        }
        assert!(
            Settings::load(Path::new("/nonexistent"))
                .unwrap_err()
                .to_string()
                .contains("--config")
        );
    }
}
