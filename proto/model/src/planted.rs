//! Deliberate bugs for mutation tests.
//!
//! A test is only useful if it fails when the property is broken. Each [`Bug`] disables one
//! rule of the design, and `make bugs` checks that a test detects it.
//!
//! Without the cargo feature `planted`, [`is`] is a constant `false` and the bugs are compiled out.
//! The feature is off by default, and the only daemon that plants a bug, `atmd-planted`, is a cargo
//! example that is never installed. This is the only module of the crate with global state.

use std::fmt;
use std::str::FromStr;

/// A deliberate bug that a mutation test can enable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Bug {
    /// Once an ATM has held a lease, it never sees that lease expire.
    LeaseOff = 1,
    /// A new leader becomes active before it has applied the entries of earlier terms.
    ClaimBeforeApply,
    /// A new leader does not wait for older leases to expire.
    NoLeaseWait,
    /// A voter records the arrival of an append only after acknowledging it. A vote cast in between
    /// then overstates the time since the voter last heard from a leader.
    LateStamp,
    /// Votes and log entries are acknowledged before they are synced.
    LogNotSynced,
    /// An ATM answers configuration reads from its local state, which may be stale.
    StaleRead,
    /// The first packet of a connection is forwarded without replicating the connection.
    ConnectionNotReplicated,
    /// A backup expires connections by its own clock, although it does not see their packets.
    ExpiryByLocalClock,
    /// Snapshots leave out the last connection.
    SnapshotMissingAnEntry,
    /// After a pause, the engine sends frames that it received earlier, and checks the lease
    /// against the time before the pause.
    StaleFramesAfterPause,
    /// A joining ATM becomes a voter before it has caught up with the log.
    PromotedTooEarly,
    /// An ATM that lost its data directory rejoins with its old node ID.
    NumberReused,
    /// A witness becomes active.
    WitnessClaims,
    /// A leader abandons a membership change halfway, and no other leader completes it.
    HalfDoneChange,
    /// A stopping ATM is released although the majority that remains includes silent voters.
    SilentVoterCounted,
    /// A newly active ATM announces the servers' gateway address but not the VIPs.
    GatewayAlone,
    /// A newly active ATM runs its promotion while its predecessor is still demoting.
    PromotedBeforeDemotion,
    /// An ATM serves alone although its tie-breaker does not reply.
    NoTieBreaker,
    /// A tie-breaker reply revives an expired lease.
    RenewalAfterLapse,
    /// An ATM takes over without a quorum although it receives another ATM's renewals.
    RenewalsIgnored,
    /// An ATM takes over alone although another host answers for a VIP.
    NoAddressProbe,
    /// A running ATM's reply for a VIP is taken for that of a switch's ARP cache.
    RunningAtmIgnored,
    /// A renewal is only broadcast, and not sent through the tie-breaker.
    RenewalNotRouted,
    /// Two ATMs that serve alone both continue after receiving each other's beacons.
    NoYield,
    /// A leader claims the VIPs although a voter reports serving alone.
    LoneVoterIgnored,
    /// An ATM takes over alone in an epoch that has been used before.
    EpochReused,
    /// A sole voter keeps its lease while neither its learner nor the tie-breaker replies.
    SoleVoterUnchecked,
    /// The kernel does not fence floating addresses, so only a running `atmd` withdraws them.
    NoFence,
    /// An ATM keeps its floating addresses after its lease has ended, and does not fence them.
    AddressKept,
    /// An ATM omits its unapplied log entries when it forks the state.
    ForkWithoutTail,
    /// An ATM that served alone rejoins its cluster without merging its changes.
    MergeSkipped,
    /// A revoked node lease is closed without waiting for it to expire.
    NodeLeaseNoWait,
    /// A voter keeps renewing a node lease after applying its revocation.
    GrantAfterRevoke,
    /// An address gets a new owner before the previous owner has released it.
    MoveWithoutBarrier,
    /// A version of the hash table counts as installed everywhere before every ATM has reported it.
    KnownAtOnce,
    /// A first packet is sent to its hashed server without a record, although the next server set
    /// gives the connection a different hashed server.
    HashingIgnoresNext,
    /// A first packet is sent to its hashed server although the log may have a record for another
    /// server.
    HashedDespiteRecord,
    /// A packet with no connection table entry is refused although its service may have unsynced
    /// connections.
    UnknownPacketRefused,
    /// The active ATM commits a server set before recording the connections whose hashed servers
    /// will change.
    HashCommitBeforeRecords,
    /// The active ATM commits a server set without waiting for idle unsynced connections.
    HashCommitWithoutWait,
    /// `CommitHashTable` takes effect although the next server set has changed since it was
    /// decided.
    HashCommitAnyVersion,
    /// A new epoch ignores any unrecorded connections left by the previous epoch.
    UnsyncedForgotten,
    /// A removed server or service is dropped although it is in a current server set.
    HashedServerDropped,
    /// A packet is sent to its hashed server although its connection table entry specifies another
    /// server.
    HashedBeforeEntry,
    /// A connection to its hashed server is never recorded, however long it stays open.
    LongLivedNotRecorded,
    /// A short-lived connection to its hashed server is recorded unnecessarily.
    ShortRecorded,
    /// An open TCP connection stops counting after `ConnectionTimeout` without a packet.
    SilenceEndsConnection,
    /// A new connection evicts an idle one although the table has room.
    EvictionBeforeFull,
    /// One service may take all entries and all held packets.
    NoReserve,
    /// A successor takes every recorded connection for an active one.
    PhaseNotInherited,
    /// A successor at format level 1 takes every record for an open connection.
    OldRecordsCounted,
    /// A handover leaves out the updates that are not committed yet.
    UpdatesNotHandedOver,
    /// A connection stays recorded as idle or closed after its next packet.
    RevivalNotReplicated,
    /// A SYN is forwarded although its record says that the connection has closed.
    ReuseNotRecorded,
    /// The record of an old connection binds its client to the server that it has left.
    LateRecordBinds,
    /// The engine ignores that the kernel has opened connections without a report.
    UnreportedForgotten,
    /// A flooded service may queue any number of records ahead of the other services'.
    FloodFillsLog,
    /// A connection counts as closed although its server's list could not have included it.
    PartialListBelieved,
    /// A leader with a stalled log takes all addresses, although others renew their node leases.
    ForkWithNodeLeases,
    /// A first packet that has a hashed server is dropped because the connection table is full.
    OverflowRefused,
    /// The active ATM does not keep track of having forwarded a packet with no connection table
    /// entry.
    UntrackedForgotten,
    /// A packet for an ECMP address is sent to its hashed server without a record, despite a
    /// remapped slot.
    WatchedIsHashed,
    /// A proposal replaces the record that another ATM has created for the connection.
    LastRecordWins,
    /// A record of an ECMP address is removed as soon as any of its users leaves.
    AnyUserCloses,
    /// A proposal creates a record although the hash table has changed since it was made.
    ProposalUnfenced,
    /// The hash tables of an ECMP address are committed without waiting for unsynced connections.
    EcmpHashCommitEarly,
    /// An ATM confirms a version of the hash table without recording the connections that it knows.
    KnownNotRecorded,
    /// An ATM forwards according to a record without joining it as a user.
    ForwardWithoutJoin,
    /// The active ATM keeps its role although its self-check fails and another ATM is fit.
    FaultKeepsRole,
    /// The active ATM switches over whenever another ATM is unfit or does not reply.
    SwitchoverForPeerFault,
    /// The status is OK regardless of any problems.
    StatusAlwaysOk,
    /// A fault of a link, the disk or a tracked check is still reported after it has ended.
    FaultNeverCleared,
    /// The status does not count an unreachable ATM as a problem.
    UnreachableIgnored,
    /// A successor collects the notes while its predecessor's lease may still be valid.
    EarlyCollection,
    /// A voter that has restarted and lost its notes counts in a collection.
    RestartedVoterCounts,
    /// A voter counts in a collection although other voters may have confirmed notes.
    FormerVotersCount,
    /// A connection goes by hash although the voters may have an older note of its key.
    HashedDespiteNote,
    /// A first packet is forwarded before a majority has its note.
    NoteNotAwaited,
    /// A successor believes notes that a later checkpoint has made void.
    MarkIgnored,
    /// A removed server is dropped from the state although it has noted connections.
    NotedServerDropped,
}

impl Bug {
    pub const ALL: [Self; 80] = [
        Self::LeaseOff,
        Self::ClaimBeforeApply,
        Self::NoLeaseWait,
        Self::LateStamp,
        Self::LogNotSynced,
        Self::StaleRead,
        Self::ConnectionNotReplicated,
        Self::ExpiryByLocalClock,
        Self::SnapshotMissingAnEntry,
        Self::StaleFramesAfterPause,
        Self::PromotedTooEarly,
        Self::NumberReused,
        Self::WitnessClaims,
        Self::HalfDoneChange,
        Self::SilentVoterCounted,
        Self::GatewayAlone,
        Self::PromotedBeforeDemotion,
        Self::NoTieBreaker,
        Self::RenewalAfterLapse,
        Self::RenewalsIgnored,
        Self::NoAddressProbe,
        Self::RunningAtmIgnored,
        Self::RenewalNotRouted,
        Self::NoYield,
        Self::LoneVoterIgnored,
        Self::EpochReused,
        Self::SoleVoterUnchecked,
        Self::NoFence,
        Self::AddressKept,
        Self::ForkWithoutTail,
        Self::MergeSkipped,
        Self::NodeLeaseNoWait,
        Self::GrantAfterRevoke,
        Self::MoveWithoutBarrier,
        Self::KnownAtOnce,
        Self::HashingIgnoresNext,
        Self::HashedDespiteRecord,
        Self::UnknownPacketRefused,
        Self::HashCommitBeforeRecords,
        Self::HashCommitWithoutWait,
        Self::HashCommitAnyVersion,
        Self::UnsyncedForgotten,
        Self::HashedServerDropped,
        Self::HashedBeforeEntry,
        Self::LongLivedNotRecorded,
        Self::ShortRecorded,
        Self::SilenceEndsConnection,
        Self::EvictionBeforeFull,
        Self::NoReserve,
        Self::PhaseNotInherited,
        Self::OldRecordsCounted,
        Self::UpdatesNotHandedOver,
        Self::RevivalNotReplicated,
        Self::ReuseNotRecorded,
        Self::LateRecordBinds,
        Self::UnreportedForgotten,
        Self::FloodFillsLog,
        Self::PartialListBelieved,
        Self::ForkWithNodeLeases,
        Self::OverflowRefused,
        Self::UntrackedForgotten,
        Self::WatchedIsHashed,
        Self::LastRecordWins,
        Self::AnyUserCloses,
        Self::ProposalUnfenced,
        Self::EcmpHashCommitEarly,
        Self::KnownNotRecorded,
        Self::ForwardWithoutJoin,
        Self::FaultKeepsRole,
        Self::SwitchoverForPeerFault,
        Self::StatusAlwaysOk,
        Self::FaultNeverCleared,
        Self::UnreachableIgnored,
        Self::EarlyCollection,
        Self::RestartedVoterCounts,
        Self::FormerVotersCount,
        Self::HashedDespiteNote,
        Self::NoteNotAwaited,
        Self::MarkIgnored,
        Self::NotedServerDropped,
    ];

    /// Returns the name that `--bug` and the environment variable `ATM_PLANTED` accept.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::LeaseOff => "lease-off",
            Self::ClaimBeforeApply => "claim-before-apply",
            Self::NoLeaseWait => "no-lease-wait",
            Self::LateStamp => "late-stamp",
            Self::LogNotSynced => "log-not-synced",
            Self::StaleRead => "stale-read",
            Self::ConnectionNotReplicated => "connection-not-replicated",
            Self::ExpiryByLocalClock => "expiry-by-local-clock",
            Self::SnapshotMissingAnEntry => "snapshot-missing-an-entry",
            Self::StaleFramesAfterPause => "stale-frames-after-pause",
            Self::PromotedTooEarly => "promoted-too-early",
            Self::NumberReused => "number-reused",
            Self::WitnessClaims => "witness-claims",
            Self::HalfDoneChange => "half-done-change",
            Self::SilentVoterCounted => "silent-voter-counted",
            Self::GatewayAlone => "gateway-alone",
            Self::PromotedBeforeDemotion => "promoted-before-demotion",
            Self::NoTieBreaker => "no-tie-breaker",
            Self::RenewalAfterLapse => "renewal-after-lapse",
            Self::RenewalsIgnored => "renewals-ignored",
            Self::NoAddressProbe => "no-address-probe",
            Self::RunningAtmIgnored => "running-atm-ignored",
            Self::RenewalNotRouted => "renewal-not-routed",
            Self::NoYield => "no-yield",
            Self::LoneVoterIgnored => "lone-voter-ignored",
            Self::EpochReused => "epoch-reused",
            Self::SoleVoterUnchecked => "sole-voter-unchecked",
            Self::NoFence => "no-fence",
            Self::AddressKept => "address-kept",
            Self::ForkWithoutTail => "fork-without-tail",
            Self::MergeSkipped => "merge-skipped",
            Self::NodeLeaseNoWait => "node-lease-no-wait",
            Self::GrantAfterRevoke => "grant-after-revoke",
            Self::MoveWithoutBarrier => "move-without-barrier",
            Self::KnownAtOnce => "known-at-once",
            Self::HashingIgnoresNext => "hashing-ignores-next",
            Self::HashedDespiteRecord => "hashed-despite-record",
            Self::UnknownPacketRefused => "unknown-packet-refused",
            Self::HashCommitBeforeRecords => "hash-commit-before-records",
            Self::HashCommitWithoutWait => "hash-commit-without-wait",
            Self::HashCommitAnyVersion => "hash-commit-any-version",
            Self::UnsyncedForgotten => "unsynced-forgotten",
            Self::HashedServerDropped => "hashed-server-dropped",
            Self::HashedBeforeEntry => "hashed-before-entry",
            Self::LongLivedNotRecorded => "long-lived-not-recorded",
            Self::ShortRecorded => "short-recorded",
            Self::SilenceEndsConnection => "silence-ends-connection",
            Self::EvictionBeforeFull => "eviction-before-full",
            Self::NoReserve => "no-reserve",
            Self::PhaseNotInherited => "phase-not-inherited",
            Self::OldRecordsCounted => "old-records-counted",
            Self::UpdatesNotHandedOver => "updates-not-handed-over",
            Self::RevivalNotReplicated => "revival-not-replicated",
            Self::ReuseNotRecorded => "reuse-not-recorded",
            Self::LateRecordBinds => "late-record-binds",
            Self::UnreportedForgotten => "unreported-forgotten",
            Self::FloodFillsLog => "flood-fills-log",
            Self::PartialListBelieved => "partial-list-believed",
            Self::ForkWithNodeLeases => "fork-with-node-leases",
            Self::OverflowRefused => "overflow-refused",
            Self::UntrackedForgotten => "untracked-forgotten",
            Self::WatchedIsHashed => "watched-is-hashed",
            Self::LastRecordWins => "last-record-wins",
            Self::AnyUserCloses => "any-user-closes",
            Self::ProposalUnfenced => "proposal-unfenced",
            Self::EcmpHashCommitEarly => "ecmp-hash-commit-early",
            Self::KnownNotRecorded => "known-not-recorded",
            Self::ForwardWithoutJoin => "forward-without-join",
            Self::FaultKeepsRole => "fault-keeps-role",
            Self::SwitchoverForPeerFault => "switchover-for-peer-fault",
            Self::StatusAlwaysOk => "status-always-ok",
            Self::FaultNeverCleared => "fault-never-cleared",
            Self::UnreachableIgnored => "unreachable-ignored",
            Self::EarlyCollection => "early-collection",
            Self::RestartedVoterCounts => "restarted-voter-counts",
            Self::FormerVotersCount => "former-voters-count",
            Self::HashedDespiteNote => "hashed-despite-note",
            Self::NoteNotAwaited => "note-not-awaited",
            Self::MarkIgnored => "mark-ignored",
            Self::NotedServerDropped => "noted-server-dropped",
        }
    }
}

impl fmt::Display for Bug {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// The error returned when parsing an unknown bug name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown planted bug {0:?}; known bugs: {all}", all = Bug::ALL.map(Bug::name).join(", "))]
pub struct UnknownBug(pub String);

impl FromStr for Bug {
    type Err = UnknownBug;

    fn from_str(name: &str) -> Result<Self, UnknownBug> {
        Self::ALL
            .into_iter()
            .find(|bug| bug.name() == name)
            .ok_or_else(|| UnknownBug(name.to_owned()))
    }
}

/// Returns `false`, because this build has no planted bugs (they exist for mutation tests).
#[cfg(not(feature = "planted"))]
#[inline]
#[must_use]
pub const fn is(_bug: Bug) -> bool {
    false
}

#[cfg(feature = "planted")]
pub use enabled::{Planted, become_next_version, is, is_next_version, on_this_thread, plant};

#[cfg(feature = "planted")]
mod enabled {
    use std::cell::Cell;
    use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

    use super::Bug;

    static EVERYWHERE: AtomicU8 = AtomicU8::new(0);
    static NEXT_VERSION: AtomicBool = AtomicBool::new(false);

    thread_local! {
        static HERE: Cell<Option<Bug>> = const { Cell::new(None) };
    }

    /// Returns true if a mutation test has enabled `bug` in this process or on this thread.
    #[must_use]
    pub fn is(bug: Bug) -> bool {
        EVERYWHERE.load(Ordering::Relaxed) == bug as u8 || HERE.get() == Some(bug)
    }

    /// Enables `bug` in the whole process for a mutation test, replacing any earlier bug. `None`
    /// disables it.
    pub fn plant(bug: Option<Bug>) {
        EVERYWHERE.store(bug.map_or(0, |bug| bug as u8), Ordering::Relaxed);
    }

    /// Enables `bug` on this thread for a mutation test, until the guard is dropped.
    #[must_use]
    pub fn on_this_thread(bug: Bug) -> Planted {
        HERE.set(Some(bug));
        Planted(())
    }

    /// Makes this process act as the next release, which supports one more format level. Upgrade
    /// tests use this.
    pub fn become_next_version() {
        NEXT_VERSION.store(true, Ordering::Relaxed);
    }

    /// Returns whether [`become_next_version`] has been called.
    pub fn is_next_version() -> bool {
        NEXT_VERSION.load(Ordering::Relaxed)
    }

    /// A guard that disables this thread's deliberate bug when dropped.
    #[derive(Debug)]
    pub struct Planted(());

    impl Drop for Planted {
        fn drop(&mut self) {
            HERE.set(None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_parse_back() {
        for bug in Bug::ALL {
            assert_eq!(bug.name().parse(), Ok(bug));
        }
        let error = "none".parse::<Bug>().unwrap_err();
        assert!(
            error.to_string().contains("known bugs: lease-off,"),
            "{error}"
        );
    }

    #[test]
    fn nothing_is_planted_by_default() {
        assert!(Bug::ALL.into_iter().all(|bug| !is(bug)));
    }

    #[cfg(feature = "planted")]
    #[test]
    fn dropping_the_guard_removes_the_bug() {
        let planted = on_this_thread(Bug::StaleRead);
        assert!(is(Bug::StaleRead) && !is(Bug::LeaseOff));
        drop(planted);
        assert!(!is(Bug::StaleRead));
    }
}
