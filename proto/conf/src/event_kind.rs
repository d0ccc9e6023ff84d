//! The kinds of cluster events, which `Notify` lines can name.

use std::fmt;

/// What kind of thing happened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum EventKind {
    /// A server answers no ping any more.
    ServerDown,
    /// It answers again.
    ServerUp,
    /// A service of a server fails its checks.
    ServiceDown,
    /// It passes them again.
    ServiceUp,
    /// An operator's order about a server or service.
    AdminStateSet,
    /// An order ended by itself: the configuration has its server or service no more.
    AdminStateCleared,
    /// A script begins to run.
    ScriptStarted,
    /// It ended.
    ScriptEnded,
    /// Nobody can know whether it ran before the failover: it runs again.
    ScriptRestarted,
    /// It does not run: too many others wait.
    ScriptRefused,
    /// An ATM became active.
    Active,
    /// An operator keeps clients out.
    ClientsBlocked,
    /// They may come in again: an operator said so, or their time is over.
    ClientsUnblocked,
    /// A version of the configuration came into force.
    ConfigApplied,
    /// The active ATM hands over.
    Switchover,
    /// The data directory of an ATM was given up.
    AtmForgotten,
    /// An ATM votes from now on.
    AtmJoined,
    /// An ATM belongs to the group no more.
    AtmLeft,
    /// An operator lets an ATM become active, or does not.
    AtmStateSet,
    /// An administrator revoked a key.
    KeyRevoked,
    /// An operator untied sticky clients from their servers.
    ClientsForgotten,
    /// An administrator confirmed a version in time.
    ConfigConfirmed,
    /// Nobody did.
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

    /// Its stable name, in kebab-case: scripts may depend on it.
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
