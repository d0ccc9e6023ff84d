//! The options of a chaos run.

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use clap::ValueEnum as _;

use crate::nemesis::{Bounds, Family, Schedule, generate, generate_for_pair};

/// The lease duration of [`fast_configuration`](crate::cluster::fast_configuration): 90 % of three
/// 50 ms heartbeats.
const LEASE_MS: u64 = 135;

#[derive(Clone, Debug)]
pub struct Options {
    /// The number of ATMs. With two, the lab adds a tie-breaker and a floating address.
    pub atms: usize,
    /// Whether all ATMs forward, behind a router with ECMP.
    pub routed: bool,
    /// The report directory.
    pub report: PathBuf,
    /// An alternative atmd binary to run, with extra environment variables.
    pub daemon: Option<(PathBuf, Vec<(String, String)>)>,
}

/// A selection of faults, by family or by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Faults(Vec<Chosen>);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Chosen {
    Family(Family),
    Named(String),
}

/// No fault has this name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "no fault of this schedule is called {0:?}; there are mixed and the families {families}, and names of faults, of which a \
     longer --time draws more",
    families = Family::ALL
        .map(|family| format!("{family:?}").to_lowercase())
        .join(", ")
)]
pub struct UnknownFault(pub String);

impl FromStr for Faults {
    type Err = UnknownFault;

    /// Parses `mixed`, or a comma-separated list of families and faults such as `network,kill`.
    fn from_str(text: &str) -> Result<Self, UnknownFault> {
        if text == "mixed" {
            return Ok(Self::default());
        }
        let chosen = text
            .split(',')
            .map(|word| match Family::from_str(word, false) {
                Ok(family) => Chosen::Family(family),
                Err(_) => Chosen::Named(word.to_owned()),
            });
        Ok(Self(chosen.collect()))
    }
}

impl Faults {
    /// Returns the names of the selected families and faults as written. Empty for `mixed`.
    pub fn names(&self) -> Vec<String> {
        let name = |chosen: &Chosen| match chosen {
            Chosen::Family(family) => format!("{family:?}").to_lowercase(),
            Chosen::Named(name) => name.clone(),
        };
        self.0.iter().map(name).collect()
    }

    /// Generates a schedule of these faults.
    pub fn schedule(
        &self,
        seed: u64,
        atms: usize,
        routed: bool,
        time: Duration,
    ) -> Result<Schedule, UnknownFault> {
        let bounds = Bounds {
            atms,
            servers: super::SERVERS,
            lease_ms: LEASE_MS,
            // Vary the network by seed. The bridge is faster, but the userspace switch supports
            // more faults.
            switch: seed.is_multiple_of(3) && !routed,
            rogue: !routed,
            routed,
            // Half of the odd seeds and half of the even seeds run with certificates, so that
            // faults can remove key files.
            keys: seed % 4 < 2,
        };
        let length_ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let families: Vec<Family> = self
            .0
            .iter()
            .filter_map(|chosen| match chosen {
                Chosen::Family(family) => Some(*family),
                Chosen::Named(_) => None,
            })
            .collect();
        let names: Vec<&str> = self
            .0
            .iter()
            .filter_map(|chosen| match chosen {
                Chosen::Named(name) => Some(name.as_str()),
                Chosen::Family(_) => None,
            })
            .collect();
        let generate = match atms {
            2 => generate_for_pair,
            _ => generate,
        };
        if names.is_empty() {
            let families = if families.is_empty() {
                mixed(seed)
            } else {
                families
            };
            return Ok(generate(seed, &families, &bounds, length_ms));
        }
        let schedule = generate(seed, &Family::ALL, &bounds, length_ms);
        let others: Vec<_> = schedule
            .faults()
            .into_iter()
            .filter(|(_, fault, ..)| {
                !names.contains(&fault.name()) && !families.contains(&fault.family())
            })
            .map(|(id, ..)| id)
            .collect();
        let left = schedule.without(&others);
        if left.steps.is_empty() {
            return Err(UnknownFault(names.join(",")));
        }
        Ok(left)
    }
}

/// Returns all families. Odd seeds omit clock faults, because leases can be checked only with real
/// clocks.
fn mixed(seed: u64) -> Vec<Family> {
    let all = Family::ALL.into_iter();
    all.filter(|family| *family != Family::Clock || seed.is_multiple_of(2))
        .collect()
}
