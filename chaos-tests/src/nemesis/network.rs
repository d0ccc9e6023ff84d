//! Network faults: partitions, loss, duplication, delay and reordering.

use rand::prelude::*;
use rand_pcg::Pcg64;
use serde::{Deserialize, Serialize};

use crate::cluster::ClusterError;
use crate::lab::{Effect, Frames, Impairment, PPM};

use super::inject::{Bounds, Draw, Drawn, Impact, Inject, Injection, Undo};
use super::target::Target;

/// A fault of the network between hosts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
pub enum NetworkFault {
    /// Drops all frames from the target to the hosts `to`.
    Cut {
        to: Target,
        /// Whether the other direction is cut as well.
        both_ways: bool,
    },
    /// Splits the other ATMs into two halves that cannot reach each other. The target still reaches
    /// both.
    Bridge,
    /// Cuts the target hosts off from one another. All other hosts still reach them.
    Shatter,
    /// Randomly drops, duplicates, delays or reorders frames between the target and `to`, in both
    /// directions.
    Disturb {
        to: Target,
        #[serde(flatten)]
        how: Effect,
    },
    /// Drops the ATMs' gratuitous ARP on its way to the target. ARP replies pass.
    LostAnnouncements,
    /// Makes the router of a routed lab send most connections to another ATM.
    Rehash,
}

impl NetworkFault {
    /// Returns whether the fault needs the userspace switch.
    pub fn needs_switch(&self) -> bool {
        match self {
            Self::Disturb { how, .. } => how.needs_switch(),
            Self::Cut { .. }
            | Self::Bridge
            | Self::Shatter
            | Self::LostAnnouncements
            | Self::Rehash => false,
        }
    }
}

impl Inject for NetworkFault {
    fn describe(&self) -> (&'static str, Impact) {
        let name = match self {
            Self::Cut { both_ways, .. } if *both_ways => "cut",
            Self::Cut { .. } => "one-way-cut",
            Self::Bridge => "bridge",
            Self::Shatter => "shatter",
            Self::Disturb { how, .. } => how.name(),
            Self::LostAnnouncements => "lost-announcements",
            Self::Rehash => "rehash",
        };
        (name, Impact::Tolerated)
    }

    fn partner(&self) -> Option<Target> {
        match self {
            Self::Cut { to, .. } | Self::Disturb { to, .. } => Some(to.clone()),
            Self::Bridge => Some(Target::OtherAtms),
            Self::Shatter | Self::Rehash => None,
            Self::LostAnnouncements => Some(Target::AllAtms),
        }
    }

    fn begin(&self, injection: &Injection<'_>, undo: &mut Undo) -> Result<(), ClusterError> {
        let (first, second) = (injection.hosts(0), injection.hosts(1));
        let impairments = match self {
            Self::Cut { both_ways, .. } => {
                let cut = Impairment::cut(first, second);
                let back = both_ways.then(|| cut.reversed());
                [Some(cut), back].into_iter().flatten().collect()
            }
            Self::Bridge => {
                let (one, other) = second.split_at(second.len() / 2);
                let cut = Impairment::cut(one, other);
                vec![cut.reversed(), cut]
            }
            Self::Shatter => {
                let own = |host: &String| vec![host.clone()];
                let others = |host: &String| -> Vec<String> {
                    first.iter().filter(|o| *o != host).cloned().collect()
                };
                let cuts = first.iter();
                cuts.map(|host| Impairment::cut(&own(host), &others(host)))
                    .collect()
            }
            Self::Disturb { how, .. } => {
                let there = Impairment {
                    effect: *how,
                    ..Impairment::cut(first, second)
                };
                vec![there.reversed(), there]
            }
            Self::LostAnnouncements => vec![Impairment {
                frames: Frames::Announcements,
                ..Impairment::cut(second, first)
            }],
            Self::Rehash => return Ok(injection.nemesis.lab().rehash()?),
        };
        impair(injection, impairments, undo)
    }
}

/// Applies `impairments` under the injection's name.
pub(super) fn impair(
    injection: &Injection<'_>,
    impairments: Vec<Impairment>,
    undo: &mut Undo,
) -> Result<(), ClusterError> {
    let name = injection.name.to_owned();
    let ended = name.clone();
    undo.push(move |nemesis| Ok(nemesis.lab().unimpair(&ended)?));
    Ok(injection.nemesis.lab().impair(&name, &impairments)?)
}

impl Effect {
    fn name(&self) -> &'static str {
        let parts = [
            (self.drop_ppm, "loss"),
            (self.duplicate_ppm, "duplication"),
            (self.reorder_ppm, "reorder"),
            (self.jitter_us, "jitter"),
            (self.delay_us, "delay"),
        ];
        let mut present = parts.iter().filter(|(value, _)| *value > 0);
        match (present.next(), present.next()) {
            (Some((_, name)), None) => name,
            // Delay combined with jitter counts as jitter.
            (Some((_, "jitter")), Some((_, "delay"))) => "jitter",
            (None, _) => "nothing",
            (Some(_), Some(_)) => "disturbance",
        }
    }

    fn draw(rng: &mut Pcg64, bounds: &Bounds) -> Self {
        let percent = |n: u64| u32::try_from(n * 10_000).unwrap_or(PPM);
        let ms = |n: u64| u32::try_from(n * 1_000).unwrap_or(u32::MAX);
        let mut how = Self::default();
        let kinds: u32 = if bounds.switch { 6 } else { 2 };
        match rng.random_range(0..kinds) {
            0 => how.drop_ppm = percent(rng.random_range(1..=60)),
            1 => how.duplicate_ppm = percent(rng.random_range(1..=40)),
            2 => how.delay_us = ms(rng.random_range(1..=bounds.lease_ms * 3 / 2)),
            3 => {
                how.delay_us = ms(rng.random_range(1..=bounds.lease_ms / 2));
                how.jitter_us = ms(rng.random_range(1..=bounds.lease_ms));
            }
            4 => {
                how.reorder_ppm = percent(rng.random_range(1..=50));
                how.reorder_us = ms(rng.random_range(1..=50));
            }
            5.. => {
                how.drop_ppm = percent(rng.random_range(0..=20));
                how.duplicate_ppm = percent(rng.random_range(0..=20));
                how.jitter_us = ms(rng.random_range(0..=30));
                how.reorder_ppm = percent(rng.random_range(1..=20));
                how.reorder_us = ms(rng.random_range(1..=20));
            }
        }
        how
    }
}

impl Draw for NetworkFault {
    fn draw(rng: &mut Pcg64, bounds: &Bounds) -> Drawn<Self> {
        use Target::{
            Active, ActiveMinority, AllAtms, BackupMajority, Majority, Minority, NonAtms, OtherAtms,
        };
        let cut = |from, to, both_ways| (from, Self::Cut { to, both_ways });
        let (target, fault) = match rng.random_range(0..14_u32) {
            0 => cut(Minority, Majority, true),
            1 | 2 => cut(ActiveMinority, BackupMajority, true),
            3 => cut(Active, OtherAtms, false),
            4 => cut(OtherAtms, Active, false),
            5 => cut(Active, OtherAtms, true),
            6 => cut(Active, NonAtms, true),
            7 => cut(bounds.some_atm(rng), bounds.some_server(rng), true),
            8 => (bounds.some_atm(rng), Self::Bridge),
            9 => (AllAtms, Self::Shatter),
            10 | 11 => {
                let to = if rng.random_ratio(50, 100) {
                    AllAtms
                } else {
                    NonAtms
                };
                let how = Effect::draw(rng, bounds);
                (AllAtms, Self::Disturb { to, how })
            }
            12 => {
                let (target, to) = (bounds.some_atm(rng), OtherAtms);
                let how = Effect::draw(rng, bounds);
                (target, Self::Disturb { to, how })
            }
            13.. if bounds.routed => return (AllAtms, Self::Rehash, 0),
            13.. => (NonAtms, Self::LostAnnouncements),
        };
        (target, fault, rng.random_range(bounds.lease_ms..=8_000))
    }
}
