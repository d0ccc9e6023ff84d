//! Faults as data: what happens to whom and for how long, drawn from the seed before the run.

use model::planted::{self, Bug};
use rand::prelude::*;
use rand_pcg::Pcg64;
use serde::{Deserialize, Serialize};

/// A fault. ATMs are counted from 0, times are milliseconds of simulated time.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Fault {
    /// The process dies; what it had not synced is lost. It starts again after this long.
    Crash {
        /// Whose.
        atm: usize,
        /// Until it starts again.
        down_ms: u64,
    },
    /// All ATMs crash at once, and restart after `down_ms`.
    PowerCut { down_ms: u64 },
    /// Nothing passes between two ATMs.
    Cut {
        /// One.
        a: usize,
        /// The other.
        b: usize,
        /// How long.
        for_ms: u64,
    },
    /// Nothing passes from one to the other.
    OneWay {
        /// Who is not heard.
        from: usize,
        /// By whom.
        to: usize,
        /// How long.
        for_ms: u64,
    },
    /// Nothing passes between an ATM and all others.
    Isolate {
        /// Which.
        atm: usize,
        /// How long.
        for_ms: u64,
    },
    /// All others reach one another only through this one.
    Bridge {
        /// Which.
        atm: usize,
        /// How long.
        for_ms: u64,
    },
    /// What two ATMs send each other is held back, then delivered all at once.
    Hold {
        /// One.
        a: usize,
        /// The other.
        b: usize,
        /// How long.
        for_ms: u64,
    },
    /// Messages take up to this long.
    Latency {
        /// The longest.
        max_ms: u64,
        /// How long it stays so.
        for_ms: u64,
    },
    /// Each message breaks its link with this probability, in thousandths; the next one may repair it.
    Loss {
        /// How many of a thousand.
        permille: u64,
        /// How long.
        for_ms: u64,
    },
    /// Syncs take up to this long.
    SlowDisk {
        /// Whose.
        atm: usize,
        /// The longest sync.
        sync_ms: u64,
        /// How long it stays so.
        for_ms: u64,
    },
    /// No space is left.
    FullDisk {
        /// Whose.
        atm: usize,
        /// How long.
        for_ms: u64,
    },
    /// Writes fail.
    BrokenDisk {
        /// Whose.
        atm: usize,
        /// How long.
        for_ms: u64,
    },
    /// The thread of the packet engine gets no processor.
    StalledEngine {
        /// Whose.
        atm: usize,
        /// How long.
        for_ms: u64,
    },
    /// Raft's leadership is given to this ATM, without any switchover of the ownership.
    Transfer {
        /// To whom.
        to: usize,
    },
    /// New versions of the configuration leave this ATM out.
    Leaves {
        /// Which.
        atm: usize,
        /// Until they have it again.
        for_ms: u64,
    },
    /// An operator asks for a planned switchover.
    Switchover {
        /// To whom.
        to: usize,
    },
}

/// A fault and when it begins.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Step {
    /// Milliseconds of simulated time.
    pub(crate) at_ms: u64,
    /// What happens.
    pub(crate) fault: Fault,
}

/// The faults of a run, in order.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Schedule(pub(crate) Vec<Step>);

impl Schedule {
    /// Faults among `atms` ATMs from `from_ms` to `until_ms`; everything is over by then.
    pub(crate) fn draw(seed: u64, atms: usize, from_ms: u64, until_ms: u64) -> Self {
        let mut rng = Pcg64::seed_from_u64(seed ^ 0xfa17);
        let mut steps = Vec::new();
        let mut at_ms = from_ms;
        // Some runs are about one kind of fault; its rare meetings with itself would drown among all kinds.
        let drawn = THEMES.choose(&mut rng).copied().filter(|_| rng.random());
        let theme = planted_theme().or(drawn);
        let pause_ms = if theme.is_some() { 900 } else { 1500 };
        loop {
            at_ms += rng.random_range(50..=pause_ms);
            if at_ms >= until_ms {
                return Self(steps);
            }
            let longest = (until_ms - at_ms).min(4000);
            let fault = draw(&mut rng, atms, longest, theme);
            steps.push(Step { at_ms, fault });
            if rng.random_ratio(1, 2)
                && let Some(fault) = companion(&mut rng, fault, atms, longest)
            {
                let at_ms = at_ms + rng.random_range(0..3);
                steps.push(Step { at_ms, fault });
            }
            // Often the next one falls on the same moment: faults that meet find more than faults alone.
            if rng.random_ratio(1, 4) {
                let fault = draw(&mut rng, atms, longest, None);
                let at_ms = at_ms + rng.random_range(0..20);
                steps.push(Step { at_ms, fault });
            }
        }
    }
}

/// What makes a fault worse if it comes a moment later.
fn companion(rng: &mut Pcg64, fault: Fault, atms: usize, longest: u64) -> Option<Fault> {
    if let Fault::Transfer { to } = fault {
        // Who leads may not hear of the election, and the winner has only the others' word for how old that lease is.
        let deaf = (to + 1 + rng.random_range(0..atms - 1)) % atms;
        let for_ms = rng.random_range(20..=longest.max(20));
        Some(Fault::OneWay {
            from: to,
            to: deaf,
            for_ms,
        })
    } else if let Fault::StalledEngine { atm, for_ms } = fault {
        // The lease runs out while the engine stands still within a batch.
        Some(Fault::Isolate { atm, for_ms })
    } else {
        None
    }
}

/// Kinds of faults, some counted more than once: those are drawn more often.
const KINDS: u64 = 23;

/// Crashes, isolation, held messages, slow disks, stalled engines, transfers (twice: what they meet
/// is rare), switchovers, changes of the members.
const THEMES: [u64; 9] = [0, 7, 10, 13, 15, 16, 16, 18, 20];

/// What the planted bug needs in order to show itself.
fn planted_theme() -> Option<u64> {
    if planted::is(Bug::WitnessClaims) {
        Some(16)
    } else if planted::is(Bug::PromotedTooEarly) {
        Some(20)
    } else {
        None
    }
}

fn draw(rng: &mut Pcg64, atms: usize, longest: u64, theme: Option<u64>) -> Fault {
    let atm = rng.random_range(0..atms);
    let other = (atm + 1 + rng.random_range(0..atms - 1)) % atms;
    let for_ms = rng.random_range(20..=longest.max(20));
    let kind = theme.filter(|_| rng.random_ratio(2, 3));
    match kind.unwrap_or_else(|| rng.random_range(0..KINDS)) {
        0..=3 => Fault::Crash {
            atm,
            down_ms: rng.random_range(1..=longest.clamp(1, 2500)),
        },
        4 | 5 => Fault::Cut {
            a: atm,
            b: other,
            for_ms,
        },
        6 => Fault::OneWay {
            from: atm,
            to: other,
            for_ms,
        },
        7 | 8 => Fault::Isolate { atm, for_ms },
        9 => Fault::Bridge { atm, for_ms },
        10 => Fault::Hold {
            a: atm,
            b: other,
            for_ms: for_ms.min(1500),
        },
        11 => Fault::Latency {
            max_ms: rng.random_range(10..=250),
            for_ms,
        },
        12 => Fault::Loss {
            permille: rng.random_range(1..=30),
            for_ms,
        },
        13 => Fault::SlowDisk {
            atm,
            sync_ms: rng.random_range(20..=900),
            for_ms,
        },
        14 => {
            if rng.random_ratio(1, 2) {
                Fault::FullDisk { atm, for_ms }
            } else {
                Fault::BrokenDisk { atm, for_ms }
            }
        }
        15 => Fault::StalledEngine { atm, for_ms },
        16 | 17 => Fault::Transfer { to: atm },
        20 | 21 => Fault::Leaves { atm, for_ms },
        22 => Fault::PowerCut {
            down_ms: for_ms.min(500),
        },
        _ => Fault::Switchover { to: atm },
    }
}
