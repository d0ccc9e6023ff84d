//! HTTP/1.1 (RFC 9112), as much of it as a test needs: one request a connection, bodies with a
//! length.
//!
//! | request | answer |
//! |---|---|
//! | `GET /name` | the server's name |
//! | `GET /content/<seed>/<bytes>` | that [`content`] |
//! | `PUT /content` | the [`digest`] of the body that came |

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use rand::prelude::*;
use rand_pcg::Pcg64;
use sha2::{Digest as _, Sha256};

use crate::worker::Worker;

/// A connection is closed after this long without progress. This exceeds a failover plus TCP's
/// backoff.
const PROGRESS_MAX: Duration = Duration::from_secs(10);

/// Time limit for a request to start. It is long because one client stays idle throughout a
/// scenario's checks.
const SILENCE_MAX: Duration = Duration::from_mins(10);

/// Interval for polling the listener and the stop flag.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Returns reproducible pseudo-random bytes that make loss, duplication and reordering detectable.
pub fn content(seed: u64, bytes: usize) -> Vec<u8> {
    let mut content = vec![0; bytes];
    Pcg64::seed_from_u64(seed).fill_bytes(&mut content);
    content
}

/// SHA-256 in hexadecimal digits.
pub fn digest(bytes: &[u8]) -> String {
    let hash = Sha256::digest(bytes);
    hash.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// A running HTTP server. It stops accepting connections when dropped.
#[derive(Debug)]
pub struct HttpServer {
    _worker: Worker,
}

impl HttpServer {
    /// Listens on `address`. Every response includes `name`.
    pub fn start(address: SocketAddr, name: &str) -> io::Result<Self> {
        Self::on(TcpListener::bind(address)?, name)
    }

    fn on(listener: TcpListener, name: &str) -> io::Result<Self> {
        listener.set_nonblocking(true)?;
        let name: Arc<str> = name.into();
        let worker = Worker::start("http", move |stop| {
            while !stop.load(Ordering::SeqCst) {
                // Back off if no client is waiting or descriptors have run out.
                let Ok((stream, _)) = listener.accept() else {
                    thread::sleep(POLL_INTERVAL);
                    continue;
                };
                let name = Arc::clone(&name);
                // The client reports any error.
                thread::spawn(move || serve(&stream, &name));
            }
        });
        worker.map(|worker| Self { _worker: worker })
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    pub server: String,
    pub body: Vec<u8>,
}

/// Sends a GET request for `path`.
pub fn get(stream: &TcpStream, path: &str) -> io::Result<Response> {
    exchange(stream, &format!("GET {path}"), &[])
}

/// Uploads `content` with a PUT request.
pub fn put(stream: &TcpStream, content: &[u8]) -> io::Result<Response> {
    exchange(stream, "PUT /content", content)
}

fn exchange(stream: &TcpStream, request: &str, body: &[u8]) -> io::Result<Response> {
    write(stream, &format!("{request} HTTP/1.1\r\nHost: vip"), body)?;
    let (first, server, body) = read(stream)?;
    if first != "HTTP/1.1 200 OK" {
        return Err(io::Error::other(format!("no answer: {first:?}")));
    }
    Ok(Response { server, body })
}

fn serve(stream: &TcpStream, name: &str) -> io::Result<()> {
    stream.set_read_timeout(Some(SILENCE_MAX))?;
    stream.peek(&mut [0])?;
    let (request, _, body) = read(stream)?;
    let path = request.split(' ').nth(1).unwrap_or_default();
    let numbers = path.strip_prefix("/content/");
    let response = if let Some((seed, bytes)) = numbers.and_then(|both| both.split_once('/')) {
        let wrong = |_| io::Error::from(io::ErrorKind::InvalidData);
        content(seed.parse().map_err(wrong)?, bytes.parse().map_err(wrong)?)
    } else if request.starts_with("PUT ") {
        digest(&body).into_bytes()
    } else {
        name.as_bytes().to_vec()
    };
    write(
        stream,
        &format!("HTTP/1.1 200 OK\r\nServer: {name}"),
        &response,
    )
}

fn write(mut to: &TcpStream, head: &str, body: &[u8]) -> io::Result<()> {
    to.set_write_timeout(Some(PROGRESS_MAX))?;
    let length = format!("{head}\r\nContent-Length: {}\r\n\r\n", body.len());
    to.write_all(length.as_bytes())?;
    to.write_all(body)
}

/// Reads a message, and returns its first line, server name and body.
fn read(from: &TcpStream) -> io::Result<(String, String, Vec<u8>)> {
    from.set_read_timeout(Some(PROGRESS_MAX))?;
    let mut from = BufReader::new(from);
    let mut line = || {
        let mut line = String::new();
        from.read_line(&mut line)?;
        match line.strip_suffix("\r\n") {
            Some(line) => Ok(line.to_owned()),
            None => Err(io::Error::from(io::ErrorKind::UnexpectedEof)),
        }
    };
    let first = line()?;
    let (mut server, mut length) = (String::new(), 0);
    while let Some((field, value)) = line()?.split_once(": ") {
        match field {
            "Server" => value.clone_into(&mut server),
            "Content-Length" => length = value.parse().map_err(io::Error::other)?,
            _ => {}
        }
    }
    let mut body = Vec::new();
    from.take(length).read_to_end(&mut body)?;
    if body.len() as u64 == length {
        return Ok((first, server, body));
    }
    let short = format!("{} of {length} bytes came", body.len());
    Err(io::Error::new(io::ErrorKind::UnexpectedEof, short))
}
