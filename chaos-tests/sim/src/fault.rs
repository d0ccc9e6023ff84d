//! The fault schedule, which is generated from the seed before a run starts.

mod ecmp;
mod homes;
mod hosts;

use model::planted::Bug;
use rand::prelude::*;
use rand_pcg::Pcg64;
use serde::{Deserialize, Serialize};

pub(crate) use ecmp::Failures;

/// A fault. ATMs are numbered from 0. A fault with `for_ms` is healed after that many milliseconds
/// of simulated time.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Fault {
    /// An ATM crashes, loses its unsynced writes, and restarts after `down_ms`.
    Crash { atm: usize, down_ms: u64 },
    /// All ATMs crash at once, and restart after `down_ms`.
    PowerCut { down_ms: u64 },
    /// The network drops all messages between two ATMs.
    Cut { a: usize, b: usize, for_ms: u64 },
    /// The network drops all messages in one direction between two ATMs.
    OneWay { from: usize, to: usize, for_ms: u64 },
    /// An ATM's Peer port is blocked for all other ATMs. ARP frames pass.
    Isolate { atm: usize, for_ms: u64 },
    /// The other ATMs can reach this one, but not each other.
    Bridge { atm: usize, for_ms: u64 },
    /// The network holds back the messages between two ATMs, then delivers them all at once.
    Hold { a: usize, b: usize, for_ms: u64 },
    /// Messages take up to `max_ms` to arrive.
    Latency { max_ms: u64, for_ms: u64 },
    /// Each message breaks its link with a probability of `permille` / 1000. A later message may
    /// repair the link.
    Loss { permille: u64, for_ms: u64 },
    /// Each sync on an ATM's disk takes up to `sync_ms`.
    SlowDisk {
        atm: usize,
        sync_ms: u64,
        for_ms: u64,
    },
    /// No write completes on the disks of the ATMs whose bits are set in `atms`.
    HungDisks { atms: u16, for_ms: u64 },
    /// Writes to an ATM's disk fail for lack of space.
    FullDisk { atm: usize, for_ms: u64 },
    /// Writes to an ATM's disk fail with an I/O error.
    BrokenDisk { atm: usize, for_ms: u64 },
    /// An ATM's packet engine gets no CPU time.
    StalledEngine { atm: usize, for_ms: u64 },
    /// Raft leadership moves to an ATM while the old owner keeps its lease.
    Transfer { to: usize },
    /// A follower starts an election while its leader keeps sending heartbeats.
    Election { atm: usize },
    /// New configuration versions omit an ATM, which removes it from the cluster.
    Leaves { atm: usize, for_ms: u64 },
    /// An operator requests a switchover.
    Switchover { to: usize },
    /// An ATM's process is killed, and restarts after `down_ms`. Its kernel goes on.
    Kill { atm: usize, down_ms: u64 },
    /// An ATM's process shuts down in order, and restarts after `down_ms`.
    Stop { atm: usize, down_ms: u64 },
    /// An ATM's process sends and receives nothing, and does not reach its kernel, as after
    /// SIGSTOP. Its timers still run.
    Pause { atm: usize, for_ms: u64 },
    /// An ATM's links carry nothing. Its kernel reports that unless the fault is `silent`.
    LinkDown {
        atm: usize,
        silent: bool,
        for_ms: u64,
    },
    /// The tie-breaker does not reply to the ATMs whose bits are set in `atms`.
    TieBreakerDown { atms: u16, for_ms: u64 },
    /// The tie-breaker's replies take `delay_ms`.
    SlowTieBreaker { delay_ms: u64, for_ms: u64 },
    /// No frame passes between an ATM and the other ATMs, but all reach the tie-breaker. Two ATMs
    /// may then serve.
    Split { atm: usize, for_ms: u64 },
    /// A host that is no ATM replies to ARP requests for the VIP.
    ForeignOwner { for_ms: u64 },
    /// The active ATM crashes, or else the next one that becomes active.
    CrashActive { down_ms: u64 },
    /// Clients open connections at once, which are silent for `idle_ms` after their handshakes.
    Burst { count: u16, idle_ms: u64 },
    /// Some clients close their connections, and connect again from the same ports.
    Reconnect { one_in: usize },
    /// An operator drains a server.
    Drain { server: u8, for_ms: u64 },
    /// A server replies to no ping. It keeps its connections.
    DeadServer { server: u8, for_ms: u64 },
    /// An operator removes a server from the configuration, or adds the spare one.
    Reconfigure { server: u8, for_ms: u64 },
    /// The network drops all messages between the active ATM and one of its backups, which are
    /// numbered from 0 and counted round.
    CutFromActive { backup: usize, for_ms: u64 },
    /// The router spreads the connections over the ATMs anew.
    Rehash,
    /// The router sends each packet to a random ATM, whether or not that has a route.
    Spray { for_ms: u64 },
}

/// A fault and its start time.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Step {
    /// Milliseconds of simulated time since the start of the run.
    pub(crate) at_ms: u64,
    pub(crate) fault: Fault,
}

/// The faults of a run, in the order of injection.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Schedule(pub(crate) Vec<Step>);

impl Schedule {
    /// Generates faults that start between `from_ms` and `until_ms`, for a cluster of `atms` ATMs.
    pub(crate) fn draw(
        seed: u64,
        atms: usize,
        from_ms: u64,
        until_ms: u64,
        target: Option<Bug>,
    ) -> Self {
        let mut rng = Pcg64::seed_from_u64(seed ^ 0xfa17);
        let mut steps = Vec::new();
        let mut at_ms = from_ms;
        // Half of the runs favour one kind of fault. Otherwise, two faults of a kind would rarely
        // overlap.
        let drawn = THEMES.choose(&mut rng).copied().filter(|_| rng.random());
        let theme = target.and_then(theme_for).or(drawn);
        let pause_ms = if theme.is_some() { 900 } else { 1500 };
        loop {
            at_ms += rng.random_range(50..=pause_ms);
            if at_ms >= until_ms {
                return Self(steps);
            }
            let longest = (until_ms - at_ms).min(4000);
            let fault = draw(&mut rng, atms, longest, theme);
            steps.push(Step { at_ms, fault });
            if rng.random_ratio(1, 2) {
                for fault in companions(&mut rng, fault, atms, longest) {
                    let at_ms = at_ms + rng.random_range(0..3);
                    steps.push(Step { at_ms, fault });
                }
            }
            // Often add a second fault at almost the same time, because overlapping faults expose
            // more bugs.
            if rng.random_ratio(1, 4) {
                let fault = draw(&mut rng, atms, longest, None);
                let at_ms = at_ms + rng.random_range(0..20);
                steps.push(Step { at_ms, fault });
            }
        }
    }
}

/// Returns faults that make `fault` more dangerous when they follow immediately.
fn companions(rng: &mut Pcg64, fault: Fault, atms: usize, longest: u64) -> Vec<Fault> {
    if let Fault::Transfer { to: from } | Fault::Election { atm: from } = fault {
        // The old leader may miss the election. The winner then has to rely on the other voters for
        // the age of the old lease.
        let to = (from + rng.random_range(1..atms)) % atms;
        let for_ms = rng.random_range(20..=longest.max(20));
        let mut faults = vec![Fault::OneWay { from, to, for_ms }];
        if matches!(fault, Fault::Election { .. }) {
            // While a voter syncs its vote, it still acknowledges the old leader's heartbeats.
            let voters = (0..atms).filter(|atm| ![from, to].contains(atm));
            faults.extend(voters.map(|atm| Fault::SlowDisk {
                atm,
                sync_ms: 300,
                for_ms: 25,
            }));
        }
        faults
    } else if matches!(fault, Fault::HungDisks { .. }) {
        // The votes of this election hang, while the old leader's heartbeats are acknowledged.
        let atm = rng.random_range(0..atms);
        vec![Fault::Election { atm }]
    } else if let Fault::StalledEngine { atm, for_ms } = fault {
        // Make the lease expire while the engine is stalled in the middle of a batch.
        vec![Fault::Isolate { atm, for_ms }]
    } else {
        Vec::new()
    }
}

/// The number of fault kinds that [`draw`] chooses from. Common faults have several numbers.
const KINDS: u64 = 24;

/// The fault kinds that a run may favour: crashes, isolation, held messages, slow disks, stalled
/// engines, leadership transfers, switchovers, membership changes and forced elections. Transfers
/// are listed twice, because their races are rare.
const THEMES: [u64; 10] = [0, 7, 10, 13, 15, 16, 16, 18, 20, 23];

/// Returns the fault kind that exposes `bug`, if it needs a particular one.
fn theme_for(bug: Bug) -> Option<u64> {
    let themes = [
        (Bug::WitnessClaims, 16),
        (Bug::PromotedTooEarly, 20),
        (Bug::LateStamp, 23),
    ];
    themes
        .into_iter()
        .find_map(|(known, kind)| (known == bug).then_some(kind))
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
        19 => Fault::HungDisks {
            atms: rng.random_range(1..1 << atms),
            for_ms,
        },
        20 | 21 => Fault::Leaves { atm, for_ms },
        22 => Fault::PowerCut {
            down_ms: for_ms.min(500),
        },
        23 => Fault::Election { atm },
        _ => Fault::Switchover { to: atm },
    }
}
