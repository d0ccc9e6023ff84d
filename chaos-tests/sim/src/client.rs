//! A client of the admin API, for simulated operators.

use std::time::Duration;

use proto::admin::v1;
use proto::admin::v1::admin_service_client::AdminServiceClient;
use proto::admin::v1::set_server_state_request::Action;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};
use tonic_types::StatusExt;

use crate::machine::connect;

/// The error of a failed call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CallError {
    /// The call had no effect and never will.
    Refused(String),
    /// The call may have taken effect, or may do so later.
    Unknown(String),
}

/// A configuration version and its text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ConfigRead {
    pub(crate) version: u64,
    pub(crate) source: String,
}

/// A connection to the admin API of one ATM.
pub(crate) struct Client {
    admin: AdminServiceClient<Channel>,
    deadline: Duration,
}

impl Client {
    /// Creates a client for `address` (`host:port`). A call that exceeds `deadline` fails with
    /// [`CallError::Unknown`].
    pub(crate) fn new(address: &str, deadline: Duration) -> Option<Self> {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).ok()?;
        let channel = connect(&endpoint);
        let admin = AdminServiceClient::new(channel);
        Some(Self { admin, deadline })
    }

    /// Applies a configuration and returns its version. If `expected` is set, the call succeeds
    /// only while that version is current.
    pub(crate) async fn apply(
        &mut self,
        source: String,
        expected: Option<u64>,
    ) -> Result<u64, CallError> {
        let request = v1::ApplyConfigRequest {
            source,
            expected_version: expected.unwrap_or(0),
            ..Default::default()
        };
        match tokio::time::timeout(self.deadline, self.admin.apply_config(request)).await {
            Err(_) => Err(CallError::Unknown("timed out".into())),
            Ok(Err(status)) => Err(classify(&status)),
            Ok(Ok(reply)) => Ok(reply.into_inner().version),
        }
    }

    /// Reads the current configuration.
    pub(crate) async fn read(&mut self) -> Result<ConfigRead, CallError> {
        let request = v1::GetConfigRequest {
            version: 0,
            local: false,
        };
        match tokio::time::timeout(self.deadline, self.admin.get_config(request)).await {
            Err(_) => Err(CallError::Unknown("timed out".into())),
            Ok(Err(status)) => Err(classify(&status)),
            Ok(Ok(reply)) => {
                let reply = reply.into_inner();
                Ok(ConfigRead {
                    version: reply.version,
                    source: reply.source,
                })
            }
        }
    }

    /// Drains a server, or enables it again.
    pub(crate) async fn drain(&mut self, server: &str, drains: bool) -> Result<(), CallError> {
        let action = if drains {
            Action::Drain
        } else {
            Action::Enable
        };
        let request = v1::SetServerStateRequest {
            server: server.into(),
            action: action.into(),
            ..Default::default()
        };
        match tokio::time::timeout(self.deadline, self.admin.set_server_state(request)).await {
            Err(_) => Err(CallError::Unknown("timed out".into())),
            Ok(Err(status)) => Err(classify(&status)),
            Ok(Ok(_)) => Ok(()),
        }
    }

    /// Requests a switchover to the ATM `to`. An empty name lets the active ATM choose.
    pub(crate) async fn switchover(&mut self, to: &str) -> Result<(), CallError> {
        let request = v1::FailoverRequest {
            to: to.into(),
            ..Default::default()
        };
        match tokio::time::timeout(self.deadline, self.admin.failover(request)).await {
            Err(_) => Err(CallError::Unknown("timed out".into())),
            Ok(Err(status)) => Err(classify(&status)),
            Ok(Ok(_)) => Ok(()),
        }
    }
}

/// Decides whether a failed call may have had an effect. `UNAVAILABLE` without retry information
/// can mean that the connection broke after the request was sent.
fn classify(status: &tonic::Status) -> CallError {
    let code = status.code();
    let refused = matches!(
        code,
        Code::Aborted | Code::FailedPrecondition | Code::InvalidArgument | Code::NotFound
    );
    let again = code == Code::Unavailable && status.get_details_retry_info().is_some();
    if refused || again {
        CallError::Refused(status.message().into())
    } else {
        CallError::Unknown(format!("{code}: {}", status.message()))
    }
}
