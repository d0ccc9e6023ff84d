//! The gRPC check: one call of `grpc.health.v1.Health/Check` over HTTP/2, as gRPC's documents
//! `health-checking.md` and `PROTOCOL-HTTP2.md` define it.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use h2::client::{Builder, SendRequest};
use http::{HeaderMap, Request, StatusCode};
use prost::Message as _;

use crate::connection::{CheckSession, LINE_BYTES_MAX};
use crate::failure::{Cause, CheckFailure, Step};
use crate::options::Tls;
use crate::text::{plain, quoted};

/// Servers refuse a TLS session in which HTTP/2 was not negotiated (RFC 9113 §3.2).
pub(super) const ALPN: &[u8] = b"h2";

const CALL: Step = Step::new("Health/Check", "SERVING");

/// The limit on the headers of a reply. gRPC's own clients allow between 8 and 16 KiB.
const HEADER_BYTES_MAX: u32 = 16 * 1024;

/// The time for sending GOAWAY. It needs no reply.
const CLOSING_TIME: Duration = Duration::from_millis(50);

#[derive(prost::Message)]
struct HealthCheckRequest {
    #[prost(string, tag = "1")]
    service: String,
}

#[derive(prost::Message)]
struct HealthCheckResponse {
    #[prost(int32, tag = "1")]
    status: i32,
}

pub(super) async fn run_check(connection: &mut CheckSession<'_>) -> Result<(), CheckFailure> {
    let (options, progress) = (connection.options, connection.progress);
    let request = request(connection).map_err(|why| CALL.failed(Cause::Local(why)))?;
    let service = options.query.clone().unwrap_or_default();
    let mut builder = Builder::new();
    builder.enable_push(false);
    builder.max_header_list_size(HEADER_BYTES_MAX);
    let handshake = builder.handshake(connection.stream(&CALL)?).await;
    let (sender, driver) = handshake.map_err(|error| CALL.failed(cause_of(error)))?;
    let (mut driver, mut call) = (Box::pin(driver), pin!(call(sender, request, service)));
    let outcome = tokio::select! {
        outcome = &mut call => {
            *progress.silence_passes.lock() = outcome.is_ok();
            let _ignored = tokio::time::timeout(CLOSING_TIME, driver).await;
            outcome
        }
        // A server that is shutting down may reply, and then close at once. The call has the reply
        // or the error. After a failed write, only the end of the connection wakes it.
        _ = &mut driver => {
            drop(driver);
            call.await
        }
    };
    outcome.map_err(|cause| CALL.failed(cause))
}

fn request(connection: &CheckSession<'_>) -> Result<Request<()>, String> {
    let (target, options) = (connection.target, connection.options);
    let host = options.host(target).map_err(|error| error.to_string())?;
    let scheme = match options.tls {
        Tls::None => "http",
        Tls::Implicit | Tls::StartTls => "https",
    };
    let port = target.port;
    let uri = format!("{scheme}://{host}:{port}/grpc.health.v1.Health/Check");
    let request = Request::post(uri)
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .header("user-agent", "atm-agent");
    request.body(()).map_err(|error| error.to_string())
}

async fn call(
    sender: SendRequest<Bytes>,
    request: Request<()>,
    service: String,
) -> Result<(), Cause> {
    let mut sender = sender.ready().await.map_err(cause_of)?;
    let (reply, mut stream) = sender.send_request(request, false).map_err(cause_of)?;
    let message = HealthCheckRequest { service }.encode_to_vec();
    let length = u32::try_from(message.len()).map_err(|error| Cause::Local(error.to_string()))?;
    // The first byte says that the message is not compressed.
    let framed = [&[0][..], &length.to_be_bytes(), &message].concat();
    stream.send_data(framed.into(), true).map_err(cause_of)?;
    let (head, mut body) = reply.await.map_err(cause_of)?.into_parts();
    // A call that fails at once has its status in the headers.
    check_status(&head.headers)?;
    if head.status != StatusCode::OK {
        let status = head.status.as_u16();
        return Err(Cause::Response(format!("HTTP status {status}")));
    }
    let mut received = Vec::new();
    while let Some(piece) = body.data().await {
        received.extend_from_slice(&piece.map_err(cause_of)?);
        if received.len() > LINE_BYTES_MAX {
            return Err(no_health_status(&received));
        }
    }
    if let Some(trailers) = body.trailers().await.map_err(cause_of)? {
        check_status(&trailers)?;
    }
    let [0, _, _, _, _, message @ ..] = &received[..] else {
        return Err(no_health_status(&received));
    };
    let decoded = HealthCheckResponse::decode(message);
    let name = match decoded.map_err(|_| no_health_status(&received))?.status {
        1 => return Ok(()),
        2 => "NOT_SERVING",
        3 => "SERVICE_UNKNOWN",
        _ => "UNKNOWN",
    };
    Err(Cause::Response(name.to_owned()))
}

fn check_status(fields: &HeaderMap) -> Result<(), Cause> {
    let field = |name| fields.get(name).map(http::HeaderValue::as_bytes);
    let status = match field("grpc-status") {
        None | Some(b"0") => return Ok(()),
        Some(b"5") => "NOT_FOUND (the server does not know the service)".to_owned(),
        Some(b"8") => "RESOURCE_EXHAUSTED".to_owned(),
        Some(b"12") => "UNIMPLEMENTED (the server has no health service)".to_owned(),
        Some(b"14") => "UNAVAILABLE".to_owned(),
        Some(other) => format!("grpc-status {}", quoted(other)),
    };
    Err(Cause::Response(match field("grpc-message") {
        Some(message) if !message.is_empty() => format!("{status} {}", quoted(message)),
        Some(_) | None => status,
    }))
}

fn no_health_status(received: &[u8]) -> Cause {
    Cause::Response(format!("{}, not a health status", quoted(received)))
}

fn cause_of(error: h2::Error) -> Cause {
    let text = plain(&error.to_string());
    match error.into_io() {
        Some(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => {
            Cause::Closed(Vec::new())
        }
        Some(error) => Cause::Io(error),
        None => Cause::Response(format!("an error of HTTP/2 ({text})")),
    }
}
