//! The features of a simulated cluster. Each is chosen at random unless the command line pins it.
//! `conf` rejects invalid combinations.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use clap::ValueEnum;
use rand::prelude::*;
use rand_pcg::Pcg64;

use crate::configuration::{self, Pool};

/// The number of failed draws after which the pins are considered unsatisfiable.
const ATTEMPTS_MAX: usize = 1000;

/// The named shapes. Later pins override earlier ones.
const NAMED: [(&str, &str); 9] = [
    (
        "simple",
        "witness=no,tie-breaker=no,peers=outside,hosts=1,floating=no,placement=default,\
         method=direct,sticky=no,udp=no,part=no,programs=no,redraw=no,timeout=long",
    ),
    (
        "pair",
        "simple,atms=2,tie-breaker=yes,hosts=2,floating1=yes,programs=yes",
    ),
    ("two-networks", "pair,method=nat,peers=inside"),
    ("two-owners", "pair,placement=prefer,method=tunnel"),
    ("tunnel", "simple,atms=3,method=tunnel,programs=yes"),
    ("nat", "tunnel,method=nat"),
    ("holders", "tunnel,hosts=2,floating1=yes,placement=prefer"),
    ("bgp", "tunnel,placement=bgp"),
    ("ecmp", "tunnel,placement=all"),
];

/// The values that the user has pinned, by feature name. A virtual host feature applies to all
/// virtual hosts, unless the name ends in a number that selects one.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pins(BTreeMap<String, String>);

impl FromStr for Pins {
    type Err = String;

    /// Parses a comma-separated list of `FEATURE=VALUE` pairs and named shapes.
    fn from_str(text: &str) -> Result<Self, String> {
        let mut pins = BTreeMap::new();
        for word in text.split(',').filter(|word| !word.is_empty()) {
            if let Some((feature, value)) = word.split_once('=') {
                pins.insert(feature.to_owned(), value.to_owned());
            } else if let Some((_, named)) = NAMED.iter().find(|(name, _)| *name == word) {
                pins.extend(named.parse::<Self>()?.0);
            } else {
                let names = NAMED.map(|(name, _)| name).join(", ");
                return Err(format!(
                    "{word} is neither FEATURE=VALUE nor one of {names}"
                ));
            }
        }
        Ok(Self(pins))
    }
}

impl fmt::Display for Pins {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pins = self.0.iter().map(|(name, value)| format!("{name}={value}"));
        f.write_str(&Vec::from_iter(pins).join(","))
    }
}

/// Draws the features that are not pinned, and remembers all values.
pub(crate) struct Draws<'a> {
    pub(crate) rng: Pcg64,
    pins: &'a Pins,
    drawn: Pins,
}

impl<'a> Draws<'a> {
    pub(crate) fn new(seed: u64, pins: &'a Pins) -> Self {
        let (rng, drawn) = (Pcg64::seed_from_u64(seed ^ 0x5a9e), Pins::default());
        Self { rng, pins, drawn }
    }

    /// Returns the pinned value of `feature`, or else `drawn`.
    pub(crate) fn pinned_or(&mut self, feature: &str, drawn: &str) -> String {
        let pinned = [feature, without_number(feature)].map(|name| self.pins.0.get(name));
        let value = pinned.into_iter().flatten().next().map_or(drawn, |it| it);
        self.drawn.0.insert(feature.to_owned(), value.to_owned());
        value.to_owned()
    }

    /// Picks a word from `values`; repeating a word makes it more likely. Fails if the pinned value
    /// is not listed.
    pub(crate) fn word(&mut self, feature: &str, values: &str) -> Result<String, String> {
        let mut values: Vec<&str> = values.split(' ').collect();
        let drawn = values[self.rng.random_range(0..values.len())];
        let value = self.pinned_or(feature, drawn);
        if values.contains(&value.as_str()) {
            return Ok(value);
        }
        values.dedup();
        Err(format!("{feature}={value}: use {}", values.join(", ")))
    }

    /// Returns true with a probability of 1/`one_in`. `one_in` is at least 2.
    pub(crate) fn flag(&mut self, feature: &str, one_in: usize) -> Result<bool, String> {
        let values = format!("yes{}", " no".repeat(one_in - 1));
        Ok(self.word(feature, &values)? == "yes")
    }

    fn number(&mut self, feature: &str, values: &str) -> Result<usize, String> {
        let word = self.word(feature, values)?;
        word.parse().map_err(|error| format!("{word}: {error}"))
    }

    fn variant<T: ValueEnum>(&mut self, feature: &str, values: &str) -> Result<T, String> {
        T::from_str(&self.word(feature, values)?, false)
    }

    /// Returns the values of all features. Fails if a pin names an unknown feature.
    pub(crate) fn finish(self) -> Result<Pins, String> {
        let mut known: Vec<&str> = self.drawn.0.keys().map(|it| without_number(it)).collect();
        known.dedup();
        let mut pinned = self.pins.0.keys();
        match pinned.find(|it| !known.contains(&without_number(it))) {
            Some(name) => Err(format!("{name} is no feature: use {}", known.join(", "))),
            None => Ok(self.drawn),
        }
    }
}

fn without_number(feature: &str) -> &str {
    feature.trim_end_matches(|c: char| c.is_ascii_digit())
}

/// A cluster and its workload.
#[derive(Clone, Debug)]
pub(crate) struct Shape {
    /// The number of ATMs, including the witness, which is the last one.
    pub(crate) atms: usize,
    pub(crate) has_witness: bool,
    pub(crate) has_tie_breaker: bool,
    /// The interface that carries traffic between the ATMs.
    pub(crate) peer_iface: usize,
    /// The virtual hosts. If one belongs to a part, it comes last.
    pub(crate) hosts: Vec<VirtualHost>,
    pub(crate) scheduler: Scheduler,
    pub(crate) has_pings: bool,
    /// Whether the configuration has `Notify` lines and a `Track` line in `AtmPool`.
    pub(crate) has_programs: bool,
    /// Whether `ConnectionTimeout` and the longest silence are seconds instead of hours.
    pub(crate) has_short_timeout: bool,
    /// Whether faults randomly change the virtual hosts' options.
    pub(crate) redraws: bool,
    /// Whether clients and operators are busy. Otherwise, nearly all Raft messages are heartbeats.
    pub(crate) is_busy: bool,
}

/// A virtual host with one address. It has one service, unless the address is floating.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct VirtualHost {
    pub(crate) placement: Placement,
    pub(crate) is_floating: bool,
    pub(crate) is_in_part: bool,
    pub(crate) method: Method,
    pub(crate) is_sticky: bool,
    pub(crate) is_udp: bool,
}

/// The ATMs that serve a virtual host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Placement {
    /// The active ATM, which announces the address by ARP.
    Default,
    /// The active ATM, which announces the address by BGP.
    Bgp,
    /// The ATM named by `prefer=`.
    Prefer,
    /// An ATM that passes the virtual host's own `Track` check.
    Track,
    /// All ATMs, behind ECMP.
    All,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Method {
    Direct,
    Tunnel,
    Nat,
    /// A mix of `direct`, `tunnel` and `nat` servers.
    Mixed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Scheduler {
    /// Every connection is held until its record is committed.
    Wrr,
    /// Connections go to their hashed servers while the service is busy or the log is slow.
    Auto,
    /// Connections go to their hashed servers whenever they can.
    Maglev,
}

impl Shape {
    /// Draws shapes until `conf` accepts one. Fails if the pins are invalid or unsatisfiable.
    pub(crate) fn draw(draws: &mut Draws<'_>) -> Result<Self, String> {
        Self::first_allowed(|| {
            draws.drawn = Pins::default();
            Self::draw_any(draws)
        })
    }

    /// Redraws the placement, method and stickiness of one virtual host.
    pub(crate) fn redraw(&self, draws: &mut Draws<'_>) -> Result<Self, String> {
        Self::first_allowed(|| {
            let mut shape = self.clone();
            let in_file = self.hosts.iter().filter(|host| !host.is_in_part).count();
            let index = draws.rng.random_range(0..in_file);
            let old = self.hosts[index];
            shape.hosts[index] = VirtualHost {
                is_floating: old.is_floating,
                is_udp: old.is_udp,
                ..VirtualHost::draw(draws, index)?
            };
            Ok(shape)
        })
    }

    fn first_allowed(mut draw: impl FnMut() -> Result<Self, String>) -> Result<Self, String> {
        let mut problem = String::new();
        for _ in 0..ATTEMPTS_MAX {
            let shape = draw()?;
            match configuration::check(&Pool::new(shape.clone()).text(0)) {
                Ok(()) => return Ok(shape),
                Err(found) => problem = found,
            }
        }
        Err(format!("the pinned features allow no cluster: {problem}"))
    }

    fn draw_any(draws: &mut Draws<'_>) -> Result<Self, String> {
        let atms = draws.number("atms", "1 2 2 2 2 3 3 3 3 3 4 5")?;
        let hosts = 0..draws.number("hosts", "1 1 2 2 3")?;
        let hosts = hosts.map(|index| VirtualHost::draw(draws, index));
        let mut hosts = hosts.collect::<Result<Vec<_>, _>>()?;
        let part = draws.word("part", "no no no no no no default all")?;
        if let Ok(placement) = Placement::from_str(&part, false) {
            hosts.push(VirtualHost {
                placement,
                is_floating: false,
                is_in_part: true,
                method: Method::Tunnel,
                is_sticky: false,
                is_udp: false,
            });
        }
        // Pairs mostly have a tie-breaker, and larger clusters mostly have none.
        let tie_breaker = match atms {
            2 => "yes yes yes yes yes no",
            _ => "yes no no no",
        };
        Ok(Self {
            atms,
            hosts,
            has_witness: draws.flag("witness", if atms > 2 { 2 } else { 8 })?,
            has_tie_breaker: draws.word("tie-breaker", tie_breaker)? == "yes",
            peer_iface: usize::from(draws.word("peers", "outside outside inside")? == "inside"),
            scheduler: draws.variant("scheduler", "wrr auto maglev")?,
            has_pings: draws.word("pings", "yes yes no")? == "yes",
            has_programs: draws.flag("programs", 2)?,
            has_short_timeout: draws.word("timeout", "long long short")? == "short",
            redraws: draws.flag("redraw", 3)?,
            is_busy: draws.flag("busy", 2)?,
        })
    }

    pub(crate) fn witness(&self) -> Option<usize> {
        self.has_witness.then(|| self.atms - 1)
    }

    /// Returns the indexes of the virtual hosts that have a service.
    pub(crate) fn balanced(&self) -> Vec<usize> {
        let all = 0..self.hosts.len();
        all.filter(|it| !self.hosts[*it].is_floating).collect()
    }

    pub(crate) fn needs_node_leases(&self) -> bool {
        let is_plain =
            |it: &VirtualHost| matches!(it.placement, Placement::Default | Placement::Bgp);
        !self.hosts.iter().all(is_plain)
    }
}

impl VirtualHost {
    fn draw(draws: &mut Draws<'_>, index: usize) -> Result<Self, String> {
        let own = |feature: &str| format!("{feature}{index}");
        let placements = "default default default default bgp prefer prefer track all all all";
        Ok(Self {
            placement: draws.variant(&own("placement"), placements)?,
            is_floating: draws.flag(&own("floating"), if index == 0 { 10 } else { 2 })?,
            is_in_part: false,
            method: draws.variant(&own("method"), "direct tunnel nat mixed")?,
            is_sticky: draws.flag(&own("sticky"), 5)?,
            is_udp: draws.flag(&own("udp"), 5)?,
        })
    }

    /// Returns true if the address is announced by BGP.
    pub(crate) const fn is_routed(&self) -> bool {
        matches!(self.placement, Placement::Bgp | Placement::All)
    }

    pub(crate) fn uses(&self, method: Method) -> bool {
        !self.is_floating && [method, Method::Mixed].contains(&self.method)
    }
}
