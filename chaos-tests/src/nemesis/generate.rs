//! Generates random schedules from seeds.
//!
//! A schedule alternates between *storms*, in which faults overlap, and *calms*, in which the
//! cluster must recover. It never takes down more ATMs than the cluster promises to tolerate. An
//! ATM counts as down until it has had time to rejoin. The exception is an *audit* of P13, which
//! follows some calms. An audit kills an ATM, possibly during a fault that the cluster must already
//! have reported.
//!
//! Some storms are preceded by a *succession*, in which two active ATMs in a row are killed while
//! servers are out of rotation. This puts unrecorded connections at risk (ADR-0032).
//!
//! In a routed lab, ECMP rehashes and server changes accompany the other faults (ADR-0037).

use std::ops::Range;

use rand::prelude::*;
use rand_pcg::Pcg64;

use super::disk::DiskFault;
use super::fault::{Family, Fault, TargetedFault};
use super::inject::{Bounds, Impact};
use super::network::NetworkFault;
use super::operation::OperationFault;
use super::rotation::Absence;
use super::schedule::{STEPS_MAX, Schedule};
use super::target::Target;

/// The fault-free period at the start, while the workloads start up.
const START_MS: u64 = 1_000;

/// The minimum and maximum length of a storm, a period of overlapping faults.
const STORM_MS: (u64, u64) = (6_000, 20_000);

/// The minimum and maximum length of a fault-free period. It allows for a failover with the fast
/// configuration, and for an ATM to rejoin.
const CALM_MS: (u64, u64) = (3_000, 6_000);

/// Time between the starts of two faults in a storm.
const GAP_MS: (u64, u64) = (100, 3_000);

/// Maximum number of concurrent faults. With more, the cluster stalls and nothing is tested.
const OVERLAP_MAX: usize = 3;

/// Time allowed for a restarted ATM to catch up.
const RETURN_MS: u64 = 3_000;

/// Time allowed for a wiped ATM to vote again, or for a fully restarted cluster to come up.
const REJOIN_MS: u64 = 10_000;

/// Length of each half of an audit. The cluster must detect a fault in the first half, and fail
/// over in the second.
const AUDIT_HALF_MS: u64 = 6_000;

/// The number of storms between two audits.
const AUDIT_EVERY: u64 = 3;

/// Length of a succession, in which two active ATMs in a row are killed.
const SUCCESSION_MS: u64 = 9_000;

/// The minimum time between the starts of two successions.
const SUCCESSION_EVERY_MS: u64 = 90_000;

/// Generates a schedule of length `length_ms` from `seed`, using faults from `families`. The same
/// arguments give the same schedule.
///
/// The schedule is empty if `length_ms` is too short for a fault or `families` is empty.
pub fn generate(seed: u64, families: &[Family], bounds: &Bounds, length_ms: u64) -> Schedule {
    let mut rng = Pcg64::seed_from_u64(seed);
    let mut schedule = Schedule::new(seed, length_ms);
    let mut planned: Vec<Planned> = Vec::new();
    let mut now = START_MS;
    let (mut storms, mut audits) = (0_u64, 0_u64);
    let needed = [Family::Process, Family::Operation];
    let has_successions = needed.iter().all(|family| families.contains(family))
        && bounds.down_max() > 0
        && bounds.servers >= 3;
    let mut succession_ms = START_MS;
    while now < length_ms {
        if has_successions
            && now >= succession_ms
            && now + SUCCESSION_MS + CALM_MS.1 <= length_ms
            && schedule.steps.len() + 8 <= STEPS_MAX
            && planned.iter().all(|other| other.gone_ms <= now)
        {
            for (from, until, fault) in succession(&mut rng, bounds) {
                schedule.add(now + from, now + until, fault);
            }
            succession_ms = now + SUCCESSION_EVERY_MS;
            now += SUCCESSION_MS + CALM_MS.1;
        }
        let storm_end = now + rng.random_range(STORM_MS.0..=STORM_MS.1);
        let calm = rng.random_range(CALM_MS.0..=CALM_MS.1);
        let storm_end = storm_end.min(length_ms.saturating_sub(calm));
        while now < storm_end && schedule.steps.len() + 2 <= STEPS_MAX {
            let Some(&family) = families.choose(&mut rng) else {
                return schedule;
            };
            let (fault, lasts_ms) = TargetedFault::draw(family, &mut rng, bounds);
            let until = (now + lasts_ms).min(storm_end);
            let candidate = Planned::new(&fault, now, until, bounds);
            if candidate.fits(&planned, bounds) {
                schedule.add(now, until, fault);
                planned.push(candidate);
            }
            planned.retain(|other| other.gone_ms > now);
            now += rng.random_range(GAP_MS.0..=GAP_MS.1);
        }
        now = now.max(storm_end) + calm;
        let (kill_at, end) = (now + AUDIT_HALF_MS, now + 2 * AUDIT_HALF_MS);
        storms += 1;
        if (audits == 0 || storms >= AUDIT_EVERY)
            && families.contains(&Family::Process)
            && end + CALM_MS.1 <= length_ms
            && schedule.steps.len() + 4 <= STEPS_MAX
            && planned.iter().all(|other| other.gone_ms <= now)
        {
            // The first audit has no hidden fault, so that even a short run kills an ATM while the
            // status is OK. The second audit has a hidden fault, as do two thirds of the rest.
            let hides = audits == 1 || (audits > 1 && rng.random_ratio(2, 3));
            let hidden = hides.then(|| hidden_fault(&mut rng, families, bounds));
            let kill = TargetedFault::new(bounds.some_atm(&mut rng), Fault::KILL);
            let hidden = hidden.flatten().map(|fault| (now, fault));
            for (from, fault) in hidden.into_iter().chain([(kill_at, kill)]) {
                planned.push(Planned::new(&fault, from, end, bounds));
                schedule.add(from, end, fault);
            }
            now = end + CALM_MS.1;
            (storms, audits) = (0, audits + 1);
        }
    }
    if bounds.routed {
        add_rehashes_and_server_changes(&mut schedule, &mut rng, bounds);
    }
    schedule
}

/// Adds two ECMP rehashes to each short fault. Also takes a server out of rotation at about the
/// same time, unless one is already out. The longer faults of audits are left undisturbed.
fn add_rehashes_and_server_changes(schedule: &mut Schedule, rng: &mut Pcg64, bounds: &Bounds) {
    let (mut starts, mut absences) = (Vec::new(), Vec::new());
    for (_, fault, from, until) in schedule.faults() {
        if matches!(
            fault.kind,
            Fault::Operation(OperationFault::ServerOut { .. })
        ) {
            absences.push(from..until);
        } else if until - from < AUDIT_HALF_MS {
            starts.push(from);
        }
    }
    let servers = u16::try_from(bounds.servers).unwrap_or(u16::MAX);
    for from in starts {
        if schedule.steps.len() + 6 > STEPS_MAX {
            return;
        }
        for _ in 0..2 {
            let at = from + rng.random_range(0..CALM_MS.0 / 2);
            schedule.add(at, at, TargetedFault::new(Target::AllAtms, Fault::REHASH));
        }
        let out_from = (from + rng.random_range(0..200)).saturating_sub(150);
        let out = out_from..out_from + rng.random_range(CALM_MS.0 / 2..CALM_MS.0 - 200);
        let is_apart = |out: &Range<u64>| {
            let mut others = absences.iter();
            others.all(|it| it.end + RETURN_MS < out.start || out.end + RETURN_MS < it.start)
        };
        if servers < 2 || !is_apart(&out) {
            continue;
        }
        let server = rng.random_range(1..=servers);
        let absence = Absence::ALL[rng.random_range(0..Absence::ALL.len())];
        // Without this lead, a dead server would be back before the ATMs had noticed.
        let lead = out.start.checked_sub(absence.detection_ms());
        if let Some(out) = lead.map(|start| start..out.end).filter(is_apart) {
            let fault = Fault::Operation(OperationFault::ServerOut { server, absence });
            schedule.add(
                out.start,
                out.end,
                TargetedFault::new(Target::AllAtms, fault),
            );
            absences.push(out);
        }
    }
}

/// Generates the faults of a succession, each with its start and end time. One server leaves the
/// rotation around the first kill, and another between the two kills.
fn succession(rng: &mut Pcg64, bounds: &Bounds) -> [(u64, u64, TargetedFault); 4] {
    let kill = |at_ms| {
        (
            at_ms,
            at_ms + 500,
            TargetedFault::new(Target::Active, Fault::KILL),
        )
    };
    let servers = u16::try_from(bounds.servers).unwrap_or(u16::MAX);
    let (first, mut absences) = (rng.random_range(1..=servers), Absence::ALL);
    absences.shuffle(rng);
    let out = |at_ms, server, absence| {
        let fault = Fault::Operation(OperationFault::ServerOut { server, absence });
        (
            at_ms,
            SUCCESSION_MS,
            TargetedFault::new(Target::AllAtms, fault),
        )
    };
    let killed_ms = rng.random_range(1_000..2_000);
    [
        out(rng.random_range(0..2_000), first, absences[0]),
        kill(killed_ms),
        out(killed_ms + 1_000, first % servers + 1, absences[1]),
        kill(killed_ms + 500 + RETURN_MS),
    ]
}

/// Picks the fault, if any, that precedes an audit's kill. The fault alone does not affect clients,
/// but it may cause an outage when combined with the kill. In that case the cluster must not report
/// OK.
fn hidden_fault(rng: &mut Pcg64, families: &[Family], bounds: &Bounds) -> Option<TargetedFault> {
    let faults = [
        TargetedFault::new(Target::Active, Fault::Network(NetworkFault::Bridge)),
        TargetedFault::new(Target::Backup(1), Fault::Disk(DiskFault::HangSync)),
    ];
    let fault = faults.into_iter().nth(rng.random_range(0..2))?;
    (bounds.atms >= 3 && families.contains(&fault.family())).then_some(fault)
}

/// The impact on the ATMs of a fault that is already in the schedule.
struct Planned {
    from_ms: u64,
    until_ms: u64,
    /// The time by which the affected ATMs have recovered.
    gone_ms: u64,
    impact: Impact,
    /// The number of ATMs that the fault takes down.
    down: usize,
}

impl Planned {
    fn new(fault: &TargetedFault, from_ms: u64, until_ms: u64, bounds: &Bounds) -> Self {
        let (_, impact) = fault.implementation().describe();
        let injected: usize = fault
            .targets()
            .iter()
            .map(|target| target.atms_max(bounds.atms))
            .sum();
        let down = if impact == Impact::Tolerated {
            0
        } else {
            injected.min(bounds.atms)
        };
        let back = if impact == Impact::Amnesia || down > bounds.down_max() {
            REJOIN_MS
        } else {
            RETURN_MS
        };
        Self {
            from_ms,
            until_ms,
            gone_ms: if down > 0 { until_ms + back } else { until_ms },
            impact,
            down,
        }
    }

    fn meets(&self, other: &Self) -> bool {
        self.from_ms < other.gone_ms && other.from_ms < self.gone_ms
    }

    /// Returns whether this fault may be added to `planned`.
    fn fits(&self, planned: &[Self], bounds: &Bounds) -> bool {
        let under_way = planned.iter().filter(|other| other.until_ms > self.from_ms);
        if under_way.count() >= OVERLAP_MAX {
            return false;
        }
        if self.impact == Impact::Amnesia && self.down > bounds.down_max() {
            return false;
        }
        let others: Vec<&Self> = planned
            .iter()
            .filter(|other| other.down > 0 && self.meets(other))
            .collect();
        if self.down == 0 || others.is_empty() {
            return true;
        }
        let alone =
            |fault: &Self| fault.impact == Impact::Amnesia || fault.down > bounds.down_max();
        let sum: usize = others.iter().map(|other| other.down).sum();
        !alone(self)
            && !others.iter().any(|other| alone(other))
            && self.down + sum <= bounds.down_max()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Ten minutes, the length of `make chaos`.
    const LENGTH_MS: u64 = 600_000;

    fn bounds(seed: u64) -> Bounds {
        let sizes = [1, 2, 3, 5, 7];
        Bounds {
            atms: *sizes.choose(&mut Pcg64::seed_from_u64(seed)).unwrap(),
            servers: 3,
            lease_ms: 135,
            switch: seed.is_multiple_of(2),
            rogue: seed.is_multiple_of(3),
            keys: seed % 4 < 2,
            routed: false,
        }
    }

    #[test]
    fn every_drawn_schedule_is_sound_and_reads_back_as_it_was_written() {
        for seed in 0..200 {
            let bounds = bounds(seed);
            let schedule = generate(seed, &Family::ALL, &bounds, LENGTH_MS);
            schedule.check().unwrap();
            assert_eq!(
                Schedule::from_json(&schedule.to_json()),
                Ok(schedule.clone()),
                "seed {seed}"
            );
            assert_eq!(schedule, generate(seed, &Family::ALL, &bounds, LENGTH_MS));
            assert!(schedule.faults().len() > 50, "seed {seed}");
        }
    }

    #[test]
    fn another_seed_is_another_schedule_and_families_keep_to_themselves() {
        let bounds = bounds(3);
        for family in Family::ALL {
            let one = generate(1, &[family], &bounds, LENGTH_MS);
            assert_ne!(one.steps, generate(2, &[family], &bounds, LENGTH_MS).steps);
            let mut faults = one.faults().into_iter();
            assert!(faults.all(|(_, fault, ..)| fault.family() == family));
        }
        assert_eq!(generate(1, &[], &bounds, LENGTH_MS).steps, []);
        assert_eq!(generate(1, &Family::ALL, &bounds, 10).steps, []);
    }

    #[test]
    fn never_are_more_atms_down_than_the_cluster_survives() {
        for seed in 0..200 {
            let bounds = bounds(seed);
            let schedule = generate(seed, &Family::ALL, &bounds, LENGTH_MS);
            let planned: Vec<Planned> = schedule
                .faults()
                .into_iter()
                .map(|(_, fault, from, until)| Planned::new(fault, from, until, &bounds))
                .collect();
            for fault in &planned {
                // The number of ATMs that are down only grows when a fault starts, so check at
                // those times.
                let at = |other: &&Planned| {
                    other.from_ms <= fault.from_ms && fault.from_ms < other.gone_ms
                };
                let present: Vec<&Planned> = planned
                    .iter()
                    .filter(|other| other.down > 0)
                    .filter(at)
                    .collect();
                let down: usize = present.iter().map(|other| other.down).sum();
                // Only an audit's kill has this duration. It may overlap a hung disk, so allow one
                // more ATM down.
                let is_audit = fault.until_ms - fault.from_ms == AUDIT_HALF_MS;
                assert!(
                    down <= bounds.down_max() + usize::from(is_audit) || present.len() == 1,
                    "{down} of {} ATMs down at {} ms, seed {seed}",
                    bounds.atms,
                    fault.from_ms
                );
                let amnesia = present.iter().any(|other| other.impact == Impact::Amnesia);
                assert!(!amnesia || present.len() == 1, "seed {seed}");
            }
        }
    }

    #[test]
    fn ten_minutes_have_audits_with_and_without_a_hidden_fault() {
        for seed in 0..20 {
            let bounds = Bounds {
                atms: 3,
                ..bounds(seed)
            };
            let schedule = generate(seed, &Family::ALL, &bounds, LENGTH_MS);
            let faults = schedule.faults();
            let audits = faults.iter().filter(|(_, fault, from, until)| {
                fault.kind == Fault::KILL && until - from == AUDIT_HALF_MS
            });
            let others_during = |(_, _, from, until): &(_, _, u64, u64)| {
                let during = |it: &&(_, _, u64, u64)| it.2 < *until && it.3 > from - AUDIT_HALF_MS;
                faults.iter().filter(during).count() - 1
            };
            let others: BTreeSet<usize> = audits.map(others_during).collect();
            assert_eq!(others, BTreeSet::from([0, 1]), "seed {seed}");
        }
    }

    #[test]
    fn there_is_a_calm_after_every_storm_and_at_the_end() {
        for seed in 0..50 {
            let schedule = generate(seed, &Family::ALL, &bounds(seed), LENGTH_MS);
            let mut faults = schedule.faults();
            faults.sort_by_key(|(_, _, from, _)| *from);
            let mut busy_since = START_MS;
            let mut busy_until = START_MS;
            for (_, _, from, until) in faults {
                if from >= busy_until + CALM_MS.0 {
                    busy_since = from;
                }
                busy_until = busy_until.max(until);
                assert!(
                    busy_until - busy_since <= STORM_MS.1 * 3,
                    "seed {seed} at {from}"
                );
            }
            assert!(busy_until <= LENGTH_MS - CALM_MS.0, "seed {seed}");
        }
    }

    #[test]
    fn in_a_routed_lab_an_atm_a_server_and_the_hash_change_together() {
        for seed in 0..20 {
            let bounds = Bounds {
                atms: 3,
                routed: true,
                ..bounds(seed)
            };
            let schedule = generate(seed, &Family::ALL, &bounds, LENGTH_MS);
            schedule.check().unwrap();
            let faults = schedule.faults();
            let starts_near = |name: &str, at: u64| {
                let mut faults = faults.iter();
                faults.any(|it| it.1.name().ends_with(name) && it.2.abs_diff(at) < 1_500)
            };
            let losses = faults
                .iter()
                .filter(|it| ["kill", "crash"].contains(&it.1.name()));
            let mut starts = losses.map(|it| it.2);
            assert!(
                starts.any(|at| starts_near("rehash", at) && starts_near("-server", at)),
                "seed {seed}"
            );
        }
    }

    #[test]
    fn a_dead_server_stays_away_long_enough_to_be_noticed() {
        let bounds = Bounds {
            routed: true,
            ..bounds(1)
        };
        let schedule = generate(1, &[Family::Host], &bounds, LENGTH_MS);
        let faults = schedule.faults();
        let dead = faults.iter().filter(|it| it.1.name() == "dead-server");
        let shortest = dead.map(|(.., from, until)| until - from).min().unwrap();
        assert!(shortest >= 3_500, "{shortest} ms");
    }

    #[test]
    fn ten_minutes_have_faults_of_every_name() {
        let bounds = Bounds {
            atms: 3,
            switch: true,
            rogue: true,
            keys: true,
            ..bounds(2)
        };
        let mut names = BTreeSet::new();
        for seed in 0..20 {
            for (_, fault, ..) in generate(seed, &Family::ALL, &bounds, LENGTH_MS).faults() {
                names.insert(fault.name());
            }
        }
        for name in [
            "kill",
            "stop",
            "rolling-restart",
            "cut",
            "one-way-cut",
            "bridge",
            "reorder",
            "crash",
            "rogue",
            "damaged-file",
            "lost-directory",
            "clone",
            "lost-keys",
            "failover",
            "drained-server",
            "removed-server",
            "dead-server",
        ] {
            assert!(names.contains(name), "{name} is missing in {names:?}");
        }
    }
}
