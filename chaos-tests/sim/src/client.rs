//! A client of the admin API, for simulated operators.

use std::net::IpAddr;
use std::time::Duration;

use proto::admin::v1;
use proto::admin::v1::admin_service_client::AdminServiceClient;
use proto::admin::v1::set_server_state_request::Action;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};
use tonic_types::StatusExt;

use crate::machine::{OPERATORS_PORT, connect};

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
    /// Creates a client for the ATM at `address`. A call that exceeds `deadline` fails with
    /// [`CallError::Unknown`].
    pub(crate) fn new(address: IpAddr, deadline: Duration) -> Self {
        let endpoint = Endpoint::from_shared(format!("http://{address}:{OPERATORS_PORT}"));
        let channel = connect(
            &endpoint.expect("an IPv4 address and a port are a URI"),
            None,
        );
        let admin = AdminServiceClient::new(channel);
        Self { admin, deadline }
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
            is_file: true,
            ..Default::default()
        };
        Ok(within(self.deadline, self.admin.apply_config(request))
            .await?
            .version)
    }

    /// Reads the current configuration.
    pub(crate) async fn read(&mut self) -> Result<ConfigRead, CallError> {
        let request = v1::GetConfigRequest {
            version: 0,
            local: false,
        };
        let reply = within(self.deadline, self.admin.get_config(request)).await?;
        Ok(ConfigRead {
            version: reply.version,
            source: reply.source,
        })
    }

    pub(crate) async fn change_part(
        &mut self,
        request: v1::ChangePartRequest,
    ) -> Result<(), CallError> {
        within(self.deadline, self.admin.change_part(request))
            .await
            .map(drop)
    }

    /// Returns the cluster's assessment, as `atmctl status` shows it.
    pub(crate) async fn assessment(&mut self) -> Result<v1::Assessment, CallError> {
        let status = self.admin.get_status(v1::GetStatusRequest::default());
        Ok(within(self.deadline, status)
            .await?
            .assessment
            .unwrap_or_default())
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
        within(self.deadline, self.admin.set_server_state(request))
            .await
            .map(drop)
    }

    /// Requests a switchover to the ATM `to`. An empty name lets the active ATM choose.
    pub(crate) async fn switchover(&mut self, to: &str) -> Result<(), CallError> {
        let request = v1::SwitchoverRequest {
            to: to.into(),
            ..Default::default()
        };
        within(self.deadline, self.admin.switchover(request))
            .await
            .map(drop)
    }
}

async fn within<T>(
    deadline: Duration,
    call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T, CallError> {
    match tokio::time::timeout(deadline, call).await {
        Err(_) => Err(CallError::Unknown("timed out".into())),
        Ok(Err(status)) => Err(classify(&status)),
        Ok(Ok(reply)) => Ok(reply.into_inner()),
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
