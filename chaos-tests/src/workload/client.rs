//! A client for one ATM's admin service. Each call has a deadline, and each error shows whether the
//! call may have taken effect.

use std::error::Error;
use std::future::Future;
use std::io;
use std::path::Path;
use std::pin::Pin;
use std::time::Duration;

use proto::admin::v1;
use proto::admin::v1::admin_service_client::AdminServiceClient;
use tokio::runtime::{Builder, Runtime};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};
use tonic_types::StatusExt;

use crate::lab::LabError;
use crate::worker::Worker;

/// Connect timeout. A local connection takes microseconds, unless the process is stopped and its
/// backlog full.
const CONNECT_MAX: Duration = Duration::from_millis(500);

/// The maximum response size. A configuration is far below 1 MiB, and listings have 1,000 entries
/// per page.
const MESSAGE_BYTES_MAX: usize = 4 << 20;

/// A task that runs on a host's workload thread.
pub(crate) type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Builds a single-threaded runtime.
pub(crate) fn runtime() -> io::Result<Runtime> {
    Builder::new_current_thread()
        .enable_io()
        .enable_time()
        .build()
}

/// Runs `tasks` to completion on a new thread in the network namespace `namespace`.
pub(crate) fn run_inside(
    namespace: &str,
    tasks: impl FnOnce() -> Vec<Task> + Send + 'static,
) -> Result<Worker, LabError> {
    let runtime = runtime().map_err(LabError::io("start a runtime"))?;
    // The tasks stop by themselves.
    Worker::start_inside(namespace, "workload", move |_| {
        runtime.block_on(async {
            let running: Vec<_> = tasks().into_iter().map(tokio::spawn).collect();
            for task in running {
                if let Err(error) = task.await
                    && error.is_panic()
                {
                    std::panic::resume_unwind(error.into_panic());
                }
            }
        });
    })
}

/// The Admin service of one host.
#[derive(Clone)]
pub(crate) struct Atm {
    client: AdminServiceClient<Channel>,
    deadline: Duration,
}

/// A failed call, classified by whether it may have taken effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NoAnswer {
    /// The call certainly had no effect.
    Refused(String),
    /// The call had no effect, because another version was current.
    OtherVersion,
    Unknown(String),
}

impl NoAnswer {
    pub(crate) fn why(&self) -> &str {
        match self {
            Self::Refused(why) | Self::Unknown(why) => why,
            Self::OtherVersion => "another version is in force",
        }
    }
}

/// A committed version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Version {
    pub(crate) number: u64,
    pub(crate) source: String,
}

impl Atm {
    /// Creates a client for `socket` whose calls time out after `deadline`. Must be called inside a
    /// runtime.
    pub(crate) fn new(socket: &Path, deadline: Duration) -> Result<Self, tonic::transport::Error> {
        let channel = Endpoint::from_shared(format!("unix:{}", socket.display()))?
            .connect_timeout(CONNECT_MAX)
            .connect_lazy();
        Ok(Self {
            client: AdminServiceClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX),
            deadline,
        })
    }

    /// Returns the cluster's current configuration version. If `local` is set, returns the version
    /// that this ATM has applied instead.
    pub(crate) async fn show(&self, local: bool) -> Result<Version, NoAnswer> {
        let request = self.request(v1::GetConfigRequest { version: 0, local });
        let mut client = self.client.clone();
        let reply = self.within(client.get_config(request)).await?;
        if reply.may_be_stale && !local {
            return Err(NoAnswer::Refused("the ATM serves alone".to_owned()));
        }
        Ok(Version {
            number: reply.version,
            source: reply.source,
        })
    }

    /// Applies `source` if version `expected` is current, and returns the new version number.
    pub(crate) async fn apply(&self, source: String, expected: u64) -> Result<u64, NoAnswer> {
        let request = self.request(v1::ApplyConfigRequest {
            source,
            expected_version: expected,
            ..Default::default()
        });
        let mut client = self.client.clone();
        let reply = self.within(client.apply_config(request)).await?;
        Ok(reply.version)
    }

    /// Returns the cluster's assessment of itself.
    pub(crate) async fn assessment(&self) -> Result<v1::Assessment, NoAnswer> {
        let request = self.request(v1::GetStatusRequest::default());
        let mut client = self.client.clone();
        let status = self.within(client.get_status(request)).await?;
        Ok(status.assessment.unwrap_or_default())
    }

    /// The digest of this ATM's own state.
    pub(crate) async fn digest(&self) -> Result<v1::GetDigestResponse, NoAnswer> {
        let request = self.request(v1::GetDigestRequest {});
        let mut client = self.client.clone();
        self.within(client.get_digest(request)).await
    }

    /// This ATM's own connection table.
    pub(crate) async fn connections(&self) -> Result<Vec<v1::Connection>, NoAnswer> {
        let request = self.request(v1::ListConnectionsRequest {
            local: true,
            ..Default::default()
        });
        let mut client = self.client.clone();
        let mut pages = self.within(client.list_connections(request)).await?;
        let mut connections = Vec::new();
        loop {
            let page = tokio::time::timeout(self.deadline, pages.message()).await;
            match page {
                Ok(Ok(Some(page))) => connections.extend(page.connections),
                Ok(Ok(None)) => return Ok(connections),
                Ok(Err(status)) => return Err(meaning(&status)),
                Err(_) => return Err(NoAnswer::Unknown("a page did not come".to_owned())),
            }
        }
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(self.deadline);
        request
    }

    async fn within<T>(
        &self,
        call: impl Future<Output = Result<tonic::Response<T>, Status>>,
    ) -> Result<T, NoAnswer> {
        match tokio::time::timeout(self.deadline, call).await {
            Ok(Ok(reply)) => Ok(reply.into_inner()),
            Ok(Err(status)) => Err(meaning(&status)),
            Err(_) => Err(NoAnswer::Unknown(format!(
                "no answer within {:?}",
                self.deadline
            ))),
        }
    }
}

/// Classifies an error by whether the change may have taken effect.
fn meaning(status: &Status) -> NoAnswer {
    let why = || match status.message() {
        "" => status.code().to_string(),
        message => message.to_owned(),
    };
    match status.code() {
        Code::Aborted => NoAnswer::OtherVersion,
        Code::InvalidArgument | Code::FailedPrecondition | Code::NotFound | Code::Unimplemented => {
            NoAnswer::Refused(why())
        }
        // Either the ATM guarantees that nothing happened, or the request was never sent.
        Code::Unavailable
            if status.get_details_retry_info().is_some() || never_connected(status) =>
        {
            NoAnswer::Refused(why())
        }
        Code::Ok
        | Code::Cancelled
        | Code::Unknown
        | Code::DeadlineExceeded
        | Code::AlreadyExists
        | Code::PermissionDenied
        | Code::ResourceExhausted
        | Code::OutOfRange
        | Code::Internal
        | Code::Unavailable
        | Code::DataLoss
        | Code::Unauthenticated => NoAnswer::Unknown(why()),
    }
}

fn never_connected(status: &Status) -> bool {
    let first: Option<&(dyn Error + 'static)> = status.source();
    std::iter::successors(first, |error| (*error).source()).any(|error| {
        error
            .downcast_ref::<io::Error>()
            .is_some_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
    })
}
