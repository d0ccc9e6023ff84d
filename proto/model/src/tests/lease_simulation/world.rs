//! One simulation run, with its processes, its unreliable network and the event loop.

use rand::prelude::*;
use rand_pcg::Pcg64;

use super::checker::{Checker, Violation};
use super::clock::{MS, TrueTime};
use super::event::{Deferred, Event, Message, Queue};
use super::fault::Planted;
use super::ownership::Awaited;
use super::process::Process;
use super::raft::{Members, node_id};

/// The initial cluster of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Group {
    One,
    Three,
    Five,
    /// Five processes with changing membership, of which three vote at first.
    Changing,
}

/// Statistics of a run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Stats {
    /// The number of epochs in which a process was active.
    pub(crate) ownerships: u64,
    /// The total time between winning an election and becoming active.
    pub(crate) waited: TrueTime,
    pub(crate) switchovers: u64,
    pub(crate) restarts: u64,
    pub(crate) changes: u64,
    /// The time from the end of the fault phase until recovery.
    pub(crate) healed_in: TrueTime,
}

/// A process must become active within this time after the last fault. It allows for a switchover
/// to time out first.
const HEALED_WITHIN: TrueTime = 8_000 * MS;
/// The interval of heartbeats and of election timer checks.
const HEARTBEAT: TrueTime = 30 * MS;

pub(crate) struct World {
    pub(crate) now: TrueTime,
    pub(crate) rng: Pcg64,
    pub(crate) queue: Queue,
    pub(crate) processes: Vec<Process>,
    /// Messages are dropped if `cut[from] & (1 << to)` is not zero.
    pub(crate) cut: [u8; 5],
    pub(crate) group: Group,
    pub(crate) stats: Stats,
    pub(crate) planted: Planted,
    pub(crate) verbose: bool,
    pub(crate) checker: Checker,
    /// The end of the fault phase.
    pub(crate) heal_at: TrueTime,
    pub(crate) recovered_at: Option<TrueTime>,
}

impl World {
    pub(crate) fn new(seed: u64, group: Group, planted: Planted, verbose: bool) -> Self {
        let mut rng = Pcg64::seed_from_u64(seed);
        let (count, voters) = match group {
            Group::One => (1, 0b1),
            Group::Three => (3, 0b111),
            Group::Five => (5, 0b1_1111),
            Group::Changing => (5, 0b111),
        };
        let processes = (0..count)
            .map(|me| Process::new(me, Members::fixed(voters), planted, &mut rng))
            .collect();
        let heal_at = (300 + rng.random_range(0..900)) * MS;
        let mut world = Self {
            now: 0,
            rng,
            queue: Queue::default(),
            processes,
            cut: [0; 5],
            group,
            stats: Stats::default(),
            planted,
            verbose,
            checker: Checker::default(),
            heal_at,
            recovered_at: None,
        };
        for process in 0..count {
            world.tick(process);
        }
        world.queue.push(0, Event::Chaos);
        world
    }

    /// Runs the fault phase, and continues until the cluster has recovered.
    pub(crate) fn run(mut self) -> Result<Stats, Violation> {
        while let Some((at, event)) = self.queue.pop() {
            self.now = at;
            self.handle_event(event)?;
            if let Some(recovered_at) = self.recovered_at {
                self.stats.healed_in = recovered_at - self.heal_at;
                return Ok(self.stats);
            }
            if self.now > self.heal_at + HEALED_WITHIN {
                return Err(Violation::NoOwner(HEALED_WITHIN / MS));
            }
        }
        Err(Violation::NoOwner((self.now - self.heal_at) / MS))
    }

    pub(crate) fn is_healed(&self) -> bool {
        self.now >= self.heal_at
    }

    pub(crate) fn trace(&self, message: impl FnOnce(&Self) -> String) {
        if self.verbose {
            println!("{:>9.3} ms  {}", self.now as f64 / MS as f64, message(self));
        }
    }

    fn handle_event(&mut self, event: Event) -> Result<(), Violation> {
        match event {
            Event::Chaos => self.chaos(),
            Event::SplitAndCampaign { half, successor } => {
                self.split_and_campaign(half, successor);
                Ok(())
            }
            Event::Start(process) => {
                self.start(process);
                Ok(())
            }
            Event::Arrive {
                from,
                from_incarnation,
                to,
                to_incarnation,
                message,
            } => {
                let receiver = &self.processes[to];
                if !receiver.is_up
                    || to_incarnation.is_some_and(|incarnation| incarnation != receiver.incarnation)
                {
                    return Ok(());
                }
                if receiver.paused_until > self.now {
                    let event = Event::Arrive {
                        from,
                        from_incarnation,
                        to,
                        to_incarnation,
                        message,
                    };
                    self.queue.push(receiver.paused_until, event);
                    return Ok(());
                }
                self.receive(from, from_incarnation, to, message)
            }
            Event::Deferred {
                process,
                incarnation,
                deferred,
            } => {
                let owner = &self.processes[process];
                if !owner.is_up || incarnation != owner.incarnation {
                    return Ok(());
                }
                if owner.paused_until > self.now {
                    self.queue.push(
                        owner.paused_until,
                        Event::Deferred {
                            process,
                            incarnation,
                            deferred,
                        },
                    );
                    return Ok(());
                }
                self.run_deferred(process, deferred)
            }
        }
    }

    fn receive(
        &mut self,
        from: usize,
        incarnation: u32,
        to: usize,
        message: Message,
    ) -> Result<(), Violation> {
        let now = self.now;
        let process = &mut self.processes[to];
        let local = process.now(now);
        match message {
            Message::Append { append, round } => {
                let deferred = Deferred::Append {
                    from,
                    incarnation,
                    append,
                    round,
                };
                if self.planted == Planted::LateStamp {
                    self.run_deferred(to, deferred)?;
                    self.defer(to, Deferred::Stamp(round.age, local));
                    return Ok(());
                }
                process.driver.append_received(round.age, local);
                self.run_or_defer(to, deferred)
            }
            Message::Vote(request) => {
                let vote = Deferred::Vote {
                    from,
                    incarnation,
                    request,
                };
                self.run_deferred(to, vote)
            }
            Message::Granted { term, age } => {
                process
                    .driver
                    .grant_received(term, node_id(from), age, local);
                process.raft.granted(term, from);
                self.after_raft(to)
            }
            Message::Acknowledged { round, matched } => {
                process.raft.acknowledged(round.term, from, matched);
                self.run_or_defer(to, Deferred::Acknowledged { from, round })?;
                self.after_raft(to)
            }
            Message::TimeoutNow => self.campaign(to),
        }
    }

    pub(crate) fn run_deferred(&mut self, me: usize, deferred: Deferred) -> Result<(), Violation> {
        let now = self.now;
        let process = &mut self.processes[me];
        let local = process.now(now);
        let hangs = now < process.disk_hangs_until;
        match deferred {
            Deferred::Append {
                from,
                incarnation,
                round,
                ..
            } if hangs => {
                if process
                    .driver
                    .may_acknowledge(round.term, process.raft.term)
                {
                    process.reset_election_timer(&mut self.rng, now);
                    let reply = Message::Acknowledged { round, matched: 0 };
                    self.send(me, from, Some(incarnation), reply);
                }
                Ok(())
            }
            // The vote is being written, and heartbeats of older terms are still acknowledged.
            Deferred::Vote { .. } if hangs => {
                self.defer_to_disk(me, deferred);
                Ok(())
            }
            Deferred::Vote {
                from,
                incarnation,
                request,
            } => {
                if process.raft.vote(from, request) {
                    process.reset_election_timer(&mut self.rng, now);
                    let grant = Deferred::Grant {
                        to: from,
                        incarnation,
                        term: request.term,
                    };
                    self.run_or_defer(me, grant)?;
                }
                self.after_raft(me)
            }
            Deferred::Append {
                from,
                incarnation,
                append,
                round,
            } => {
                if let Some(matched) = process.raft.append(&append) {
                    process.reset_election_timer(&mut self.rng, now);
                    let reply = Message::Acknowledged { round, matched };
                    self.send(me, from, Some(incarnation), reply);
                }
                self.after_raft(me)
            }
            Deferred::Stamp(age, at) => {
                process.driver.append_received(age, at);
                Ok(())
            }
            Deferred::Grant {
                to,
                incarnation,
                term,
            } => {
                let age = process.driver.vote_granted(term, local);
                self.send(me, to, Some(incarnation), Message::Granted { term, age });
                Ok(())
            }
            Deferred::Acknowledged { from, round } => {
                process
                    .driver
                    .round_acknowledged(round, node_id(from), local);
                self.check_lease(me)
            }
            Deferred::ObserveRole => self.observe_role(me),
            Deferred::Done(done) => self.done(me, done),
            Deferred::Wake => self.wake(me),
            Deferred::Tick => {
                self.tick(me);
                self.drive_failover(me)?;
                if self.processes[me].raft.leads().is_some() {
                    self.lead(me)
                } else if self.processes[me].election_is_due(now) {
                    self.campaign(me)
                } else {
                    Ok(())
                }
            }
        }
    }

    /// Sends a leader's heartbeat. During the fault phase, a pending proposal may also time out.
    fn lead(&mut self, me: usize) -> Result<(), Violation> {
        self.send_round(me);
        let process = &mut self.processes[me];
        let local = process.now(self.now);
        process.driver.refresh(local);
        self.check_lease(me)?;
        let proposed = matches!(self.processes[me].awaited, Awaited::Entry { .. });
        if proposed && !self.is_healed() && self.rng.random_ratio(10, 100) {
            self.not_committed(me)?;
        }
        if self.group == Group::Changing {
            self.change_members(me)?;
        }
        Ok(())
    }

    /// Starts an election, even if another leader's lease is still valid.
    pub(crate) fn campaign(&mut self, me: usize) -> Result<(), Violation> {
        let process = &mut self.processes[me];
        process.reset_election_timer(&mut self.rng, self.now);
        if self.now < process.disk_hangs_until {
            return Ok(());
        }
        let Some(request) = process.raft.campaign() else {
            return Ok(());
        };
        process.driver.campaign_started(request.term);
        self.trace(|_| format!("{me} campaigns for term {}", request.term));
        for to in 0..self.processes.len() {
            if to != me {
                self.send(me, to, None, Message::Vote(request));
            }
        }
        self.after_raft(me)
    }

    /// Applies newly committed entries, and schedules a notification if the Raft role has changed.
    pub(crate) fn after_raft(&mut self, me: usize) -> Result<(), Violation> {
        let now = self.now;
        let process = &mut self.processes[me];
        process.follow_members();
        let leads = process.raft.leads();
        if leads != process.observed_term {
            if let Some(term) = leads
                && process.won.is_none_or(|(known, _)| known < term)
            {
                process.won = Some((term, now));
                self.trace(|_| format!("{me} wins term {term}"));
                self.send_round(me);
            }
            self.defer(me, Deferred::ObserveRole);
        }
        while self.processes[me].applied < self.processes[me].raft.commit {
            self.apply(me)?;
        }
        Ok(())
    }

    pub(crate) fn tick(&mut self, me: usize) {
        let incarnation = self.processes[me].incarnation;
        let at = self.now + HEARTBEAT - 2 * MS + self.rng.random_range(0..4 * MS);
        self.queue.push(
            at,
            Event::Deferred {
                process: me,
                incarnation,
                deferred: Deferred::Tick,
            },
        );
    }
}
