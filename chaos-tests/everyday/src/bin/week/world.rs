//! The event loop, which connects the clients, the ATMs and the servers in simulated time.

use std::collections::BTreeMap;
use std::mem::take;
use std::time::Duration;

use checkers::history::{FaultStart, History, Op};
use checkers::{Verdicts, check_all};
use everyday::Mix;
use model::Instant;
use model::command::Control;
use model::health::{AdminState, HOST, OverrideKey};

use crate::atms::Atms;
use crate::clients::Clients;
use crate::day::{Phase, Step, timetable};
use crate::site::{self, Host};

/// The port of the service that sends no replies.
const SYSLOG_PORT: u16 = 514;

pub(crate) struct World {
    seed: u64,
    scale: u8,
    now: Instant,
    atms: Atms,
    clients: Clients,
    mix: Mix,
    /// The phase whose peak traffic is arriving.
    peak: Phase,
    /// The crashes. Nothing else excuses a failed request.
    faults: History,
    /// The largest number of entries in the table, by phase.
    entries_max: BTreeMap<Phase, usize>,
}

impl World {
    pub(crate) fn new(seed: u64, scale: u8) -> Self {
        let mut world = Self {
            seed,
            scale,
            now: Instant::BOOT,
            atms: Atms::new(),
            clients: Clients::new(),
            mix: Mix::new(seed, scale),
            peak: Phase::Calm,
            faults: History::default(),
            entries_max: BTreeMap::new(),
        };
        world.perform(Step::Configure(None));
        world.perform(Step::TakeOver);
        // The ATMs resolve their neighbours before the first client comes.
        world.run_timers(Instant::BOOT + Duration::from_mins(1));
        world
    }

    pub(crate) fn run_day(&mut self) {
        let midnight = self.now;
        for (second, step) in timetable() {
            self.run_visits(midnight + Duration::from_secs(second));
            self.perform(step);
            self.deliver();
        }
        self.run_visits(midnight + Duration::from_hours(24));
    }

    /// Lets the last clients finish. Returns the largest table and the verdicts of each phase.
    pub(crate) fn finish(mut self) -> Vec<(Phase, usize, Verdicts)> {
        while let Some(due) = self.clients.poll_timeout() {
            self.run_timers(due);
        }
        let judge = |(phase, tally)| {
            let mut history = self.faults.clone();
            history.fact(self.now.as_nanos(), Op::Traffic(Box::new(tally)));
            (phase, self.entries_max[&phase], check_all(&history))
        };
        self.clients.tallies.into_iter().map(judge).collect()
    }

    fn run_visits(&mut self, end: Instant) {
        let phase = self.clients.phase;
        while let (gap, visit) = self.mix.draw(|kind| self.peak.load(kind))
            && self.now + gap < end
        {
            self.run_timers(self.now + gap);
            let is_reuse = visit.port == site::COUNTED_PORT
                && self.atms.has_entry(visit.from, visit.port, self.now);
            self.clients.begin(visit, is_reuse, self.now);
            self.deliver();
            let most = self.entries_max.entry(phase).or_default();
            *most = self.atms.entries().max(*most);
        }
        self.run_timers(end);
    }

    fn run_timers(&mut self, end: Instant) {
        while let timers = [self.atms.poll_timeout(), self.clients.poll_timeout()]
            && let Some(due) = timers.into_iter().flatten().min()
            && due <= end
        {
            self.now = self.now.max(due);
            match timers[0] == Some(due) {
                true => self.atms.handle_timeout(self.now),
                false => self.clients.handle_timeout(self.now),
            }
            self.deliver();
        }
        self.now = end;
    }

    /// Passes segments on until none is under way.
    fn deliver(&mut self) {
        let Self {
            atms, clients, now, ..
        } = self;
        while !clients.sent.is_empty() || !atms.sent.is_empty() {
            for segment in clients.sent.drain(..) {
                atms.receive(segment, *now);
            }
            for (host, segment) in take(&mut atms.sent) {
                match site::rank_of(host).map(|rank| segment.serve(rank)) {
                    None => clients.receive(segment, *now),
                    Some(_) if segment.to.port() == SYSLOG_PORT => {
                        clients.count_datagram(segment, *now)
                    }
                    // Only NAT gives a packet the server's own address.
                    Some(Some(reply)) if *reply.from.ip() == host => atms.receive(reply, *now),
                    Some(Some(reply)) => clients.receive(reply, *now),
                    Some(None) => {}
                }
            }
        }
        for key in atms.closed.drain(..) {
            clients.note_eviction(key);
        }
    }

    fn perform(&mut self, step: Step) {
        let now = self.now;
        match step {
            Step::Begin(phase) => (self.clients.phase, self.peak) = (phase, phase),
            Step::Load(phase) => self.peak = phase,
            Step::Drain(rank) => {
                self.set_admin_state(rank, AdminState::Drain { sticky: false });
                self.clients.drained = Some((rank, now));
            }
            Step::Enable(rank) => {
                self.set_admin_state(rank, AdminState::Enable);
                self.clients.drained = None;
            }
            Step::Configure(without) => {
                let text = site::configuration(self.seed, self.scale, without);
                let apply = Control::apply_text(text, BTreeMap::new(), None, "operator");
                self.atms.control(apply.expect("the file is valid"), now);
                self.clients.drained = without.map(|rank| (rank, now));
            }
            Step::HandOver => {
                // The pause of a switchover is not modelled, so no reply may arrive in it.
                self.atms.commit(now);
                self.deliver();
                self.atms.hand_over(now);
            }
            Step::Crash => {
                let crash = FaultStart {
                    fault: "crash".to_owned(),
                    ..FaultStart::default()
                };
                self.faults
                    .fact(now.as_nanos(), Op::FaultStart(Box::new(crash)));
                self.atms.crash(now);
                self.clients.note_crash(now);
            }
            Step::TakeOver => {
                self.faults.fact(now.as_nanos(), Op::FaultStop { id: 0 });
                self.atms.take_over(now);
            }
            Step::CompareCounts => {
                let reported = self.atms.counts(site::COUNTED_PORT);
                self.clients.compare_counts(&reported, now);
            }
        }
    }

    fn set_admin_state(&mut self, rank: u8, action: AdminState) {
        for host in Host::all() {
            let (server, service) = (host.server(rank).to_string(), HOST.to_owned());
            let control = Control::SetAdminState {
                key: OverrideKey { server, service },
                action,
                by: "operator".to_owned(),
                at_ms: 0,
            };
            self.atms.control(control, self.now);
        }
    }
}
