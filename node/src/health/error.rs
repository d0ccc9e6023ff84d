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
                | Reason::LoginRefused(_)
                | Reason::FurtherPort(_)
                | Reason::WrongSource { .. }
                | Reason::NotAtVip { .. }
        )
    }

    pub(super) const fn reason(&self) -> &Reason {
        match self {
            Self::Failed(reason) | Self::NoResponse(reason) | Self::Local(reason) => reason,
        }
    }

    /// Names the port, such as `tcp:443`, for a target that has several checks.
    pub(super) fn at(self, port: &str) -> Self {
        match self {
            Self::Failed(reason) => Self::Failed(reason.at(port)),
            Self::NoResponse(reason) => Self::NoResponse(reason.at(port)),
            Self::Local(reason) => Self::Local(reason.at(port)),
        }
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
    #[error("verify={path}: {error}")]
    RootsUnreadable { path: String, error: String },
    /// A step of a built-in protocol check failed.
    #[error("{0}")]
    Protocol(String),
    /// A built-in check could not open its TCP connection, or a one-way UDP port is closed.
    #[error("{0}")]
    Connect(String),
    /// The server has refused the check's own login, which says nothing about its clients.
    #[error("{0}")]
    LoginRefused(String),
    /// The server passes its check, but fails at another port of the service. ATMs may learn at
    /// different times that other servers do better there.
    #[error("{0}, unlike another server")]
    FurtherPort(String),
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

impl Reason {
    fn at(self, port: &str) -> Self {
        match self {
            Self::Protocol(text) => Self::Protocol(format!("{port}: {text}")),
            Self::Connect(text) => Self::Connect(format!("{port}: {text}")),
            Self::LoginRefused(text) => Self::LoginRefused(format!("{port}: {text}")),
            Self::WrongSource { .. } => Self::Protocol(format!("{port}: {self}")),
            Self::ProgramFailed { path, exit } => {
                let exit = format!("{port}: {exit}");
                Self::ProgramFailed { path, exit }
            }
            Self::NotAtVip { vip, method, cause } => {
                let cause = Box::new(cause.at(port));
                Self::NotAtVip { vip, method, cause }
            }
            Self::PingNotPermitted
            | Self::PingTimeout(_)
            | Self::Ping(_)
            | Self::LoginUnreadable { .. }
            | Self::RootsUnreadable { .. }
            | Self::FurtherPort(_)
            | Self::ProgramNotStarted { .. }
            | Self::NoRoute => self,
        }
    }
}
