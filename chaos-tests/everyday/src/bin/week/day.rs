//! The timetable of a day. Each phase has one kind of stress, so that a failure names its cause.

use everyday::Kind;

use crate::site::SERVERS;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    Calm,
    /// Each server in turn is drained and returns.
    Deployment,
    /// A server is removed from the configuration, and added again. It keeps running meanwhile.
    Removal,
    /// Many short connections and lookups.
    Rush,
    /// The same, with the four switchovers of an upgrade and its rollback.
    Upgrade,
    /// Resolvers ask from all of their ports, and a rush follows.
    DnsPeak,
    SynFlood,
    /// The active ATM crashes while the site is busy.
    Crash,
}

impl Phase {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Calm => "calm",
            Self::Deployment => "deployment",
            Self::Removal => "removal",
            Self::Rush => "rush",
            Self::Upgrade => "upgrade",
            Self::DnsPeak => "dns-peak",
            Self::SynFlood => "syn-flood",
            Self::Crash => "crash",
        }
    }

    /// Returns the factor on the usual rate of `kind` during the phase's peak.
    pub(crate) const fn load(self, kind: Kind) -> u32 {
        match (self, kind) {
            (Self::Rush | Self::Upgrade, Kind::Web | Kind::BehindNat) => 300,
            (Self::Rush | Self::Upgrade, Kind::Lookup) => 800,
            (Self::Crash | Self::Deployment, Kind::Web | Kind::BehindNat | Kind::Lookup) => 20,
            (Self::DnsPeak, Kind::Resolver) => 2000,
            (Self::SynFlood, Kind::Forged) => 20_000,
            _ => 1,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Step {
    /// A phase begins with its peak.
    Begin(Phase),
    /// The traffic becomes that of this phase's peak.
    Load(Phase),
    /// Drains the server of this rank in each pool.
    Drain(u8),
    Enable(u8),
    /// Applies a configuration without the servers of this rank.
    Configure(Option<u8>),
    HandOver,
    Crash,
    TakeOver,
    CompareCounts,
}

/// Returns the steps of a day, each with its second. A phase lasts three hours, which is longer
/// than any timeout.
pub(crate) fn timetable() -> Vec<(u64, Step)> {
    const HOUR: u64 = 3600;
    let mut deployment = Vec::new();
    for rank in 0..SERVERS {
        let at = 10 + 200 * u64::from(rank);
        deployment.extend([(at, Step::Drain(rank)), (at + 150, Step::Enable(rank))]);
    }
    let removal = vec![(10, Step::Configure(Some(0))), (300, Step::Configure(None))];
    let upgrade = [22, 44, 66, 88].map(|at| [(at, Step::HandOver), (at, Step::TakeOver)]);
    let phases = [
        (0, Phase::Calm, 0, vec![]),
        (3, Phase::Deployment, 600, deployment),
        (6, Phase::Removal, 0, removal),
        (9, Phase::Rush, 105, vec![]),
        (12, Phase::Upgrade, 105, upgrade.concat()),
        (
            15,
            Phase::DnsPeak,
            170,
            vec![(110, Step::Load(Phase::Rush))],
        ),
        (18, Phase::SynFlood, 40, vec![]),
        (
            21,
            Phase::Crash,
            120,
            vec![(60, Step::Crash), (61, Step::TakeOver)],
        ),
    ];
    let mut steps = Vec::new();
    for (hour, phase, peak, own) in phases {
        let all = [(0, Step::Begin(phase)), (peak, Step::Load(Phase::Calm))]
            .into_iter()
            .chain(own);
        steps.extend(all.map(|(at, step)| (hour * HOUR + at, step)));
    }
    steps.extend(
        (130..24 * HOUR)
            .step_by(600)
            .map(|at| (at, Step::CompareCounts)),
    );
    steps.sort_by_key(|(at, _)| *at);
    steps
}
