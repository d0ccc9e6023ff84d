//! The kinds of cluster events, which `Notify` lines can name.

use std::fmt;

/// The kind of a cluster event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum EventKind {
    /// A server stopped replying to pings.
    ServerDown,
    /// A server replies to pings again.
    ServerUp,
    /// A service failed its health checks.
    ServiceDown,
    /// A service passes its health checks again.
    ServiceUp,
    /// An operator set the admin state of a server or service.
    AdminStateSet,
    /// An admin state was cleared because its server or service left the configuration.
    AdminStateCleared,
    /// A script started.
    ScriptStarted,
    /// A script ended.
    ScriptEnded,
    /// A script runs again because it is unknown whether it ran before the failover.
    ScriptRestarted,
    /// A script was not run because too many others are queued.
    ScriptRefused,
    /// An ATM became active.
    Active,
    /// An operator blocked clients.
    ClientsBlocked,
    /// An operator lifted a client block, or it expired.
    ClientsUnblocked,
    /// A configuration version took effect.
    ConfigApplied,
    /// The active ATM switches over to another.
    Switchover,
    /// The data directory of an ATM was given up.
    AtmForgotten,
    /// An ATM became a voter.
    AtmJoined,
    /// An ATM left the group.
    AtmLeft,
    /// An operator enabled or disabled an ATM.
    AtmStateSet,
    /// An administrator revoked a key.
    KeyRevoked,
    /// An operator removed the bindings of sticky clients.
    ClientsForgotten,
    /// An administrator confirmed a version in time.
    ConfigConfirmed,
    /// A version was reverted because it was not confirmed in time.
    ConfigReverted,
}

impl EventKind {
    pub const ALL: [Self; 23] = [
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
    ];

    /// Returns the kind's name in kebab-case. Names are stable, so scripts may depend on them.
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
        }
    }
}

impl fmt::Display for EventKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
