//! A simulated ATM, with its Raft, replicated state, lease rules and failover state machine.

use std::time::Duration;

use rand::prelude::*;
use rand_pcg::Pcg64;

use crate::Instant;
use crate::command::Response;
use crate::ha::failover::{Failover, Observation};
use crate::ha::lease::Term;
use crate::ids::Epoch;
use crate::state::State;

use super::clock::{Clock, TrueTime};
use super::fault::Planted;
use super::lease_driver::LeaseDriver;
use super::ownership::Awaited;
use super::pick;
use super::raft::{Members, Raft, node_id};

pub(crate) struct Process {
    pub(crate) me: usize,
    pub(crate) clock: Clock,
    pub(crate) raft: Raft,
    pub(crate) state: State,
    pub(crate) applied: usize,
    pub(crate) driver: LeaseDriver,
    pub(crate) failover: Failover,
    pub(crate) awaited: Awaited,
    /// The term that this process leads, as last seen by its failover task.
    pub(crate) observed_term: Option<Term>,
    /// The membership that the lease rules currently use.
    voters: Members,
    /// The configured lease length. Processes may disagree, as they do during a configuration
    /// change.
    pub(crate) lease: Duration,
    /// The time at which the election timer was last reset.
    last_contact: Instant,
    election_timeout: Duration,
    /// The last term that this process won, and the true time of the win.
    pub(crate) won: Option<(Term, TrueTime)>,
    pub(crate) paused_until: TrueTime,
    /// Raft takes no append and casts no vote before this time. A restart does not change it.
    pub(crate) disk_hangs_until: TrueTime,
    /// As a leader, this process claims no lease before this time, like a disabled ATM.
    pub(crate) barred_until: TrueTime,
    /// Increases with each crash. Responses and timers for earlier incarnations are dropped.
    pub(crate) incarnation: u32,
    pub(crate) is_up: bool,
    planted: Planted,
}

impl Process {
    pub(crate) fn new(me: usize, members: Members, planted: Planted, rng: &mut Pcg64) -> Self {
        let just_booted = rng.random_ratio(30, 100);
        let clock = Clock::boot(rng, 0, just_booted);
        let started = clock.read(0);
        let lease = Duration::from_millis(pick(rng, &[50, 100, 100, 140]));
        Self {
            me,
            raft: Raft::new(me, members),
            state: State::default(),
            applied: 0,
            driver: LeaseDriver::new(node_id(me), members.voters(), started, planted),
            failover: failover(me, lease),
            awaited: Awaited::Nothing,
            observed_term: None,
            voters: members,
            lease,
            last_contact: started,
            election_timeout: election_timeout(rng),
            won: None,
            paused_until: 0,
            disk_hangs_until: 0,
            barred_until: 0,
            incarnation: 0,
            is_up: true,
            planted,
            clock,
        }
    }

    /// Kills the process, which loses its volatile state and stops forwarding.
    pub(crate) fn kill(&mut self) {
        self.is_up = false;
        self.incarnation += 1;
        self.raft.restart();
    }

    /// Restarts the process. Some restarts are reboots, which reset the clock.
    pub(crate) fn start(&mut self, rng: &mut Pcg64, now: TrueTime) {
        if rng.random_ratio(30, 100) {
            self.clock = Clock::boot(rng, now, true);
        }
        let started = self.clock.read(now);
        self.state = State::default();
        self.applied = 0;
        self.voters = self.raft.members;
        self.driver = LeaseDriver::new(
            node_id(self.me),
            self.voters.voters(),
            started,
            self.planted,
        );
        self.failover = failover(self.me, self.lease);
        self.awaited = Awaited::Nothing;
        self.observed_term = None;
        self.last_contact = started;
        self.won = None;
        self.paused_until = 0;
        self.is_up = true;
    }

    pub(crate) fn now(&self, now: TrueTime) -> Instant {
        self.clock.read(now)
    }

    pub(crate) fn reset_election_timer(&mut self, rng: &mut Pcg64, now: TrueTime) {
        self.last_contact = self.clock.read(now);
        self.election_timeout = election_timeout(rng);
    }

    pub(crate) fn election_is_due(&self, now: TrueTime) -> bool {
        self.clock.read(now) >= self.last_contact + self.election_timeout
    }

    /// Passes a membership change on to the lease rules at once. A lease quorum must always
    /// intersect the quorum of any later election.
    pub(crate) fn follow_members(&mut self) {
        if self.voters != self.raft.members {
            self.voters = self.raft.members;
            self.driver.set_voters(self.voters.voters());
        }
    }

    /// Applies the next entry. Entries without a command return [`Response::None`].
    pub(crate) fn apply_next(&mut self) -> Response {
        let entry = self.raft.entry(self.applied);
        self.applied += 1;
        entry
            .command()
            .map_or(Response::None, |command| self.state.apply(command))
    }

    /// Returns the input for the failover state machine's next step.
    pub(crate) fn seen(&self, now: TrueTime) -> Observation {
        let may_lead = now >= self.barred_until || self.failover.active().is_some();
        Observation {
            leading: self.observed_term.filter(|_| may_lead),
            disk_stalled: now < self.disk_hangs_until,
            configured: true,
            latest: self.latest(),
        }
    }

    /// Returns the latest epoch that this process has applied.
    pub(crate) fn latest(&self) -> Epoch {
        self.state
            .leader_epoch()
            .map_or(Epoch(0), |leader_epoch| leader_epoch.epoch)
    }
}

pub(crate) fn failover(me: usize, lease: Duration) -> Failover {
    Failover::new(node_id(me), me.to_string(), lease)
}

/// Returns a random election timeout, which is longer than any lease in the simulation.
fn election_timeout(rng: &mut Pcg64) -> Duration {
    Duration::from_millis(150 + rng.random_range(0..200))
}
