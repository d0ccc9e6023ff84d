//! A simulated ATM: its host, and one run of atmd with an engine that lags behind the state.

use std::collections::VecDeque;
use std::time::Duration;

use model::Instant;
use model::ha::ownership::AddressRole;
use model::ids::Epoch;
use model::lease::Lease;
use model::state::State;
use model::state::fork::Fork;
use model::testing::ADDRESSES;
use rand::prelude::*;
use rand_pcg::Pcg64;

use super::clock::{Clock, TrueTime};
use super::driver::Wait;
use super::fault::Planted;
use super::pick;
use super::raft::{Members, Raft, node_id, process_of};
use super::world::{Target, World};
use crate::controller::{Controller, Event, Member, Settings, SwitchoverRequest};
use crate::fitness::Fitness;
use crate::lease::{LeaseRules, Term, Voters, lease_wait};
use crate::leases::{Leases, SentTable};
use crate::node_leases::rules::{Grantor, Renewal, Reply};

const HEARTBEAT: Duration = Duration::from_millis(30);

/// The state that survives a restart of atmd.
pub(crate) struct Host {
    /// The host's settings. Lease durations may differ between hosts, as during a configuration
    /// change.
    pub(crate) settings: Settings,
    pub(crate) clock: Clock,
    pub(crate) raft: Raft,
    pub(crate) snapshot: (State, usize),
    pub(crate) saved_epoch: Epoch,
    pub(crate) starts: u64,
    pub(crate) is_up: bool,
    pub(crate) is_witness: bool,
    pub(crate) paused_until: TrueTime,
    /// Raft accepts no appends and casts no votes before this time.
    pub(crate) disk_hangs_until: TrueTime,
    pub(crate) apply_hangs_until: TrueTime,
    pub(crate) engine_hangs_until: TrueTime,
    pub(crate) unfit_until: TrueTime,
    /// The time until which the ATM sees the effects of the load on its addresses.
    pub(crate) loaded_until: TrueTime,
}

/// One run of atmd.
pub(crate) struct Process {
    planted: Planted,
    pub(crate) controller: Controller,
    pub(crate) leases: Leases,
    pub(crate) state: State,
    pub(crate) applied: usize,
    pub(crate) fork: Option<Fork>,
    /// The leader lease and the forwarding lease, as last published.
    pub(crate) active: Option<Lease>,
    pub(crate) cell: Option<Lease>,
    /// The engine's installed table. `tables` and `frames` are the engine's input queues.
    pub(crate) table: Table,
    pub(crate) tables: VecDeque<Table>,
    pub(crate) frames: Vec<Event>,
    pub(crate) renewal: Option<Renewal>,
    /// The inputs of the controller's next step. The role and the peer table may be stale.
    pub(crate) events: Vec<Event>,
    pub(crate) leading: Option<Term>,
    pub(crate) members: Vec<Member>,
    pub(crate) is_registered: bool,
    pub(crate) is_stopping: bool,
    pub(crate) is_switching_over: bool,
    /// True if the controller has new input. Otherwise its next step is at `wake`.
    pub(crate) has_news: bool,
    pub(crate) wake: TrueTime,
    pub(crate) waits: Vec<Wait>,
    /// The role and the memberships that Raft has reported.
    pub(crate) role: Option<Term>,
    memberships: Vec<(usize, Members)>,
    pub(crate) election_at: TrueTime,
    /// The time of the last append, or of startup if there was none. Used by
    /// [`Planted::NoOwnLease`].
    pub(crate) last_append: Instant,
}

/// The subset of a forwarding table that the simulation needs.
#[derive(Clone, Copy)]
pub(crate) struct Table {
    pub(crate) number: usize,
    pub(crate) roles: [AddressRole; ADDRESSES.len()],
    pub(crate) sent: Option<SentTable>,
    /// The latest leader epoch.
    pub(crate) epoch: Epoch,
    pub(crate) is_of_fork: bool,
}

pub(crate) fn name(process: usize) -> String {
    format!("10.0.0.{}", node_id(process))
}

impl Host {
    pub(crate) fn new(me: usize, members: Members, rng: &mut Pcg64) -> Self {
        let lease = Duration::from_millis(pick(rng, &[54, 100, 100, 140]));
        let just_booted = rng.random_ratio(30, 100);
        Self {
            settings: Settings {
                me: node_id(me),
                name: name(me),
                heartbeat: HEARTBEAT,
                lease,
                detection: lease * 10 / 9 + HEARTBEAT / 5,
            },
            clock: Clock::boot(rng, 0, just_booted),
            raft: Raft::new(me, members),
            snapshot: Default::default(),
            saved_epoch: Epoch(0),
            starts: 1,
            is_up: true,
            is_witness: false,
            paused_until: 0,
            disk_hangs_until: 0,
            apply_hangs_until: 0,
            engine_hangs_until: 0,
            unfit_until: 0,
            loaded_until: 0,
        }
    }
    /// Returns the current run of atmd.
    pub(crate) fn run(&self) -> Target {
        let (process, starts) = (process_of(self.settings.me), Some(self.starts));
        Target { process, starts }
    }
}

impl Process {
    pub(crate) fn new(host: &Host, atms: usize, planted: Planted, now: TrueTime) -> Self {
        let (settings, now) = (host.settings.clone(), host.clock.read(now));
        let (me, start) = (settings.me, host.starts.to_string());
        let mut leases = Leases::new(me, start, settings.lease, settings.detection, now);
        if planted == Planted::NoStart {
            leases.leader = LeaseRules::new(me, Voters::new(), Instant::BOOT);
        } else if planted == Planted::ForgetsGrants {
            leases.grantor = Grantor::new(Instant::BOOT);
        } else if planted != Planted::ForgetsSavedEpoch {
            leases.leader.epoch_saved(host.saved_epoch);
        }
        leases.leader.set_needs_second(atms == 2);
        let member = |process| Member {
            id: node_id(process),
            name: name(process),
            is_voter: false,
            is_stopping: false,
            matched: None,
            migration: None,
            fitness: (node_id(process) == me).then(Fitness::default),
        };
        Self {
            planted,
            controller: Controller::new(settings, now),
            leases,
            state: host.snapshot.0.clone(),
            applied: host.snapshot.1,
            fork: None,
            active: None,
            cell: None,
            table: Table {
                number: 0,
                roles: [AddressRole::None; ADDRESSES.len()],
                sent: None,
                epoch: Epoch(0),
                is_of_fork: false,
            },
            tables: VecDeque::new(),
            frames: Vec::new(),
            renewal: None,
            events: Vec::new(),
            leading: None,
            members: (0..atms).map(member).collect(),
            is_registered: false,
            is_stopping: false,
            is_switching_over: false,
            has_news: true,
            wake: 0,
            waits: Vec::new(),
            role: None,
            memberships: Vec::new(),
            election_at: 0,
            last_append: now,
        }
    }

    pub(crate) fn request_switchover(&mut self, to: Option<String>) {
        if !std::mem::replace(&mut self.is_switching_over, true) {
            let why = String::new();
            let request = SwitchoverRequest { to, why };
            self.events.push(Event::Switchover(request));
        }
    }

    pub(crate) fn reply(&mut self, renewal: Renewal, host: &Host, now: TrueTime) -> Reply {
        let (planted, now) = (self.planted, host.clock.read(now));
        let (state, leases) = (&self.state, &mut self.leases);
        let voters = || host.raft.members_at(self.applied).voters();
        if planted == Planted::GrantsBeforeCatchUp && !self.is_registered {
            return leases.grantor.reply(state, &renewal, voters(), now);
        }
        let known = self.fork.is_none().then(voters);
        let (mut reply, is_new) = leases.reply(renewal, (state, self.applied as u64), known, now);
        self.has_news |= is_new && self.leading.is_some();
        if planted == Planted::GrantsRevoked && self.is_registered {
            reply.voters = voters();
        }
        for (lease, age) in &mut reply.ages {
            let length = state.leases().node_lease(*lease).unwrap().length;
            if planted == Planted::ClosesAtOnce {
                *age += lease_wait(length);
            } else if planted == Planted::ClosesWithoutMargin {
                *age += lease_wait(length) - length;
            }
        }
        reply
    }

    /// Passes membership changes on to the leases at once. A lease quorum must always intersect
    /// the quorum of any later election.
    pub(crate) fn follow_members(&mut self, host: &Host, now: TrueTime) {
        let (planted, now) = (self.planted, host.clock.read(now));
        let (known, all) = (&mut self.memberships, &host.raft.memberships);
        if known == all || (planted == Planted::OldVoters && !known.is_empty()) {
            return;
        }
        let common = known.iter().zip(all).take_while(|(a, b)| a == b).count();
        let leases = &mut self.leases;
        if let Some((from, _)) = known.get(common) {
            leases.log_truncated(*from as u64);
        }
        for (at, members) in &all[common.min(all.len() - 1)..] {
            if planted == Planted::NoWaitAfterNewVoters {
                leases
                    .supervisor
                    .set_voters(&members.voters(), Instant::BOOT);
            }
            let term = host.raft.log[..*at].last().map_or(0, |entry| entry.term);
            leases.set_voters(term, *at as u64, members.voters(), now);
        }
        known.clone_from(all);
    }

    /// Returns the number of the last table that the engine has been sent.
    pub(crate) fn last_table(&self) -> usize {
        self.table.number + self.tables.len()
    }
}

impl World {
    /// Returns a process, its host, and the time on that host's clock.
    pub(crate) fn atm(&mut self, me: usize) -> (&mut Process, &mut Host, Instant) {
        let now = self.hosts[me].clock.read(self.now);
        (&mut self.processes[me], &mut self.hosts[me], now)
    }

    /// Kills a process, and starts it again at `until`. Some restarts reset the clock.
    pub(crate) fn crash(&mut self, me: usize, until: TrueTime) {
        if !std::mem::take(&mut self.hosts[me].is_up) {
            return;
        }
        let role = self.hosts[me].raft.leads();
        self.checker
            .count(role.map_or("dead followers", |_| "dead leaders"));
        self.hosts[me].raft.step_down();
        self.schedule(until, None, move |world| {
            world.trace(me, "starts again");
            let (atms, host) = (world.hosts.len(), &mut world.hosts[me]);
            if world.rng.random_ratio(30, 100) {
                host.clock = Clock::boot(&mut world.rng, world.now, true);
            }
            (host.is_up, host.starts, host.paused_until) = (true, host.starts + 1, 0);
            host.raft.commit = host.snapshot.1;
            world.processes[me] = Process::new(host, atms, world.planted, world.now);
            world.start_tasks(me);
        });
    }

    pub(crate) fn start_tasks(&mut self, me: usize) {
        self.processes[me].follow_members(&self.hosts[me], self.now);
        self.send_table(me);
        self.reset_election_timer(me);
        self.tick(me);
        if self.scenario.has_node_leases {
            self.keep_renewing(me);
        }
    }

    /// Gives the engine its lease, as the daemon does after each change of the leases.
    pub(crate) fn publish(&mut self, me: usize) {
        let keeps = self.planted == Planted::EndsWithoutFencing;
        let (process, _, now) = self.atm(me);
        let before = [process.cell, process.active];
        let after = [process.leases.refresh(now), process.leases.leader_lease()];
        if keeps && after == [None; 2] {
            return;
        }
        [process.cell, process.active] = after;
        let valid = |lease: Option<Lease>| lease.filter(|it| now < it.until).map(|it| it.epoch);
        if before.map(valid) != after.map(valid) {
            process.has_news = true;
            self.trace(me, ("forwards and leads in", after.map(valid)));
        }
    }

    /// Sends the engine a forwarding table, built from the fork if there is one.
    pub(crate) fn send_table(&mut self, me: usize) {
        let process = &mut self.processes[me];
        let state = process.fork.as_ref().map_or(&process.state, Fork::state);
        process.leases.state_changed(state);
        let lease = process.leases.own_lease(state);
        process.tables.push_back(Table {
            number: process.last_table() + 1,
            roles: ADDRESSES.map(|it| state.leases().address_role(it.into(), lease)),
            sent: process.leases.sent_table(state),
            epoch: state.leader_epoch().map_or(Epoch(0), |it| it.epoch),
            is_of_fork: process.fork.is_some(),
        });
        process.has_news = true;
        let number = process.last_table();
        self.publish(me);
        self.spawn(me, move |world| world.run_engine(me, number));
    }

    /// Lets the engine read its frames, and install the tables up to `number`.
    pub(crate) fn run_engine(&mut self, me: usize, number: usize) {
        let (process, until) = (&mut self.processes[me], self.hosts[me].engine_hangs_until);
        if self.now < until {
            return self.run_at(until, me, move |world| world.run_engine(me, number));
        }
        process.events.append(&mut process.frames);
        while process.table.number < number {
            process.table = process.tables.pop_front().unwrap();
        }
        self.update_renewal(me);
    }
}
