//! The lines of the `AtmPool` block that decide which ATM may be active: `TieBreaker` and `Track`.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::bounds;
use super::types::Program;

/// The host whose ARP or NDP replies let an ATM serve without a majority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TieBreaker {
    /// An ATM without a majority stops serving.
    None,
    /// Each ATM's default gateway.
    Gateway,
    /// A host that shares a link with every ATM.
    Address(IpAddr),
}

impl TieBreaker {
    /// Returns the default tie-breaker for a pool with the given number of ATMs.
    #[must_use]
    pub const fn default_for(atms: usize) -> Self {
        if atms == 2 { Self::Gateway } else { Self::None }
    }
}

impl fmt::Display for TieBreaker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::None => f.write_str("none"),
            Self::Gateway => f.write_str("gateway"),
            Self::Address(address) => address.fmt(f),
        }
    }
}

/// A `Track` line: a check that each ATM runs locally and must pass to be active. `Display` prints
/// the check's [name](check_name), such as `process haproxy`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Track {
    pub check: TrackedCheck,
    /// `interval=`: the time between checks. Defaults to 1 s.
    pub interval: Duration,
    /// `timeout=`: the time limit for one check. Defaults to 2 s.
    pub timeout: Duration,
    /// `rise=`: the number of consecutive successes that end a fault, from 1 (the default) to 100.
    pub rise: u32,
    /// `fall=`: the number of consecutive failures that cause a fault, from 1 to 100. Defaults to
    /// 2.
    pub fall: u32,
    /// `on-fail=drop`: an ATM that fails the check gives up the addresses even if no other ATM can
    /// take them.
    pub drops_address: bool,
    /// `weight=`: from 1 to 254 if the check is only a preference, and otherwise 0. The ATM whose
    /// failed checks weigh least gets the addresses.
    pub weight: u32,
}

impl Track {
    #[must_use]
    pub const fn new(check: TrackedCheck) -> Self {
        Self {
            check,
            interval: bounds::TRACK_INTERVAL_DEFAULT,
            timeout: bounds::CHECK_TIMEOUT_DEFAULT,
            rise: bounds::RISE_DEFAULT,
            fall: bounds::FALL_DEFAULT,
            drops_address: false,
            weight: 0,
        }
    }

    /// Returns the whole check, which is unique within a pool. It may hold a secret, so only the
    /// ATMs may see it: show its [`check_name`] instead.
    #[must_use]
    pub fn id(&self) -> String {
        match &self.check {
            TrackedCheck::Process(name) => format!("process {name}"),
            TrackedCheck::Link(name) => format!("link {name}"),
            TrackedCheck::Program { program, args } => {
                let words = args.iter().map(String::as_str);
                Vec::from_iter(["program", &program.path].into_iter().chain(words)).join(" ")
            }
            TrackedCheck::Port { address, port } => match address {
                Some(address) => format!("port tcp:{port} address={address}"),
                None => format!("port tcp:{port}"),
            },
            TrackedCheck::Url { url, .. } => format!("url {url}"),
        }
    }
}

/// Cuts a [`Track::id`] before a program's arguments or a URL's path, which may hold secrets.
#[must_use]
pub fn check_name(id: &str) -> &str {
    let secret = match id.split_once(' ') {
        Some(("program", _)) => id.match_indices(' ').nth(1),
        Some(("url", _)) => id.match_indices('/').nth(2),
        Some(_) | None => None,
    };
    secret.and_then(|(at, _)| id.get(..at)).unwrap_or(id)
}

/// Returns a different name for each [`Track::id`]. A repeated [`check_name`] gets a number rather
/// than a hash, against which anybody could test guesses of a password.
pub fn check_names(ids: impl IntoIterator<Item = impl AsRef<str>>) -> Vec<String> {
    let mut counts = BTreeMap::<String, usize>::new();
    let names = ids.into_iter().map(|id| {
        let name = check_name(id.as_ref());
        let count = counts.entry(name.to_owned()).or_default();
        *count += 1;
        match *count {
            1 => name.to_owned(),
            number => format!("{name} #{number}"),
        }
    });
    names.collect()
}

impl fmt::Display for Track {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(check_name(&self.id()))
    }
}

/// The condition that a `Track` line checks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TrackedCheck {
    /// Passes if a process with this name is running.
    Process(String),
    /// Passes if the network interface with this name is up and has a carrier.
    Link(String),
    /// Passes if the program exits with status 0. It runs as `nobody` by default.
    Program { program: Program, args: Vec<String> },
    /// Passes if this TCP port accepts a connection. The address defaults to loopback.
    Port { address: Option<IpAddr>, port: u16 },
    /// Passes if a GET request is answered with an expected status.
    Url {
        url: Url,
        /// `expect=`: the accepted status codes, such as `2xx,401`. Same default as the `http`
        /// check.
        expect: Option<String>,
    },
}

impl TrackedCheck {
    /// Returns the TCP port that this check tests, if it does so at a loopback address.
    #[must_use]
    pub fn local_port(&self) -> Option<u16> {
        match self {
            Self::Port { address, port } => {
                address.is_none_or(|it| it.is_loopback()).then_some(*port)
            }
            Self::Url { url, .. } => url.address.ip().is_loopback().then_some(url.address.port()),
            Self::Process(_) | Self::Link(_) | Self::Program { .. } => None,
        }
    }
}

/// The URL of a `Track url` line. Its host is an IP address, so that the check needs no DNS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Url {
    /// True for `https`.
    pub tls: bool,
    /// The host and the port. `localhost` is 127.0.0.1.
    pub address: SocketAddr,
    /// The path and the query, which begin with `/`.
    pub path: String,
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.tls { "https" } else { "http" };
        write!(f, "{scheme}://{}{}", self.address, self.path)
    }
}
