//! Generates the faults of a run.
//!
//! Each run uses only a few kinds of fault (swarm testing). With all kinds in every run, two faults
//! of one kind would rarely overlap, and crashes would hide the races of the other kinds.

use std::ops::Range;

use clap::ValueEnum;
use rand::prelude::*;

use super::{Dice, Fault, Kind, Schedule, Step};
use crate::configuration::{self, POOL_SERVERS};
use crate::shape::{Draws, Placement, Scheduler, Shape};

/// The maximum durations of long and short faults. A short fault ends at about the time of a
/// takeover.
const LONGEST_MS: [u64; 2] = [4000, 700];
/// How long before a fault the accompanying server and client churn starts.
const CHURN_LEAD_MS: u64 = 500;

impl Schedule {
    /// Generates faults that start in `times_ms`. A run can pin each of these features:
    ///
    /// - `faults`: the kinds of fault, separated by `+`
    /// - `pace`: whether faults overlap, or come one at a time
    /// - `churn`: whether servers and clients are added and removed around each fault
    /// - `onset`: whether faults start only in the second half of the run. This lets server changes
    ///   take effect first, because a crash freezes the hash table until its unsynced connections
    ///   have timed out.
    pub(crate) fn draw(
        draws: &mut Draws<'_>,
        shape: &Shape,
        times_ms: Range<u64>,
    ) -> Result<Self, String> {
        let kinds = draw_kinds(draws, shape)?;
        let overlaps = draws.word("pace", "overlapping overlapping serial")? == "overlapping";
        let churns = draws.flag("churn", 2)?;
        let is_late = draws.word("onset", "early early late")? == "late" && churns;
        let rng = &mut draws.rng;
        let onset_ms = u64::from(is_late) * times_ms.start.midpoint(times_ms.end);
        let mut steps = Vec::new();
        let mut at_ms = times_ms.start + rng.random_range(50..500);
        while at_ms < times_ms.end {
            let longest = LONGEST_MS[usize::from(rng.random_ratio(1, 3))];
            let (atm, for_ms) = (
                rng.random_range(0..shape.atms),
                rng.random_range(20..=longest),
            );
            let mut dice = Dice {
                rng,
                shape,
                atm,
                for_ms,
                stays: false,
            };
            let mut round = Vec::new();
            // Often add a second fault at almost the same time.
            let count = 1 + usize::from(overlaps && dice.rng.random_ratio(1, 4));
            for delay_ms in [0, dice.rng.random_range(0..20)].into_iter().take(count) {
                let kind = kinds.choose(dice.rng).filter(|_| at_ms >= onset_ms);
                let faults = kind.into_iter().flat_map(|kind| kind.steps(&mut dice));
                round.extend(
                    faults.map(|it| it.after(delay_ms + u64::from(churns) * CHURN_LEAD_MS)),
                );
                dice.atm = dice.rng.random_range(0..shape.atms);
            }
            if churns {
                round.extend(dice.churn());
            }
            steps.extend(round.into_iter().map(|step| step.after(at_ms)));
            at_ms += match (overlaps, churns) {
                (true, false) => rng.random_range(50..=1200),
                (true, true) => rng.random_range(1500..3500),
                (false, _) => for_ms + rng.random_range(300..=2500),
            };
        }
        steps.retain(|step| times_ms.contains(&step.at_ms));
        steps.sort_by_key(|step| step.at_ms);
        Ok(Self(steps))
    }
}

/// Randomly selects the fault kinds for a run. A kind that is listed twice is twice as likely.
fn draw_kinds(draws: &mut Draws<'_>, shape: &Shape) -> Result<Vec<Kind>, String> {
    // `ShortArp` runs only on request, because P1 does not cover it together with a third fault.
    let all = Kind::value_variants()
        .iter()
        .filter(|it| **it != Kind::ShortArp);
    let all: Vec<Kind> = all.copied().filter(|kind| kind.fits(shape)).collect();
    let count = 2 << draws.rng.random_range(0..4_u8);
    let mut kinds: Vec<Kind> = (0..count)
        .flat_map(|_| all.choose(&mut draws.rng).copied())
        .collect();
    // These kinds trigger failovers and mode changes for the other kinds to disrupt.
    let common = [
        Kind::Crash,
        Kind::Partition,
        Kind::Switchover,
        Kind::Transfer,
    ];
    kinds.extend(
        common
            .choose(&mut draws.rng)
            .filter(|kind| kind.fits(shape)),
    );
    kinds.extend(vec![
        Kind::Redraw;
        usize::from(shape.redraws) * kinds.len() / 2
    ]);
    kinds.sort_unstable();
    let names = Vec::from_iter(kinds.iter().map(Kind::to_string)).join("+");
    let parse = |name: &str| match Kind::from_str(name, false) {
        Ok(kind) if kind.fits(shape) => Ok(kind),
        Ok(_) | Err(_) => {
            let names = Vec::from_iter(all.iter().map(Kind::to_string)).join(", ");
            Err(format!("{name} is no fault of this shape: use {names}"))
        }
    };
    draws
        .pinned_or("faults", &names)
        .split('+')
        .map(parse)
        .collect()
}

impl Dice<'_> {
    /// Returns server changes, idle connections, port reuse and rehashes, scheduled around
    /// [`CHURN_LEAD_MS`]. These steps put unrecorded connections at risk (ADR-0032).
    fn churn(&mut self) -> Vec<Step> {
        let mut steps = Vec::new();
        let Some(&host) = self.shape.balanced().choose(self.rng) else {
            return steps;
        };
        let is_ecmp = self.shape.redraws || self.shape.hosts[host].placement == Placement::All;
        for _ in 0..self.rng.random_range(1..=2) {
            let at_ms = self
                .rng
                .random_range(if is_ecmp { 400..700 } else { 0..1500 });
            let change = self.change_of_server(host).after(at_ms);
            steps.push(change);
            if is_ecmp && matches!(change.fault, Fault::Drain { .. }) {
                steps.extend(handshakes_around(host, at_ms));
                steps.extend(handshakes_around(host, at_ms + change.for_ms));
            }
            // A second change may race with the `CommitHashTable` or the records caused by the
            // first.
            if self.rng.random() {
                let delay_ms = self.rng.random_range(0..if is_ecmp { 400 } else { 12 });
                steps.push(self.change_of_server(host).after(at_ms + delay_ms));
            }
        }
        if self.rng.random_ratio(2, 3) {
            let burst = self.burst();
            steps.extend(burst.map(|burst| burst.after(self.rng.random_range(0..800))));
        }
        if self.rng.random() {
            let one_in = self.rng.random_range(2..=6);
            let reconnect = Fault::Reconnect { one_in }.lasting(0);
            steps.push(reconnect.after(self.rng.random_range(0..1000)));
        }
        if is_ecmp {
            for _ in 0..3 {
                let count = self.rng.random_range(1..=8);
                let idle_ms = self.rng.random_range(0..=1) * self.rng.random_range(500..10_000);
                let burst = Fault::Burst { host, count }.lasting(idle_ms);
                steps.push(burst.after(self.rng.random_range(0..1200)));
                let rehash = Fault::Rehash.lasting(0);
                steps.push(rehash.after(self.rng.random_range(0..1500)));
            }
            if self.rng.random() {
                let spray = Fault::Spray.lasting(self.rng.random_range(200..3000));
                steps.push(spray.after(self.rng.random_range(0..600)));
            }
        }
        steps
    }

    /// Returns a burst of connections that stay idle, if there is a service.
    pub(super) fn burst(&mut self) -> Option<Step> {
        let host = *self.shape.balanced().choose(self.rng)?;
        // The default scheduler assigns the first 64 connections round-robin.
        let in_turn = 64 * u16::from(self.shape.scheduler == Scheduler::Auto);
        let count = in_turn + self.rng.random_range(1..=16);
        Some(Fault::Burst { host, count }.lasting(self.rng.random_range(500..10_000)))
    }

    fn change_of_server(&mut self, host: usize) -> Step {
        let servers = Vec::from_iter(configuration::servers_of(&self.shape.hosts[host]));
        let server = servers[usize::from(self.rng.random_range(1..POOL_SERVERS))];
        let fault = match self.rng.random_range(0..5_u8) {
            0 | 1 => Fault::Drain { server },
            2 => Fault::DeadServer { server },
            3.. => Fault::Reconfigure { server },
        };
        fault.lasting(self.rng.random_range(20..3000))
    }
}

/// Opens connections while the ATMs apply a change that is requested at `at_ms`, and sends their
/// SYNs and ACKs to different ATMs.
fn handshakes_around(host: usize, at_ms: u64) -> impl Iterator<Item = Step> {
    let burst = Fault::Burst { host, count: 2 }.lasting(3000);
    let bursts = (1..=12).map(move |step| burst.after(at_ms + 4 * step));
    bursts.chain([Fault::Spray.lasting(100).after(at_ms)])
}
