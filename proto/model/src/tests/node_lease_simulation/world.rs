//! One run: the log, the messages, and the promises that are checked after every step.

use std::collections::BTreeMap;
use std::net::IpAddr;

use rand::prelude::*;
use rand_pcg::Pcg64;

use super::Omitted;
use super::faults::Faults;
use super::process::{Entry, Host, LENGTH, Process, is_quorum, node_id, voters};
use crate::Instant;
use crate::command::{Control, Response};
use crate::ha::lease::Lease;
use crate::ha::node_leases::LeaseChange;
use crate::ha::node_leases::rules::{Renewal, Reply};
use crate::ha::ownership::AddressRole;
use crate::ids::{Epoch, NodeId};
use crate::state::State;
use crate::tests::lease_simulation::clock::{Clock, MS, TrueTime};
use crate::tests::node_leases::{ADDRESSES, configuration, register};

pub(super) const ATMS: usize = 5;
const STEP: TrueTime = MS;
/// The interval of renewals, which is half that of heartbeats.
const RENEW_EVERY: TrueTime = 18 * MS;
/// The time without a quorum after which the next leader is elected.
const ELECTION_AFTER: TrueTime = 120 * MS;
const FAULTS_FROM: TrueTime = 200 * MS;
pub(super) const FAULTS_UNTIL: TrueTime = 2_400 * MS;
const RECOVERED_BY: TrueTime = FAULTS_UNTIL + 1_500 * MS;

#[derive(Debug, thiserror::Error)]
pub(super) enum Violation {
    #[error("P1: {address} has the roles {roles:?}")]
    TwoHolders {
        address: IpAddr,
        roles: Vec<(usize, AddressRole)>,
    },
    #[error("P1: ATM {0} forwards under lease {1}, which is closed")]
    ClosedLease(usize, Epoch),
    #[error("P1: the fencing token of {0} has fallen")]
    OldToken(IpAddr),
    #[error("P3: ATM {0} forwards a shared address without the known version of the homes")]
    OldHomes(usize),
    #[error("ATM {0} has lost its lease without a fault of its own")]
    Interrupted(usize),
    #[error("the cluster has not recovered after the faults")]
    NotRecovered,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Stats {
    pub(super) crashes: u64,
    pub(super) dead_leaders: u64,
    pub(super) voter_changes: u64,
    pub(super) moves: u64,
    pub(super) closes: u64,
    pub(super) ends: u64,
}

/// A renewal or its reply. Both carry the sender's start count and the round.
struct Message {
    from: usize,
    to: usize,
    starts: u64,
    round: (Option<Epoch>, Instant),
    body: Result<Renewal, Reply>,
}

pub(super) struct World {
    pub(super) now: TrueTime,
    pub(super) rng: Pcg64,
    pub(super) faults: Faults,
    pub(super) omitted: Omitted,
    pub(super) hosts: Vec<Host>,
    pub(super) processes: Vec<Option<Process>>,
    /// No message gets from one ATM to another before `cut_until[from][to]`.
    pub(super) cut_until: [[TrueTime; ATMS]; ATMS],
    pub(super) slow_until: TrueTime,
    pub(super) log: Vec<Entry>,
    pub(super) committed: usize,
    /// The state after all committed entries.
    pub(super) truth: State,
    pub(super) leader: Option<usize>,
    /// The length of the log with the leader's `BeginEpoch`, and its last contact with a quorum.
    begun: usize,
    contact: TrueTime,
    /// The ATMs that are cut off from the rest once the joint membership is committed.
    pub(super) abandoned: Vec<usize>,
    /// An ATM that the leader does not hear, and the time at which one of its voters restarts.
    pub(super) watched: Option<(usize, TrueTime)>,
    pub(super) next_fault: TrueTime,
    pub(super) stats: Stats,
    messages: BTreeMap<TrueTime, Vec<Message>>,
    tokens: [Epoch; ADDRESSES.len()],
    /// True for each ATM that had a valid lease after the last step.
    was_valid: [bool; ATMS],
    verbose: bool,
}

impl World {
    pub(super) fn new(seed: u64, faults: Faults, omitted: Omitted, verbose: bool) -> Self {
        let mut rng = Pcg64::seed_from_u64(seed);
        let first = (0..if seed.is_multiple_of(4) { ATMS } else { 3 }).map(node_id);
        let log = vec![
            Entry::Voters(vec![first.collect()]),
            Entry::Command(configuration(true)),
        ];
        let host = |_| Host {
            clock: Clock::boot(&mut rng, 0, false),
            stored: log.len(),
            starts: 0,
            paused_until: 0,
            disk_hangs_until: 0,
            apply_hangs_until: 0,
            engine_hangs_until: 0,
            down_until: 0,
        };
        let hosts = (0..ATMS).map(host).collect();
        Self {
            now: 0,
            rng,
            faults,
            omitted,
            hosts,
            processes: (0..ATMS).map(|_| None).collect(),
            cut_until: Default::default(),
            slow_until: 0,
            log,
            committed: 0,
            truth: State::default(),
            leader: None,
            begun: 0,
            contact: 0,
            abandoned: Vec::new(),
            watched: None,
            next_fault: FAULTS_FROM,
            stats: Stats::default(),
            messages: BTreeMap::new(),
            tokens: Default::default(),
            was_valid: [false; ATMS],
            verbose,
        }
    }

    pub(super) fn run(mut self) -> Result<Stats, Violation> {
        while self.now < RECOVERED_BY {
            self.now += STEP;
            self.inject_faults();
            self.replicate();
            for message in self.messages.remove(&self.now).unwrap_or_default() {
                self.receive(message);
            }
            for me in 0..ATMS {
                self.step(me);
            }
            self.lead();
            self.check()?;
            if self.now > FAULTS_UNTIL + 500 * MS && self.is_whole() {
                return Ok(self.stats);
            }
        }
        Err(Violation::NotRecovered)
    }

    pub(super) fn trace(&self, text: impl FnOnce() -> String) {
        if self.verbose {
            println!("{:>5} ms  {}", self.now / MS, text());
        }
    }

    fn is_running(&self, me: usize) -> bool {
        self.processes[me].is_some() && self.now >= self.hosts[me].paused_until
    }

    fn are_connected(&self, one: usize, other: usize) -> bool {
        let is_cut = self.now < self.cut_until[one][other].max(self.cut_until[other][one]);
        self.is_running(one) && self.is_running(other) && (one == other || !is_cut)
    }

    /// Makes `me` the leader if a quorum would vote for it.
    pub(super) fn elect(&mut self, me: usize) {
        let stored = self.hosts[me].stored;
        let votes = |id: NodeId| {
            (0..ATMS).any(|it| {
                node_id(it) == id && self.are_connected(me, it) && self.hosts[it].stored <= stored
            })
        };
        let voters = voters(&self.log[..stored]);
        // The longest log may be that of an ATM whose removal is not committed yet.
        let earlier = self::voters(&self.log[..self.committed]);
        let is_voter = voters
            .iter()
            .chain(&earlier)
            .any(|set| set.contains(&node_id(me)));
        if !is_voter || stored < self.committed || !is_quorum(&voters, votes) {
            return;
        }
        self.log.truncate(stored);
        for host in &mut self.hosts {
            host.stored = host.stored.min(stored);
        }
        (self.leader, self.contact) = (Some(me), self.now);
        self.append(Entry::Command(Control::BeginEpoch {
            node: node_id(me),
            name: String::new(),
            term: self.now,
            lease: LENGTH,
            above: Epoch(0),
        }));
        self.begun = self.log.len();
    }

    /// Appends an entry, if there is a leader.
    pub(super) fn append(&mut self, entry: Entry) {
        if let Some(leader) = self.leader {
            self.log.push(entry);
            self.hosts[leader].stored = self.log.len();
        }
    }

    fn replicate(&mut self) {
        if self.leader.is_none() || self.now >= self.contact + ELECTION_AFTER {
            let candidate = self.rng.random_range(0..ATMS);
            self.leader = None;
            if self.now >= self.contact + ELECTION_AFTER || self.committed == 0 {
                self.elect(candidate);
            }
        }
        let Some(leader) = self.leader else { return };
        let reached: Vec<usize> = (0..ATMS)
            .filter(|it| self.are_connected(leader, *it))
            .collect();
        let voters = voters(&self.log);
        for me in &reached {
            let host = &mut self.hosts[*me];
            if self.now >= host.disk_hangs_until && self.rng.random_bool(0.7) {
                host.stored = self.log.len();
            }
        }
        let has_stored = |id, length| {
            (reached.iter()).any(|it| node_id(*it) == id && self.hosts[*it].stored >= length)
        };
        if is_quorum(&voters, |id| has_stored(id, 0)) {
            self.contact = self.now;
        }
        if is_quorum(&voters, |id| has_stored(id, self.log.len())) {
            self.commit();
        }
        for me in reached {
            if let Some(process) = &mut self.processes[me]
                && self.rng.random_bool(0.7)
            {
                process.committed = self.committed.min(self.hosts[me].stored);
            }
        }
    }

    fn commit(&mut self) {
        while let Some(entry) = self.log.get(self.committed).cloned() {
            self.committed += 1;
            let had_leases = self.truth.node_leases().count();
            let response = entry.apply_to(&mut self.truth);
            let leases = self.truth.node_leases().count();
            if leases > had_leases && self.faults == Faults::OneAtATime {
                // A lease has begun only when it has its first grants.
                self.next_fault = self.next_fault.max(self.now + 2 * RENEW_EVERY);
            }
            self.stats.closes += u64::from(leases < had_leases);
            self.stats.ends += u64::from(leases == 0 && had_leases > 0);
            let is_move = matches!(entry, Entry::Command(Control::Move { .. }));
            self.stats.moves += u64::from(is_move && response == Response::Changed(true));
            self.trace(|| format!("{:.150} {response:?}", format!("{entry:?}")));
        }
    }

    /// Runs the tasks of one ATM, or starts it.
    fn step(&mut self, me: usize) {
        let host = &mut self.hosts[me];
        let now = host.clock.read(self.now);
        if self.now < host.down_until.max(host.paused_until) {
            return;
        }
        let process = self.processes[me].get_or_insert_with(|| {
            host.starts += 1;
            let known = self.committed.min(host.stored);
            let snapshot = known.saturating_sub(self.rng.random_range(0..6));
            Process::new(node_id(me), host.starts, snapshot, self.omitted, now)
        });
        if self.now >= host.apply_hangs_until || process.applied == 0 {
            process.apply(&self.log, now);
        }
        let tables = self.rng.random_range(0..8);
        let has_news = self.now >= host.engine_hangs_until && process.install(tables);
        let is_due = (self.now + 3 * MS * me as u64).is_multiple_of(RENEW_EVERY);
        let leads = self.leader == Some(me);
        if is_due || leads {
            let ignores_time = self.omitted == Omitted::WaitAfterNewVoters;
            let since = if ignores_time { Instant::BOOT } else { now };
            let supervisor = &mut process.supervisor;
            supervisor.set_voters(&voters(&self.log[..host.stored]), since);
            supervisor.observe(&process.state, process.applied as u64, now);
        }
        if !is_due && !has_news {
            return;
        }
        process.write_cell(now);
        let (renewal, starts, is_registered) =
            (process.renewal(), host.starts, process.is_registered());
        if is_due && !is_registered && self.leader.is_some_and(|it| self.are_connected(me, it)) {
            self.append(Entry::Command(register(node_id(me), starts)));
        }
        // Only the leader needs a new report at once, and the rest would take most of the time.
        let leader = self.leader;
        for to in (0..ATMS).filter(|to| is_due || leader == Some(*to)) {
            self.send(Message {
                from: me,
                to,
                starts,
                round: (renewal.lease, now),
                body: Ok(renewal.clone()),
            });
        }
    }

    fn send(&mut self, message: Message) {
        let is_slow = self.now < self.slow_until && self.rng.random_bool(0.5);
        let steps = self.rng.random_range(1..if is_slow { 90 } else { 3 });
        if message.from == message.to || self.now >= self.cut_until[message.from][message.to] {
            let at = self.now + steps * STEP;
            self.messages.entry(at).or_default().push(message);
        }
    }

    fn receive(&mut self, message: Message) {
        let (me, from) = (message.to, message.from);
        let host = &self.hosts[me];
        if self.now < host.paused_until {
            let later = self.messages.entry(host.paused_until).or_default();
            return later.push(message);
        }
        let Some(process) = &mut self.processes[me] else {
            return;
        };
        let (now, log) = (host.clock.read(self.now), &self.log[..host.stored]);
        match message.body {
            Ok(renewal) => {
                let body = Err(process.reply(renewal, log, now));
                self.send(Message {
                    from: me,
                    to: from,
                    starts: message.starts,
                    round: message.round,
                    body,
                });
            }
            Err(mut reply) if message.starts == host.starts => {
                let (lease, mut sent) = message.round;
                if self.omitted == Omitted::CountFromSending {
                    sent = now;
                } else if self.omitted == Omitted::ReportedVoters && !reply.voters.is_empty() {
                    reply.voters = voters(log);
                }
                if let Some(lease) = lease {
                    (process.forwarding).reply_received(lease, sent, node_id(from), reply.voters);
                }
                (process.supervisor).ages_received(node_id(from), &reply.ages, now);
                process.write_cell(now);
            }
            Err(_) => {}
        }
    }

    /// Extends the leader's lease, and lets it make one change if none is in flight.
    fn lead(&mut self) {
        let Some(me) = self.leader.filter(|it| self.is_running(*it)) else {
            return;
        };
        let is_active = |it: usize| self.valid(it, |process| process.active).is_some();
        let is_alone = (0..ATMS).all(|it| it == me || !is_active(it));
        let now = self.hosts[me].clock.read(self.now);
        let Some(process) = &mut self.processes[me] else {
            return;
        };
        let owned = process.state.leader_epoch().map(|it| it.epoch);
        let Some(epoch) = owned.filter(|_| process.applied >= self.begun && is_alone) else {
            return;
        };
        let has_begun = process.active.is_some_and(|lease| lease.epoch == epoch);
        let is_due = self.now.is_multiple_of(2 * RENEW_EVERY);
        if self.contact == self.now && if has_begun { is_due } else { process.is_idle() } {
            let until = now + LENGTH;
            process.active = Some(Lease { epoch, until });
            process.write_cell(now);
        }
        let is_active = process
            .active
            .is_some_and(|it| it.epoch == epoch && now < it.until);
        if !is_active || process.applied < self.log.len() {
            return;
        }
        let end = Control::Lease {
            epoch,
            change: LeaseChange::End { above: Epoch(0) },
        };
        let next = if process.forwarding.is_ending() {
            Some(end.clone())
        } else {
            process.supervisor.next(&process.state, epoch, now)
        };
        if next.as_ref() == Some(&end) && self.omitted != Omitted::StopBeforeEnd {
            process.forwarding.begin_ending(epoch);
            process.write_cell(now);
        }
        if next.as_ref() == Some(&end)
            && self.faults != Faults::OneAtATime
            && self.rng.random_bool(0.5)
        {
            self.hosts[me].apply_hangs_until = self.now + 200 * MS;
        }
        if let Some(control) = next.or_else(|| self.place(epoch)) {
            self.append(Entry::Command(control));
        }
    }

    /// Gives a random lease an address without a holder, and now and then any address.
    fn place(&mut self, epoch: Epoch) -> Option<Control> {
        let address = IpAddr::V4(*ADDRESSES.choose(&mut self.rng)?);
        let target = self.truth.ownership(address).and_then(|it| it.target().0);
        let is_due = target.is_none() || (self.now < FAULTS_UNTIL && self.rng.random_bool(0.03));
        let usable = self.truth.node_leases().filter(|lease| !lease.is_revoked);
        let to = usable.choose(&mut self.rng)?.epoch;
        (is_due && self.truth.needs_node_leases()).then(|| Control::Move {
            epoch,
            addresses: vec![address],
            to,
            is_shared: self.rng.random_bool(0.3),
        })
    }

    /// Returns one of an ATM's leases while it is valid. The kernel forwards during a pause, too.
    fn valid(&self, me: usize, which: impl Fn(&Process) -> Option<Lease>) -> Option<Lease> {
        let lease = which(self.processes[me].as_ref()?)?;
        (self.hosts[me].clock.read(self.now) < lease.until).then_some(lease)
    }

    fn roles(&self, address: usize) -> Vec<(usize, AddressRole)> {
        let forwarding = (0..ATMS).filter(|it| self.valid(*it, |process| process.cell).is_some());
        let role = |me: usize| Some((me, self.processes[me].as_ref()?.table.roles[address]));
        let roles = forwarding.filter_map(role);
        roles
            .filter(|(_, role)| *role != AddressRole::None)
            .collect()
    }

    fn check(&mut self) -> Result<(), Violation> {
        for (at, address) in ADDRESSES.map(IpAddr::V4).into_iter().enumerate() {
            let roles = self.roles(at);
            let is_holder =
                |(_, role): &(usize, AddressRole)| matches!(role, AddressRole::Holder { .. });
            if roles.len() > 1 && roles.iter().any(is_holder) {
                return Err(Violation::TwoHolders { address, roles });
            }
            for (me, _) in roles.iter().filter(|it| !is_holder(it)) {
                let table = self.processes[*me].as_ref().map(|process| process.table);
                let known = self.truth.leases.known;
                if table.is_some_and(|table| table.progress.version < known) {
                    return Err(Violation::OldHomes(*me));
                }
            }
            let token = match self.truth.ownership(address) {
                Some(ownership) => ownership.holder.map(|_| ownership.epoch),
                None => (!self.truth.has_node_leases()).then(|| self.truth.last_epoch()),
            };
            if token.is_some_and(|token| token < std::mem::replace(&mut self.tokens[at], token)) {
                return Err(Violation::OldToken(address));
            }
        }
        for me in 0..ATMS {
            let lease = self.valid(me, |process| process.cell);
            let is_active = self.valid(me, |process| process.active).is_some();
            if let Some(Lease { epoch, .. }) = lease
                && !is_active
                && self.truth.leases().node_lease(epoch).is_none()
            {
                return Err(Violation::ClosedLease(me, epoch));
            }
            let was_valid = std::mem::replace(&mut self.was_valid[me], lease.is_some());
            let is_wanted = self.processes[me].as_ref().is_some_and(|process| {
                !process.forwarding.is_leaving() && (is_active || self.truth.needs_node_leases())
            });
            if self.faults == Faults::OneAtATime && was_valid && is_wanted && lease.is_none() {
                return Err(Violation::Interrupted(me));
            }
        }
        Ok(())
    }

    /// Returns true if every address is served, and every ATM has a lease if it needs one.
    pub(super) fn is_whole(&self) -> bool {
        let is_needed = self.truth.needs_node_leases();
        let has_lease = |me| self.valid(me, |process| process.cell).is_some();
        let is_registered = |it: &Option<Process>| it.as_ref().is_some_and(Process::is_registered);
        self.truth.node_leases().count() == if is_needed { ATMS } else { 0 }
            && self.processes.iter().all(is_registered)
            && (!is_needed || (0..ATMS).all(has_lease))
            && (0..ADDRESSES.len()).all(|address| !self.roles(address).is_empty())
    }
}
