//! Identifies the client of an RPC connection.

use std::fmt;
use std::net::IpAddr;

use tokio_util::sync::CancellationToken;
use tonic::{Extensions, Status};
use trust::{Identity, Issued};

/// The client at the other end of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Caller {
    /// A local user, connected through the admin socket.
    User(String),
    /// A remote host that presented no certificate, and called from a privileged port.
    Host(IpAddr),
    /// A remote program that presented no certificate, and called from a port that every user of
    /// its host can bind.
    Unprivileged(IpAddr),
    /// A remote host that uses TLS without a certificate, in order to join.
    Joining(IpAddr),
    /// A remote client with a certificate from this cluster's CA. The certificate may be expired or
    /// revoked.
    Certified(Identity, IpAddr, Box<Issued>),
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::User(name) => f.write_str(name),
            Self::Host(address) | Self::Unprivileged(address) | Self::Joining(address) => {
                write!(f, "{address}")
            }
            Self::Certified(who, address, _) => write!(f, "{who} at {address}"),
        }
    }
}

/// Connection details that tonic attaches to each request.
#[derive(Clone, Debug)]
pub struct ConnectionInfo {
    pub(crate) caller: Caller,
    /// Cancelled when the caller is authorized, which ends the connection's probation.
    pub(super) probation: CancellationToken,
}

impl ConnectionInfo {
    /// Describes a connection of `caller` that is not on probation.
    pub(crate) fn new(caller: Caller) -> Self {
        let probation = CancellationToken::new();
        Self { caller, probation }
    }

    /// Returns the connection details stored in a request's extensions.
    pub(crate) fn find(extensions: &Extensions) -> Result<&Self, Status> {
        let info = extensions.get();
        info.ok_or_else(|| Status::internal("the request has no connection information"))
    }

    /// Ends the connection's probation, which removes its time and byte limits.
    pub(crate) fn admit(&self) {
        self.probation.cancel();
    }
}
