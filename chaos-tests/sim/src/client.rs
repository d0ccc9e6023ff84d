//! An operator in the simulation: the Admin calls that the workloads need, from any simulated host.

use std::time::Duration;

use proto::admin::v1;
use proto::admin::v1::admin_service_client::AdminServiceClient;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};
use tonic_types::StatusExt;

use crate::machine::connect;

/// A call that has not succeeded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CallError {
    /// It had no effect and will have none.
    Refused(String),
    /// It may have had, or may have later.
    Unknown(String),
}

/// A version that was read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ConfigRead {
    /// Its number.
    pub(crate) version: u64,
    /// Its text.
    pub(crate) source: String,
}

/// Calls one ATM.
pub(crate) struct Client {
    admin: AdminServiceClient<Channel>,
    deadline: Duration,
}

impl Client {
    /// Of the ATM at this `host:port` of its Admin service. Calls that take longer than `deadline` have an unknown end.
    pub(crate) fn new(address: &str, deadline: Duration) -> Option<Self> {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).ok()?;
        let channel = connect(&endpoint);
        let admin = AdminServiceClient::new(channel);
        Some(Self { admin, deadline })
    }

    /// Puts a version in force; `expected`: only in the place of this one. Returns its number.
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

    /// Reads the version in force.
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

    /// Asks for a switchover; empty: to whom the active ATM likes.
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

/// `UNAVAILABLE` may be the transport's word for a connection that broke after the request had left.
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
