//! The keywords of the configuration file, with their syntax and the block that each belongs in.

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum BlockKind {
    Nat,
    UserCheck,
    Services,
    Servers,
    ServerPool,
    AtmPool,
    VirtualHost,
    Part,
}

/// A keyword that neither opens nor closes a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Directive {
    NetworkMask,
    Notify,
    Subnet,
    Gateway,
    Outbound,
    Check,
    Up,
    Down,
    Service,
    AddCheck,
    Server,
    AddServer,
    CheckServerFrequency,
    CheckServerTimeout,
    CheckPortFrequency,
    CheckPortTimeout,
    AddAtm,
    TieBreaker,
    Preempt,
    Track,
    SendArpDelay,
    HeartBeatDelay,
    MaxLostHeartbeats,
    NumConnections,
    NumServers,
    NumServices,
    ConnectionTimeout,
    Address,
    Route,
    Rule,
    Claim,
    AddAtmPool,
    AddServerPool,
    Addresses,
    ServerNetwork,
}

/// The meaning of the first word of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Keyword {
    Begin(BlockKind),
    End(BlockKind),
    Directive(Directive),
}

impl BlockKind {
    pub(super) const ALL: [Self; 8] = [
        Self::Nat,
        Self::UserCheck,
        Self::Services,
        Self::Servers,
        Self::ServerPool,
        Self::AtmPool,
        Self::VirtualHost,
        Self::Part,
    ];

    pub(super) const fn begin(self) -> &'static str {
        match self {
            Self::Nat => "NAT",
            Self::UserCheck => "UserCheck",
            Self::Services => "Services",
            Self::Servers => "Servers",
            Self::ServerPool => "ServerPool",
            Self::AtmPool => "AtmPool",
            Self::VirtualHost => "VirtualHost",
            Self::Part => "Part",
        }
    }

    pub(super) const fn end(self) -> &'static str {
        match self {
            Self::Nat => "EndNAT",
            Self::UserCheck => "EndUserCheck",
            Self::Services => "EndServices",
            Self::Servers => "EndServers",
            Self::ServerPool => "EndServerPool",
            Self::AtmPool => "EndAtmPool",
            Self::VirtualHost => "EndVirtualHost",
            Self::Part => "EndPart",
        }
    }

    /// Returns the syntax of the block's opening line.
    pub(super) const fn usage(self) -> &'static str {
        match self {
            Self::Nat => "NAT",
            Self::UserCheck => "UserCheck <agent-name>",
            Self::Services => "Services",
            Self::Servers => "Servers",
            Self::ServerPool => "ServerPool <name> [rise=<n>] [fall=<n>]",
            Self::AtmPool => "AtmPool [<name>]",
            Self::VirtualHost => "VirtualHost <name-or-ip>[/<length>] [floating] [reject=silent]",
            Self::Part => "Part <name> [key=value ...]",
        }
    }
}

impl Directive {
    pub(super) const ALL: [Self; 35] = [
        Self::NetworkMask,
        Self::Notify,
        Self::Subnet,
        Self::Gateway,
        Self::Outbound,
        Self::Check,
        Self::Up,
        Self::Down,
        Self::Service,
        Self::AddCheck,
        Self::Server,
        Self::AddServer,
        Self::CheckServerFrequency,
        Self::CheckServerTimeout,
        Self::CheckPortFrequency,
        Self::CheckPortTimeout,
        Self::AddAtm,
        Self::TieBreaker,
        Self::Preempt,
        Self::Track,
        Self::SendArpDelay,
        Self::HeartBeatDelay,
        Self::MaxLostHeartbeats,
        Self::NumConnections,
        Self::NumServers,
        Self::NumServices,
        Self::ConnectionTimeout,
        Self::Address,
        Self::Route,
        Self::Rule,
        Self::Claim,
        Self::AddAtmPool,
        Self::AddServerPool,
        Self::Addresses,
        Self::ServerNetwork,
    ];

    /// Returns the directive's syntax, starting with its keyword.
    pub(super) const fn usage(self) -> &'static str {
        match self {
            Self::NetworkMask => "NetworkMask <mask>",
            Self::Notify => {
                "Notify <path> [on=<states>] [args=<text>] [events=<kinds>] [user=<name>]"
            }
            Self::Subnet => "Subnet <network> <mask>",
            Self::Gateway => "Gateway <ip>",
            Self::Outbound => "Outbound <server> ... from <ip>",
            Self::Check => "Check <path> [user=<name>]",
            Self::Up => "Up <path> [user=<name>]",
            Self::Down => "Down <path> [user=<name>]",
            Self::Service => {
                "Service <name> tcp:<ports>|udp:<ports> <agent>|http|connect|none [sticky] [per-packet] [key=value ...]"
            }
            Self::AddCheck => "AddCheck <service> tcp:<port>|udp:<port> <agent> [key=value ...]",
            Self::Server => {
                "Server <name> <host-or-ip> direct|tunnel|nat [port=<port>] [source=<address>] [noping]"
            }
            Self::AddServer => {
                "AddServer <server> <service>[/<weight>] ... [backup] [max-connections=<n>]"
            }
            Self::CheckServerFrequency => "CheckServerFrequency <duration>",
            Self::CheckServerTimeout => "CheckServerTimeout <duration>",
            Self::CheckPortFrequency => "CheckPortFrequency <duration>",
            Self::CheckPortTimeout => "CheckPortTimeout <duration>",
            Self::AddAtm => "AddAtm <host-or-ip> [name=<name>] [witness]",
            Self::TieBreaker => "TieBreaker <ip>|gateway|none",
            Self::Preempt => "Preempt [<duration>]",
            Self::Track => {
                "Track process <name>|program <path>|port tcp:<port>|url <url> [key=value ...]"
            }
            Self::SendArpDelay => "SendArpDelay <duration>",
            Self::HeartBeatDelay => "HeartBeatDelay <duration>",
            Self::MaxLostHeartbeats => "MaxLostHeartbeats <n>",
            Self::NumConnections => "NumConnections <n>",
            Self::NumServers => "NumServers <n>",
            Self::NumServices => "NumServices <n>",
            Self::ConnectionTimeout => "ConnectionTimeout <duration>",
            Self::Address => "Address <ip>[/<length>] [dev <interface>] [announce=arp|bgp|anycast]",
            Self::Route => {
                "Route <network>|default [via <ip>] [dev <interface>] [<word> <value> ...]"
            }
            Self::Claim => "Claim <path> [args=<text>] [user=<name>]",
            Self::Rule => "Rule [from <network>] [to <network>] [<word> <value> ...] table <n>",
            Self::AddAtmPool => "AddAtmPool <pool>",
            Self::AddServerPool => "AddServerPool <pool>",
            Self::Addresses => "Addresses <first>-<last>|<network>|<ip> [dev <interface>]",
            Self::ServerNetwork => "ServerNetwork <network> [source=<address>] [noping]",
        }
    }

    pub(super) fn name(self) -> &'static str {
        self.usage().split(' ').next().unwrap_or_default()
    }

    /// Returns the block that the directive belongs in, or `None` for a top-level directive.
    pub(super) const fn home(self) -> Option<BlockKind> {
        match self {
            Self::NetworkMask | Self::Notify => None,
            Self::Subnet | Self::Gateway | Self::Outbound => Some(BlockKind::Nat),
            Self::Check | Self::Up | Self::Down => Some(BlockKind::UserCheck),
            Self::Service | Self::AddCheck => Some(BlockKind::Services),
            Self::Server => Some(BlockKind::Servers),
            Self::AddServer
            | Self::CheckServerFrequency
            | Self::CheckServerTimeout
            | Self::CheckPortFrequency
            | Self::CheckPortTimeout => Some(BlockKind::ServerPool),
            Self::AddAtm
            | Self::TieBreaker
            | Self::Preempt
            | Self::Track
            | Self::SendArpDelay
            | Self::HeartBeatDelay
            | Self::MaxLostHeartbeats
            | Self::NumConnections
            | Self::NumServers
            | Self::NumServices
            | Self::ConnectionTimeout => Some(BlockKind::AtmPool),
            Self::Address
            | Self::Route
            | Self::Rule
            | Self::Claim
            | Self::AddAtmPool
            | Self::AddServerPool => Some(BlockKind::VirtualHost),
            Self::Addresses | Self::ServerNetwork => Some(BlockKind::Part),
        }
    }

    /// Returns true if the directive may appear in `block`, or at the top level for `None`.
    pub(super) fn fits(self, block: Option<BlockKind>) -> bool {
        let is_for_parts = matches!(
            self,
            Self::NumServers
                | Self::NumServices
                | Self::CheckServerFrequency
                | Self::CheckServerTimeout
                | Self::CheckPortFrequency
                | Self::CheckPortTimeout
        );
        self.home() == block
            || (is_for_parts && block == Some(BlockKind::Part))
            || (matches!(self, Self::Track | Self::Notify) && block == Some(BlockKind::VirtualHost))
    }

    /// Returns true if the directive may be repeated in its block. `Subnet` and `Gateway` may
    /// appear once per address family.
    pub(super) const fn repeats(self) -> bool {
        matches!(
            self,
            Self::Subnet
                | Self::Gateway
                | Self::Outbound
                | Self::Service
                | Self::AddCheck
                | Self::Server
                | Self::AddServer
                | Self::AddAtm
                | Self::Track
                | Self::Address
                | Self::Route
                | Self::Rule
                | Self::AddServerPool
                | Self::Addresses
                | Self::ServerNetwork
                | Self::Notify
        )
    }
}

/// Looks up a keyword, ignoring case.
pub(super) fn find(word: &str) -> Option<Keyword> {
    all()
        .find(|(name, _)| name.eq_ignore_ascii_case(word))
        .map(|(_, keyword)| keyword)
}

fn all() -> impl Iterator<Item = (&'static str, Keyword)> {
    let begins = BlockKind::ALL
        .into_iter()
        .map(|kind| (kind.begin(), Keyword::Begin(kind)));
    let ends = BlockKind::ALL
        .into_iter()
        .map(|kind| (kind.end(), Keyword::End(kind)));
    let directives = Directive::ALL
        .into_iter()
        .map(|directive| (directive.name(), Keyword::Directive(directive)));
    begins.chain(ends).chain(directives)
}

/// Returns all keywords, spelled as in the documentation.
pub fn keywords() -> impl Iterator<Item = &'static str> {
    all().map(|(name, _)| name)
}

/// Returns all flags and options, spelled as in the documentation, such as `sticky` and `persist=`.
pub fn options() -> impl Iterator<Item = &'static str> {
    NOTIFY_OPTIONS
        .iter()
        .chain(SERVICE_OPTIONS)
        .chain(SERVER_OPTIONS)
        .chain(POOL_OPTIONS)
        .chain(&[BACKUP, MAX_CONNECTIONS])
        .chain(ATM_OPTIONS)
        .chain(TRACK_OPTIONS)
        .chain(TRACK_KINDS.iter().flat_map(|(_, options)| *options))
        .chain(VIRTUAL_HOST_OPTIONS)
        .copied()
}

pub(super) const PROGRAM_OPTIONS: &[&str] = &["user="];
pub(super) const CLAIM_OPTIONS: &[&str] = &["args=", "user="];
pub(super) const NOTIFY_OPTIONS: &[&str] = &["on=", "args=", "user=", "events=", "on-fail="];
/// Events are cluster-wide, so a virtual host's `Notify` line has no `events=` option.
pub(super) const HOST_NOTIFY_OPTIONS: &[&str] = &["on=", "args=", "user=", "on-fail="];
pub(super) const SERVICE_OPTIONS: &[&str] = &[
    "sticky",
    "scheduler=",
    "replication=",
    "persist=",
    "mask=",
    "sticky-group=",
    "fallback=",
    "backups=",
    "on-down=",
    "reject=",
    "tls=",
    "check=",
    "check-port=",
    "per-packet",
    "max-per-client=",
    "allow=",
    "slow-start=",
    "timeout=",
    "on-stall=",
    "observe=",
    "log=",
    "agent-path=",
    "server-name=",
    "expect=",
    "expect-body=",
    "send=",
    "standby=",
    "agent-login=",
    "query=",
    "query-type=",
    "database=",
    "verify=",
];
/// The options of a `Service` line that also apply to an `AddCheck` line.
pub(super) const CHECK_OPTIONS: &[&str] = &[
    "tls=",
    "check=",
    "agent-path=",
    "server-name=",
    "expect=",
    "expect-body=",
    "send=",
    "agent-login=",
    "query=",
    "query-type=",
    "database=",
    "verify=",
];
/// The flag of an `AddServer` line.
pub(super) const BACKUP: &str = "backup";
/// The option of an `AddServer` line.
pub(super) const MAX_CONNECTIONS: &str = "max-connections=";

/// Returns the remedy if a word names a server's limit, as ATM, HAProxy or keepalived do.
pub(super) fn limit_remedy(word: &str) -> Option<String> {
    let is_limit = ["max-connections", "maxconn", "uthreshold"].contains(&word);
    is_limit.then(|| "write `max-connections=<n>` at the end of the `AddServer` line".to_owned())
}
pub(super) const POOL_OPTIONS: &[&str] = &["rise=", "fall="];
pub(super) const SERVER_OPTIONS: &[&str] = &["port=", "source=", "noping"];
pub(super) const ATM_OPTIONS: &[&str] = &["witness", "name="];
pub(super) const TRACK_OPTIONS: &[&str] = &[
    "interval=",
    "timeout=",
    "rise=",
    "fall=",
    "on-fail=",
    "weight=",
];
/// The kinds of `Track` lines, each with the options that it takes besides `TRACK_OPTIONS`.
pub(super) const TRACK_KINDS: &[(&str, &[&str])] = &[
    ("process", &[]),
    ("link", &[]),
    ("program", &["args=", "user="]),
    ("port", &["address="]),
    ("url", &["expect="]),
];
pub(super) const VIRTUAL_HOST_OPTIONS: &[&str] = &[
    "floating",
    "reject=",
    "announce=",
    "active=",
    "prefer=",
    "verify=",
    "ports=",
];
pub(super) const ADDRESS_OPTIONS: &[&str] = &["announce="];
pub(super) const PART_OPTIONS: &[&str] = &["announce=", "active=", "verify=", "rise=", "fall="];
pub(super) const SERVER_NETWORK_OPTIONS: &[&str] = &["source=", "noping"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keywords_differ_in_more_than_case() {
        let mut seen = std::collections::BTreeSet::new();
        for keyword in keywords() {
            assert!(seen.insert(keyword.to_ascii_lowercase()), "{keyword}");
            assert!(find(&keyword.to_ascii_uppercase()).is_some(), "{keyword}");
        }
        assert_eq!(
            find("heartbeatdelay"),
            Some(Keyword::Directive(Directive::HeartBeatDelay))
        );
        assert_eq!(find("EndFile"), None);
    }
}
