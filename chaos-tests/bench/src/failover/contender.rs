//! The routers that are compared, and how to start, break and restore them.

use std::fmt;
use std::time::Duration;

use chaos_tests::cluster::SETTLE_MAX;
use chaos_tests::lab::{ATMD, Condition, Lab, Signal};
use chaos_tests::nemesis::Fault;

use super::CRASH;
use super::pair::Pair;
use crate::Result;
use crate::rig::{REALTIME, Rig, Setup};
use Software::{Atm, Conntrackd, Keepalived, Ucarp};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Software {
    Atm,
    Keepalived,
    /// keepalived with nftables DNAT and conntrackd.
    Conntrackd,
    Ucarp,
}

/// A router and its timing.
pub(super) struct Contender {
    pub(super) name: &'static str,
    pub(super) software: Software,
    /// `HeartBeatDelay`, or the advertisement interval.
    pub(super) heartbeat_ms: u64,
    /// `MaxLostHeartbeats`, or keepalived's `down_timer_adverts`. ucarp's is its default, 3.
    pub(super) lost: u32,
}

/// In the order of the tables, with equal settings next to each other.
pub(super) static CONTENDERS: [Contender; 9] = [
    Contender::new("atmd-100ms", Atm, 100, 2),
    Contender::new("keepalived-100ms", Keepalived, 100, 2),
    Contender::new("conntrackd-100ms", Conntrackd, 100, 2),
    Contender::new("atmd-50ms", Atm, 50, 3),
    Contender::new("atmd-20ms", Atm, 20, 4),
    Contender::new("keepalived-20ms", Keepalived, 20, 4),
    Contender::new("keepalived-10ms", Keepalived, 10, 3),
    Contender::new("keepalived-1s", Keepalived, 1000, 3),
    Contender::new("ucarp-1s", Ucarp, 1000, 3),
];

impl Contender {
    const fn new(name: &'static str, software: Software, heartbeat_ms: u64, lost: u32) -> Self {
        Self {
            name,
            software,
            heartbeat_ms,
            lost,
        }
    }

    pub(super) fn heartbeat(&self) -> Duration {
        Duration::from_millis(self.heartbeat_ms)
    }

    /// Returns whether the router runs with real-time priority and locked memory.
    pub(super) fn is_realtime(&self) -> bool {
        self.heartbeat_ms < 50
    }

    /// Returns whether the router forwards connections and tries to keep them through a failover.
    pub(super) fn keeps_connections(&self) -> bool {
        matches!(self.software, Atm | Conntrackd)
    }

    pub(super) fn programs(&self) -> &'static [&'static str] {
        match self.software {
            Atm => &[],
            Keepalived => &["keepalived"],
            Conntrackd => &["keepalived", "conntrackd", "conntrack"],
            Ucarp => &["ucarp"],
        }
    }

    /// Builds a lab, and waits until one router is active.
    pub(super) fn start(&'static self) -> Result<Routers> {
        if self.software != Atm {
            return Ok(Routers::Pair(Box::new(Pair::start(self)?)));
        }
        Ok(Routers::Atms(Box::new(Rig::try_start(Setup {
            heartbeat_ms: self.heartbeat_ms,
            lost: self.lost,
            toml: if self.is_realtime() { REALTIME } else { "" },
            tls: false,
            routes: false,
            ..Setup::DEFAULT
        })?)))
    }
}

impl fmt::Display for Contender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let software = match self.software {
            Atm => "atmd",
            Keepalived => "keepalived",
            Conntrackd => "keepalived + conntrackd",
            Ucarp => "ucarp",
        };
        let realtime = if self.is_realtime() {
            ", real-time"
        } else {
            ""
        };
        write!(
            f,
            "{software}, {} ms x {}{realtime}",
            self.heartbeat_ms, self.lost
        )
    }
}

/// A running contender.
pub(super) enum Routers {
    Atms(Box<Rig>),
    Pair(Box<Pair>),
}

impl Routers {
    pub(super) fn lab(&self) -> &Lab {
        match self {
            Self::Atms(rig) => rig.lab(),
            Self::Pair(pair) => &pair.lab,
        }
    }

    /// Injects a fault. Unlike the nemesis, sends signals to every process of the host.
    pub(super) fn inject(&self, fault: &Fault, victim: &str) -> Result<()> {
        // List the processes first, so that the cut and the kill of a crash come together.
        let processes = self.lab().processes_of(victim)?;
        let signal_all = |signal| processes.iter().for_each(|it| _ = it.signal(signal));
        if *fault == CRASH {
            self.lab().inject(Fault::CUT, victim)?;
        } else if ![Fault::KILL, Fault::STOP].contains(fault) {
            return Ok(self.lab().inject(fault.clone(), victim)?);
        }
        // Stop all before killing any, so that none can react to the death of another.
        signal_all(Signal::STOP);
        if *fault != Fault::STOP {
            signal_all(Signal::KILL);
        }
        Ok(())
    }

    /// Heals the link of `victim`, and resumes its stopped processes.
    pub(super) fn heal(&self, victim: &str) -> Result<()> {
        self.lab().heal_link(victim)?;
        for process in self.lab().processes_of(victim)? {
            process.signal(Signal::CONT);
        }
        Ok(())
    }

    /// Brings the routers back to their state before the fault.
    pub(super) fn restore(&self, victim: &str) -> Result<()> {
        self.heal(victim)?;
        match self {
            Self::Pair(pair) => pair.restart(),
            Self::Atms(rig) => {
                if rig.lab().condition(victim, ATMD)? == Condition::Dead {
                    rig.lab().inject(Fault::RESTART, victim)?;
                }
                Ok(rig.cluster.wait_until_whole(SETTLE_MAX).map(drop)?)
            }
        }
    }

    /// Returns the times of the latest failover's steps, in ns since 1970. Only ATMs report them.
    pub(super) fn failover_steps(&self, victim: &str) -> Option<[u64; 5]> {
        let Self::Atms(rig) = self else {
            return None;
        };
        let survivors = rig.cluster.others(victim).into_iter();
        let failovers = survivors.filter_map(|host| rig.cluster.status(&host).ok()?.last_failover);
        let it = failovers.max_by_key(|failover| failover.epoch)?;
        let steps = [
            it.elected_at_ns,
            it.committed_at_ns,
            it.table_at_ns,
            it.claimed_at_ns,
            it.first_arp_at_ns,
        ];
        Some(steps.map(|at| it.unix_ns(at)))
    }
}
