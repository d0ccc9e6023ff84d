//! The `Route` and `Rule` lines of a floating address, which are installed only on the active ATM.
//! Their syntax follows ip-route(8) and ip-rule(8).

use std::fmt;
use std::net::IpAddr;

use super::prefix::Prefix;

/// The number of the routing table `main`, which is the default (RT_TABLE_MAIN).
pub const MAIN_TABLE: u32 = 254;

/// The routing tables that have a name on every host (linux/rtnetlink.h).
pub(super) const TABLE_NAMES: [(&str, u32); 3] =
    [("default", 253), ("main", MAIN_TABLE), ("local", 255)];

/// The effect of a route on the packets that match it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum RouteKind {
    /// Forward the packets.
    #[default]
    Unicast,
    /// Drop the packets silently.
    Blackhole,
    /// Drop the packets, and reply with ICMP "host unreachable".
    Unreachable,
    /// Drop the packets, and reply with ICMP "administratively prohibited".
    Prohibit,
}

impl RouteKind {
    /// All kinds, with their keywords in the configuration file.
    pub const NAMES: [(&'static str, Self); 4] = [
        ("unicast", Self::Unicast),
        ("blackhole", Self::Blackhole),
        ("unreachable", Self::Unreachable),
        ("prohibit", Self::Prohibit),
    ];

    /// Returns the keyword used in the configuration file.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Unicast => "unicast",
            Self::Blackhole => "blackhole",
            Self::Unreachable => "unreachable",
            Self::Prohibit => "prohibit",
        }
    }
}

/// The distance to the destination of an IPv4 route.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RouteScope {
    Global,
    Link,
    Host,
}

impl RouteScope {
    /// All scopes, with their keywords in the configuration file.
    pub const NAMES: [(&'static str, Self); 3] = [
        ("global", Self::Global),
        ("link", Self::Link),
        ("host", Self::Host),
    ];

    /// Returns the keyword used in the configuration file.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Global => "global",
            Self::Link => "link",
            Self::Host => "host",
        }
    }
}

/// A `Route` line. `Display` prints its arguments, which are also valid for `ip route add`.
///
/// In a validated route, all addresses have the same IP version. A unicast route has `via` or
/// `device`, and the other kinds have neither.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    pub kind: RouteKind,
    /// The destination. `default` is `0.0.0.0/0` or `::/0`.
    pub to: Prefix,
    /// `via`: the next hop.
    pub via: Option<IpAddr>,
    /// `dev`: the outgoing interface.
    pub device: Option<String>,
    /// `src`: the preferred source address.
    pub source: Option<IpAddr>,
    /// `table`: defaults to [`MAIN_TABLE`], and is never 0.
    pub table: u32,
    /// `metric`: among routes to the same destination, the lowest wins.
    pub metric: Option<u32>,
    /// `scope`: by default `link` for a unicast route without `via`, and otherwise `global`.
    pub scope: Option<RouteScope>,
    /// `onlink`: the next hop is on the link of `device`, whatever its address.
    pub onlink: bool,
    /// `mtu`: the path MTU in bytes.
    pub mtu: Option<u32>,
}

impl Route {
    /// Creates a unicast route to `to` in the main table, with no next hop set.
    #[must_use]
    pub const fn to(to: Prefix) -> Self {
        Self {
            kind: RouteKind::Unicast,
            to,
            via: None,
            device: None,
            source: None,
            table: MAIN_TABLE,
            metric: None,
            scope: None,
            onlink: false,
            mtu: None,
        }
    }
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.kind != RouteKind::Unicast {
            write!(f, "{} ", self.kind.as_str())?;
        }
        // `default` means IPv4, unless the line contains an IPv6 address.
        let has_version = self.to.address().is_ipv4() || self.via.or(self.source).is_some();
        if self.to.length() == 0 && has_version {
            f.write_str("default")?;
        } else {
            self.to.fmt(f)?;
        }
        write_word(f, "via", self.via)?;
        write_word(f, "dev", self.device.as_ref())?;
        write_word(f, "src", self.source)?;
        write_word(f, "table", (self.table != MAIN_TABLE).then_some(self.table))?;
        write_word(f, "metric", self.metric)?;
        write_word(f, "scope", self.scope.map(RouteScope::as_str))?;
        write_word(f, "mtu", self.mtu)?;
        if self.onlink {
            f.write_str(" onlink")?;
        }
        Ok(())
    }
}

/// A `Rule` line, which selects a routing table. `Display` prints the line's arguments.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rule {
    /// `from`: the source network, or `0.0.0.0/0` or `::/0` for all. Sets the rule's IP version.
    pub from: Prefix,
    /// `to`: the destination network, in the same IP version as `from`. Length 0 means all.
    pub to: Prefix,
    /// `iif`: the incoming interface.
    pub input_device: Option<String>,
    /// `oif`: the interface to which the sending socket is bound.
    pub output_device: Option<String>,
    /// `fwmark`: the firewall mark and its mask, which is all ones by default.
    pub fwmark: Option<(u32, u32)>,
    /// `table` or `lookup`: defaults to [`MAIN_TABLE`], and is never 0.
    pub table: u32,
    /// `priority`: lower numbers are tried first. By default, the kernel chooses it.
    pub priority: Option<u32>,
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.from.length() == 0 && self.from.address().is_ipv4() {
            f.write_str("from all")?;
        } else {
            write!(f, "from {}", self.from)?;
        }
        write_word(f, "to", (self.to.length() > 0).then_some(self.to))?;
        write_word(f, "iif", self.input_device.as_ref())?;
        write_word(f, "oif", self.output_device.as_ref())?;
        match self.fwmark {
            Some((mark, u32::MAX)) => write!(f, " fwmark {mark:#x}")?,
            Some((mark, mask)) => write!(f, " fwmark {mark:#x}/{mask:#x}")?,
            None => {}
        }
        write!(f, " table {}", self.table)?;
        write_word(f, "priority", self.priority)
    }
}

fn write_word(
    f: &mut fmt::Formatter<'_>,
    word: &str,
    value: Option<impl fmt::Display>,
) -> fmt::Result {
    value.map_or(Ok(()), |value| write!(f, " {word} {value}"))
}
