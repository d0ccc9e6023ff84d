//! The faults of a run, and its changes of leader, voters and configuration.

use std::collections::BTreeSet;

use rand::prelude::*;

use super::process::{Entry, node_id, voters};
use super::world::{ATMS, FAULTS_UNTIL, World};
use crate::tests::lease_simulation::clock::{MS, TrueTime};
use crate::tests::node_leases::configuration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Faults {
    /// These faults, at any time.
    Only(&'static [Fault]),
    /// A crash, a stop or a planned change, each after the cluster has recovered from the last one.
    OneAtATime,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Crash,
    SwitchOver,
    ChangeVoters,
    Configure,
    Stop,
    Pause,
    DiskHangs,
    ApplyHangs,
    EngineHangs,
    Drift,
    SlowNetwork,
    Partition,
    AbandonVoters,
    VoterRestarts,
    Election,
    /// An ATM may reach a majority, but the leader takes it for dead.
    Unheard,
}

impl Fault {
    pub(super) const ALL: [Self; 16] = [
        Self::Crash,
        Self::SwitchOver,
        Self::ChangeVoters,
        Self::Configure,
        Self::Stop,
        Self::Pause,
        Self::DiskHangs,
        Self::ApplyHangs,
        Self::EngineHangs,
        Self::Drift,
        Self::SlowNetwork,
        Self::Partition,
        Self::AbandonVoters,
        Self::VoterRestarts,
        Self::Election,
        Self::Unheard,
    ];

    /// The faults that must cost no other ATM its lease.
    const HARMLESS: [Self; 5] = [
        Self::Crash,
        Self::SwitchOver,
        Self::ChangeVoters,
        Self::Configure,
        Self::Stop,
    ];
}

impl World {
    pub(super) fn inject_faults(&mut self) {
        self.continue_faults();
        if self.now < self.next_fault || self.now >= FAULTS_UNTIL {
            return;
        }
        let me = self.rng.random_range(0..ATMS);
        let me = self
            .leader
            .filter(|_| self.rng.random_bool(0.3))
            .unwrap_or(me);
        let faults: &[Fault] = match self.faults {
            Faults::Only(faults) => faults,
            Faults::OneAtATime if self.is_whole() && self.committed == self.log.len() => {
                &Fault::HARMLESS
            }
            Faults::OneAtATime => return,
        };
        let fault = *faults.choose(&mut self.rng).unwrap();
        self.next_fault = self.now + self.rng.random_range(1..130) * MS;
        let until = self.now + self.rng.random_range(1..450) * MS;
        self.trace(|| format!("{fault:?} of {me} until {} ms", until / MS));
        match fault {
            Fault::Crash => self.crash(me, until),
            Fault::SwitchOver => self.switch_over(me),
            Fault::ChangeVoters => drop(self.change_voters()),
            Fault::Configure => {
                let needs_leases = !self.truth.needs_node_leases() || self.rng.random_bool(0.5);
                self.append(Entry::Command(configuration(needs_leases)));
            }
            Fault::Stop => self.stop(me),
            Fault::Pause => self.hosts[me].paused_until = until.max(self.hosts[me].paused_until),
            Fault::DiskHangs => self.hosts[me].disk_hangs_until = until,
            Fault::ApplyHangs => self.hosts[me].apply_hangs_until = until,
            Fault::EngineHangs => self.hosts[me].engine_hangs_until = until,
            Fault::Drift => self.hosts[me].clock.drift(&mut self.rng, self.now),
            Fault::SlowNetwork => self.slow_until = until,
            Fault::Partition => {
                let other = self.rng.random_range(0..ATMS);
                self.isolate(&[me, other], until);
            }
            Fault::AbandonVoters => self.abandon_voters(),
            Fault::VoterRestarts => self.restart_voter_of_a_revoked_lease(),
            Fault::Election => self.elect(me),
            Fault::Unheard => {
                let leader = self.leader.unwrap_or_default();
                self.cut_until[me][leader] = until;
                self.cut_until[me][self.rng.random_range(0..ATMS)] = until;
            }
        }
    }

    fn crash(&mut self, me: usize, until: TrueTime) {
        self.stats.crashes += 1;
        self.stats.dead_leaders += u64::from(self.leader.take_if(|it| *it == me).is_some());
        self.processes[me] = None;
        self.hosts[me].down_until = until;
    }

    /// Lets an ATM give up its lease. It is gone once that is closed.
    fn stop(&mut self, me: usize) {
        if let Some(process) = &mut self.processes[me] {
            process.forwarding.leave();
            process.write_cell(self.hosts[me].clock.read(self.now));
        }
    }

    /// Ends the active ATM's lease at once, and elects `to`.
    fn switch_over(&mut self, to: usize) {
        let Some(from) = self.leader else { return };
        self.elect(to);
        if let Some(process) = &mut self.processes[from]
            && self.leader != Some(from)
        {
            process.active = None;
            process.write_cell(self.hosts[from].clock.read(self.now));
        }
    }

    fn isolate(&mut self, side: &[usize], until: TrueTime) {
        for one in side {
            for other in (0..ATMS).filter(|it| !side.contains(it)) {
                self.cut_until[*one][other] = until;
                self.cut_until[other][*one] = until;
            }
        }
    }

    /// Begins a change to three random voters, and returns the ATMs that will have no vote.
    fn change_voters(&mut self) -> Option<Vec<usize>> {
        let (leader, mut sets) = (self.leader?, voters(&self.log));
        if sets.len() > 1 || sets != voters(&self.log[..self.committed]) {
            return None;
        }
        let mut others: Vec<usize> = (0..ATMS).filter(|it| *it != leader).collect();
        others.shuffle(&mut self.rng);
        let left = others.split_off(2);
        let wanted: BTreeSet<_> = others.into_iter().chain([leader]).map(node_id).collect();
        sets.push(wanted);
        self.append(Entry::Voters(sets));
        self.stats.voter_changes += 1;
        Some(left)
    }

    /// Changes the voters behind the back of one of them, which stays with another former voter.
    fn abandon_voters(&mut self) {
        if let Some(left) = self.change_voters() {
            self.hosts[left[0]].disk_hangs_until = self.now + 400 * MS;
            self.abandoned = left;
        }
    }

    /// Gets a lease revoked that its ATM goes on renewing. One of the voters restarts meanwhile.
    fn restart_voter_of_a_revoked_lease(&mut self) {
        let holder = self.rng.random_range(0..ATMS);
        if let Some(leader) = self.leader.filter(|it| *it != holder) {
            let until = self.now + 450 * MS;
            self.cut_until[holder][leader] = until;
            self.watched = Some((holder, self.now + self.rng.random_range(100..260) * MS));
        }
    }

    /// Takes the later steps of the faults that have several.
    fn continue_faults(&mut self) {
        let mut sets = voters(&self.log);
        if sets.len() > 1 && self.committed == self.log.len() && self.leader.is_some() {
            self.append(Entry::Voters(sets.split_off(1)));
            let abandoned = std::mem::take(&mut self.abandoned);
            self.isolate(&abandoned, self.now + 400 * MS);
        }
        if let Some((holder, _)) = self.watched.take_if(|(_, at)| *at <= self.now) {
            let voter = self.rng.random_range(0..ATMS);
            if voter != holder && Some(voter) != self.leader {
                self.crash(voter, self.now + 2 * MS);
                if self.rng.random_bool(0.5) {
                    self.isolate(&[holder, voter], self.now + 200 * MS);
                }
            }
        }
        for me in 0..ATMS {
            let is_leaving = self.processes[me]
                .as_ref()
                .is_some_and(|it| it.forwarding.is_leaving());
            let is_late = self.now >= FAULTS_UNTIL;
            if is_leaving && (is_late || self.truth.leases().lease_of(node_id(me)).is_none()) {
                self.crash(me, self.now + 50 * MS);
            }
        }
    }
}
