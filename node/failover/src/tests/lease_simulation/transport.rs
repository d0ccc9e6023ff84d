//! Carries Raft's messages, and reports them to the leases as the daemon's transport does.

use model::Instant;
use model::testing::register;
use rand::prelude::*;

use super::checker::Violation;
use super::clock::MS;
use super::fault::Planted;
use super::process::{Host, Process};
use super::raft::{Append, Payload, VoteRequest, node_id};
use super::world::{Target, World};
use crate::lease::{Round, StandaloneReport, Term};
use crate::leases::Leases;

impl World {
    /// Does the periodic work of a process, about once in each heartbeat interval.
    pub(crate) fn tick(&mut self, me: usize) {
        let next = self.now + self.rng.random_range(28 * MS..32 * MS);
        self.run_at(next, me, move |world| world.tick(me));
        self.refresh_peer_table(me);
        if self.hosts[me].raft.leads().is_some() {
            self.send_round(me);
            self.administer(me);
        } else if self.now >= self.processes[me].election_at {
            self.campaign(me);
        }
        if !self.processes[me].is_registered
            && let Some(leader) = self.find_leader()
        {
            let control = register(node_id(me), self.hosts[me].starts);
            self.send(me, leader, move |world| world.submit(leader, control));
        }
    }

    /// Sets a random election timeout, which is longer than any lease.
    pub(crate) fn reset_election_timer(&mut self, me: usize) {
        self.processes[me].election_at = self.now + self.rng.random_range(150..350) * MS;
    }

    /// Starts an election, even if another leader's lease is still valid.
    pub(crate) fn campaign(&mut self, me: usize) {
        self.reset_election_timer(me);
        if self.now >= self.hosts[me].disk_hangs_until
            && let Some(request) = self.hosts[me].raft.campaign()
        {
            let (from, process) = (self.hosts[me].run(), &mut self.processes[me]);
            process.leases.leader.campaign_started(request.term);
            self.trace(me, request);
            for to in self.net.others(me) {
                self.send(me, to, move |world| world.vote(to, from, request));
            }
        }
    }

    pub(crate) fn transfer(&mut self, me: usize, to: usize) {
        self.send(me, to, move |world| world.campaign(to));
    }

    /// Appends an entry and returns its index, or `None` if this process is not the leader.
    pub(crate) fn propose(&mut self, me: usize, payload: Payload) -> Option<usize> {
        let index = self.hosts[me].raft.propose(payload)?;
        self.processes[me].follow_members(&self.hosts[me], self.now);
        self.send_round(me);
        // Wake the process to apply the entry, because a sole voter gets no acknowledgement that
        // would.
        self.spawn(me, |_| {});
        Some(index)
    }

    /// Proposes a command from outside the controller. An ATM with a fork refuses it.
    pub(crate) fn submit(&mut self, me: usize, payload: impl Into<Payload>) {
        if self.processes[me].fork.is_none() {
            self.propose(me, payload.into());
        }
    }

    /// Applies newly committed entries, and notifies the controller of a new role after a delay.
    pub(crate) fn follow_raft(&mut self, me: usize) {
        let raft = &mut self.hosts[me].raft;
        if raft.is_learner() {
            raft.step_down();
        }
        if std::mem::replace(&mut self.processes[me].role, raft.leads()) != raft.leads() {
            self.send_round(me);
            self.defer(me, move |world| {
                let process = &mut world.processes[me];
                (process.leading, process.has_news) = (process.role, true);
            });
        }
        while self.now >= self.hosts[me].apply_hangs_until
            && self.processes[me].applied < self.hosts[me].raft.commit
        {
            self.apply(me);
        }
    }

    fn apply(&mut self, me: usize) {
        let (process, host) = (&mut self.processes[me], &mut self.hosts[me]);
        let entry = host.raft.log[process.applied].clone();
        let response = entry.apply_to(&mut process.state);
        process.applied += 1;
        let own = process.state.members().get(&node_id(me));
        process.is_registered = own.is_some_and(|it| it.starts == host.starts);
        if self.rng.random_ratio(1, 6) {
            host.snapshot = (process.state.clone(), process.applied);
        }
        if process.fork.is_none() && matches!(entry.payload, Payload::Command(_)) {
            self.send_table(me);
        }
        let index = self.processes[me].applied;
        if index > self.checker.committed.len() {
            self.trace(me, ("commits", index, &response, &entry.payload));
        }
        self.checker.record_commit(index, entry, response);
    }

    fn vote(&mut self, me: usize, from: Target, request: VoteRequest) {
        let until = self.hosts[me].disk_hangs_until;
        if self.now < until {
            // Delay the vote until the disk recovers. Heartbeats of older terms are acknowledged
            // meanwhile.
            self.run_at(until, me, move |world| world.vote(me, from, request));
        } else if self.hosts[me].raft.vote(from.process, request) {
            self.reset_election_timer(me);
            self.spawn(me, move |world| world.send_vote(me, from, request.term));
        }
    }

    fn send_vote(&mut self, me: usize, to: Target, term: Term) {
        let planted = self.planted;
        let (process, _, now) = self.atm(me);
        let mut age = match planted == Planted::NoFence {
            true => process.leases.leader.clone().vote_granted(term, now),
            false => process.leases.leader.vote_granted(term, now),
        };
        if planted == Planted::NoOwnLease {
            age = now.saturating_since(process.last_append);
        }
        self.send(me, to, move |world| {
            let (Process { leases, .. }, host, now) = world.atm(to.process);
            leases.leader.grant_received(term, node_id(me), age, now);
            host.raft.granted(term, me);
        });
    }

    /// Sends a leader's log to every other process.
    fn send_round(&mut self, me: usize) {
        let (process, host, now) = self.atm(me);
        let Some(term) = host.raft.leads() else {
            return;
        };
        let round = process.leases.leader.start_round(term, now);
        let served = process.leases.leader.served_term();
        for to in self.net.others(me) {
            let (from, append) = (self.hosts[me].run(), self.hosts[me].raft.round());
            self.send(me, to, move |world| {
                world.stamp(to, round);
                world.hear_of_successor(to, |it, now| it.leader.served_term_heard(served, now));
                world.spawn(to, move |world| world.append(to, from, &append, round));
            });
        }
    }

    /// Passes on the news of a later lease, and checks that it ends none: every clock here runs
    /// (ADR-0057).
    pub(crate) fn hear_of_successor(&mut self, me: usize, hear: impl FnOnce(&mut Leases, Instant)) {
        let (Process { leases, .. }, _, now) = self.atm(me);
        let valid = |it: &mut Leases| {
            [it.refresh(now), it.leader_lease()].map(|it| it.is_some_and(|it| now < it.until))
        };
        let before = valid(leases);
        hear(leases, now);
        let mut changes = before.into_iter().zip(valid(leases));
        if changes.any(|(was, is)| was && !is) && self.planted == Planted::Nothing {
            self.checker.found = Some(Violation::Superseded(node_id(me)));
        }
    }

    /// Records the arrival of an append, before Raft sees it.
    fn stamp(&mut self, me: usize, Round { age, .. }: Round) {
        let now = self.hosts[me].clock.read(self.now);
        let stamp = move |world: &mut Self| {
            let process = &mut world.processes[me];
            process.leases.leader.append_received(age, now);
            process.last_append = process.last_append.max(now.saturating_sub(age));
        };
        if self.planted == Planted::LateStamp {
            self.defer(me, stamp);
        } else if self.planted != Planted::NoAppendStamp
            && !(self.planted == Planted::WitnessForgetsAppends && self.hosts[me].is_witness)
        {
            stamp(self);
        }
    }

    fn append(&mut self, me: usize, from: Target, append: &Append, round: Round) {
        let (planted, hangs) = (self.planted, self.now < self.hosts[me].disk_hangs_until);
        let (process, host, now) = self.atm(me);
        let (rules, term, leader) = (&process.leases.leader, host.raft.term, from.process);
        let forgets = planted == Planted::ForgetsStoredVote;
        let needs_no_disk = planted == Planted::AcknowledgesAfterVote
            || rules.may_acknowledge(round.term, if forgets { 0 } else { term });
        let mut report = rules.standalone_report(now);
        report
            .serving
            .take_if(|_| planted == Planted::NoStandaloneReport);
        let matched = match hangs {
            true if planted == Planted::AcknowledgesUnstored => {
                needs_no_disk.then_some(append.log.len())
            }
            true => None,
            false => host.raft.append(append),
        };
        if matched.is_some() || (hangs && needs_no_disk && planted != Planted::HeartbeatsNeedDisk) {
            self.processes[me].follow_members(&self.hosts[me], self.now);
            self.reset_election_timer(me);
            self.send(me, from, move |world| {
                world.acknowledged(leader, me, round, report, matched)
            });
        } else if self.is_healed() {
            // Send a stale leader the new term only after the fault phase, to make the test harder.
            self.send(me, from, move |world| {
                world.hosts[leader].raft.observe_term(term)
            });
        }
    }

    /// Handles an acknowledgement. `matched` is `None` if the follower's disk hangs.
    fn acknowledged(
        &mut self,
        me: usize,
        from: usize,
        mut round: Round,
        report: StandaloneReport,
        matched: Option<usize>,
    ) {
        let record = move |world: &mut Self| {
            let is_late = world.planted == Planted::CountsFromReceipt;
            world.hear_of_successor(me, |it, now| {
                round.sent = if is_late { now } else { round.sent };
                it.leader
                    .response_received(round, node_id(from), report, now);
            });
            world.publish(me);
            let Some(matched) = matched else { return };
            let (process, Host { raft, .. }, _) = world.atm(me);
            process.leases.round_synced(node_id(from), round.sent);
            let before = raft.commit;
            raft.acknowledged(round.term, from, matched);
            if raft.commit > before && world.scenario.has_node_leases {
                // Moves cannot complete until the followers receive the new commit index.
                world.send_round(me);
            }
        };
        self.spawn(me, record);
    }
}
