//! A loopback server that follows a script for one client and records the requests.

use std::fmt::Debug;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use checks::{BuiltInCheck, CheckFailure, Options, Target, Tls, Transport, check_within};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};

/// One step of a server's script.
#[derive(Clone, Debug)]
pub(crate) enum Act {
    Send(Vec<u8>),
    /// Reads a line that must start with this prefix.
    Recv(&'static str),
    /// Reads this many bytes.
    RecvBytes(usize),
    /// Reads exactly these bytes.
    RecvExactly(Vec<u8>),
    /// Upgrades the connection to TLS.
    Tls,
    /// Sends these bytes repeatedly until the client disconnects.
    Flood(&'static [u8]),
    /// Closes the connection without waiting for the client.
    Close,
}

pub(crate) fn send(words: impl AsRef<[u8]>) -> Act {
    Act::Send(words.as_ref().to_vec())
}

pub(crate) fn recv(line: &'static str) -> Act {
    Act::Recv(line)
}

/// Parses a script in the notation of the RFCs, with ` | ` between the steps.
///
/// - `S: text` sends the text and CRLF. `S: text...` sends only the text.
/// - `C: text` reads a line that must start with the text.
/// - `flood: text` and `close` stand for [`Act::Flood`] and [`Act::Close`].
pub(crate) fn transcript(steps: &'static str) -> Vec<Act> {
    let parse = |step: &'static str| match step.split_once(": ") {
        Some(("S", text)) => match text.strip_suffix("...") {
            Some(part) => send(part),
            None => send(format!("{text}\r\n")),
        },
        Some(("C", line)) => recv(line),
        Some(("flood", text)) => Act::Flood(text.as_bytes()),
        None if step == "close" => Act::Close,
        _ => panic!("{step:?} is not a step"),
    };
    steps.split(" | ").map(parse).collect()
}

/// A list of steps, or a [`transcript`].
pub(crate) trait Script {
    fn into_acts(self) -> Vec<Act>;
}

impl Script for &'static str {
    fn into_acts(self) -> Vec<Act> {
        transcript(self)
    }
}

impl Script for Vec<Act> {
    fn into_acts(self) -> Vec<Act> {
        self
    }
}

impl<const N: usize> Script for [Act; N] {
    fn into_acts(self) -> Vec<Act> {
        self.into()
    }
}

/// A server that runs a script for its first client and records the lines received until the client
/// closes.
pub(crate) struct Scripted {
    pub(crate) target: Target,
    received: JoinHandle<Vec<String>>,
}

impl Scripted {
    pub(crate) async fn start(acts: Vec<Act>) -> Self {
        Self::start_at(Ipv4Addr::LOCALHOST.into(), acts).await
    }

    pub(crate) async fn start_at(address: IpAddr, acts: Vec<Act>) -> Self {
        let listener = TcpListener::bind(SocketAddr::new(address, 0))
            .await
            .unwrap();
        let target = target(listener.local_addr().unwrap(), Transport::Tcp);
        let received = tokio::spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            drop(listener);
            play(Box::new(stream), acts).await
        });
        Self { target, received }
    }

    /// Runs one script for each client, in the order in which they connect.
    pub(crate) async fn start_many(scripts: Vec<Vec<Act>>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let target = target(listener.local_addr().unwrap(), Transport::Tcp);
        let received = tokio::spawn(async move {
            let (mut plays, mut received) = (Vec::new(), Vec::new());
            for acts in scripts {
                let (stream, _) = listener.accept().await.unwrap();
                plays.push(tokio::spawn(play(Box::new(stream), acts)));
            }
            for play in plays {
                received.extend(play.await.unwrap());
            }
            received
        });
        Self { target, received }
    }

    /// Waits up to ten seconds for the client to close, and returns the lines received.
    pub(crate) async fn received(self) -> Vec<String> {
        tokio::time::timeout(Duration::from_secs(10), self.received)
            .await
            .expect("the client has closed")
            .unwrap()
    }
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

async fn play(mut stream: Box<dyn Stream>, acts: Vec<Act>) -> Vec<String> {
    let mut received = Vec::new();
    for act in acts {
        match act {
            Act::Send(words) => {
                stream.write_all(&words).await.unwrap();
                stream.flush().await.unwrap();
            }
            Act::Recv(expected) => {
                let line = line(&mut stream).await.unwrap_or_default();
                assert!(
                    line.starts_with(expected),
                    "expected {expected}, heard {line:?}"
                );
                received.push(line);
            }
            Act::RecvBytes(count) => {
                let mut bytes = vec![0; count];
                stream.read_exact(&mut bytes).await.unwrap();
            }
            Act::RecvExactly(expected) => {
                let mut bytes = vec![0; expected.len()];
                stream.read_exact(&mut bytes).await.unwrap();
                let shown = |bytes: &[u8]| bytes.escape_ascii().to_string();
                assert_eq!(shown(&bytes), shown(&expected));
            }
            Act::Tls => match acceptor().accept(stream).await {
                Ok(session) => stream = Box::new(session),
                Err(_) => return received,
            },
            Act::Flood(words) => {
                let many = words.repeat(1024);
                while stream.write_all(&many).await.is_ok() {}
            }
            Act::Close => {
                let _closed_anyway = stream.shutdown().await;
                return received;
            }
        }
    }
    while let Some(line) = line(&mut stream).await {
        received.push(line);
    }
    received
}

/// Reads the next line, or the remaining bytes at end of stream.
async fn line(stream: &mut Box<dyn Stream>) -> Option<String> {
    let mut line = Vec::new();
    while let Ok(byte) = stream.read_u8().await {
        if byte == b'\n' {
            return Some(text(&line));
        }
        line.push(byte);
    }
    (!line.is_empty()).then(|| text(&line))
}

fn text(line: &[u8]) -> String {
    String::from_utf8_lossy(line).trim_end().to_owned()
}

/// Returns a TLS acceptor with a self-signed certificate for `mail.example`.
fn acceptor() -> TlsAcceptor {
    let made = rcgen::generate_simple_self_signed(["mail.example".to_owned()]).unwrap();
    TlsAcceptor::from(Arc::new(server_config(&made.cert, &made.signing_key)))
}

pub(crate) fn server_config(
    certificate: &rcgen::Certificate,
    key: &rcgen::KeyPair,
) -> ServerConfig {
    let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));
    ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], key)
        .unwrap()
}

/// A server script and the expected result of checking that server.
pub(crate) struct Case {
    name: &'static str,
    acts: Vec<Act>,
    options: Options,
    /// The expected text of the error message, or `None` if the check should pass.
    failure: Option<&'static str>,
    last: Last,
}

/// The last line that the server should receive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Last {
    Goodbye,
    /// This exact line, or an empty string if the server should receive nothing.
    Line(&'static str),
    /// Any line. Closing a socket with unread data resets the connection, which may discard the
    /// quit command.
    Any,
}

pub(crate) fn healthy(name: &'static str, acts: impl Script) -> Case {
    Case {
        name,
        acts: acts.into_acts(),
        options: Options::default(),
        failure: None,
        last: Last::Goodbye,
    }
}

pub(crate) fn failing(name: &'static str, acts: impl Script, failure: &'static str) -> Case {
    Case {
        failure: Some(failure),
        ..healthy(name, acts)
    }
}

impl Case {
    /// Expects `line` to be the last line received, instead of the quit command. An empty string
    /// expects no lines.
    pub(crate) fn last(self, line: &'static str) -> Self {
        let last = Last::Line(line);
        Self { last, ..self }
    }

    /// Marks a case in which the server sends more than the check reads.
    pub(crate) fn flooded(self) -> Self {
        let last = Last::Any;
        Self { last, ..self }
    }

    pub(crate) fn with(self, change: impl FnOnce(&mut Options)) -> Self {
        let mut options = self.options;
        change(&mut options);
        Self { options, ..self }
    }
}

/// The error text for a server that stops responding.
pub(crate) const SILENCE: &str = "timed out after 1s";

pub(crate) async fn play_all(
    built_in: BuiltInCheck,
    goodbye: &str,
    cases: impl IntoIterator<Item = Case>,
) {
    for case in cases {
        let server = Scripted::start(case.acts.clone()).await;
        let limit = limit(case.failure);
        let outcome = check_within(built_in, &server.target, &case.options, limit).await;
        judge(case.name, &outcome, case.failure);
        let received = server.received().await;
        let expected = match case.last {
            Last::Goodbye => goodbye,
            Last::Line(line) => line,
            Last::Any => continue,
        };
        let last = received.last().map_or("", String::as_str);
        assert_eq!(last, expected, "{built_in:?}, {}: {received:?}", case.name);
    }
}

/// Returns the time limit of a check. It is short against a server that stops responding.
pub(crate) fn limit(failure: Option<&str>) -> Duration {
    let is_silent = failure.is_some_and(|why| why.contains(SILENCE));
    Duration::from_secs(if is_silent { 1 } else { 10 })
}

pub(crate) fn judge(case: impl Debug, outcome: &Result<(), CheckFailure>, failure: Option<&str>) {
    match (outcome, failure) {
        (Ok(()), None) => {}
        (Err(failure), Some(expected)) => {
            let sentence = failure.to_string();
            assert!(sentence.contains(expected), "{case:?}: {sentence}");
            assert!(!sentence.contains('\n'), "{case:?}: {sentence:?}");
        }
        (outcome, expected) => panic!("{case:?}: {outcome:?}, not {expected:?}"),
    }
}

pub(crate) fn target(at: impl Into<SocketAddr>, transport: Transport) -> Target {
    let at = at.into();
    Target {
        address: at.ip(),
        port: at.port(),
        transport,
    }
}

pub(crate) fn with_tls(tls: Tls) -> Options {
    Options {
        tls,
        ..Options::default()
    }
}

/// Runs a check that must fail, and returns its error message.
pub(crate) async fn check_error(
    built_in: BuiltInCheck,
    target: &Target,
    options: &Options,
) -> String {
    let outcome = check_within(built_in, target, options, Duration::MAX).await;
    outcome.unwrap_err().to_string()
}
