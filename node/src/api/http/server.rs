//! An HTTP/1.1 server with strict limits. A flood may lock other clients out of these ports, but it
//! cannot take the CPU time and file descriptors that Raft needs.

use std::convert::Infallible;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::StatusCode;
use hyper::body::{Body, Bytes, Incoming};
use hyper::header::{self, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::Status;

use super::failure::Failure;
use crate::host::{ApiThread, listener};
use crate::rules::Rules;

/// Connection limits per port and per client address. A browser opens six connections.
const CONNECTIONS_MAX: usize = 128;
const PER_ADDRESS_MAX: usize = 24;

/// The pause after each accepted connection.
const ACCEPT_PAUSE: Duration = Duration::from_millis(10);
/// The number of refused connections between pauses. Refusing is cheap, and pausing after every
/// refusal would delay other clients.
const REFUSALS_AT_ONCE: u64 = 128;
/// The pause before each response on a connection.
const RESPONSE_PAUSE: Duration = Duration::from_millis(50);

/// Bounds on the pause after a metrics scrape. The pause is four times the scrape's duration.
const REST_MIN: Duration = Duration::from_millis(20);
const REST_MAX: Duration = Duration::from_millis(200);

/// The timeout for a TLS handshake, a request's headers, or its body.
pub(super) const READ_MAX: Duration = Duration::from_secs(10);
/// The period during which a connection accepts new requests. Afterwards the connection is closed
/// once its last response has completed, or has stalled for the same period.
const LIFE: Duration = Duration::from_mins(1);
const HEAD_BYTES_MAX: usize = 16 << 10;

pub(super) const JSON: &str = "application/json";
pub(super) const TEXT: &str = "text/plain; charset=utf-8";

const POLICY: &str =
    "default-src 'self'; img-src 'self' data:; frame-ancestors 'none'; base-uri 'none'";

pub(super) type Request = hyper::Request<Incoming>;
pub(super) type HttpResponse = hyper::Response<UnsyncBoxBody<Bytes, Infallible>>;

/// The way to interpret a FIN that a client sends before the response is complete.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum HalfClose {
    /// The client is still waiting for the response, as simple probes do.
    Waits,
    /// The client has gone, so a stream must release its resources.
    Cancels,
}

/// Runs `serve_connection` on `thread` for each connection that `rules` and the limits allow.
pub(super) async fn accept<F>(
    listener: TcpListener,
    rules: &Rules,
    thread: &ApiThread,
    serve_connection: impl Fn(TcpStream, IpAddr) -> F,
) -> !
where
    F: Future<Output = ()> + Send + 'static,
{
    let (mut tasks, mut clients) = (JoinSet::new(), Vec::new());
    loop {
        if let Ok((stream, from)) = listener.accept().await {
            while let Some(Ok((ended, ()))) = tasks.try_join_next_with_id() {
                clients.retain(|(id, _)| *id != ended);
            }
            let from = from.ip().to_canonical();
            let own = clients
                .iter()
                .filter(|(_, address)| *address == from)
                .count();
            if rules.allow(from) && own < PER_ADDRESS_MAX && clients.len() < CONNECTIONS_MAX {
                let _slower_without = stream.set_nodelay(true);
                let (thread, connection) = (thread.clone(), serve_connection(stream, from));
                let task = tasks.spawn(async move { thread.run(connection).await.unwrap_or(()) });
                clients.push((task.id(), from));
            } else {
                listener::count_refusal();
                if !listener::refused().is_multiple_of(REFUSALS_AT_ONCE) {
                    continue;
                }
            }
        }
        sleep(ACCEPT_PAUSE).await;
    }
}

/// Serves the requests of one connection.
pub(super) async fn serve<F: Future<Output = HttpResponse>>(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    half_close: HalfClose,
    handler: impl Fn(Request) -> F,
) {
    let has_sent = Arc::new(AtomicBool::new(false));
    let service = service_fn(|request| {
        let (handler, has_sent) = (handler(request), Arc::clone(&has_sent));
        async move {
            sleep(RESPONSE_PAUSE).await;
            let response = handler.await;
            if response.body().size_hint().exact().is_some() {
                return Ok::<_, Infallible>(response);
            }
            let mark = move |frame| {
                has_sent.store(true, Ordering::Relaxed);
                frame
            };
            Ok(response.map(|body| body.map_frame(mark).boxed_unsync()))
        }
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(READ_MAX)
        .max_buf_size(HEAD_BYTES_MAX)
        .half_close(half_close == HalfClose::Waits);
    let mut connection = pin!(http.serve_connection(TokioIo::new(stream), service));
    if timeout(LIFE, connection.as_mut()).await.is_err() {
        connection.as_mut().graceful_shutdown();
        while timeout(LIFE, connection.as_mut()).await.is_err()
            && has_sent.swap(false, Ordering::Relaxed)
        {}
    }
}

/// Reads a JSON body of at most `bytes_max` bytes. An empty body stands for an empty object.
pub(super) async fn read_json(request: Request, bytes_max: usize) -> Result<Bytes, Failure> {
    let too_large = || Status::out_of_range(format!("this call accepts at most {bytes_max} bytes"));
    if request.body().size_hint().lower() > bytes_max as u64 {
        return Err(too_large().into());
    }
    let body = Limited::new(request.into_body(), bytes_max).collect();
    match timeout(READ_MAX, body).await {
        Ok(Ok(body)) => {
            let body = Some(body.to_bytes()).filter(|body| !body.is_empty());
            Ok(body.unwrap_or(Bytes::from_static(b"{}")))
        }
        Ok(Err(error)) if error.is::<LengthLimitError>() => Err(too_large().into()),
        Ok(Err(error)) => Err(Status::invalid_argument(error.to_string()).into()),
        Err(_elapsed) => Err(Failure::invalid(
            StatusCode::REQUEST_TIMEOUT,
            format!("send the body within {READ_MAX:?}"),
        )),
    }
}

/// Runs `work` under the `turn` lock, once the pause after the previous request has elapsed.
pub(super) async fn serialize<T>(
    turn: &Mutex<Option<Instant>>,
    work: impl Future<Output = T>,
) -> T {
    let mut next = turn.lock().await;
    sleep_until(next.unwrap_or_else(Instant::now)).await;
    let begun = Instant::now();
    let done = work.await;
    *next = Some(Instant::now() + (begun.elapsed() * 4).clamp(REST_MIN, REST_MAX));
    done
}

pub(super) fn response(
    status: StatusCode,
    kind: &'static str,
    body: impl Into<Bytes>,
) -> HttpResponse {
    with_body(status, kind, Full::new(body.into()).boxed_unsync())
}

pub(super) fn with_body(
    status: StatusCode,
    kind: &'static str,
    body: UnsyncBoxBody<Bytes, Infallible>,
) -> HttpResponse {
    let mut response = HttpResponse::new(body);
    *response.status_mut() = status;
    let headers = [
        (header::CONTENT_TYPE, kind),
        (header::CACHE_CONTROL, "no-store"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CONTENT_SECURITY_POLICY, POLICY),
    ];
    response
        .headers_mut()
        .extend(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
    response
}
