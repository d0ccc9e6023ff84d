//! Calls the cluster: chooses the endpoint, applies the timeout and classifies errors.
//!
//! Every call has a timeout. For a long-running stream, the timeout covers only opening it. A
//! request that changes the cluster is retried at the next endpoint only if the previous attempt
//! cannot have had any effect. If an ATM asks for that, the request is also repeated after a delay.
//! Each retry is reported on stderr.

use std::cell::Cell;
use std::error::Error;
use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use hyper_util::rt::TokioIo;
use proto::admin::v1::admin_service_client::AdminServiceClient;
use tokio::net::TcpStream;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{self, Channel, Uri};
use tonic::{Code, Request, Status};
use tonic_types::StatusExt;
use trust::{Keys, Role};

use crate::args::Global;
use crate::endpoint::Endpoint;
use crate::error::{CliError, without_errno};
use crate::output;

/// The time limit for connecting, including name resolution. A running ATM accepts at once.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The default `--timeout` for read-only commands.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// The default `--timeout` for commands that change the cluster. These can be slow: a switchover,
/// for example, first waits for the successor to catch up.
pub(crate) const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);

/// The number of times that a change is repeated while the ATMs refuse it for the time being. With
/// their delay of 1 s, that covers an election.
const REPEATS_MAX: usize = 3;

/// The maximum response size in bytes. The status of 1000 servers with 100 services each takes
/// about 4 MiB.
const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// Determines whether a call may be retried at another endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CallKind {
    /// The call has no side effects, so it is always safe to retry.
    Read,
    /// The call may have taken effect once it is sent.
    Change,
}

/// A client connected to one ATM. Its calls carry a deadline, so the ATM knows when to give up.
pub(crate) type Admin = AdminServiceClient<InterceptedService<Channel, Deadline>>;

/// An interceptor that sets the gRPC timeout on each request. `None` means no timeout.
#[derive(Clone, Debug)]
pub(crate) struct Deadline(Option<Duration>);

impl Interceptor for Deadline {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(left) = self.0 {
            request.set_timeout(left);
        }
        Ok(request)
    }
}

/// Makes a read-only call. Tries the endpoints in order until one responds.
pub(crate) async fn read<T>(
    global: &Global,
    call: impl AsyncFn(Admin) -> Result<T, Status>,
) -> Result<T, CliError> {
    read_within(global, READ_TIMEOUT, call).await
}

/// Makes a read-only call like [`read`], but with a custom default for `--timeout`.
pub(crate) async fn read_within<T>(
    global: &Global,
    timeout_default: Duration,
    call: impl AsyncFn(Admin) -> Result<T, Status>,
) -> Result<T, CliError> {
    let timeout = global.timeout_or(timeout_default);
    let attempt = try_endpoints(
        global,
        CallKind::Read,
        timeout,
        Deadline(Some(timeout)),
        call,
    );
    Ok(attempt.await?.0)
}

/// Makes a call that changes the cluster. Tries again only if the call certainly had no effect.
pub(crate) async fn change<T>(
    global: &Global,
    call: impl AsyncFn(Admin) -> Result<T, Status>,
) -> Result<T, CliError> {
    let timeout = global.timeout_or(CHANGE_TIMEOUT);
    let (deadline, mut repeats) = (Instant::now() + timeout, 0..REPEATS_MAX);
    loop {
        // The delay that the last ATM to reply has asked for.
        let delay = Cell::new(None);
        let call = async |admin| {
            let result = call(admin).await;
            let info = result
                .as_ref()
                .err()
                .and_then(Status::get_details_retry_info);
            delay.set(info.and_then(|it| it.retry_delay));
            result
        };
        let limit = Deadline(Some(timeout));
        let attempt = try_endpoints(global, CallKind::Change, timeout, limit, call).await;
        match (attempt, delay.get()) {
            (Err(CliError::Unavailable { why, .. }), Some(delay))
                if delay < deadline.saturating_duration_since(Instant::now())
                    && repeats.next().is_some() =>
            {
                let why = output::printable(&why);
                output::log(format_args!("{why}; trying again in {delay:?}"));
                tokio::time::sleep(delay).await;
            }
            (attempt, _) => return Ok(attempt?.0),
        }
    }
}

/// Opens a stream, and returns it with the endpoint that serves it. The timeout applies only to
/// `call`, which must return once the stream has started.
pub(crate) async fn follow<T>(
    global: &Global,
    call: impl AsyncFn(Admin) -> Result<T, Status>,
) -> Result<(T, Endpoint), CliError> {
    let timeout = global.timeout_or(READ_TIMEOUT);
    try_endpoints(global, CallKind::Read, timeout, Deadline(None), call).await
}

/// Like [`read`], for a `call` that returns the beginning of a list. Also returns the endpoint.
pub(crate) async fn first_part<T>(
    global: &Global,
    call: impl AsyncFn(Admin) -> Result<T, Status>,
) -> Result<(T, Endpoint), CliError> {
    let timeout = global.timeout_or(READ_TIMEOUT);
    let deadline = Deadline(Some(timeout));
    try_endpoints(global, CallKind::Read, timeout, deadline, call).await
}

/// Waits for the next part of a running stream, as long as for a read.
pub(crate) async fn next_part<T>(
    global: &Global,
    endpoint: &Endpoint,
    part: impl Future<Output = Result<T, Status>>,
) -> Result<T, CliError> {
    let timeout = global.timeout_or(READ_TIMEOUT);
    match tokio::time::timeout(timeout, part).await {
        Ok(part) => part.map_err(|status| broken(endpoint, &status)),
        Err(_) => Err(failure(
            endpoint,
            CallKind::Read,
            StatusClass::NoResponse,
            timeout_message(timeout),
        )),
    }
}

/// Converts the gRPC status that ended a running stream into a `CliError`.
pub(crate) fn broken(endpoint: &Endpoint, status: &Status) -> CliError {
    // A running stream has no deadline, so the zero timeout never appears in a message.
    let (class, why) = classify(status, Duration::ZERO);
    failure(endpoint, CallKind::Read, class, why)
}

async fn try_endpoints<T>(
    global: &Global,
    kind: CallKind,
    timeout: Duration,
    deadline: Deadline,
    call: impl AsyncFn(Admin) -> Result<T, Status>,
) -> Result<(T, Endpoint), CliError> {
    let keys = keys(global)?;
    let mut endpoints = global.endpoints.iter().peekable();
    while let Some(endpoint) = endpoints.next() {
        let attempt = try_endpoint(
            (endpoint, keys.as_ref()),
            kind,
            timeout,
            deadline.clone(),
            &call,
        );
        let failure = match attempt.await {
            Ok(response) => return Ok((response, endpoint.clone())),
            Err(failure) => failure,
        };
        match (&failure, endpoints.peek()) {
            (CliError::Unreachable { why, .. } | CliError::Unavailable { why, .. }, Some(next)) => {
                let why = output::printable(why);
                output::log(format_args!(
                    "no answer from {endpoint}: {why}; trying {next}"
                ));
            }
            _ => return Err(failure),
        }
    }
    Err(CliError::Refused("no endpoint was given".to_owned()))
}

/// Loads the key file given with `--key`, if any.
fn keys(global: &Global) -> Result<Option<Keys>, CliError> {
    let read = |path: &PathBuf| {
        // A user who holds the certificate authority's key gets the admin role.
        Keys::read(path, Role::Admin, "authority")
            .map_err(|error| CliError::Usage(format!("--key: {}", error.in_file(path))))
    };
    global.key.as_ref().map(read).transpose()
}

async fn try_endpoint<T>(
    (endpoint, keys): (&Endpoint, Option<&Keys>),
    kind: CallKind,
    timeout: Duration,
    deadline: Deadline,
    call: impl AsyncFn(Admin) -> Result<T, Status>,
) -> Result<T, CliError> {
    let channel = connect(endpoint, keys, timeout).await?;
    let admin = AdminServiceClient::with_interceptor(channel, deadline)
        .max_decoding_message_size(MESSAGE_BYTES_MAX);
    let (class, why) = match tokio::time::timeout(timeout, call(admin)).await {
        Ok(Ok(response)) => return Ok(response),
        Ok(Err(status)) => classify(&status, timeout),
        Err(_) => (StatusClass::NoResponse, timeout_message(timeout)),
    };
    Err(failure(endpoint, kind, class, why))
}

fn failure(endpoint: &Endpoint, kind: CallKind, class: StatusClass, why: String) -> CliError {
    let endpoint = endpoint.clone();
    match (class, kind) {
        (StatusClass::Refused, _) => CliError::Refused(why),
        (StatusClass::NoResponse, CallKind::Read) => CliError::Unreachable { endpoint, why },
        (StatusClass::Retryable, _) | (StatusClass::Unavailable, CallKind::Read) => {
            CliError::Unavailable { endpoint, why }
        }
        (StatusClass::NoResponse | StatusClass::Unavailable, CallKind::Change) => {
            CliError::Unknown { endpoint, why }
        }
    }
}

async fn connect(
    endpoint: &Endpoint,
    keys: Option<&Keys>,
    timeout: Duration,
) -> Result<Channel, CliError> {
    let unreachable = |why| CliError::Unreachable {
        endpoint: endpoint.clone(),
        why,
    };
    let timeout = timeout.min(CONNECT_TIMEOUT);
    let transport = transport::Endpoint::from_shared(endpoint.uri())
        .map_err(|error| unreachable(root_cause(&error)))?
        .connect_timeout(timeout);
    let late = || unreachable(format!("no connection within {timeout:?}"));
    let connected = async {
        let (Some(keys), Endpoint::Host(host)) = (keys, endpoint) else {
            return transport.connect().await;
        };
        let (keys, host) = (keys.clone(), host.clone());
        let encrypted = tower::service_fn(move |_: Uri| {
            let (keys, host) = (keys.clone(), host.clone());
            async move {
                let stream = TcpStream::connect(host).await?;
                let encrypted = keys.connect(stream).await;
                encrypted
                    .map(|(_, stream)| TokioIo::new(stream))
                    .map_err(|error| {
                        let ended = [io::ErrorKind::UnexpectedEof, io::ErrorKind::ConnectionReset];
                        if ended.contains(&error.kind()) {
                            return io::Error::other(
                                "the ATM closed the TLS handshake: it has no certificates yet or denies this address; see its log",
                            );
                        }
                        error
                    })
            }
        });
        transport.connect_with_connector(encrypted).await
    };
    match tokio::time::timeout(timeout, connected).await {
        Ok(Err(error)) if is_elapsed(&error) => Err(late()),
        Ok(connected) => connected.map_err(|error| unreachable(root_cause(&error))),
        Err(_) => Err(late()),
    }
}

/// Returns whether `error` is a timeout inside the connector, which divides its time limit among
/// all addresses of a host name.
fn is_elapsed(error: &(dyn Error + 'static)) -> bool {
    std::iter::successors(Some(error), |error| (*error).source()).any(|error| {
        error.is::<tokio::time::error::Elapsed>()
            || error
                .downcast_ref::<io::Error>()
                .is_some_and(|error| error.kind() == io::ErrorKind::TimedOut)
    })
}

/// The outcome of a call, as far as its gRPC error reveals it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StatusClass {
    /// The cluster received the request and rejected it.
    Refused,
    /// The ATM could not finish the call, for example because the leader failed. The outcome is
    /// unknown.
    Unavailable,
    /// The ATM guarantees that nothing was changed, so another ATM may be tried.
    Retryable,
    /// No response arrived from an ATM.
    NoResponse,
}

fn classify(status: &Status, timeout: Duration) -> (StatusClass, String) {
    /// `tonic`'s message for an expired deadline, on both client and server.
    const EXPIRED: &str = "Timeout expired";
    let message = || match status.message() {
        "" => status.code().to_string(),
        message => message.to_owned(),
    };
    match status.code() {
        Code::Cancelled | Code::DeadlineExceeded if status.message() == EXPIRED => {
            (StatusClass::NoResponse, timeout_message(timeout))
        }
        // `tonic` reports a missing `grpc-status` header when the peer speaks HTTP/2 but not gRPC.
        _ if status.message().starts_with("grpc-status header missing") => {
            (StatusClass::NoResponse, "it does not speak gRPC".to_owned())
        }
        // Only locally generated statuses, such as transport errors, have a source.
        _ if status.source().is_some() => (StatusClass::NoResponse, root_cause(status)),
        Code::Unavailable if status.get_details_retry_info().is_some() => {
            (StatusClass::Retryable, message())
        }
        Code::Unavailable | Code::Cancelled | Code::DeadlineExceeded => {
            (StatusClass::Unavailable, message())
        }
        Code::Unimplemented => (
            StatusClass::Refused,
            format!("that ATM does not support this command ({})", message()),
        ),
        Code::InvalidArgument => (
            StatusClass::Refused,
            without_field(status).unwrap_or_else(message),
        ),
        Code::Ok
        | Code::Unknown
        | Code::NotFound
        | Code::AlreadyExists
        | Code::PermissionDenied
        | Code::ResourceExhausted
        | Code::FailedPrecondition
        | Code::Aborted
        | Code::OutOfRange
        | Code::Internal
        | Code::DataLoss
        | Code::Unauthenticated => (StatusClass::Refused, message()),
    }
}

/// Describes an invalid field whose name is no plain word. A time such as `for_ms` has the option
/// of the same name.
fn without_field(status: &Status) -> Option<String> {
    let violation = status.get_details_bad_request()?.field_violations.pop()?;
    let (field, why) = (violation.field, violation.description);
    match field.strip_suffix("_ms") {
        Some(option) => Some(format!("--{}: {why}", option.replace('_', "-"))),
        None => field.contains('_').then_some(why),
    }
}

fn timeout_message(timeout: Duration) -> String {
    format!("no answer within {timeout:?}")
}

/// Returns the message of the innermost error. The outer ones only say "transport error".
pub(crate) fn root_cause(error: &(dyn Error + 'static)) -> String {
    let cause = std::iter::successors(Some(error), |error| (*error).source()).last();
    let io = cause.and_then(|cause| cause.downcast_ref::<io::Error>());
    match io {
        Some(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            "permission denied: run as root or as a member of the group atm".to_owned()
        }
        Some(error) if error.raw_os_error().is_some() => without_errno(error).to_lowercase(),
        Some(_) | None => cause.map_or_else(String::new, ToString::to_string),
    }
}
