//! Loads clusterserver.conf: validates it, resolves its host names, and finds this host's roles.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use conf::{Config, Diagnostic, PrefixLength, Severity};
use failover::members::PeerAddr;
use futures_util::future::join_all;
use model::command::Control;
use model::config::noted_addresses;
use model::ids::ConfigNumber;
use model::server::{Names, Resolved};
use model::state::{ConfigVersion, State};
use sha2::{Digest, Sha256};
use tokio::net::lookup_host;
use tokio::time::{Instant, timeout_at};

use crate::host::{Host, helper};

/// A host name that does not resolve within this time is treated as unknown.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);

/// A validated configuration with its host names resolved.
#[derive(Clone, Debug)]
pub(crate) struct ClusterFile {
    /// The original text of the file.
    pub(crate) source: String,
    pub(crate) config: Config,
    /// The address of each host name in the file.
    pub(crate) hosts: BTreeMap<String, IpAddr>,
}

/// The addresses that host names have in a committed version.
#[derive(Clone, Debug, Default)]
pub(crate) struct KnownHosts {
    /// The last address of each name. It is used if the name no longer resolves.
    pub(crate) last: BTreeMap<String, IpAddr>,
    /// Whether these names keep their addresses even if they resolve to others.
    pub(crate) are_kept: bool,
}

impl KnownHosts {
    /// Lets the names in `last` fall back to their addresses there.
    pub(crate) const fn fallback(last: BTreeMap<String, IpAddr>) -> Self {
        let are_kept = false;
        Self { last, are_kept }
    }

    /// Replaces the addresses that were `found` for `name` if it keeps its last one, and then says
    /// why.
    fn settle(&self, name: &str, found: &mut Vec<IpAddr>) -> Option<String> {
        let last = *self.last.get(name)?;
        let why = match found.iter().find(|it| is_reachable(**it)) {
            None => Some(format!("{name} no longer resolves, and keeps {last}")),
            Some(_) if !self.are_kept => return None,
            Some(_) if found.contains(&last) => None,
            Some(now) => Some(format!(
                "{name} now resolves to {now}, but keeps {last} until you run `atmctl config apply`"
            )),
        };
        *found = vec![last];
        why
    }
}

/// A file that was accepted, with its warnings.
pub(crate) struct Parsed {
    pub(crate) file: ClusterFile,
    pub(crate) warnings: Vec<Diagnostic>,
    /// One sentence for each name that keeps an address which DNS no longer gives it.
    pub(crate) kept_addresses: Vec<String>,
}

/// An error from loading clusterserver.conf.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClusterFileError {
    #[error("{} cannot be read (cluster_config in atmd.toml names it)", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The file contains errors.
    #[error("{} error(s) in the configuration\n{rendered}", errors.iter().filter(|found| found.severity == Severity::Error).count())]
    Invalid {
        /// All diagnostics, including warnings.
        errors: Vec<Diagnostic>,
        /// The diagnostics formatted for display, with source locations.
        rendered: String,
        /// The same [without secrets](for_log).
        logged: String,
    },
    /// These host names did not resolve.
    #[error("host names in the configuration have no address: {}; add them to DNS or /etc/hosts", .0.join(", "))]
    Unresolved(Vec<String>),
    /// A name resolves only to addresses that other hosts cannot reach. Debian's installer adds
    /// such an entry to /etc/hosts for the host's own name.
    #[error(
        "`{name}` is {address} here, which no other host can reach; write its address in the network instead of {address} into /etc/hosts"
    )]
    Local { name: String, address: IpAddr },
}

impl ClusterFile {
    /// Reads and validates a file, and resolves its host names. An error quotes the file.
    pub(crate) async fn load(path: &Path) -> Result<Self, ClusterFileError> {
        Ok(Self::read(path, None).await?.file)
    }

    /// Like [`load`](Self::load), but for the daemon: an error [quotes no secret](for_log). Also
    /// returns the warnings.
    pub(crate) async fn load_for_log(
        path: &Path,
        last: Option<&Self>,
    ) -> Result<(Self, Vec<Diagnostic>), ClusterFileError> {
        let mut read = Self::read(path, last).await;
        if let Err(ClusterFileError::Invalid {
            rendered, logged, ..
        }) = &mut read
        {
            rendered.clone_from(logged);
        }
        read.map(|it| (it.file, it.warnings))
    }

    /// Like [`load`](Self::load), but returns the warnings. A name that does not resolve gets its
    /// address in the `last` version in force. A new host has none, and uses the file's note.
    pub(crate) async fn read(path: &Path, last: Option<&Self>) -> Result<Parsed, ClusterFileError> {
        let bytes = helper::read_file(path).map_err(|source| ClusterFileError::Read {
            path: path.to_owned(),
            source,
        })?;
        let name = path.display().to_string();
        let checked = conf::check_bytes(&name, &bytes);
        let source = conf::decode(&bytes).into_owned();
        let hosts = last.map_or_else(|| noted_addresses::read(&source), |it| it.hosts.clone());
        Self::finish(&name, source, checked, &KnownHosts::fallback(hosts)).await
    }

    /// Like [`read`](Self::read), but takes the text and the `known` addresses.
    pub(crate) async fn parse(
        name: &str,
        source: String,
        known: &KnownHosts,
    ) -> Result<Parsed, ClusterFileError> {
        let checked = conf::check(name, &source);
        Self::finish(name, source, checked, known).await
    }

    async fn finish(
        name: &str,
        source: String,
        checked: conf::CheckedFile,
        known: &KnownHosts,
    ) -> Result<Parsed, ClusterFileError> {
        let invalid = |errors: Vec<Diagnostic>, source: &str| {
            let rendered = conf::render(&errors, name, source, false);
            let logged = for_log(&errors, source);
            ClusterFileError::Invalid {
                errors,
                rendered,
                logged,
            }
        };
        let Some(config) = checked.config.clone() else {
            return Err(invalid(checked.diagnostics, &source));
        };
        let mut found = look_up(&config).await;
        let kept = found.iter_mut();
        let kept_addresses = Vec::from_iter(kept.filter_map(|(name, it)| known.settle(name, it)));
        let hosts = choose(&config, &found)?;
        let mut diagnostics = checked.diagnostics.clone();
        // The second pass repeats diagnostics about literal addresses, so skip duplicates.
        for found in checked.check_resolved(name, &source, &hosts) {
            if !diagnostics.contains(&found) {
                diagnostics.push(found);
            }
        }
        if diagnostics
            .iter()
            .any(|found| found.severity == Severity::Error)
        {
            return Err(invalid(diagnostics, &source));
        }
        Ok(Parsed {
            file: Self {
                source,
                config,
                hosts,
            },
            warnings: diagnostics,
            kept_addresses,
        })
    }

    /// Builds the Raft command that applies this configuration.
    pub(crate) fn proposal(self, expected: Option<ConfigNumber>, by: &str, at_ms: u64) -> Control {
        Control::ApplyConfig {
            version: ConfigVersion {
                source: self.source,
                hosts: self.hosts,
                by: by.to_owned(),
                at_ms,
            },
            config: Arc::new(self.config),
            expected,
        }
    }

    /// Rebuilds the file from a committed version. The version was validated when it was proposed,
    /// and is not checked against this release's rules.
    pub(crate) fn in_force(version: &ConfigVersion, config: &Config) -> Self {
        Self {
            source: version.source.clone(),
            config: config.clone(),
            hosts: version.hosts.clone(),
        }
    }

    /// Returns the resolved address of a host in the configuration.
    pub(crate) fn address(&self, host: &conf::HostAddr) -> Option<IpAddr> {
        self.resolved().address(host)
    }

    /// Returns the configuration and addresses in the form that `model` uses.
    pub(crate) fn resolved(&self) -> Resolved<'_> {
        Resolved {
            config: &self.config,
            hosts: &self.hosts,
        }
    }

    pub(crate) fn digest(&self) -> ConfigDigest {
        digest_of(&self.config)
    }

    /// Returns the name and address of each ATM, in failover order.
    pub(crate) fn atms(&self) -> Vec<(String, IpAddr)> {
        self.resolved().atms()
    }

    /// Returns the address of the ATM `name`.
    pub(crate) fn atm_address(&self, name: &str) -> Option<IpAddr> {
        let mut atms = self.atms().into_iter();
        atms.find_map(|(atm, address)| (atm == name).then_some(address))
    }

    /// Returns the first IPv4 address of a VIP, a server or a part. If there is one, every ATM but
    /// a witness needs an IPv4 address too.
    pub(crate) fn first_ipv4(&self) -> Option<IpAddr> {
        let hosts = self.config.virtual_hosts.iter();
        let vips = hosts.flat_map(|host| host.virtual_addresses());
        let vips = vips.filter_map(|vip| self.address(&vip));
        let servers = self.config.servers.iter();
        let servers = servers.filter_map(|server| self.address(&server.host));
        let delegated = self.config.parts.iter().flat_map(|part| {
            let networks = part.server_networks.iter().map(|it| it.network.address());
            part.addresses.iter().map(|it| it.first).chain(networks)
        });
        vips.chain(servers).chain(delegated).find(IpAddr::is_ipv4)
    }

    /// Returns true if the named ATM is a witness.
    pub(crate) fn has_witness(&self, name: &str) -> bool {
        let mut atms = self.config.atm_pool.atms.iter();
        atms.any(|atm| atm.witness && atm.name() == name)
    }

    /// Returns the roles of the host identified by `own`. A host that matches as an ATM is also a
    /// server if a `Server` line uses any of its addresses, and vice versa.
    pub(crate) fn part(&self, own: &Names) -> Part {
        let atms = || self.config.atm_pool.atms.iter();
        let named = atms().find(|it| {
            own.given
                .as_ref()
                .is_some_and(|own| own.eq_ignore_ascii_case(&it.name()))
        });
        let atm = named.or_else(|| atms().find(|it| own.matches(&it.host, self.address(&it.host))));
        let server = match atm {
            Some(_) => self.server_of_atm(own),
            None => own.server(&self.resolved()).map(|it| it.name.clone()),
        };
        let atm = atm.or_else(|| atms().find(|it| server.is_some() && self.is_at(&it.host, own)));
        let atm = atm.map(conf::AddAtm::name);
        Part { atm, server }
    }

    /// Returns the name of the first `Server` line that matches any name or address of this ATM.
    pub(crate) fn server_of_atm(&self, own: &Names) -> Option<String> {
        let mut servers = self.config.servers.iter();
        // The name of a renumbered ATM is an address that a server may have by now.
        let is_renumbered = own.given.is_some()
            && self
                .config
                .atm_pool
                .atms
                .iter()
                .any(|it| it.given_name == own.given);
        let named = own.server(&self.resolved()).filter(|_| !is_renumbered);
        let server = named.or_else(|| servers.find(|it| self.is_at(&it.host, own)))?;
        Some(server.name.clone())
    }

    fn is_at(&self, host: &conf::HostAddr, own: &Names) -> bool {
        let address = self.address(host);
        address.is_some_and(|address| own.addresses.contains(&address))
    }
}

/// Lists the problems of `source` for the log, which goes into bug reports. A problem in a line
/// that may hold a secret has only its place and code.
pub(crate) fn for_log(problems: &[Diagnostic], source: &str) -> String {
    let texts = Vec::from_iter(source.lines());
    let lines = problems.iter().map(|it| {
        let text = texts.get(it.line.wrapping_sub(1));
        let details = match text.filter(|text| !may_hold_secret(text)) {
            None => String::new(),
            // The line may be the rest of a comment that an editor has wrapped.
            Some(_) if it.code == conf::Code::UnknownKeyword => format!(": {}", it.message),
            Some(text) => format!(": {}, in `{}`", it.message, text.trim()),
        };
        let severity = match it.severity {
            Severity::Error => "error",
            Severity::Warning => "warning",
        };
        format!(
            "{}:{}:{}: {severity}[{}]{details}\n",
            it.file, it.line, it.column, it.code
        )
    });
    lines.collect::<String>() + "`atmctl config check FILE` shows the details"
}

/// Returns whether a line has a free text, or may have one whose `args=` is missing.
fn may_hold_secret(line: &str) -> bool {
    let keyword = line.split_whitespace().next().unwrap_or_default();
    let takes_args = ["Notify", "Track", "Claim"]
        .iter()
        .any(|it| it.eq_ignore_ascii_case(keyword));
    takes_args || line.contains(['=', '"', '\'', '#']) || line.contains("://")
}

/// A SHA-256 hash of a configuration that ignores comments and layout.
pub(crate) type ConfigDigest = [u8; 32];

pub(crate) fn digest_of(config: &Config) -> ConfigDigest {
    // The cluster adds the names of renumbered ATMs to a file that lacks them.
    let mut config = config.clone();
    for atm in &mut config.atm_pool.atms {
        atm.given_name.take_if(|it| it.parse::<IpAddr>().is_ok());
    }
    Sha256::digest(conf::print(&config)).into()
}

/// The roles that the configuration assigns to this host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Part {
    /// The host's name in `AtmPool`, if it is an ATM.
    pub(crate) atm: Option<String>,
    /// The host's name under `Servers`, if it is a server.
    pub(crate) server: Option<String>,
}

/// Collects the names and addresses that identify `host`. `given` is the name set in atmd.toml.
pub(crate) fn own_names(host: &dyn Host, given: Option<&str>) -> Names {
    Names::from_host(given, &host.name(), host.addresses())
}

/// Formats the socket address of an ATM's Peer service.
pub(crate) fn peer_address(address: IpAddr, port: u16) -> String {
    SocketAddr::new(address, port).to_string()
}

/// Returns the ATMs of the current configuration, or an empty list if none is committed yet.
pub(crate) fn peer_addrs(state: &State, port: u16) -> Vec<PeerAddr> {
    let Some(current) = state.current() else {
        return Vec::new();
    };
    peer_addrs_of(current.resolved().atms(), port)
}

/// Pairs each ATM's name with the address of its Peer service.
pub(crate) fn peer_addrs_of(atms: Vec<(String, IpAddr)>, port: u16) -> Vec<PeerAddr> {
    let peer_addr = |(name, address)| PeerAddr {
        name,
        address: peer_address(address, port),
    };
    atms.into_iter().map(peer_addr).collect()
}

/// Resolves all host names concurrently.
async fn look_up(config: &Config) -> Vec<(&str, Vec<IpAddr>)> {
    let deadline = Instant::now() + RESOLVE_TIMEOUT;
    let lookups = config.host_names().into_iter().map(|name| async move {
        let found = timeout_at(deadline, lookup_host((name, 0))).await;
        let addresses = match found {
            Ok(Ok(found)) => found.map(|found| found.ip()).collect(),
            Ok(Err(_)) | Err(_) => Vec::new(),
        };
        (name, addresses)
    });
    join_all(lookups).await
}

/// Picks one address for each name. Prefers an address on another ATM's subnet, then IPv4 over
/// IPv6, unless the ATMs have only IPv6 addresses.
fn choose(
    config: &Config,
    found: &[(&str, Vec<IpAddr>)],
) -> Result<BTreeMap<String, IpAddr>, ClusterFileError> {
    let unknown = found.iter().filter(|(_, addresses)| addresses.is_empty());
    let unknown: Vec<_> = unknown.map(|(name, _)| (*name).to_owned()).collect();
    if !unknown.is_empty() {
        return Err(ClusterFileError::Unresolved(unknown));
    }
    let mask = config.network_mask.unwrap_or(PrefixLength(24));
    let network = |address: &IpAddr| match address {
        IpAddr::V4(v4) => Some(mask.network(*v4)),
        IpAddr::V6(_) => None,
    };
    // Collect each ATM's host name and subnets.
    let mut near = Vec::new();
    for atm in &config.atm_pool.atms {
        let named = found.iter().find(|(name, _)| atm.host.name() == Some(name));
        let addresses = match &atm.host {
            conf::HostAddr::Address(address) => std::slice::from_ref(address),
            conf::HostAddr::Name(_) => named.map_or(&[][..], |(_, addresses)| addresses),
        };
        let reachable = addresses.iter().filter(|address| is_reachable(**address));
        near.extend(reachable.map(|address| (atm.host.name(), network(address))));
    }
    let has_ipv4 = near.iter().any(|(_, network)| network.is_some());
    let mut hosts = BTreeMap::new();
    for (name, addresses) in found {
        let is_near = |address| {
            let network = network(address);
            let mut others = near.iter().filter(|(atm, _)| *atm != Some(name));
            network.is_some() && others.any(|(_, near)| *near == network)
        };
        let reachable = addresses.iter().filter(|address| is_reachable(**address));
        let best = reachable
            .min_by_key(|address| (!is_near(address), address.is_ipv4() != has_ipv4, **address));
        let Some(best) = best else {
            return Err(ClusterFileError::Local {
                name: (*name).to_owned(),
                address: addresses[0],
            });
        };
        hosts.insert((*name).to_owned(), *best);
    }
    Ok(hosts)
}

/// Returns false for loopback, link-local, multicast and unspecified addresses.
fn is_reachable(address: IpAddr) -> bool {
    let is_local = is_link_local(address) || address.is_loopback();
    !(is_local || address.is_multicast() || address.is_unspecified())
}

/// Returns true for a link-local address, which a host has even without a network.
pub(crate) fn is_link_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "\
        Services\n  Service web tcp:80 connect\nEndServices\n\
        Servers\n  Server one fd00:10:1::1 tunnel\n  Server two 10.1.0.2 tunnel\n  Server far 10.1.0.11 tunnel\nEndServers\n\
        ServerPool Pool\n  AddServer one web/1\n  AddServer two web/1\n  AddServer far web/1\nEndServerPool\n\
        AtmPool ATMs\n  AddAtm 10.1.0.1\n  AddAtm 10.1.0.2\n  AddAtm 10.1.0.3\nEndAtmPool\n\
        VirtualHost www\n  Address 10.1.0.100\n  AddAtmPool ATMs\n  AddServerPool Pool\nEndVirtualHost\n";

    #[test]
    fn the_log_quotes_a_line_only_if_it_cannot_hold_a_secret() {
        for (line, is_quoted) in [
            ("Notify /bin/true --password SECRET", false),
            ("the password is SECRET", false),
            ("Servers SECRET", true),
        ] {
            let source = format!("{line}\n{FILE}");
            let logged = for_log(&conf::check("f", &source).diagnostics, &source);
            assert!(logged.contains("f:1:"), "{logged}");
            assert_eq!(logged.contains("SECRET"), is_quoted, "{logged}");
        }
    }

    /// On a host named atm1, Debian adds `127.0.1.1 atm1` to /etc/hosts.
    #[test]
    fn a_name_is_its_address_that_other_hosts_reach() {
        let text = FILE.replace("AddAtm 10.1.0.3", "AddAtm atm3");
        let config = conf::check("test", &text).config.unwrap();
        let chosen = |addresses: &[&str]| {
            let addresses = addresses.iter().map(|one| one.parse().unwrap()).collect();
            let hosts = choose(&config, &[("atm3", addresses)]);
            hosts.map(|hosts| hosts["atm3"].to_string())
        };
        for (addresses, address) in [
            (&["127.0.1.1", "10.1.0.3"][..], "10.1.0.3"),
            (&["10.0.0.3", "10.1.0.3", "fd00::3"], "10.1.0.3"),
            (&["10.2.0.3", "10.3.0.3", "fd00::3"], "10.2.0.3"),
            (&["fe80::3", "fd00::3", "169.254.0.3"], "fd00::3"),
        ] {
            assert_eq!(chosen(addresses).unwrap(), address, "{addresses:?}");
        }
        let refused = chosen(&["127.0.1.1"]).unwrap_err().to_string();
        assert!(
            refused.contains("instead of 127.0.1.1 into /etc/hosts"),
            "{refused}"
        );
        assert!(matches!(chosen(&[]), Err(ClusterFileError::Unresolved(_))));
    }

    #[test]
    fn a_name_is_its_ipv6_address_if_the_atms_have_only_ipv6() {
        let text = FILE.replace("far 10.1.0.11", "far far.my.org");
        let both: [IpAddr; 2] = ["10.1.0.11", "fd00::11"].map(|address| address.parse().unwrap());
        for (atms, expected) in [("AddAtm 10.1.0.", both[0]), ("AddAtm fd00::", both[1])] {
            let text = text.replace("AddAtm 10.1.0.", atms);
            let config = conf::check("test", &text).config.unwrap();
            let hosts = choose(&config, &[("far.my.org", both.to_vec())]).unwrap();
            assert_eq!(hosts["far.my.org"], expected);
        }
    }

    #[test]
    fn a_known_name_keeps_its_address_if_it_has_no_other_or_is_told_to() {
        let [last, new, local]: [IpAddr; 3] =
            [[10, 0, 0, 1], [10, 0, 0, 2], [127, 0, 0, 1]].map(IpAddr::from);
        for (are_kept, mut found, expected, warns) in [
            (false, vec![], last, true),
            (false, vec![local], last, true),
            (false, vec![new], new, false),
            (true, vec![new], last, true),
            (true, vec![new, last], last, false),
        ] {
            let last = [("a".to_owned(), last)].into();
            let known = KnownHosts { last, are_kept };
            let warning = known.settle("a", &mut found);
            assert_eq!((found, warning.is_some()), (vec![expected], warns));
            assert_eq!(known.settle("b", &mut Vec::new()), None);
        }
    }

    #[tokio::test]
    async fn a_host_has_both_roles_by_any_of_its_addresses() {
        let parsed = ClusterFile::parse("test", FILE.to_owned(), &KnownHosts::default()).await;
        let file = parsed.unwrap().file;
        let part = |name: Option<&str>, addresses: &[&str]| {
            let own = Names {
                given: name.map(str::to_owned),
                host_names: vec!["host".to_owned()],
                addresses: addresses.iter().map(|own| own.parse().unwrap()).collect(),
            };
            let part = file.part(&own);
            (part.atm, part.server)
        };
        let both = |atm: &str, server: &str| (Some(atm.to_owned()), Some(server.to_owned()));
        let first = ["10.1.0.1", "fd00:10:1::1"];
        for name in [None, Some("10.1.0.1"), Some("one")] {
            assert_eq!(part(name, &first), both("10.1.0.1", "one"), "{name:?}");
        }
        assert_eq!(
            part(Some("10.1.0.2"), &["10.1.0.2"]),
            both("10.1.0.2", "two")
        );
        let atm = (Some("10.1.0.3".to_owned()), None);
        assert_eq!(part(Some("10.1.0.3"), &["10.1.0.3"]), atm);
        assert_eq!(part(None, &["10.1.0.3"]), atm);
        let server = (None, Some("far".to_owned()));
        assert_eq!(part(Some("far"), &["10.1.0.11"]), server);
        assert_eq!(part(Some("nobody"), &first), (None, None));
    }
}
