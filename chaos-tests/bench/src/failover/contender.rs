//! The routers that are compared, and how to start, break and restore them.

use std::fmt;
use std::time::Duration;

use chaos_tests::cluster::SETTLE_MAX;
use chaos_tests::lab::{ATMD, Condition, Lab, Signal, tool_path};
use chaos_tests::nemesis::Fault;

use super::pair::Pair;
use super::proxies::{AtmPair, HAPROXY, is_proxy};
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
    /// Whether it only holds a floating address, on two hosts that each run HAProxy.
    pub(super) has_proxies: bool,
}

/// In the order of the tables, with equal settings next to each other.
pub(super) static CONTENDERS: [Contender; 11] = [
    Contender::new("atmd-100ms", Atm, 100, 2),
    Contender::new("keepalived-100ms", Keepalived, 100, 2),
    Contender::new("conntrackd-100ms", Conntrackd, 100, 2),
    Contender::new("atmd-50ms", Atm, 50, 3),
    Contender::new("atmd-20ms", Atm, 20, 4),
    Contender::new("keepalived-20ms", Keepalived, 20, 4),
    Contender::new("keepalived-10ms", Keepalived, 10, 3),
    Contender::new("keepalived-1s", Keepalived, 1000, 3),
    Contender::new("ucarp-1s", Ucarp, 1000, 3),
    Contender::new("haproxy-atmd", Atm, 100, 3).with_proxies(),
    Contender::new("haproxy-keepalived", Keepalived, 100, 3).with_proxies(),
];

impl Contender {
    const fn new(name: &'static str, software: Software, heartbeat_ms: u64, lost: u32) -> Self {
        Self {
            name,
            software,
            heartbeat_ms,
            lost,
            has_proxies: false,
        }
    }

    const fn with_proxies(mut self) -> Self {
        self.has_proxies = true;
        self
    }

    /// Returns whether the fault is measured. Only a pair depends on a tie-breaker.
    pub(super) fn suffers(&self, fault: &Fault) -> bool {
        self.has_proxies || ![Fault::BLOCK_PEER_PORT, Fault::CUT_GATEWAY].contains(fault)
    }

    pub(super) fn heartbeat(&self) -> Duration {
        Duration::from_millis(self.heartbeat_ms)
    }

    /// Returns whether the router runs with real-time priority and locked memory.
    pub(super) fn is_realtime(&self) -> bool {
        self.heartbeat_ms < 50
    }

    /// Returns whether clients can connect through the router.
    pub(super) fn carries_connections(&self) -> bool {
        self.has_proxies || matches!(self.software, Atm | Conntrackd)
    }

    pub(super) fn programs(&self) -> &'static [&'static str] {
        match self.software {
            Atm => &[],
            Keepalived => &["keepalived"],
            Conntrackd => &["keepalived", "conntrackd", "conntrack"],
            Ucarp => &["ucarp"],
        }
    }

    /// Returns a program that is needed and not installed.
    pub(super) fn missing_program(&self) -> Option<&'static str> {
        let programs = self.programs().iter().copied();
        let mut needed = programs.chain(self.has_proxies.then_some(HAPROXY));
        needed.find(|program| tool_path(program).is_none())
    }

    /// Builds a lab, and waits until one router is active.
    pub(super) fn start(&'static self) -> Result<Routers> {
        if self.software != Atm {
            return Ok(Routers::Pair(Box::new(Pair::start(self)?)));
        }
        if self.has_proxies {
            return Ok(Routers::AtmPair(Box::new(AtmPair::start(self)?)));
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
    AtmPair(Box<AtmPair>),
    Pair(Box<Pair>),
}

impl Routers {
    pub(super) fn lab(&self) -> &Lab {
        match self {
            Self::Atms(rig) => rig.lab(),
            Self::AtmPair(pair) => pair.cluster.lab(),
            Self::Pair(pair) => &pair.lab,
        }
    }

    /// Injects a fault. Unlike the nemesis, sends signals to every process of the router. Only a
    /// crash also hits HAProxy.
    pub(super) fn inject(&self, fault: &Fault, victim: &str) -> Result<()> {
        // List the processes first, so that the cut and the kill of a crash come together.
        let mut processes = self.lab().processes_of(victim)?;
        processes.retain(|process| *fault == Fault::CRASH || !is_proxy(process));
        let signal_all = |signal| processes.iter().for_each(|it| _ = it.signal(signal));
        if let Self::Pair(pair) = self
            && *fault == Fault::BLOCK_PEER_PORT
        {
            return pair.run_on_both("block");
        } else if *fault == Fault::CRASH {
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
        if let Self::Pair(pair) = self {
            pair.run_on_both("unblock")?;
        }
        for process in self.lab().processes_of(victim)? {
            process.signal(Signal::CONT);
        }
        Ok(())
    }

    /// Brings the routers back to their state before the fault.
    pub(super) fn restore(&self, victim: &str) -> Result<()> {
        self.heal(victim)?;
        let restart_atmd = || -> Result<()> {
            if self.lab().condition(victim, ATMD)? == Condition::Dead {
                self.lab().inject(Fault::RESTART, victim)?;
            }
            Ok(())
        };
        match self {
            Self::Pair(pair) => pair.restart(),
            Self::AtmPair(pair) => restart_atmd().and_then(|()| pair.wait_until_ready()),
            Self::Atms(rig) => {
                restart_atmd()?;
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
