//! Who is measured, and what happens to whoever speaks for the VIP.

use std::time::Duration;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

/// What kind of router it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Ours,
    /// keepalived alone: the VIP is an address of the router's kernel.
    Keepalived,
    /// keepalived, nft DNAT and conntrackd.
    Conntrackd,
    /// ucarp: the VIP is an address of the router's kernel.
    Ucarp,
}

/// One router under test, with its pace.
#[derive(Debug, PartialEq, Eq)]
pub struct Contender {
    /// On the command line and in results.
    pub name: &'static str,
    pub label: &'static str,
    pub(super) kind: Kind,
    /// Between two signs of life, in ms. For the fast profile: the longest that profile may have.
    pub(super) beat_ms: u64,
}

/// All of them, in the order of the tables.
pub static CONTENDERS: [Contender; 8] = [
    contender(
        "ours-100ms",
        "atmd, heartbeat 100 ms, 2 lost",
        Kind::Ours,
        100,
    ),
    contender("ours-50ms", "atmd, heartbeat 50 ms, 3 lost", Kind::Ours, 50),
    contender("ours-fast", "atmd, fast profile", Kind::Ours, 20),
    contender(
        "keepalived-1s",
        "keepalived, advert 1 s",
        Kind::Keepalived,
        1000,
    ),
    contender(
        "keepalived-100ms",
        "keepalived, advert 0.1 s",
        Kind::Keepalived,
        100,
    ),
    contender(
        "keepalived-10ms",
        "keepalived, advert 0.01 s",
        Kind::Keepalived,
        10,
    ),
    contender(
        "conntrackd-100ms",
        "keepalived 0.1 s + conntrackd",
        Kind::Conntrackd,
        100,
    ),
    contender("ucarp-1s", "ucarp, advert 1 s", Kind::Ucarp, 1000),
];

const fn contender(name: &'static str, label: &'static str, kind: Kind, beat_ms: u64) -> Contender {
    Contender {
        name,
        label,
        kind,
        beat_ms,
    }
}

impl Contender {
    /// The one called `name`.
    pub fn named(name: &str) -> Result<&'static Self, String> {
        let found = CONTENDERS.iter().find(|one| one.name == name);
        found.ok_or_else(|| {
            let names = CONTENDERS.each_ref().map(|one| one.name);
            format!("there are {}", names.join(", "))
        })
    }

    pub(super) fn beat(&self) -> Duration {
        Duration::from_millis(self.beat_ms)
    }

    /// Whether it forwards connections to servers and means to keep them through a failover.
    pub(super) fn keeps_connections(&self) -> bool {
        matches!(self.kind, Kind::Ours | Kind::Conntrackd)
    }

    /// The programs it needs beside this project's. Their Debian packages are called like them.
    pub(super) fn programs(&self) -> &'static [&'static str] {
        match self.kind {
            Kind::Ours => &[],
            Kind::Keepalived => &["keepalived"],
            Kind::Conntrackd => &["keepalived", "conntrackd", "conntrack"],
            Kind::Ucarp => &["ucarp"],
        }
    }
}

/// A fault of the active router.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Strike {
    /// No frame passes its link any more, the carrier stays; and `kill -9` of everything that runs on it.
    Crash,
    /// Its link loses the carrier.
    LinkDown,
    /// `kill -9` of every process of the router's software at once; its kernel lives on.
    Kill,
    /// SIGSTOP of every process of the router's software; later SIGCONT.
    Stop,
    /// No frame passes between it and the other routers; clients and servers see all of them. Later healed.
    Partition,
}

impl Strike {
    /// Its name for people.
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Crash => "Host crash (silent cut + kill -9)",
            Self::LinkDown => "Link down",
            Self::Kill => "Kill -9 of the router's processes",
            Self::Stop => "SIGSTOP, then SIGCONT",
            Self::Partition => "Routers cut from each other, then healed",
        }
    }

    /// Whether it ends within the trial, and what then happens is measured, too.
    pub(super) fn is_relieved(self) -> bool {
        matches!(self, Self::Stop | Self::Partition)
    }
}
