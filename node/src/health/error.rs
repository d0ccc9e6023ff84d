//! The ways in which a health check can fail.

use std::net::IpAddr;
use std::time::Duration;

/// A failed check, classified by what it proves about the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum CheckError {
    /// The server refused the connection or gave a bad response, or the check program is unusable.
    Failed(Reason),
    /// The server sent nothing at all.
    NoResponse(Reason),
    /// This ATM could not run the check, so the server's health is unknown.
    Local(Reason),
}

impl CheckError {
    /// Returns true if the server has replied in a way that clients could also get, if only with an
    /// error or a reset.
    pub(super) const fn was_answered(&self) -> bool {
        let Self::Failed(reason) = self else {
            return false;
        };
        matches!(
            reason,
            Reason::Protocol(_)
                | Reason::Connect(_)
                | Reason::WrongSource { .. }
                | Reason::NotAtVip { .. }
        )
    }
}

/// The cause of a [`CheckError`]. The strings are error messages from the kernel, a built-in check
/// or an external program.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(super) enum Reason {
    #[error("not permitted to ping (needs CAP_NET_RAW)")]
    PingNotPermitted,
    #[error("no ping reply within {0:?}")]
    PingTimeout(Duration),
    #[error("ping: {0}")]
    Ping(String),
    #[error("agent-login={path}: {error}")]
    LoginUnreadable { path: String, error: String },
    /// A step of a built-in protocol check failed.
    #[error("{0}")]
    Protocol(String),
    /// A built-in check could not open its TCP connection.
    #[error("{0}")]
    Connect(String),
    #[error("{path} cannot be started: {error}")]
    ProgramNotStarted { path: String, error: String },
    #[error("{path}: {exit}")]
    ProgramFailed { path: String, exit: String },
    /// A UDP service replies from an address other than the VIP.
    #[error(
        "replies from {address} instead of {vip}: make it listen on the VIP (unbound: \
         interface-automatic, BIND: listen-on, CoreDNS: bind, OpenVPN: multihome)"
    )]
    WrongSource { vip: IpAddr, address: IpAddr },
    #[error("replies, but the main routing table has no route to it through atmd's interfaces")]
    NoRoute,
    /// The service works, but clients cannot reach it.
    #[error("answers at its own address, not at {vip} by {method}: {cause}")]
    NotAtVip {
        vip: IpAddr,
        method: &'static str,
        cause: Box<Reason>,
    },
}
