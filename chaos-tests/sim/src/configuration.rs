//! The addresses and the clusterserver.conf of the simulated cluster.

use std::cell::Cell;
use std::fmt::Write;
use std::net::{IpAddr, Ipv4Addr};
use std::rc::Rc;

use dataplane_core::MacAddr;
use model::planted::Bug;
use serde::Serialize;

/// The address of the only virtual service, on the first interface's network.
pub(crate) const VIP: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 100);
/// The default gateway of the NAT servers, on the second interface's network.
pub(crate) const GATEWAY: Ipv4Addr = Ipv4Addr::new(172, 16, 0, 1);
/// The floating address, on the first interface's network.
pub(crate) const FLOATING: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 101);
/// The tie-breaker, on the first interface's network.
pub(crate) const TIE_BREAKER: (MacAddr, Ipv4Addr) =
    (MacAddr([2, 0, 0, 0, 3, 1]), Ipv4Addr::new(10, 0, 0, 254));
pub(crate) const HEARTBEAT_MS: u64 = 100;
/// The `ConnectionTimeout` of some runs behind ECMP. An ATM that has seen only the SYN of a
/// connection then leaves its record during the run.
pub(crate) const SHORT_TIMEOUT_MS: u64 = 2000;
pub(crate) const PORT: u16 = 7000;
/// The number of real servers. No fault concerns the first, so the service always has one.
pub(crate) const SERVERS: u8 = 4;
/// The server that is behind NAT, on the private network.
const NAT_SERVER: u8 = 2;
/// The server that is not configured until a fault adds it.
const SPARE_SERVER: u8 = 3;

/// The largest supported number of ATMs.
pub(crate) const ATMS_MAX: usize = 9;

/// The kind of cluster. All but the first hear each other's ARP frames.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Cluster {
    /// Three or five ATMs, under faults of Raft's network and disks
    #[default]
    Quorum,
    /// Three or five ATMs with a floating address
    Floating,
    /// Two ATMs with a tie-breaker
    Pair,
    /// Three or five ATMs with a tie-breaker
    TieBreaker,
    /// Three or five ATMs that all forward, behind a router with ECMP
    Ecmp,
    /// Three or five ATMs, of which the VIP and a floating address prefer different ones
    Holders,
}

impl Cluster {
    /// Returns the kind of cluster in which `bug` can show.
    pub(crate) fn exposing(bug: Bug) -> Self {
        let of_pairs = [
            Bug::NoTieBreaker,
            Bug::RenewalAfterLapse,
            Bug::RenewalsIgnored,
            Bug::NoAddressProbe,
            Bug::NoYield,
            Bug::LoneVoterIgnored,
            Bug::EpochReused,
            Bug::SoleVoterUnchecked,
            Bug::ForkWithoutTail,
            Bug::MergeSkipped,
        ];
        let of_holders = [
            Bug::NodeLeaseNoWait,
            Bug::GrantAfterRevoke,
            Bug::MoveWithoutBarrier,
        ];
        if of_holders.contains(&bug) {
            Self::Holders
        } else if concerns_shared_vips(bug) {
            Self::Ecmp
        } else if bug == Bug::AddressKept {
            Self::Floating
        } else if of_pairs.contains(&bug) {
            Self::Pair
        } else {
            Self::Quorum
        }
    }

    pub(crate) const fn has_node_leases(self) -> bool {
        matches!(self, Self::Ecmp | Self::Holders)
    }

    pub(crate) const fn has_tie_breaker(self) -> bool {
        matches!(self, Self::Pair | Self::TieBreaker)
    }
}

/// The scheduler of the service. With any but the first, servers come and go, and clients open
/// connections in bursts, leave them idle, and reuse their ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Scheduler {
    /// Every connection waits for its record
    Wrr,
    /// Connections go to their homes while the service is busy or the log is slow
    Auto,
    /// Connections go to their homes whenever they can
    Maglev,
}

impl Scheduler {
    /// Returns the scheduler for a seed, or one with which `target` can show.
    pub(crate) fn choose(seed: u64, target: Option<Bug>) -> Self {
        // These bugs concern records, and `wrr` makes one for every connection.
        let of_records = [Bug::AnyUserCloses, Bug::ForwardWithoutJoin];
        let needs_homes =
            |bug| concerns_homes(bug) || (concerns_shared_vips(bug) && !of_records.contains(&bug));
        match (target.map(needs_homes), seed % 3) {
            (Some(false), _) | (None, 0) => Self::Wrr,
            (Some(true) | None, 2) => Self::Auto,
            (Some(true) | None, _) => Self::Maglev,
        }
    }

    pub(crate) fn has_homes(self) -> bool {
        self != Self::Wrr
    }
}

/// Returns whether `bug` breaks a rule of ADR-0032.
fn concerns_homes(bug: Bug) -> bool {
    let of_homes = [
        Bug::HomeIgnoresNext,
        Bug::HomeDespiteRecord,
        Bug::UnknownPacketRefused,
        Bug::SettleBeforeRecords,
        Bug::SettleWithoutWait,
        Bug::SettleAnyVersion,
        Bug::OrphansForgotten,
        Bug::HomeServerDropped,
        Bug::HomeBeforeEntry,
        Bug::LastingNotRecorded,
    ];
    of_homes.contains(&bug)
}

/// Returns whether `bug` breaks a rule of ADR-0037.
fn concerns_shared_vips(bug: Bug) -> bool {
    let of_shared_vips = [
        Bug::KnownAtOnce,
        Bug::WatchedGoesHome,
        Bug::LastRecordWins,
        Bug::AnyUserCloses,
        Bug::WishUnfenced,
        Bug::SharedSettleEarly,
        Bug::ForwardWithoutJoin,
    ];
    of_shared_vips.contains(&bug)
}

/// Returns an ATM's address on the client network.
pub(crate) fn atm(index: usize) -> IpAddr {
    Ipv4Addr::new(10, 0, 0, number(index, 1)).into()
}

/// Returns an ATM's address on the private network.
pub(crate) fn atm_inside(index: usize) -> Ipv4Addr {
    Ipv4Addr::new(172, 16, 0, number(index, 240))
}

/// Returns an ATM's MAC address, which is the same on both interfaces.
pub(crate) fn atm_mac(index: usize) -> MacAddr {
    MacAddr([2, 0, 0, 0, 0, number(index, 1)])
}

pub(crate) fn operator(index: usize) -> IpAddr {
    Ipv4Addr::new(10, 0, 0, number(index, 200)).into()
}

pub(crate) fn server(index: u8) -> Ipv4Addr {
    if index == NAT_SERVER {
        Ipv4Addr::new(172, 16, 0, 50 + index)
    } else {
        Ipv4Addr::new(10, 0, 0, 50 + index)
    }
}

pub(crate) fn server_mac(index: u8) -> MacAddr {
    MacAddr([2, 0, 0, 0, 1, index])
}

/// Returns whether a server accepts packets with this destination address.
pub(crate) fn is_served(address: Ipv4Addr) -> bool {
    address == VIP || address == server(NAT_SERVER)
}

/// Resolves `address` on the network of `iface`. A host's kernel answers ARP even if its daemon is
/// down.
pub(crate) fn neighbour(iface: usize, address: Ipv4Addr) -> Option<MacAddr> {
    let servers = (0..SERVERS).map(|index| (server(index), server_mac(index)));
    let atms = (0..ATMS_MAX).map(|index| match (iface, atm(index)) {
        (0, IpAddr::V4(outside)) => (outside, atm_mac(index)),
        _ => (atm_inside(index), atm_mac(index)),
    });
    let is_here = (address.octets()[0] == 10) == (iface == 0);
    let mut all = servers.chain(atms).filter(|_| is_here);
    all.find(|(known, _)| *known == address).map(|(_, mac)| mac)
}

/// The contents of the configuration. Clones share the cells.
#[derive(Clone)]
pub(crate) struct Pool {
    pub(crate) cluster: Cluster,
    pub(crate) scheduler: Scheduler,
    /// Whether `ConnectionTimeout` is [`SHORT_TIMEOUT_MS`] instead of an hour.
    pub(crate) has_short_timeout: bool,
    /// A bit for each server that new versions omit, or for the spare server if they have it.
    pub(crate) toggled: Rc<Cell<u8>>,
    /// The total number of ATMs.
    pub(crate) atms: usize,
    /// Whether the last ATM is a witness.
    pub(crate) has_witness: bool,
    /// The ATM that new configuration versions omit, if any.
    pub(crate) out: Rc<Cell<Option<usize>>>,
    /// Whether an ATM is alone. It reports the version that it uses, which the group may not have.
    pub(crate) may_be_stale: Rc<Cell<bool>>,
    /// Whether the faults have ended.
    pub(crate) is_healed: Rc<Cell<bool>>,
}

impl Pool {
    pub(crate) fn witness(&self) -> Option<usize> {
        self.has_witness.then(|| self.atms - 1)
    }
}

/// Returns a clusterserver.conf. Its first line stores `value`, so that the configuration can be
/// tested as a register.
pub(crate) fn text(pool: &Pool, value: u64) -> String {
    let (scheduler, ping) = match pool.scheduler {
        Scheduler::Wrr => (" scheduler=wrr", " noping"),
        Scheduler::Auto => ("", ""),
        Scheduler::Maglev => (" scheduler=maglev", ""),
    };
    let mut text = format!(
        "# value {value}\nServices\n  Service lines tcp:{PORT} none{scheduler}\nEndServices\n\
         Servers\n"
    );
    let has_nat = pool.cluster != Cluster::Ecmp;
    let omitted = pool.toggled.get() ^ (1 << SPARE_SERVER);
    let servers = || (0..SERVERS).filter(move |index| omitted & (1 << index) == 0);
    for index in servers() {
        let method = if index == NAT_SERVER && has_nat {
            "nat"
        } else {
            "direct"
        };
        let _ = writeln!(
            text,
            "  Server serv{index} {} {method}{ping}",
            server(index)
        );
    }
    text.push_str("EndServers\n");
    if has_nat {
        let _ = writeln!(text, "NAT\n  Gateway {GATEWAY}\nEndNAT");
    }
    text.push_str("ServerPool Pool\n  CheckServerFrequency 200ms\n  CheckServerTimeout 100ms\n");
    for index in servers() {
        let _ = writeln!(text, "  AddServer serv{index} lines/1");
    }
    text.push_str("EndServerPool\nAtmPool ATMs\n");
    for index in (0..pool.atms).filter(|index| pool.out.get() != Some(*index)) {
        let witness = if pool.witness() == Some(index) {
            " witness"
        } else {
            ""
        };
        let _ = writeln!(text, "  AddAtm {}{witness}", atm(index));
    }
    if pool.cluster.has_tie_breaker() {
        let _ = writeln!(text, "  TieBreaker {}", TIE_BREAKER.1);
    } else if pool.out.get().is_some() {
        // Two ATMs would get the default gateway.
        text.push_str("  TieBreaker none\n");
    }
    // Each new version changes the preferences, so the addresses keep moving. That ends with the
    // faults, because a connection at its home is recorded only after a second on one ATM.
    let round = if pool.is_healed.get() { 0 } else { value / 4 };
    let prefer = |shift: u64| {
        let is_meant = |atm: &usize| ![pool.out.get(), pool.witness()].contains(&Some(*atm));
        let atms: Vec<usize> = (0..pool.atms).filter(is_meant).collect();
        let turn = usize::try_from(round + shift).unwrap_or(0);
        format!(" prefer={}", atm(atms[turn % atms.len()]))
    };
    let (options, floating) = match pool.cluster {
        Cluster::Quorum => (String::new(), None),
        Cluster::Floating | Cluster::Pair | Cluster::TieBreaker => {
            (String::new(), Some(String::new()))
        }
        Cluster::Ecmp => (" announce=bgp active=all".to_owned(), None),
        Cluster::Holders => (prefer(0), Some(prefer(1))),
    };
    let timeout = match pool.has_short_timeout {
        true => SHORT_TIMEOUT_MS / 1000,
        false => 3600,
    };
    let _ = write!(
        text,
        "  HeartBeatDelay {HEARTBEAT_MS}ms\n  MaxLostHeartbeats 3\n  NumConnections 20000\n  \
         ConnectionTimeout {timeout}\nEndAtmPool\n\
         VirtualHost sim{options}\n  Address {VIP}\n  AddAtmPool ATMs\n  AddServerPool Pool\nEndVirtualHost\n"
    );
    if let Some(options) = floating {
        let _ = writeln!(text, "VirtualHost {FLOATING}/24{options}\nEndVirtualHost");
    }
    text
}

/// Extracts the register value from a clusterserver.conf.
pub(crate) fn value(text: &str) -> Option<u64> {
    text.strip_prefix("# value ")?.lines().next()?.parse().ok()
}

fn number(index: usize, from: u8) -> u8 {
    from.saturating_add(u8::try_from(index).unwrap_or(u8::MAX))
}
