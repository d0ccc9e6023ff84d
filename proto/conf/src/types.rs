//! The types of a validated configuration. Host names are kept as written; their resolved addresses
//! are stored separately with each version.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use super::add_check::AddCheck;
use super::announce::Announce;
use super::bounds;
use super::nat::Nat;
use super::part::Part;
use super::placement::Active;
use super::pooled::PooledService;
use super::ports::Ports;
use super::prefix::Prefix;
use super::routes::{Route, Rule};
use super::track::{TieBreaker, Track, TrackedCheck};
use super::verify::Verify;

/// A complete, validated configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The mask of the network that connects the ATMs, if the file has a `NetworkMask` line.
    pub network_mask: Option<PrefixLength>,
    pub notify: Vec<Notify>,
    pub nat: Option<Nat>,
    /// The `UserCheck` blocks, in file order.
    pub user_checks: Vec<UserCheck>,
    /// The `Service` lines, in file order.
    pub services: Vec<Service>,
    /// The `Server` lines, in file order.
    pub servers: Vec<Server>,
    /// The `ServerPool` blocks, in file order.
    pub server_pools: Vec<ServerPool>,
    pub atm_pool: AtmPool,
    /// The `VirtualHost` blocks, in file order.
    pub virtual_hosts: Vec<VirtualHost>,
    /// The `Part` blocks, in file order.
    pub parts: Vec<Part>,
}

impl Config {
    /// Returns the host names that must be resolved before the configuration can be used. This
    /// excludes virtual hosts that have `Address` lines.
    #[must_use]
    pub fn host_names(&self) -> BTreeSet<&str> {
        let atms = self.atm_pool.atms.iter().map(|atm| &atm.host);
        let servers = self.servers.iter().map(|server| &server.host);
        let virtual_hosts = self
            .virtual_hosts
            .iter()
            .filter(|host| host.addresses.is_empty())
            .map(|host| &host.host);
        atms.chain(servers)
            .chain(virtual_hosts)
            .filter_map(HostAddr::name)
            .collect()
    }
}

/// The prefix length of an IPv4 netmask, from 0 to 32.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PrefixLength(pub u8);

impl PrefixLength {
    #[must_use]
    pub const fn mask(self) -> Ipv4Addr {
        Ipv4Addr::from_bits(
            match u32::MAX.checked_shl(32u32.saturating_sub(self.0 as u32)) {
                Some(bits) => bits,
                None => 0,
            },
        )
    }

    /// Returns `address` with its host bits cleared.
    #[must_use]
    pub const fn network(self, address: Ipv4Addr) -> Ipv4Addr {
        Ipv4Addr::from_bits(address.to_bits() & self.mask().to_bits())
    }
}

impl fmt::Display for PrefixLength {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.mask().fmt(f)
    }
}

/// A host as written in the file: an IP address or a name. The ATM that proposes a version resolves
/// the names once.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum HostAddr {
    Address(IpAddr),
    /// A lower-case DNS name of at most 253 bytes.
    Name(String),
}

impl HostAddr {
    /// Returns the host name, or `None` for a literal address.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        match self {
            Self::Address(_) => None,
            Self::Name(name) => Some(name),
        }
    }

    /// Returns the host's address, looking up a name in `hosts`.
    #[must_use]
    pub fn address(&self, hosts: &BTreeMap<String, IpAddr>) -> Option<IpAddr> {
        match self {
            Self::Address(address) => Some(*address),
            Self::Name(name) => hosts.get(name).copied(),
        }
    }
}

impl fmt::Display for HostAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => address.fmt(f),
            Self::Name(name) => name.fmt(f),
        }
    }
}

/// A `UserCheck` block, which defines a custom health check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UserCheck {
    /// The name by which services refer to the check.
    pub name: String,
    /// The program that checks the service.
    pub check: Program,
    /// The program to run when the service comes up.
    pub up: Option<Program>,
    /// The program to run when the service goes down.
    pub down: Option<Program>,
}

/// An external program, written as `<path> [user=<name>]`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Program {
    /// The absolute path of the program.
    pub path: String,
    /// The user that the program runs as. Defaults to [`Program::CHECK_USER`] or
    /// [`Program::SCRIPT_USER`].
    pub user: String,
}

impl Program {
    /// The default user for `Check` programs, which need no privileges to contact a service.
    pub const CHECK_USER: &str = "nobody";
    /// The default user for `Up`, `Down` and `Notify` programs, which typically restart services.
    pub const SCRIPT_USER: &str = "root";
}

/// The transport protocol of a service.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
pub enum Protocol {
    Tcp,
    Udp,
}

impl Protocol {
    /// All protocols, with their keywords in the configuration file.
    pub const NAMES: [(&'static str, Self); 2] = [("tcp", Self::Tcp), ("udp", Self::Udp)];

    /// Returns the keyword used in the configuration file.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        }
    }
}

/// The health check of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Agent {
    /// Sends an HTTP/1.1 request.
    Http,
    /// Opens a TCP connection, or exchanges the `send=` and `expect=` strings over TCP or UDP.
    Connect,
    /// Performs no check, so the service is always considered up.
    None,
    /// The name of a `UserCheck` block, or else one of the
    /// [`KNOWN_PROGRAMS`](Self::KNOWN_PROGRAMS) or [`PLAIN_NAMES`](Self::PLAIN_NAMES).
    User(String),
}

impl Agent {
    /// Checks that ship with ATM and need no `UserCheck` block. They keep their TurboLinux names.
    pub const KNOWN_PROGRAMS: [&'static str; 8] = [
        "smtpAgent",
        "popAgent",
        "imapAgent",
        "ftpAgent",
        "httpAgent",
        "nntpAgent",
        "dnsAgent",
        "ldapAgent",
    ];

    /// The other checks that need no `UserCheck` block, each with its canonical name. These are no
    /// programs, because `/usr/bin/ftp` and `/usr/bin/mysql` are something else.
    pub const PLAIN_NAMES: [(&'static str, &'static str); 10] = [
        ("smtp", "smtpAgent"),
        ("pop3", "popAgent"),
        ("imap", "imapAgent"),
        ("ftp", "ftpAgent"),
        ("nntp", "nntpAgent"),
        ("dns", DNS_AGENT),
        ("ldap", "ldapAgent"),
        ("postgresql", "postgresql"),
        ("mysql", "mysql"),
        ("grpc", "grpc"),
    ];

    /// Looks up `http`, `connect` or `none`, ignoring case.
    #[must_use]
    pub fn built_in(name: &str) -> Option<Self> {
        [Self::Http, Self::Connect, Self::None]
            .into_iter()
            .find(|agent| agent.name().eq_ignore_ascii_case(name))
    }

    /// Returns true if the built-in check of this name supports only TCP. The result does not apply
    /// if a `UserCheck` overrides the name.
    #[must_use]
    pub fn is_tcp_only(&self) -> bool {
        match self {
            Self::Http => true,
            Self::Connect | Self::None => false,
            Self::User(_) => self.is_known() && self.canonical_name() != DNS_AGENT,
        }
    }

    /// Returns true if the built-in check of this name supports STARTTLS or an equivalent. The
    /// result does not apply if a `UserCheck` overrides the name.
    #[must_use]
    pub fn has_starttls(&self) -> bool {
        match self {
            Self::Http | Self::Connect | Self::None => false,
            Self::User(_) => {
                self.is_known()
                    && !["httpAgent", DNS_AGENT, "grpc"].contains(&self.canonical_name())
            }
        }
    }

    /// Returns true if the check needs no `UserCheck` block.
    #[must_use]
    pub fn is_known(&self) -> bool {
        match self {
            Self::Http | Self::Connect | Self::None => true,
            Self::User(name) => is_known_program(name) || self.has_plain_name(),
        }
    }

    /// Returns true if the name is one of the [`PLAIN_NAMES`](Self::PLAIN_NAMES).
    #[must_use]
    pub fn has_plain_name(&self) -> bool {
        Self::PLAIN_NAMES.iter().any(|it| it.0 == self.name())
    }

    /// Returns the same name for both spellings of a built-in check, such as `smtpAgent` for
    /// `smtp`. The result does not apply if a `UserCheck` overrides the name.
    #[must_use]
    pub fn canonical_name(&self) -> &str {
        let found = Self::PLAIN_NAMES.iter().find(|it| it.0 == self.name());
        found.map_or(self.name(), |it| it.1)
    }

    /// Returns the check's name in the configuration file.
    #[must_use]
    pub fn name(&self) -> &str {
        match self {
            Self::Http => "http",
            Self::Connect => "connect",
            Self::None => "none",
            Self::User(name) => name,
        }
    }
}

/// The directories in which the bundled checks are installed. A program of the same name in any
/// other directory is treated as custom.
const PROGRAM_DIRS: [&str; 4] = [
    "/usr/bin/",
    "/usr/sbin/",
    "/usr/local/bin/",
    "/usr/local/sbin/",
];

/// Returns true if `path` refers to a bundled check. atmd runs such checks itself, so the file need
/// not exist.
#[must_use]
pub fn is_built_in_program(path: &str) -> bool {
    let mut places = PROGRAM_DIRS.iter();
    places.any(|place| path.strip_prefix(place).is_some_and(is_known_program))
}

impl Config {
    /// Returns the `UserCheck` block that defines or overrides `agent`.
    #[must_use]
    pub fn user_check(&self, agent: &Agent) -> Option<&UserCheck> {
        self.user_checks.iter().find(|it| it.name == agent.name())
    }

    /// Returns the canonical name of the built-in check that runs for `agent`, or `None` if a
    /// custom program does.
    #[must_use]
    pub fn built_in_name<'a>(&'a self, agent: &'a Agent) -> Option<&'a str> {
        let Some(own) = self.user_check(agent) else {
            return agent.is_known().then(|| agent.canonical_name());
        };
        let path = &own.check.path;
        path.rsplit('/')
            .next()
            .filter(|_| is_built_in_program(path))
    }

    /// Returns true if health checks of `service` go to its VIPs, and false if they go to each
    /// server's own address.
    ///
    /// Without `check=`, built-in checks use the VIPs. Custom programs get the server's own
    /// address, since they may rely on it to identify the server. So does a check over the other
    /// protocol, which a server need not admit at the VIP.
    #[must_use]
    pub fn is_checked_at_vips(&self, service: &Service) -> bool {
        let is_built_in = || match &service.agent {
            Agent::Http | Agent::Connect | Agent::None => true,
            Agent::User(name) => {
                let mut checks = self.user_checks.iter().filter(|check| check.name == *name);
                checks.all(|check| is_built_in_program(&check.check.path))
            }
        };
        let at_vip = service.agent_options.at_vip;
        at_vip.unwrap_or_else(is_built_in) && service.checked_protocol() == service.protocol
    }

    /// Returns the sorted paths of the `UserCheck`, `Notify`, `Claim` and `Track` programs that
    /// must be installed on every ATM. Bundled checks are excluded.
    #[must_use]
    pub fn programs(&self) -> Vec<&str> {
        let all = self.user_checks.iter().flat_map(|check| {
            let scripts = [&check.up, &check.down].into_iter().flatten();
            let programs = scripts.chain([&check.check]);
            programs.map(|program| program.path.as_str())
        });
        let all = all.chain(self.all_notify().map(|line| line.program.path.as_str()));
        let claims = self.virtual_hosts.iter().flat_map(|host| &host.claim);
        let all = all.chain(claims.map(|line| line.program.path.as_str()));
        let mut programs: Vec<&str> = all.filter(|path| !is_built_in_program(path)).collect();
        for track in self.all_tracks() {
            if let TrackedCheck::Program { program, .. } = &track.check {
                programs.push(&program.path);
            }
        }
        programs.sort_unstable();
        programs.dedup();
        programs
    }
}

/// The only bundled check that also supports UDP.
const DNS_AGENT: &str = "dnsAgent";

fn is_known_program(name: &str) -> bool {
    Agent::KNOWN_PROGRAMS.contains(&name)
}

/// A `Notify` line, which names a program to run on role changes and on selected events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notify {
    pub program: Program,
    /// `on=`: the states for which the program runs, sorted. Empty means all.
    pub states: Vec<NotifyState>,
    /// `args=`: extra arguments, passed before the keepalived-style ones.
    pub args: Vec<String>,
    /// The event kinds listed in `events=`, or `all`.
    pub events: Vec<String>,
    /// `on-fail=ignore`: an exit status other than 0 is no failure, as in keepalived.
    pub ignores_status: bool,
}

impl Notify {
    /// Returns true if the program runs when its ATM enters `state`.
    #[must_use]
    pub fn runs_on(&self, state: NotifyState) -> bool {
        self.states.is_empty() || self.states.contains(&state)
    }
}

/// A state of an ATM that is reported to `Notify` programs. The names are keepalived's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NotifyState {
    Master,
    Backup,
    Fault,
    Stop,
}

impl NotifyState {
    /// All states, with their keywords in the configuration file.
    pub const NAMES: [(&'static str, Self); 4] = [
        ("master", Self::Master),
        ("backup", Self::Backup),
        ("fault", Self::Fault),
        ("stop", Self::Stop),
    ];

    /// Returns the keyword used in the configuration file.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Master => "master",
            Self::Backup => "backup",
            Self::Fault => "fault",
            Self::Stop => "stop",
        }
    }
}

/// The algorithm that assigns new connections to servers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scheduler {
    /// Uses `Wrr` normally, and `Maglev` while the service is busy or the Raft log is slow. A
    /// service without a hash table always uses `Wrr` (ADR-0032).
    #[default]
    Auto,
    /// Smooth weighted round robin.
    Wrr,
    /// Weighted least connections.
    Wlc,
    /// Maglev consistent hashing.
    Maglev,
    /// Source hashing.
    Sh,
}

impl Scheduler {
    /// All schedulers, with their keywords in the configuration file.
    pub const NAMES: [(&'static str, Self); 5] = [
        ("auto", Self::Auto),
        ("wrr", Self::Wrr),
        ("wlc", Self::Wlc),
        ("maglev", Self::Maglev),
        ("sh", Self::Sh),
    ];

    /// Returns the keyword used in the configuration file.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Wrr => "wrr",
            Self::Wlc => "wlc",
            Self::Maglev => "maglev",
            Self::Sh => "sh",
        }
    }
}

/// Controls whether a new connection is replicated before its first packet is forwarded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Replication {
    /// Hold the first packet until a quorum has committed the connection's sync record.
    #[default]
    Quorum,
    /// Forward immediately, and replicate the connection in the background.
    Async,
    /// Forward immediately, and do not replicate the connection.
    None,
}

impl Replication {
    /// All replication modes, with their keywords in the configuration file.
    pub const NAMES: [(&'static str, Self); 3] = [
        ("quorum", Self::Quorum),
        ("async", Self::Async),
        ("none", Self::None),
    ];

    /// Returns the keyword used in the configuration file.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Quorum => "quorum",
            Self::Async => "async",
            Self::None => "none",
        }
    }
}

/// Controls what happens to established connections when their server goes down.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnDown {
    /// Keep the connections, since the server may only be slow.
    #[default]
    Keep,
    /// Reply to each client's next packet with a TCP reset, so that it reconnects.
    Reset,
}

impl OnDown {
    /// All values of `on-down=`, with their keywords in the configuration file.
    pub const NAMES: [(&'static str, Self); 2] = [("keep", Self::Keep), ("reset", Self::Reset)];

    /// Returns the keyword used in the configuration file.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Keep => "keep",
            Self::Reset => "reset",
        }
    }
}

/// The TLS mode of a health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckTls {
    /// Do not use TLS.
    None,
    /// Use TLS from the first byte, as `smtps`, `imaps`, `pop3s` and `https` do.
    Implicit,
    /// Upgrade to TLS with the protocol's own command: `STARTTLS`, `STLS` or `AUTH TLS`.
    StartTls,
}

impl CheckTls {
    /// All TLS modes, with their keywords in the configuration file.
    pub const NAMES: [(&'static str, Self); 3] = [
        ("none", Self::None),
        ("implicit", Self::Implicit),
        ("starttls", Self::StartTls),
    ];

    /// Returns the keyword used in the configuration file.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Implicit => "implicit",
            Self::StartTls => "starttls",
        }
    }
}

/// A line of the form `Service <name> tcp:<ports>|udp:<ports> <agent> [sticky] [per-packet]
/// [key=value ...]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    pub name: String,
    pub protocol: Protocol,
    /// The service's ports. A validated service has at least one.
    pub ports: Ports,
    pub agent: Agent,
    /// `check-port=`: the port to health-check, which need not be one of the service's ports.
    pub check_port: Option<u16>,
    /// The protocol in `check-port=`, as in `udp:53`. Defaults to the service's.
    pub check_protocol: Option<Protocol>,
    /// The `AddCheck` lines, in file order. A server must pass all of them.
    pub checks: Vec<AddCheck>,
    /// `sticky`: a client's new connections go to the same server as its previous connection.
    pub sticky: bool,
    pub scheduler: Scheduler,
    pub replication: Replication,
    /// `persist=`: how long a sticky client keeps its server after its last connection. Defaults to
    /// 300 s.
    pub persist: Option<Duration>,
    /// The first or only prefix length of `mask=`, which groups clients for stickiness. By itself,
    /// a length up to 32 is for IPv4, and a greater one for IPv6.
    pub mask: Option<u8>,
    /// The second prefix length of `mask=`, which is for IPv6.
    pub mask6: Option<u8>,
    /// `sticky-group=`: the sticky services of one name share their clients at each VIP.
    pub sticky_group: Option<String>,
    /// `fallback=`: the sorry servers. The first with an open port takes new connections while no
    /// other server can.
    pub fallbacks: Vec<String>,
    /// `backups=all`: all backup servers stand in together, and not only the first.
    pub uses_all_backups: bool,
    pub on_down: OnDown,
    /// `max-per-client=`: the maximum number of live connections per client address.
    pub max_per_client: Option<u32>,
    /// `allow=`: the networks that may open connections, sorted. An empty list allows every client.
    pub allow: Vec<Prefix>,
    /// `slow-start=`: the time that a server takes to reach full weight on returning to service.
    pub slow_start: Option<Duration>,
    /// `timeout=`: the time without a packet after which a connection ends.
    pub idle_timeout: Option<Duration>,
    /// `on-stall=wait`: accept no connection that a crash of the active ATM would lose.
    pub waits_for_log: bool,
    /// False with `observe=none`: servers stay in rotation even if handshakes do not complete.
    pub passive_checks: bool,
    /// `log=`: one connection in this many goes to the connection log.
    pub logs_one_in: Option<u32>,
    /// `reject=silent`: drop packets of unknown connections without sending a reply.
    pub silent: bool,
    /// `tls=`: the TLS mode of the health check. By default, TLS is used if the checked port is the
    /// protocol's well-known TLS port.
    pub tls: Option<CheckTls>,
    /// `per-packet`: schedule each datagram separately, without tracking connections.
    pub per_packet: bool,
    pub agent_options: AgentOptions,
}

/// Options that control the request that a health check sends and the response that it accepts.
/// Validation ensures that the checks can parse them. Texts are kept as written; see
/// [`text_bytes`](crate::text_bytes).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AgentOptions {
    /// `agent-path=`: the path to request over HTTP.
    pub path: Option<String>,
    /// `server-name=`: the host name for TLS SNI and the HTTP `Host` header.
    pub server_name: Option<String>,
    /// `expect=`: with `connect` and `dns`, the text that a healthy reply contains. Otherwise the
    /// HTTP status codes that count as healthy, such as `2xx,401`.
    pub expect: Option<String>,
    /// `expect-body=`: the text that the body of a healthy HTTP response contains.
    pub expect_body: Option<String>,
    /// `send=`: the text that `connect` sends.
    pub send: Option<String>,
    /// `standby=`: the text by which a check recognises a standby server. See
    /// [`Service::is_single_writer`].
    pub standby: Option<String>,
    /// `agent-login=`: the path of a file on each ATM that holds the user name and password for the
    /// check.
    pub login: Option<String>,
    /// `check=`: true to check servers at the VIPs, using their forwarding method, or false to
    /// check their own addresses. See [`Config::is_checked_at_vips`] for the default.
    pub at_vip: Option<bool>,
    /// `query=`: the name that `dns` looks up, or the service whose health `grpc` asks for.
    pub query: Option<String>,
    /// `query-type=`: the type of the records that `dns` asks for, in upper case.
    pub query_type: Option<String>,
    /// `database=`: the database to which `postgresql` or `mysql` connects.
    pub database: Option<String>,
    /// `verify=`: `system`, or the path of a file with the roots of the server's certificate.
    pub verify: Option<String>,
}

impl AgentOptions {
    /// Returns true if these options make `connect` exchange data after connecting.
    #[must_use]
    pub const fn exchanges_text(&self) -> bool {
        self.send.is_some() || self.expect.is_some()
    }
}

/// The FTP data port. Servers connect from it but do not listen on it (RFC 959 §5.2).
const FTP_DATA: u16 = 20;

impl Service {
    /// Returns true if all connections go to one server, the current primary
    /// (docs/design/health.md).
    #[must_use]
    pub const fn is_single_writer(&self) -> bool {
        self.agent_options.standby.is_some()
    }

    /// Returns the protocol of the service's own check.
    #[must_use]
    pub fn checked_protocol(&self) -> Protocol {
        self.check_protocol.unwrap_or(self.protocol)
    }

    /// Returns the port to health-check. In order of precedence: `check-port=`, `server_port` (the
    /// server's `port=`), and the lowest port that servers listen on.
    #[must_use]
    pub fn checked_port(&self, server_port: Option<u16>) -> u16 {
        let mut listening = self.ports.without(&FTP_DATA.into());
        if listening.is_empty() {
            listening = self.ports.clone();
        }
        self.check_port
            .or(server_port)
            .unwrap_or_else(|| listening.first())
    }
}

/// The method by which an ATM forwards packets to a server.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
pub enum ForwardingMethod {
    /// Direct server return (DSR): only the frame's MAC addresses are rewritten.
    Direct,
    /// IP-in-IP encapsulation (RFC 2003).
    Tunnel,
    /// Destination NAT, or full NAT if the server has `source=`.
    Nat,
}

impl ForwardingMethod {
    /// All forwarding methods, with their keywords in the configuration file.
    pub const NAMES: [(&'static str, Self); 3] = [
        ("direct", Self::Direct),
        ("tunnel", Self::Tunnel),
        ("nat", Self::Nat),
    ];

    /// Returns the keyword used in the configuration file.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::Tunnel => "tunnel",
            Self::Nat => "nat",
        }
    }
}

/// A line of the form `Server <name> <host> direct|tunnel|nat [options]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Server {
    pub name: String,
    pub host: HostAddr,
    pub method: ForwardingMethod,
    /// `source=`: the address that replaces the client's in packets to the server (full NAT). Valid
    /// only with `nat`.
    pub source: Option<IpAddr>,
    /// `port=`: the port that replaces the service's in packets to the server. Valid only with
    /// `nat`, and only for services with one port.
    pub port: Option<u16>,
    /// `noping`: skip the ping check.
    pub noping: bool,
}

/// One `<service>/<weight>` pair on an `AddServer` line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Offer {
    pub service: String,
    /// The server's relative share of new connections. A server with weight 0 gets none.
    pub weight: u16,
    /// `max-connections=`: the live connections at which the server gets no new ones.
    pub max_connections: Option<u32>,
}

/// A line of the form `AddServer <server> <service>/<weight> ... [backup]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddServer {
    pub server: String,
    pub offers: Vec<Offer>,
    /// `backup`: the server takes new connections only while no regular server can. A pool has two
    /// entries for a server that is a backup for only some of its services.
    pub is_backup: bool,
}

/// A `ServerPool` block: a group of servers that share health check settings.
///
/// Setting any interval or timeout changes the defaults to 30 s (interval), 10 s (timeout) and
/// `fall=1`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerPool {
    pub name: String,
    /// The pool's servers, in file order.
    pub servers: Vec<AddServer>,
    /// `CheckServerFrequency`: the interval between pings of each server. Defaults to 2 s.
    pub check_server_frequency: Duration,
    /// `CheckServerTimeout`: the timeout of a ping. Defaults to 2 s.
    pub check_server_timeout: Duration,
    /// `CheckPortFrequency`: the interval between checks of each service. Defaults to 2 s.
    pub check_port_frequency: Duration,
    /// `CheckPortTimeout`: the timeout of a service check. Defaults to 2 s.
    pub check_port_timeout: Duration,
    /// `rise=`: the number of consecutive successful checks that mark a server or service up, from
    /// 1 (the default) to 100.
    pub rise: u32,
    /// `fall=`: the number of consecutive failed checks that mark a server or service down, from 1
    /// to 100. Defaults to 2.
    pub fall: u32,
}

impl ServerPool {
    /// Creates an empty pool with default settings.
    #[must_use]
    pub fn named(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            servers: Vec::new(),
            check_server_frequency: bounds::CHECK_FREQUENCY_DEFAULT,
            check_server_timeout: bounds::CHECK_TIMEOUT_DEFAULT,
            check_port_frequency: bounds::CHECK_FREQUENCY_DEFAULT,
            check_port_timeout: bounds::CHECK_TIMEOUT_DEFAULT,
            rise: bounds::RISE_DEFAULT,
            fall: bounds::FALL_DEFAULT,
        }
    }
}

/// A line of the form `AddAtm <host> [name=<name>] [witness]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddAtm {
    /// The ATM's host name or address.
    pub host: HostAddr,
    /// The value of `name=`, with which an ATM keeps its identity at a new address.
    pub given_name: Option<String>,
    /// Whether the ATM only votes and never forwards traffic.
    pub witness: bool,
}

impl AddAtm {
    /// Returns the name of the member, of its key and of its data directory.
    #[must_use]
    pub fn name(&self) -> String {
        self.given_name
            .clone()
            .unwrap_or_else(|| self.host.to_string())
    }
}

/// The `AtmPool` block: the cluster's ATMs, timers and limits.
///
/// Setting `HeartBeatDelay` or `MaxLostHeartbeats` changes their defaults to 1 s and 3.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AtmPool {
    /// Defaults to [`ATM_POOL_NAME_DEFAULT`](super::ATM_POOL_NAME_DEFAULT).
    pub name: String,
    /// The cluster's ATMs (one to seven), in order of promotion.
    pub atms: Vec<AddAtm>,
    /// `TieBreaker`: defaults to [`TieBreaker::default_for`].
    pub tie_breaker: TieBreaker,
    /// `Preempt`: how long an ATM listed earlier in `atms` must be fit before it takes over. Zero
    /// if the line has no delay. `None` disables preemption.
    pub preempt: Option<Duration>,
    /// The `Track` lines, in file order.
    pub tracks: Vec<Track>,
    /// `SendArpDelay`: the interval between gratuitous ARPs. Defaults to 20 s.
    pub send_arp_delay: Duration,
    /// `HeartBeatDelay`: the interval between heartbeats. Defaults to 200 ms.
    pub heartbeat_delay: Duration,
    /// `MaxLostHeartbeats`: the number of missed heartbeats that triggers a failover. Defaults to
    /// 5.
    pub max_lost_heartbeats: u32,
    /// `NumConnections`: the maximum number of live connections. Defaults to 250,000.
    pub num_connections: u32,
    /// `NumServers`: the maximum number of servers. Defaults to 1,000.
    pub num_servers: u32,
    /// `NumServices`: the maximum number of services. Defaults to 100.
    pub num_services: u32,
    /// `ConnectionTimeout`: the time after which an idle connection expires. Defaults to 30 s.
    pub connection_timeout: Duration,
}

impl AtmPool {
    /// Creates an empty pool with default settings.
    #[must_use]
    pub fn named(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            atms: Vec::new(),
            tie_breaker: TieBreaker::None,
            preempt: None,
            tracks: Vec::new(),
            send_arp_delay: bounds::SEND_ARP_DELAY_DEFAULT,
            heartbeat_delay: bounds::HEARTBEAT_DELAY_DEFAULT,
            max_lost_heartbeats: bounds::MAX_LOST_HEARTBEATS_DEFAULT,
            num_connections: bounds::NUM_CONNECTIONS_DEFAULT,
            num_servers: bounds::NUM_SERVERS_DEFAULT,
            num_services: bounds::NUM_SERVICES_DEFAULT,
            connection_timeout: bounds::CONNECTION_TIMEOUT_DEFAULT,
        }
    }
}

/// A `VirtualHost` block, which directs VIP traffic to server pools, the owning ATM, or both.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VirtualHost {
    /// The name or address on the `VirtualHost` line. It provides the VIP unless the block has
    /// `Address` lines.
    pub host: HostAddr,
    /// `reject=silent`: drop rejected packets without sending a reply, on all ports of this virtual
    /// host.
    pub silent: bool,
    /// Whether the VIPs are configured in the active ATM's kernel. True if the block has the
    /// `floating` flag or no server pool.
    pub is_floating: bool,
    /// `announce=` on the `VirtualHost` line. See [`announce_of`](Self::announce_of).
    pub announce: Announce,
    /// The per-address `announce=` options from the `Address` lines.
    pub announce_overrides: BTreeMap<IpAddr, Announce>,
    /// `active=`: whether one ATM forwards the VIPs, or all do.
    pub active: Active,
    /// `prefer=`: the names of the ATMs that should own the VIPs, in order of preference.
    pub prefer: Vec<String>,
    /// `verify=`: the services that need evidence that clients are served.
    pub verify: Verify,
    /// `ports=`: the TCP ports at which programs on the owner serve clients. Only a floating
    /// virtual host has any, and at most [`FLOATING_PORTS_MAX`](crate::FLOATING_PORTS_MAX).
    pub ports: Ports,
    /// The `Track` lines, in file order. An ATM must pass these checks to own the VIPs.
    pub tracks: Vec<Track>,
    /// The `Notify` lines, whose programs run when ownership of the VIPs changes.
    pub notify: Vec<Notify>,
    /// The `Claim` line. Only a floating virtual host without `announce=` has one.
    pub claim: Option<super::announce::Claim>,
    /// The VIPs from the `Address` lines.
    pub addresses: Vec<IpAddr>,
    /// The interface on which to announce a VIP, for `Address` lines that have `dev <interface>`.
    pub devices: BTreeMap<IpAddr, String>,
    /// The prefix length of each VIP that is written as `<ip>/<length>`.
    pub prefix_lengths: BTreeMap<IpAddr, u8>,
    /// The `Route` lines, in file order. Only a floating virtual host has any.
    pub routes: Vec<Route>,
    /// The `Rule` lines, in file order. Only a floating virtual host has any.
    pub rules: Vec<Rule>,
    /// The name of the ATM pool. An `AddAtmPool` line is optional, and must name the same pool.
    pub atm_pool: String,
    /// The names of the server pools, from `AddServerPool`.
    pub server_pools: Vec<String>,
    /// The services that specify their own pools. This list is derived, so it is not printed or
    /// stored.
    pub services: Arc<[PooledService]>,
}

impl VirtualHost {
    /// Creates a floating address with default settings, in the ATM pool named `atm_pool`.
    #[must_use]
    pub fn floating(host: HostAddr, atm_pool: &str) -> Self {
        Self {
            host,
            silent: false,
            is_floating: true,
            announce: Announce::Arp,
            announce_overrides: BTreeMap::new(),
            active: Active::One,
            prefer: Vec::new(),
            verify: Verify::All,
            ports: Ports::default(),
            tracks: Vec::new(),
            notify: Vec::new(),
            claim: None,
            addresses: Vec::new(),
            devices: BTreeMap::new(),
            prefix_lengths: BTreeMap::new(),
            routes: Vec::new(),
            rules: Vec::new(),
            atm_pool: atm_pool.to_owned(),
            server_pools: Vec::new(),
            services: Arc::default(),
        }
    }

    /// Returns the TCP ports at which the floating addresses are probed: those of `ports=`, or else
    /// those at which `Track` lines test the ATM's own host. Returns `None` if a tracked process
    /// serves at ports that no line names.
    #[must_use]
    pub fn probed_ports(&self, pool: &AtmPool) -> Option<Ports> {
        if !self.ports.is_empty() {
            return Some(self.ports.clone());
        }
        let checks = || self.tracks.iter().chain(&pool.tracks).map(|it| &it.check);
        let tracked = checks().filter_map(TrackedCheck::local_port);
        let tracked = Ports::from_iter(tracked.map(|port| port..=port));
        let has_process = checks().any(|it| matches!(it, TrackedCheck::Process(_)));
        (!tracked.is_empty() || !has_process).then_some(tracked)
    }

    /// Returns true if only the owner's own programs serve here, and need evidence, but their ports
    /// are unknown.
    #[must_use]
    pub fn lacks_ports(&self, pool: &AtmPool) -> bool {
        self.is_floating
            && self.server_pools.is_empty()
            && self.verify == Verify::All
            && self.probed_ports(pool).is_none()
    }

    /// Returns the VIPs: the `Address` lines if there are any, and otherwise the host itself.
    pub fn virtual_addresses(&self) -> impl Iterator<Item = HostAddr> {
        let host = self.addresses.is_empty().then(|| self.host.clone());
        host.into_iter()
            .chain(self.addresses.iter().copied().map(HostAddr::Address))
    }
}
