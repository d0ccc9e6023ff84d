//! One contender, running in a lab: this product's cluster, or a pair of other routers.

use std::net::Ipv4Addr;

use super::PeersError;
use super::contender::{Contender, Kind, Strike};
use super::pair::Pair;
use crate::cluster::{Cluster, FailoverTimeline, SETTLE_MAX, with_heartbeats};
use crate::lab::{ATMD, Condition, Lab, Privileges, Signal, available, tool_path};
use crate::nemesis::Fault;

/// ATMs and servers of this product's labs.
const ATMS: usize = 3;
pub(super) const SERVERS: usize = 3;

pub(super) enum Rig {
    Ours(Box<Cluster>),
    Others(Box<Pair>),
}

impl Rig {
    /// Builds the lab and starts the contender in it, until one router speaks and the others stand by.
    pub(super) fn start(contender: &'static Contender) -> Result<Self, PeersError> {
        if contender.kind != Kind::Ours {
            return Ok(Self::Others(Box::new(Pair::start(contender)?)));
        }
        // keepalived, too, gives up two to three intervals after a crash: three after the last
        // advertisement, which came up to one before.
        let (lost, settings) = match contender.name {
            "ours-100ms" => (2, ""),
            // The more forgiving fast profile of docs/OPERATIONS.md.
            "ours-fast" => (4, "realtime = 20\nlock_memory = true\n"),
            _ => (3, ""),
        };
        let conf = with_heartbeats(ATMS, SERVERS, contender.beat(), lost)?;
        let cluster = Cluster::start_with(Lab::builder().conf(conf).settings(settings))?;
        Ok(Self::Ours(Box::new(cluster)))
    }

    pub(super) fn lab(&self) -> &Lab {
        match self {
            Self::Ours(cluster) => cluster.lab(),
            Self::Others(pair) => &pair.lab,
        }
    }

    /// Applies the fault to the router on `victim`.
    pub(super) fn strike(&self, strike: Strike, victim: &str) -> Result<(), PeersError> {
        let lab = self.lab();
        // Found before the cut: a crash is one instant.
        let processes = lab.processes_of(victim)?;
        let all = |signal| processes.iter().for_each(|p| _ = p.signal(signal));
        match strike {
            Strike::Crash | Strike::Kill => {
                if strike == Strike::Crash {
                    lab.inject(Fault::CUT, victim)?;
                }
                // Stopped first, so that none of them notices the death of another one and acts on it.
                all(Signal::STOP);
                all(Signal::KILL);
            }
            Strike::Stop => all(Signal::STOP),
            Strike::LinkDown => lab.inject(Fault::LINK_DOWN, victim)?,
            Strike::Partition => lab.inject(Fault::CUT_PEERS, victim)?,
        }
        Ok(())
    }

    /// Ends what can be ended: cuts, and stops of processes that live.
    pub(super) fn relieve(&self, victim: &str) -> Result<(), PeersError> {
        self.lab().heal_link(victim)?;
        for process in self.lab().processes_of(victim)? {
            process.signal(Signal::CONT);
        }
        Ok(())
    }

    /// How this product's new active ATM came to speak, told by itself; `None` for the others, and if it cannot be asked.
    pub(super) fn ownership(&self, victim: &str) -> Option<FailoverTimeline> {
        let Self::Ours(cluster) = self else {
            return None;
        };
        let asked = cluster.others(victim).into_iter();
        let failover = asked.filter_map(|host| cluster.status(&host).ok()?.last_failover);
        failover.max_by_key(|ownership| ownership.epoch)
    }

    /// Undoes whatever was done to `victim`, until the contender is as it was at the beginning.
    pub(super) fn heal(&self, victim: &str) -> Result<(), PeersError> {
        self.relieve(victim)?;
        let cluster = match self {
            Self::Ours(cluster) => cluster,
            Self::Others(pair) => return pair.begin_again(),
        };
        if cluster.lab().condition(victim, ATMD)? == Condition::Dead {
            cluster.lab().inject(Fault::RESTART, victim)?;
        }
        let what = "an active ATM and backups that caught up";
        cluster.wait_for(what, &cluster.atms(), SETTLE_MAX, |status| {
            status.active.is_some() && status.all_caught_up() && status.backups().len() + 1 == ATMS
        })?;
        Ok(())
    }
}

/// Why `contender` cannot be measured here, if so.
pub(super) fn unavailable(contender: &Contender) -> Option<String> {
    if contender.name == "ours-fast" && available() != Ok(Privileges::Root) {
        return Some("real-time scheduling needs root".to_owned());
    }
    let programs = contender.programs().iter();
    let missing: Vec<_> = programs
        .filter(|program| tool_path(program).is_none())
        .map(|program| format!("no {program}"))
        .collect();
    (!missing.is_empty()).then(|| missing.join(", "))
}

pub(super) fn vip_of(lab: &Lab) -> Ipv4Addr {
    let vips = lab.vips();
    vips.first().copied().unwrap_or(Ipv4Addr::UNSPECIFIED)
}
