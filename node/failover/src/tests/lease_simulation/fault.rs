//! Deliberate bugs in the lease rules. The simulation must detect each of them.
//!
//! A run plants one by giving the real code a wrong input, or by ignoring one of its outputs.

/// The bug that a run plants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Planted {
    Nothing,
    /// A voter ignores received appends when it reports its lease age.
    NoAppendStamp,
    /// A voter ignores its own earlier lease when it reports its lease age.
    NoOwnLease,
    /// A restarted voter assumes that it acknowledged no leader before the restart.
    NoStart,
    /// Granting a vote does not stop late acknowledgements from extending the voter's own lease.
    NoFence,
    /// A voter records an append after acknowledging it, so it can grant a vote in between.
    LateStamp,
    /// A new leader becomes active as soon as its epoch begins.
    NoLeaseWait,
    /// The lease wait has no margin for clock drift.
    NoClockFactor,
    /// Heartbeats of a later term extend the lease of an earlier epoch.
    OneDeadline,
    /// A lease is measured from the arrival of the acknowledgement, not from the sending of the
    /// append.
    CountsFromReceipt,
    /// A new leader waits only for the previous owner's lease, although an older one may last
    /// longer.
    ForgetsOlderLease,
    /// A new leader ends its epoch before its lease wait is over.
    EndsUnbegunOwnership,
    /// The lease rules keep using the voters that the process knew at startup.
    OldVoters,
    /// A new leader becomes active without applying the entry that begins its epoch.
    NoCatchUpBarrier,
    /// A switchover ends the epoch in the log, but does not revoke the packet path's lease.
    EndsWithoutFencing,
    /// A voter whose disk hangs acknowledges heartbeats although it has voted in a later term.
    AcknowledgesAfterVote,
    /// Like `AcknowledgesAfterVote`, but only if the voter has restarted since that vote.
    ForgetsStoredVote,

    // Node lease bugs.
    /// A lease is measured from the arrival of a grant.
    CountsFromGrant,
    /// A revoked lease is closed as soon as a majority has seen the revocation.
    ClosesAtOnce,
    /// The wait before closing a lease has no margin for clock drift.
    ClosesWithoutMargin,
    /// A voter renews a lease after applying its revocation.
    GrantsRevoked,
    /// A restarted voter grants renewals based on stale state.
    GrantsBeforeCatchUp,
    /// A restarted voter assumes that it granted nothing before.
    ForgetsGrants,
    /// An ATM counts grants against its own voter set instead of the reported ones.
    IgnoresReportedVoters,
    /// The active ATM closes a lease right after the voters have changed.
    NoWaitAfterNewVoters,
    /// An ATM acknowledges a move before its engine has applied it.
    NoMoveBarrier,
    /// An ATM reports a version of the hash table before its engine has it.
    NoVersionBarrier,
    /// The active ATM keeps using grants while it ends the node leases.
    NoStopBeforeEnd,

    // Tie-breaker bugs, which prove that the simulation reaches a pair's critical states.
    /// An ATM takes over although the other ATM's beacons reach it.
    IgnoresBeacons,
    /// An acknowledgement does not say that its sender serves alone.
    NoStandaloneReport,
    /// A restarted ATM has forgotten the epochs that it began alone.
    ForgetsSavedEpoch,
    /// A beacon acknowledges a renewal that its sender has not heard.
    AcknowledgesUnheard,
    /// A backup counts the time in which the tie-breaker did not reply towards its wait.
    IgnoresLostReplies,
    /// Any neighbour counts as the tie-breaker, although the other ATM was just heard.
    SubstitutesAtOnce,
    /// An ATM takes over alone with the roles that it last knew.
    KeepsOldRoles,

    // Bugs in the rules for bad disks and useless moves (ADR-0051, docs/design/addresses.md).
    /// A follower acknowledges entries that its disk has not stored.
    AcknowledgesUnstored,
    /// A follower whose disk hangs acknowledges no heartbeat.
    HeartbeatsNeedDisk,
    /// The active ATM does not notice that its log is stalled.
    WaitsForLog,
    /// The active ATM of three forks a stalled log although the others have node leases.
    ForksWithNodeLeases,
    /// A switchover stops forwarding without proof that the successor can write.
    BreaksBeforeMake,
    /// The owner in a pair never learns that the other ATM could take over without the log.
    NeverYields,
    /// A backup forgets why the addresses came to it.
    NoDamping,
    /// A witness leaves the appends that it has acknowledged out of its votes.
    WitnessForgetsAppends,
}
