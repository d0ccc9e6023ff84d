//! Random faults and operator actions.

use std::sync::Arc;
use std::time::Duration;

use model::command::Control;
use model::testing::{ADDRESSES, with_hosts};
use rand::prelude::*;

use super::checker::{Atms, Violation};
use super::clock::{MS, TrueTime};
use super::pick;
use super::process::name;
use super::raft::{Members, Payload, Set};
use super::world::{Group, Pace, World};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    Election,
    Switchover,
    /// An ATM is killed, and restarts within one lease duration.
    Restart,
    Crash,
    /// An ATM releases its role and its node lease, and then exits.
    Stop,
    /// SIGSTOP: messages queue up, and the published lease stays valid.
    Pause,
    Drift,
    /// Messages are lost, duplicated or delayed, and tasks are delayed.
    Jitter,
    /// One or all of an ATM's links fail, in one or both directions.
    CutLinks,
    /// The network splits into two partitions, and one side starts an election.
    Split,
    Reconnect,
    DisksHang,
    /// The disks of most ATMs fail for long enough to stall the log.
    DisksFail,
    ApplyHangs,
    EngineHangs,
    /// A tracked check fails.
    Unfit,
    /// An ATM is disabled or enabled, and campaigns. A disabled leader claims no lease.
    Disable,
    ChangeVoters,
    /// A new configuration changes the address placement, and may turn node leases on or off.
    Configure,
    /// Newly restarted voters that cannot reach the leader elect a new one.
    ForgetfulElection,
    /// The leader votes for a successor that has missed its recent heartbeats.
    UninformedElection,
    /// An ATM may still reach a majority, but the leader considers it dead.
    Unheard,
    /// Like `Unheard`, but a voter also restarts while the suspected ATM keeps renewing its lease.
    GrantorRestarts,
    /// A voter misses a membership change, and is partitioned together with another former voter.
    AbandonVoters,
    /// An ATM loses contact with both the other ATM and the tie-breaker.
    Unplug,
    /// Like `Unplug`, but some other host is on the ATM's side of the partition.
    Partition,
    TieBreakerDies,
    /// The tie-breaker answers only the other ATM.
    Unanswered,
    /// An ATM can receive, but not send.
    Mute,
    /// All disks hang. The active ATM must serve without its log, although a switchover is
    /// requested.
    StorageFails,
    /// All disks of a pair hang, and the active ATM's tracked check fails. The other must take
    /// over.
    StorageAndOwnerFail,
    /// The link of whichever ATM is active loses frames. The addresses may move only once.
    Overload,
    /// Like `Overload`, but only the beacons of a pair still get through. The backup never learns
    /// why the addresses came to it, so they may move back once.
    Congestion,
}

impl World {
    /// Injects one fault and schedules the next.
    pub(crate) fn chaos(&mut self) {
        let pause = match self.scenario.pace {
            _ if self.is_healed() => return,
            Pace::OneAtATime | Pace::Lasting => return self.inject_after_recovery(0),
            Pace::Rapid => 50 * MS,
            Pace::Moderate if self.net.is_pair() => 300 * MS,
            Pace::Moderate => 130 * MS,
        };
        let next = self.within(pause);
        self.schedule(next, None, Self::chaos);
        self.inject();
    }

    /// Makes a leader finish any voter change, and undo persistent faults after the fault phase.
    pub(crate) fn administer(&mut self, me: usize) {
        let members = self.hosts[me].raft.members();
        if !self.hosts[me].raft.is_settled() {
            return;
        }
        if members.is_joint() {
            self.complete_change(me, members);
        } else if self.is_healed() && self.net.is_pair() && members.new != 0b11 {
            self.change_voters(me, 0b11);
        } else if self.is_healed() && self.checker.is_disabled(me) {
            self.toggle(me, me);
        } else if self.scenario.pace == Pace::Rapid && self.jitters(50) {
            self.operate(Fault::ChangeVoters, me, me);
        }
    }

    /// Randomly deposes a leader that is ending the node leases. The leader and one random process
    /// are delayed in applying the `End` entry.
    pub(crate) fn disturb_end(&mut self, me: usize) {
        if self.scenario.pace == Pace::Moderate && !self.is_healed() && self.rng.random() {
            let (grantor, candidate) = (self.any_process(), self.any_process());
            self.hosts[me].apply_hangs_until = self.within(400 * MS);
            self.hosts[grantor].apply_hangs_until = self.within(400 * MS);
            self.campaign_soon(candidate);
        }
    }

    /// Returns a configuration version with random address placement.
    pub(crate) fn configuration(&mut self, needs_leases: bool) -> Control {
        let atms = self.hosts.iter().filter(|it| !it.is_witness).count();
        let hosts = ADDRESSES.map(|address| match self.rng.random_range(0..4) {
            _ if !needs_leases => address.to_string(),
            0 if address == ADDRESSES[0] => address.to_string(),
            1 => format!("{address} announce=bgp active=all"),
            _ => format!("{address} prefer={}", name(self.rng.random_range(0..atms))),
        });
        let mut control = with_hosts(self.hosts.len(), hosts);
        if let Control::ApplyConfig { config, .. } = &mut control {
            for atm in &mut Arc::make_mut(config).atm_pool.atms[atms..] {
                atm.witness = true;
            }
        }
        control
    }

    /// Returns the leader with the highest term.
    pub(crate) fn find_leader(&self) -> Option<usize> {
        let term = |me: usize| Some((self.hosts[me].raft.leads()?, me));
        Some((0..self.hosts.len()).filter_map(term).max()?.1)
    }

    /// Injects the next fault once the cluster has recovered. The log must first stay at `length`
    /// entries for a while, so that any new lease has time to be renewed.
    fn inject_after_recovery(&mut self, length: usize) {
        let committed = self.checker.committed.len();
        let is_idle = self.hosts.iter().all(|it| it.raft.log.len() == length);
        let atms = Atms::new(&self.hosts, &self.processes, self.now);
        let is_due = is_idle && self.checker.is_whole(atms) && !self.is_healed();
        if is_due {
            self.inject();
            if self.scenario.pace == Pace::Lasting {
                return;
            }
        }
        let (next, length) = (self.now + 40 * MS, if is_due { 0 } else { committed });
        self.schedule(next, None, move |world| world.inject_after_recovery(length));
    }

    fn inject(&mut self) {
        let fault = pick(&mut self.rng, &self.scenario.faults.concat());
        let (me, other) = (self.any_process(), self.any_process());
        let leader = self.find_leader().unwrap_or(other);
        // In a pair, make some faults outlast the startup grace period and the log stall timeout.
        let is_long = self.net.is_pair() && self.rng.random_ratio(15, 100);
        let until = self.within(if is_long { 3_000 * MS } else { 450 * MS });
        let soon = self.within(40 * MS);
        self.trace(me, (fault, "until", until / MS));
        let host = &mut self.hosts[me];
        match fault {
            // Skip these faults: P1 does not cover a sole voter whose tie-breaker appears dead
            // (ADR-0031, rule 11).
            Fault::TieBreakerDies | Fault::EngineHangs if self.group == Group::ChangingPair => {}
            Fault::TieBreakerDies => self.net.unanswered_until.fill(until),
            Fault::Unanswered => self.net.unanswered_until[me] = until,
            Fault::Mute => self.net.muted_until[me] = until,
            Fault::EngineHangs => host.engine_hangs_until = until,
            Fault::ApplyHangs => host.apply_hangs_until = until,
            Fault::Pause => host.paused_until = until.max(host.paused_until),
            Fault::Unfit => host.unfit_until = until,
            // A shorter outage could drop a beacon but not the tie-breaker's reply. ADR-0031
            // assumes that this cannot happen.
            Fault::Unplug => self.net.unplugged_until[me] = until.max(self.now + 30 * MS),
            Fault::Partition => {
                self.net.unplugged_until[me] = self.now + 300 * MS + (until - self.now);
                self.net.has_neighbour_until[me] = self.net.unplugged_until[me];
            }
            Fault::Drift => host.clock.drift(&mut self.rng, self.now),
            Fault::Jitter => self.jitter_until = until.max(self.jitter_until),
            Fault::Election => self.campaign_soon(me),
            Fault::Restart => self.crash(me, soon),
            Fault::Crash => self.crash(me, until),
            Fault::Stop => self.run_at(self.now, me, move |world| world.stop(me, until)),
            Fault::Reconnect => self.net.cut_until = Default::default(),
            Fault::CutLinks => {
                let (is_total, is_mutual): (bool, bool) = self.rng.random();
                for peer in self.net.others(me).filter(|it| is_total || *it == other) {
                    self.net.cut_until[me][peer] = until;
                    if is_mutual {
                        self.net.cut_until[peer][me] = until;
                    }
                }
            }
            Fault::Split => {
                let candidate = self.any_process();
                self.net.split(1 << me | 1 << other, until);
                self.campaign_soon(candidate);
            }
            Fault::DisksHang => {
                let hosts = self.hosts.iter_mut().filter(|_| self.rng.random());
                hosts.for_each(|host| host.disk_hangs_until = until);
            }
            Fault::DisksFail => {
                let until = self.within(3_000 * MS);
                let hosts = self.hosts.iter_mut().filter(|_| self.rng.random_bool(0.7));
                hosts.for_each(|host| host.disk_hangs_until = until);
                self.run_at(self.now, leader, move |it| {
                    it.propose(leader, Payload::Blank);
                });
            }
            Fault::StorageFails
            | Fault::StorageAndOwnerFail
            | Fault::Overload
            | Fault::Congestion => self.inject_lasting(fault, leader),
            Fault::ForgetfulElection => {
                for voter in self.net.others(leader) {
                    if self.rng.random_ratio(70, 100) {
                        self.crash(voter, self.now + MS / 2);
                    }
                }
                self.net.split(1 << leader, until);
                self.campaign_soon(me);
            }
            Fault::UninformedElection => {
                let third = if self.hosts.len() > 3 { other } else { me };
                self.net.cut_until[leader][me] = until;
                let at = self.within(80 * MS) + 20 * MS;
                self.schedule(at, None, move |world| {
                    world.net.split(1 << leader | 1 << me | 1 << third, until);
                    world.campaign_soon(me);
                });
            }
            Fault::Unheard => {
                self.net.cut(me, leader, until);
                self.net.cut_until[me][other] = until;
            }
            Fault::GrantorRestarts if leader == me || leader == other || me == other => {}
            Fault::GrantorRestarts => {
                self.net.cut(me, leader, until);
                let at = self.within(200 * MS) + 60 * MS;
                self.schedule(at, None, move |world| {
                    world.crash(other, at + 2 * MS);
                    if world.rng.random() {
                        world.net.split(1 << me | 1 << other, until);
                    }
                });
            }
            Fault::Switchover
            | Fault::Disable
            | Fault::Configure
            | Fault::ChangeVoters
            | Fault::AbandonVoters => {
                self.run_at(self.now, leader, move |it| it.operate(fault, leader, me));
            }
        }
    }

    /// Lets a fault stay for six seconds, and checks the cluster just before it ends.
    fn inject_lasting(&mut self, fault: Fault, leader: usize) {
        let until = self.now + 6_000 * MS;
        self.heal_at = until;
        self.checker.stats.clear();
        if fault == Fault::Overload {
            self.overloaded = self.now..until;
        } else if fault == Fault::Congestion {
            self.overloaded = self.now..until;
            self.net.cut(0, 1, until);
        } else {
            self.hosts
                .iter_mut()
                .for_each(|it| it.disk_hangs_until = until);
            self.run_at(self.now, leader, move |it| {
                it.submit(leader, Payload::Blank)
            });
        }
        if fault == Fault::StorageAndOwnerFail {
            self.hosts[leader].unfit_until = until;
        } else if fault == Fault::StorageFails {
            // The request comes first, so that the successor's disk still seems to work.
            let (process, _, now) = self.atm(leader);
            process.request_switchover(None);
            for member in &process.members {
                process
                    .leases
                    .round_synced(member.id, now + Duration::from_millis(50));
            }
        }
        self.schedule(until - MS, None, move |world| {
            let atms = Atms::new(&world.hosts, &world.processes, world.now);
            let count = |what| world.checker.stats.get(what).copied().unwrap_or(0);
            let harm = match (0..world.hosts.len()).find(|it| atms.active(*it).is_some()) {
                None => "no ATM is active",
                Some(it) if fault == Fault::StorageAndOwnerFail && it == leader => {
                    "a needed move was refused"
                }
                Some(it)
                    if fault == Fault::StorageFails
                        && !world.processes[it].controller.serving().is_log_stalled =>
                {
                    "new connections wait for the log"
                }
                Some(_) if count("switchovers") > 1 || count("takeovers") > 2 => {
                    "the addresses flap"
                }
                Some(_) => return world.checker.count("lasting faults"),
            };
            world.checker.found = Some(Violation::Harm(harm));
        });
    }

    /// Handles an operator's request on the leader `me`.
    fn operate(&mut self, fault: Fault, me: usize, target: usize) {
        if fault == Fault::Switchover {
            self.processes[me].request_switchover((target != me).then(|| name(target)));
        } else if fault == Fault::Disable {
            self.toggle(me, target);
            self.campaign_soon(target);
        } else if fault == Fault::Configure {
            let needs_leases = !self.checker.needs_node_leases() || self.rng.random_bool(0.6);
            let version = self.configuration(needs_leases);
            self.submit(me, version);
        } else if self.group == Group::ChangingPair {
            let has_two = self.hosts[me].raft.members().new == 0b11;
            self.change_voters(me, if has_two { 1 << me } else { 0b11 });
        } else if self.group == Group::Changing && self.jitters(100) {
            let sets = [0b1, 0b111, 0b1_1100, 0b1_1001, 0b1_1111, 0b110, 0b1_0000];
            let new = pick(&mut self.rng, &sets);
            self.change_voters(me, new);
        } else if self.group == Group::Changing {
            let mut others = Vec::from_iter(self.net.others(me));
            others.shuffle(&mut self.rng);
            let left = 1 << others[0] | 1 << others[1];
            self.change_voters(me, 0b1_1111 & !left);
            if fault == Fault::AbandonVoters {
                let until = self.heal_at.min(self.now + 450 * MS);
                self.hosts[others[0]].disk_hangs_until = until;
                self.schedule(self.now + 5 * MS, None, move |it| it.net.split(left, until));
            }
        }
    }

    fn change_voters(&mut self, me: usize, new: Set) {
        let raft = &self.hosts[me].raft;
        let old = raft.members().new;
        if raft.is_settled() && !raft.members().is_joint() && old != new {
            self.checker.count("voter changes");
            let change = Members { old, new };
            if change.needs_joint_consensus() {
                self.propose(me, Payload::Members(change));
            } else {
                self.complete_change(me, change);
            }
        }
    }

    fn complete_change(&mut self, me: usize, change: Members) {
        self.propose(me, Payload::Members(Members::fixed(change.new)));
        if self.jitters(30) {
            // Cut the departing voters off from the remaining ones.
            let (candidate, until) = (self.any_process(), self.within(400 * MS));
            self.net.split(change.old & !change.new | 1 << me, until);
            self.campaign_soon(candidate);
        }
    }

    fn stop(&mut self, me: usize, until: TrueTime) {
        self.processes[me].is_stopping = true;
        self.processes[me].leases.leave();
        self.publish(me);
        self.processes[me].request_switchover(None);
        let (at, starts) = (self.within(100 * MS), self.hosts[me].starts);
        self.schedule(at, None, move |world| {
            if world.hosts[me].starts == starts {
                world.crash(me, until);
            }
        });
    }

    /// Makes the leader `me` disable or enable `target`.
    fn toggle(&mut self, me: usize, target: usize) {
        let control = Control::SetAtmState {
            name: name(target),
            enabled: self.checker.is_disabled(target),
            by: String::new(),
            at_ms: 0,
        };
        self.submit(me, control);
    }

    fn campaign_soon(&mut self, me: usize) {
        let at = self.within(20 * MS);
        self.schedule(at, Some(me.into()), move |world| world.campaign(me));
    }

    fn any_process(&mut self) -> usize {
        self.rng.random_range(0..self.hosts.len())
    }

    /// Returns a random time up to `longest` from now, capped at the end of the fault phase.
    fn within(&mut self, longest: TrueTime) -> TrueTime {
        (self.now + self.rng.random_range(0..longest)).min(self.heal_at)
    }
}
