//! Parses `atmd.toml`, the settings local to one host. Cluster-wide settings are in
//! clusterserver.conf.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use dataplane::{OffloadMode, PortKind};
use model::Prefix;
use model::bgp::SessionConfig;
use serde::Deserialize;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use crate::rules::{Rule, Rules};

/// The path used unless `--config` is given. This file need not exist.
pub const DEFAULT_PATH: &str = "/etc/clusterserver/atmd.toml";

/// The validated contents of atmd.toml. See docs/operations/atmd.md#settings.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
#[serde(default, deny_unknown_fields)]
pub struct Settings {
    /// The file that these settings were loaded from.
    #[serde(skip)]
    pub path: Option<PathBuf>,
    /// This host's name under `AtmPool` or `Servers`. If unset, the host is matched by its host
    /// name and local addresses.
    pub name: Option<String>,
    /// The network interfaces that face clients and servers. If there are none, they are chosen
    /// at startup.
    pub interfaces: Vec<String>,
    /// True if `interfaces` was filled in at startup, because the file names none.
    #[serde(skip)]
    pub has_chosen_interfaces: bool,
    /// The path of clusterserver.conf. Once the ATM belongs to a cluster, the replicated version
    /// applies instead.
    pub cluster_config: PathBuf,
    /// The directory for this ATM's Raft log, snapshots and identity.
    pub data_dir: PathBuf,
    /// Whether this ATM may found a cluster with the other ATMs in its configuration file. `atmctl
    /// init` and `atmctl join` turn this off.
    pub bootstrap: bool,
    /// The backend for receiving and sending packets.
    #[serde(with = "PortKindDef")]
    pub port: PortKind,
    /// Whether established flows are offloaded to the BPF fast path.
    #[serde(with = "OffloadModeDef")]
    pub offload: OffloadMode,
    /// Whether the host's own firewall judges new connections to the balanced ports.
    pub firewall: FirewallMode,
    /// The listen address for the other ATMs. All ATMs must use the same port. `[::]` stands for
    /// all addresses of both IP versions.
    pub peer_listen: SocketAddr,
    /// The listen address for /metrics, /livez and /readyz.
    pub metrics_listen: Listen,
    /// Whether the metrics have series for each server.
    pub metrics_by_server: bool,
    /// The listen address for the web console and the JSON API.
    pub console_listen: Listen,
    /// A PEM file with the operator's certificate for the console, followed by its chain.
    pub console_certificate: Option<PathBuf>,
    /// A PEM file with the private key, unless that is in `console_certificate`.
    pub console_key: Option<PathBuf>,
    /// The path of the Unix socket for local administrators.
    pub admin_socket: PathBuf,
    /// The path of this host's key file. If the file does not exist and this host never had
    /// certificates, peers are identified by IP address.
    pub key: PathBuf,
    /// The directory that stores this host's certificates and revocation list. See
    /// [`Self::key_state_dir`] for the default.
    pub key_state_dir: Option<PathBuf>,
    /// The access list for `peer_listen`. An empty list allows every address.
    #[serde(deserialize_with = "parsed::<Rule, Rules, _>")]
    pub access: Rules,
    /// Networks whose hosts get full access on `peer_listen` without a certificate.
    #[serde(deserialize_with = "parsed::<Prefix, Vec<Prefix>, _>")]
    pub trust: Vec<Prefix>,
    /// The user that `atmd` switches to when started as root. Defaults to `atmd` if that user
    /// exists.
    pub user: Option<String>,
    /// The programs that clusterserver.conf may run as any user. An entry is a program, a directory
    /// of programs, or a program with its first arguments.
    pub programs: Vec<PathBuf>,
    /// The files that `agent-login=` may refer to. An entry is a file or a directory of files.
    pub logins: Vec<PathBuf>,
    /// The real-time priority of the threads that failover depends on. If unset, they use normal
    /// scheduling.
    pub realtime: Option<RealtimePriority>,
    /// Whether to lock the process in memory, so that it is never paged out.
    pub lock_memory: bool,
    /// The log filter, in the syntax of tracing's `EnvFilter`.
    pub log: String,
    pub log_format: LogFormat,
    /// The destination of the connection log, for services with `log=`.
    pub connection_log: LogDestination,
    /// The session for addresses with `announce=bgp`.
    pub bgp: BgpSettings,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            path: None,
            name: None,
            interfaces: Vec::new(),
            has_chosen_interfaces: false,
            cluster_config: "/etc/clusterserver/clusterserver.conf".into(),
            data_dir: "/var/lib/atmd".into(),
            bootstrap: true,
            port: PortKind::Ring,
            offload: OffloadMode::Auto,
            firewall: FirewallMode::Apply,
            peer_listen: (Ipv6Addr::UNSPECIFIED, 7410).into(),
            metrics_listen: Listen::Usual,
            metrics_by_server: true,
            console_listen: Listen::Usual,
            console_certificate: None,
            console_key: None,
            admin_socket: "/run/atmd/admin.sock".into(),
            key: "/etc/clusterserver/cluster.key".into(),
            key_state_dir: None,
            access: Rules::default(),
            trust: Vec::new(),
            user: None,
            programs: vec!["/etc/clusterserver/programs".into()],
            logins: vec!["/etc/clusterserver/logins".into()],
            realtime: None,
            lock_memory: false,
            log: "info,openraft=error,h2=error".into(),
            log_format: LogFormat::Text,
            connection_log: LogDestination::File("/var/log/atmd/connections.log".into()),
            bgp: BgpSettings::default(),
        }
    }
}

/// The table `[bgp]`: the session with this host's routing daemon (ADR-0035). The defaults match
/// the files in packaging/bgp.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
#[serde(default, deny_unknown_fields)]
pub struct BgpSettings {
    /// The routing daemon's loopback address and port.
    pub peer: SocketAddr,
    /// The source address, by which the routing daemon recognises the session.
    pub local_address: IpAddr,
    pub asn: u32,
    /// The routing daemon's AS number, if it differs from `asn`.
    pub peer_asn: Option<u32>,
    pub router_id: Ipv4Addr,
    /// The BGP hold time, from 3 to 240 seconds. It limits how long a hung `atmd` keeps its routes.
    pub hold_time_s: u16,
    /// The next hops of the routes. The routing daemon replaces them with an address of this host.
    pub next_hop: Ipv4Addr,
    pub next_hop6: Ipv6Addr,
    /// The time that a stopping `atmd` keeps forwarding after withdrawing its routes, up to 10 s.
    pub drain_ms: u64,
}

impl Default for BgpSettings {
    fn default() -> Self {
        Self {
            peer: (Ipv4Addr::LOCALHOST, 179).into(),
            local_address: Ipv4Addr::new(127, 0, 0, 2).into(),
            asn: 65000,
            peer_asn: None,
            router_id: Ipv4Addr::new(127, 0, 0, 2),
            hold_time_s: 3,
            // FRR refuses a next hop that is on loopback or on its own host.
            next_hop: Ipv4Addr::new(192, 0, 2, 1),
            next_hop6: Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1),
            drain_ms: 1000,
        }
    }
}

impl BgpSettings {
    pub(crate) fn session(&self) -> SessionConfig {
        SessionConfig {
            asn: self.asn,
            peer_asn: self.peer_asn.unwrap_or(self.asn),
            router_id: self.router_id,
            hold_time_s: self.hold_time_s,
            next_hop: self.next_hop,
            next_hop6: self.next_hop6,
        }
    }

    fn check(&self) -> Result<(), &'static str> {
        let (peer, local) = (self.peer, self.local_address);
        if !peer.ip().is_loopback() || peer.port() == 0 {
            Err("peer must be a loopback address with a port: let BIRD or FRR reach the routers")
        } else if !local.is_loopback() || local.is_ipv4() != peer.is_ipv4() {
            Err("local_address must be a loopback address in the IP version of peer")
        } else if self.asn == 0 || self.peer_asn == Some(0) {
            Err("asn and peer_asn must be from 1 to 4294967295")
        } else if self.router_id.is_unspecified() {
            Err("router_id cannot be 0.0.0.0")
        } else if !(3..=240).contains(&self.hold_time_s) {
            Err("hold_time_s must be from 3 to 240")
        } else if self.drain_ms > 10_000 {
            Err("drain_ms must be from 0 to 10000")
        } else {
            Ok(())
        }
    }
}

/// The listen address of an optional service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub enum Listen {
    /// Use the service's default address.
    Usual,
    /// Disable the service.
    Off,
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
#[serde(remote = "PortKind", rename_all = "lowercase")]
enum PortKindDef {
    Ring,
    Pnet,
}

#[derive(Deserialize)]
#[serde(remote = "OffloadMode", rename_all = "lowercase")]
enum OffloadModeDef {
    Auto,
    Xdp,
    Off,
}

/// The values of the setting `firewall`.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum FirewallMode {
    Apply,
    /// The balanced ports are open to all, whatever the host's firewall says.
    Bypass,
}

/// The real-time priority of the packet engine, from 1 to 50. Raft runs one level higher. Higher
/// levels are left free for an operator's tools, and the kernel's interrupt threads run at 50.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
#[serde(try_from = "u8")]
pub struct RealtimePriority(u8);

impl RealtimePriority {
    /// Returns the priority as defined in sched(7).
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

/// The output format of the log.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Human-readable lines.
    Text,
    /// One JSON object per line.
    Json,
}

/// The values of the setting `connection_log`.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
#[serde(try_from = "String")]
pub enum LogDestination {
    File(PathBuf),
    Journal,
    /// Only the API streams the log.
    Off,
}

impl TryFrom<String> for LogDestination {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        match text.as_str() {
            "journal" => Ok(Self::Journal),
            "off" => Ok(Self::Off),
            path if path.starts_with('/') => Ok(Self::File(text.into())),
            _ => Err(r#"write an absolute path, "journal" or "off""#),
        }
    }
}

/// Deserializes a list of strings and parses each as a `T`.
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

/// An error from loading atmd.toml.
#[derive(Debug, thiserror::Error)]
pub enum SettingsError {
    #[error("{} cannot be read (--config names another file)", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The file is not valid TOML, or has an unknown key or a malformed value.
    #[error("{}: {source}", path.display())]
    Parse {
        path: PathBuf,
        /// The parser's error, with line and column.
        source: toml::de::Error,
    },
    /// The file is the cluster's configuration instead of this host's settings.
    #[error(
        "{} is a clusterserver.conf: `--config` takes atmd.toml, whose `cluster_config` names \
         this file",
        .0.display()
    )]
    ClusterFile(PathBuf),
    /// A value is out of range or conflicts with another.
    #[error("{}: {what}", path.display())]
    Value {
        path: PathBuf,
        /// A description of the problem and its remedy.
        what: String,
    },
}

impl Settings {
    /// Returns the directory of the key state. It defaults to the data directory's path with
    /// `-keys` appended, so that the key state survives if the data directory is replaced.
    pub fn key_state_dir(&self) -> PathBuf {
        self.key_state_dir.clone().unwrap_or_else(|| {
            // Collecting the components drops a trailing slash.
            let data_dir: PathBuf = self.data_dir.components().collect();
            let mut beside = data_dir.into_os_string();
            beside.push("-keys");
            beside.into()
        })
    }

    /// Parses and validates the `text` of the settings file at `path`.
    pub(crate) fn parse(path: &Path, text: &str) -> Result<Self, SettingsError> {
        if let Some((at, found)) = find_lookalike(text) {
            let line = text[..at].matches('\n').count() + 1;
            return Err(SettingsError::Value {
                path: path.to_owned(),
                what: format!("line {line}: {found}"),
            });
        }
        let mut settings: Self = toml::from_str(text).map_err(|source| {
            let path = path.to_owned();
            match text.lines().any(|line| line.trim() == "EndAtmPool") {
                true => SettingsError::ClusterFile(path),
                false => SettingsError::Parse { path, source },
            }
        })?;
        settings.check().map_err(|what| SettingsError::Value {
            path: path.to_owned(),
            what,
        })?;
        settings.path = Some(path.to_owned());
        Ok(settings)
    }

    fn check(&self) -> Result<(), String> {
        conf::check_interfaces(&self.interfaces)?;
        if self.peer_listen.port() == 0 {
            return Err("peer_listen cannot have port 0: other hosts must know the port".into());
        }
        if self.console_key.is_some() && self.console_certificate.is_none() {
            return Err("console_key needs console_certificate: set both, or neither".into());
        }
        for (key, paths) in [("programs", &self.programs), ("logins", &self.logins)] {
            if let Some(path) = paths.iter().find(|path| !path.is_absolute()) {
                return Err(format!("{key}: {path:?} must be an absolute path"));
            }
        }
        self.bgp.check().map_err(|what| format!("[bgp]: {what}"))?;
        tracing_subscriber::EnvFilter::try_new(&self.log)
            .map_err(|error| format!("log = \"{}\": {error}", self.log))?;
        Ok(())
    }
}

/// Returns a pasted or damaged character that breaks the syntax or hides in a value, with an offset
/// on its line.
fn find_lookalike(text: &str) -> Option<(usize, conf::Lookalike)> {
    match DeTable::parse(text) {
        Ok(table) => (table.get_ref().values()).find_map(|value| find_hidden(text, value)),
        Err(error) => {
            let before = text.get(..error.span()?.start)?;
            let start = before.rfind('\n').map_or(0, |at| at + 1);
            let code = text[start..].split(['\n', '#']).next()?;
            Some((start, conf::lookalikes(code).next()?))
        }
    }
}

fn find_hidden(text: &str, value: &Spanned<DeValue<'_>>) -> Option<(usize, conf::Lookalike)> {
    let within = |inner| find_hidden(text, inner);
    match value.get_ref() {
        DeValue::Array(items) => items.iter().find_map(within),
        DeValue::Table(table) => table.values().find_map(within),
        DeValue::String(_) => {
            // The written form counts, so that an escape can still give such a character.
            let found = conf::lookalikes(text.get(value.span())?).find(|it| it.is_hidden())?;
            Some((value.span().start + found.at, found))
        }
        DeValue::Integer(_) | DeValue::Float(_) | DeValue::Boolean(_) | DeValue::Datetime(_) => {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(text: &(impl AsRef<[u8]> + ?Sized)) -> Result<Settings, String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("atmd.toml");
        std::fs::write(&path, text).unwrap();
        Settings::load(&path).map_err(|error| error.to_string())
    }

    #[test]
    fn one_line_is_enough() {
        let settings = load("interfaces = [\"eth0\"]").unwrap();
        assert_eq!(settings.interfaces, ["eth0"]);
        assert_eq!(settings.port, PortKind::Ring);
        assert_eq!(settings.peer_listen.to_string(), "[::]:7410");
        assert_eq!((settings.realtime, settings.lock_memory), (None, false));
    }

    #[test]
    fn a_router_may_have_256_vlans() {
        let list = |count| Vec::from_iter((0..count).map(|id| format!("vlan{id}")));
        let load = |count| load(&format!("interfaces = {:?}", list(count)));
        assert_eq!(load(256).unwrap().interfaces, list(256));
        assert!(load(257).unwrap_err().contains("256 at most"));
    }

    #[test]
    fn other_encodings_are_read_and_pasted_characters_are_named() {
        let utf16 = "\u{feff}name = 'köln'\r\n".encode_utf16();
        let utf16 = Vec::from_iter(utf16.flat_map(u16::to_le_bytes));
        for bytes in [&utf16[..], b"name = 'k\xc3\xb6ln' # K\xf6ln"] {
            assert_eq!(load(bytes).unwrap().name.unwrap(), "köln");
        }
        for (bytes, named) in [
            (&b"data_dir = '/#/k\xf6ln'"[..], "a byte that is not UTF-8"),
            ("programs = ['/a', \"/b\u{a0}-c\"]".as_bytes(), "a no-break"),
            ("\u{a0}name = 'a'".as_bytes(), "a no-break space"),
            ("name = “a”".as_bytes(), "the quotation mark “"),
        ] {
            let error = load(&[b"\n", bytes].concat()).unwrap_err();
            assert!(error.contains(&format!("line 2: found {named}")), "{error}");
        }
    }

    #[test]
    fn a_pipe_is_refused() {
        let (reader, _) = io::pipe().unwrap();
        let path = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&reader));
        let error = Settings::load(Path::new(&path)).unwrap_err();
        assert!(error.to_string().contains("not a pipe"), "{error}");
    }

    #[test]
    fn mistakes_are_named() {
        for (text, named) in [
            ("interfaces = [\"eth0\"]\ncolour = 1", "colour"),
            ("interfaces = [\"eth0\"]\nport = \"dpdk\"", "dpdk"),
            ("interfaces = [\"eth0\"]\npeer_listen = \"here\"", "line 2"),
            ("interfaces = [\"averyveryverylongname\"]", "15"),
            ("interfaces = [\"eth0\", \"eth0\"]", "twice"),
            ("interfaces = [\"eth0\", \"\"]", "1 to 15"),
            ("interfaces = 3", "a sequence"),
            ("AtmPool\n AddAtm a\nEndAtmPool", "takes atmd.toml"),
            ("interface = 'eth0'", "`interfaces`"),
            ("peer_listen = \"0.0.0.0:0\"", "port 0"),
            ("[bgp]\npeer = \"10.0.0.254:179\"", "loopback"),
            ("[bgp]\npeer = \"[::1]:179\"", "local_address"),
            ("[bgp]\nasn = 0", "from 1"),
            ("[bgp]\nhold_time_s = 0", "3 to 240"),
            ("[bgp]\npassword = \"x\"", "password"),
            ("programs = [\"bin\"]", "absolute"),
            ("logins = [\"\"]", "absolute"),
            ("access = [\"permit all\"]", "allow ADDRESS"),
            ("trust = [\"10.1.0.0/33\"]", "0 to 32"),
            ("interfaces = [\"eth0\"]\nrealtime = 0", "1 to 50"),
            ("interfaces = [\"eth0\"]\nrealtime = 51", "1 to 50"),
            ("interfaces = [\"eth0\"]\nlock_memory = 1", "line 2"),
            ("interfaces = [\"eth0\"]\nlog = \"a=b=c\"", "log"),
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
