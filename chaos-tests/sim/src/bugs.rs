//! Mutation tests: defines which runs can expose each planted bug, and searches for a failing seed.

use std::time::Instant;

use checkers::Checker;
use model::planted::Bug;

use crate::fault::Kind;
use crate::processes::in_parallel;
use crate::run::Victim;
use crate::{Options, Result};

/// The runs that expose a bug.
enum Exposure {
    /// Runs with transient faults and these two lists of pinned features. Any checker may detect
    /// the bug.
    Passing(&'static str, &'static str),
    /// A lasting fault in a shape, and the check that must detect the bug.
    Lasting(&'static str, Kind, Victim, Checker),
    /// No simulated run exposes the bug. Simulated connections never time out, are never short and
    /// never fill the table, and the fence is part of the kernel, which the simulator replaces.
    Elsewhere,
}

/// The pinned features for testing Raft and the lease, pairs, hashing, node leases and ECMP.
const RAFT: &str = "simple,atms=3,method=mixed,scheduler=wrr,pings=no,churn=no,pace=overlapping";
const PAIR: &str = "pair,programs=no,scheduler=wrr,pings=no,churn=no";
const HASHING: &str = "simple,atms=3,method=mixed,pings=yes,churn=yes,pace=overlapping,\
                     scheduler=maglev,onset=late,faults=crash-twice";
const OWNERS: &str = "holders,programs=no,scheduler=wrr,churn=no,busy=yes,pace=overlapping";
const ECMP: &str = "ecmp,programs=no,pings=yes,churn=yes,onset=early,pace=overlapping,\
                    scheduler=maglev,faults=crash+stalled-engine+hung-disk+hold+cut-from-active";

const fn exposure(bug: Bug) -> Exposure {
    use Exposure::{Elsewhere, Lasting, Passing};
    match bug {
        Bug::LeaseOff | Bug::GatewayAlone => Passing(RAFT, "faults=partition"),
        Bug::ClaimBeforeApply | Bug::ConnectionNotReplicated | Bug::SnapshotMissingAnEntry => {
            Passing(RAFT, "busy=yes,faults=crash+partition+slow-disk")
        }
        Bug::NoteNotAwaited => Passing(RAFT, "busy=yes,faults=partition"),
        Bug::EarlyCollection => Passing(RAFT, "busy=yes,faults=transfer+election"),
        Bug::NotedServerDropped => Passing(HASHING, "scheduler=wrr,busy=no,onset=early"),
        Bug::NoLeaseWait => Passing(RAFT, "faults=transfer+election"),
        Bug::LateStamp => Passing(RAFT, "witness=no,busy=no,faults=election"),
        Bug::LogNotSynced => Passing(RAFT, "busy=yes,faults=power-cut"),
        Bug::StaleRead => Passing(RAFT, "busy=yes,faults=partition+cut"),
        Bug::StaleFramesAfterPause => Passing(RAFT, "busy=yes,faults=stalled-engine"),
        Bug::PromotedTooEarly => Passing(RAFT, "busy=yes,faults=leaves+leaves+slow-disk+hung-disk"),
        Bug::NumberReused => Passing(RAFT, "busy=yes,faults=leaves+leaves+cut"),
        // Replacing one of three voters takes two entries. Adding or removing one takes only one.
        Bug::HalfDoneChange => Passing(RAFT, "atms=4,busy=yes,faults=leaves"),
        Bug::SilentVoterCounted => Passing(RAFT, "busy=no,faults=crash+terminate"),
        // A witness hands over leadership unless no other ATM is fit.
        Bug::WitnessClaims => Passing(
            RAFT,
            "witness=yes,programs=yes,faults=transfer+failing-checks",
        ),
        Bug::PromotedBeforeDemotion => Passing(RAFT, "programs=yes,faults=switchover"),
        Bug::NoTieBreaker | Bug::RenewalAfterLapse => {
            Passing(PAIR, "faults=silent+silent+partition")
        }
        Bug::RenewalsIgnored => Passing(PAIR, "faults=partition-and-silence"),
        Bug::NoAddressProbe => Passing(PAIR, "hosts=1,faults=foreign-host"),
        Bug::RunningAtmIgnored => Passing(PAIR, "hosts=1,pace=serial,faults=short-arp"),
        Bug::RenewalNotRouted => Passing(PAIR, "pace=serial,faults=isolated-ports"),
        Bug::NoYield => Passing(PAIR, "faults=split"),
        Bug::LoneVoterIgnored => Passing(PAIR, "pace=serial,faults=stop+silent"),
        Bug::EpochReused => Passing(PAIR, "faults=restart-alone"),
        Bug::SoleVoterUnchecked => Passing(PAIR, "pace=serial,faults=terminate-and-silence"),
        Bug::ForkWithoutTail => Passing(PAIR, "busy=yes,pace=serial,faults=start-alone"),
        Bug::MergeSkipped => Passing(PAIR, "busy=yes,faults=crash"),
        Bug::AddressKept => Passing(PAIR, "atms=3,tie-breaker=no,faults=partition"),
        Bug::NodeLeaseNoWait | Bug::GrantAfterRevoke => Passing(OWNERS, "faults=cut-from-active"),
        Bug::ForkWithNodeLeases => Passing(OWNERS, "faults=hung-disk"),
        Bug::MoveWithoutBarrier => Passing(OWNERS, "faults=stalled-engine+hold"),
        Bug::HashingIgnoresNext
        | Bug::HashedDespiteRecord
        | Bug::UnknownPacketRefused
        | Bug::HashCommitBeforeRecords
        | Bug::HashCommitWithoutWait
        | Bug::UnsyncedForgotten
        | Bug::HashedBeforeEntry
        | Bug::LongLivedNotRecorded => Passing(HASHING, ""),
        // These bugs need a server with only unrecorded connections, so keep the load low.
        Bug::HashedServerDropped => Passing(HASHING, "busy=no,onset=early"),
        // A slow log keeps the `CommitHashTable` in flight. The unsynced connections of a failover
        // would prevent it.
        Bug::HashCommitAnyVersion => Passing(HASHING, "busy=yes,onset=early,faults=slow-disk"),
        Bug::ProposalUnfenced => Passing(ECMP, "busy=yes,faults=stalled-engine+hung-disk+hold"),
        Bug::KnownAtOnce
        | Bug::WatchedIsHashed
        | Bug::LastRecordWins
        | Bug::EcmpHashCommitEarly
        | Bug::KnownNotRecorded => Passing(ECMP, ""),
        // These bugs involve records, and `wrr` creates one for every connection.
        Bug::AnyUserCloses => Passing(ECMP, "scheduler=wrr,timeout=short"),
        Bug::ForwardWithoutJoin => Passing(ECMP, "scheduler=wrr,faults=cut-from-active"),
        Bug::FaultKeepsRole => Lasting("nat", Kind::PortDown2, Victim::Active, Checker::Served),
        Bug::SwitchoverForPeerFault => {
            Lasting("tunnel", Kind::Crash, Victim::Backup, Checker::Stable)
        }
        Bug::StatusAlwaysOk => Lasting(
            "tunnel",
            Kind::DeadServers,
            Victim::Active,
            Checker::StatusTrue,
        ),
        Bug::FaultNeverCleared => Lasting(
            "tunnel",
            Kind::LinkDown,
            Victim::Backup,
            Checker::StatusRecovers,
        ),
        Bug::UnreachableIgnored => Lasting(
            "tunnel",
            Kind::Crash,
            Victim::Backup,
            Checker::SurvivesCrash,
        ),
        Bug::ExpiryByLocalClock
        | Bug::ShortRecorded
        | Bug::SilenceEndsConnection
        | Bug::EvictionBeforeFull
        | Bug::NoReserve
        | Bug::PartialListBelieved
        | Bug::FloodFillsLog
        | Bug::UnreportedForgotten
        | Bug::LateRecordBinds
        | Bug::RestartedVoterCounts
        | Bug::FormerVotersCount
        | Bug::HashedDespiteNote
        | Bug::MarkIgnored
        | Bug::PhaseNotInherited
        | Bug::OldRecordsCounted
        | Bug::UpdatesNotHandedOver
        | Bug::RevivalNotReplicated
        | Bug::ReuseNotRecorded
        | Bug::OverflowRefused
        | Bug::UntrackedForgotten
        | Bug::NoFence => Elsewhere,
    }
}

/// Tests each of `bugs`, or every bug if the list is empty, and prints one line per bug. Returns
/// whether all were detected within `seeds` seeds. Features pinned in `options` override those
/// pinned for a bug.
pub(crate) fn test(options: &Options, seeds: u64, mut bugs: Vec<Bug>, jobs: usize) -> Result<bool> {
    if bugs.is_empty() {
        bugs.extend(Bug::ALL);
        bugs.retain(|bug| !matches!(exposure(*bug), Exposure::Elsewhere));
    }
    let outcomes = in_parallel(jobs, bugs.into_iter(), |bug| {
        let started = Instant::now();
        let found = detect(options, seeds, bug)?;
        let outcome = found.clone().unwrap_or(format!("SURVIVED {seeds} seeds"));
        println!(
            "{bug:26} {:5.1} s  {outcome}",
            started.elapsed().as_secs_f64()
        );
        Ok(found.is_some())
    })?;
    Ok(!outcomes.contains(&false))
}

/// Runs seeds with `bug` planted, and describes the first violation. Fails if that seed violates a
/// promise without the bug, too.
fn detect(options: &Options, seeds: u64, bug: Bug) -> Result<Option<String>> {
    let (mut run, own) = (options.clone(), &options.shape);
    let wanted = match exposure(bug) {
        Exposure::Passing(base, more) => {
            run.shape = format!("{base},{more},{own}");
            None
        }
        Exposure::Lasting(shape, kind, victim, check) => {
            run.shape = format!("{shape},{},{own}", crate::matrix::PINS);
            (run.stays, run.on) = (Some(kind), victim);
            Some(check.name())
        }
        Exposure::Elsewhere => return Err(format!("the simulator cannot detect {bug}").into()),
    };
    for seed in options.seed..options.seed.saturating_add(seeds) {
        run.seed = seed;
        let mut violations = run.run_process(Some(bug))?.violations.into_iter();
        if let Some((check, message)) = violations.find(|it| wanted.is_none_or(|name| it.0 == name))
        {
            if !run.run_process(None)?.violations.is_empty() {
                let command = run.arguments(None).join(" ");
                return Err(format!("a run fails without any planted bug: sim {command}").into());
            }
            return Ok(Some(format!("detected by seed {seed}: {check}: {message}")));
        }
    }
    Ok(None)
}
