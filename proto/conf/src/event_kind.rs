//! The kinds of cluster events, which `Notify` lines can name.

use std::fmt;

/// The kind of an entry in the cluster's event log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum EventKind {
    /// A server stopped responding to ping.
    ServerDown,
    /// A server that was down responds to ping again.
    ServerUp,
    /// A service on a server started failing its health checks.
    ServiceDown,
    /// A service that was down passes its health checks again.
    ServiceUp,
    /// An operator changed the admin state or weight of a server or service.
    AdminStateSet,
    /// An admin state was discarded because its server or service was removed from the
    /// configuration.
    AdminStateCleared,
    /// An `Up` or `Down` script was started.
    ScriptStarted,
    /// An `Up` or `Down` script finished.
    ScriptEnded,
    /// A script was started again after a failover, because the outcome of its earlier run is
    /// unknown.
    ScriptRestarted,
    /// A script was skipped because too many scripts are already pending.
    ScriptRefused,
    /// An ATM became active.
    Active,
    /// An operator blocked a client address or network.
    ClientsBlocked,
    /// A client block expired or was lifted by an operator.
    ClientsUnblocked,
    /// A new configuration version took effect.
    ConfigApplied,
    /// The active ATM is switching over to another ATM.
    Switchover,
    /// An operator declared an ATM's data directory lost.
    AtmForgotten,
    /// An ATM joined the cluster as a voter.
    AtmJoined,
    /// An ATM was removed from the cluster.
    AtmLeft,
    /// An operator allowed or forbade an ATM to become active.
    AtmStateSet,
    /// An administrator revoked a certificate.
    KeyRevoked,
    /// An operator unbound sticky clients from their servers.
    ClientsForgotten,
    /// An administrator confirmed a configuration version before its deadline.
    ConfigConfirmed,
    /// A configuration version was reverted because it was not confirmed in time.
    ConfigReverted,
    /// A server of a single-writer service was found to be a primary or a standby.
    RoleChanged,
    /// A single-writer service switched to another server.
    WriterChanged,
    /// The active ATM revoked the node lease of an ATM that has failed.
    LeaseRevoked,
    /// An ATM started failing a tracked check.
    TrackDown,
    /// An ATM passes a tracked check again.
    TrackUp,
    /// The active ATM announced routes by BGP.
    RouteAnnounced,
    /// The active ATM withdrew routes, or lost its BGP session.
    RouteWithdrawn,
    /// An administrator created a join token.
    TokenCreated,
    /// An administrator revoked a join token.
    TokenRevoked,
    /// A host exchanged a join token for a key.
    TokenUsed,
    /// An ATM's BGP session with its routing daemon failed.
    BgpDown,
    /// An ATM's BGP session works again.
    BgpUp,
    /// The addresses of virtual hosts with `prefer=` or `Track` are moving to another ATM.
    AddressesMoved,
    /// An administrator's drill is about to stop the active ATM for a time.
    Drill,
    /// Addresses are served again after an outage.
    Outage,
    /// The level of the status has changed. It exists from format level 2.
    Status,
}

impl EventKind {
    pub const ALL: [Self; 39] = [
        Self::ServerDown,
        Self::ServerUp,
        Self::ServiceDown,
        Self::ServiceUp,
        Self::AdminStateSet,
        Self::AdminStateCleared,
        Self::ScriptStarted,
        Self::ScriptEnded,
        Self::ScriptRestarted,
        Self::ScriptRefused,
        Self::Active,
        Self::ClientsBlocked,
        Self::ClientsUnblocked,
        Self::ConfigApplied,
        Self::Switchover,
        Self::AtmForgotten,
        Self::AtmJoined,
        Self::AtmLeft,
        Self::AtmStateSet,
        Self::KeyRevoked,
        Self::ClientsForgotten,
        Self::ConfigConfirmed,
        Self::ConfigReverted,
        Self::RoleChanged,
        Self::WriterChanged,
        Self::TrackDown,
        Self::TrackUp,
        Self::RouteAnnounced,
        Self::RouteWithdrawn,
        Self::TokenCreated,
        Self::TokenRevoked,
        Self::TokenUsed,
        Self::BgpDown,
        Self::BgpUp,
        Self::AddressesMoved,
        Self::LeaseRevoked,
        Self::Drill,
        Self::Outage,
        Self::Status,
    ];

    /// Returns the event kind's kebab-case name. The name is stable, so scripts may depend on it.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::ServerDown => "server-down",
            Self::ServerUp => "server-up",
            Self::ServiceDown => "service-down",
            Self::ServiceUp => "service-up",
            Self::AdminStateSet => "admin-state-set",
            Self::AdminStateCleared => "admin-state-cleared",
            Self::ScriptStarted => "script-started",
            Self::ScriptEnded => "script-ended",
            Self::ScriptRestarted => "script-restarted",
            Self::ScriptRefused => "script-refused",
            Self::Active => "active",
            Self::ClientsBlocked => "clients-blocked",
            Self::ClientsUnblocked => "clients-unblocked",
            Self::ConfigApplied => "config-applied",
            Self::Switchover => "switchover",
            Self::AtmForgotten => "atm-forgotten",
            Self::AtmJoined => "atm-joined",
            Self::AtmLeft => "atm-left",
            Self::AtmStateSet => "atm-state-set",
            Self::KeyRevoked => "key-revoked",
            Self::ClientsForgotten => "clients-forgotten",
            Self::ConfigConfirmed => "config-confirmed",
            Self::ConfigReverted => "config-reverted",
            Self::RoleChanged => "role-changed",
            Self::WriterChanged => "writer-changed",
            Self::LeaseRevoked => "lease-revoked",
            Self::TrackDown => "track-down",
            Self::TrackUp => "track-up",
            Self::RouteAnnounced => "route-announced",
            Self::RouteWithdrawn => "route-withdrawn",
            Self::TokenCreated => "token-created",
            Self::TokenRevoked => "token-revoked",
            Self::TokenUsed => "token-used",
            Self::BgpDown => "bgp-down",
            Self::BgpUp => "bgp-up",
            Self::AddressesMoved => "addresses-moved",
            Self::Drill => "drill",
            Self::Outage => "outage",
            Self::Status => "status",
        }
    }
}

impl fmt::Display for EventKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
