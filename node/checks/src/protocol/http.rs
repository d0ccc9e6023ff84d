//! The HTTP/1.1 check (RFC 9112): sends one GET and reads the status line and headers. The body is
//! read only if there is text to search for.

use std::borrow::Cow;

use super::search::Search;
use crate::built_in::Target;
use crate::connection::CheckSession;
use crate::failure::{Cause, CheckFailure, Step};
use crate::options::{BadOption, Options, Tls};
use crate::text::quoted;

/// The start of a status line, up to the minor version.
const HTTP_1: &[u8] = b"HTTP/1.";

const UNAUTHORIZED: u16 = 401;

/// The limit on the bytes between the chunks of a body. Each chunk takes time, however small it is.
/// This is enough for a MiB in chunks of 64 bytes.
const FRAMING_BYTES_MAX: usize = 128 * 1024;

/// Checks that `path` is valid in a request line.
pub(crate) fn checked_path(path: &str) -> Result<&str, BadOption> {
    if path.starts_with('/') && path.bytes().all(|byte| byte.is_ascii_graphic()) {
        Ok(path)
    } else {
        Err(BadOption::Path(path.to_owned()))
    }
}

pub(super) async fn run_check(connection: &mut CheckSession<'_>) -> Result<(), CheckFailure> {
    let (target, options) = (connection.target, connection.options);
    let get = Step {
        name: "GET",
        expected: Cow::Owned(format!("a status of {}", options.expect)),
    };
    let request =
        request(target, options).map_err(|error| get.failed(Cause::Local(error.to_string())))?;
    connection.send(&get, request.as_bytes()).await?;
    loop {
        match head(connection.unread()) {
            ResponseHead::Incomplete => connection.read_more(&get).await?,
            // Skip interim responses such as 100 Continue and 103 Early Hints (RFC 9110 §15.2).
            ResponseHead::Complete(length, 100 | 102..=199) => drop(connection.take(length)),
            ResponseHead::Complete(length, status) => {
                let head = connection.take(length);
                return check_response(connection, &get, &head, status, options).await;
            }
            ResponseHead::Invalid => {
                return Err(get.answered(first_line(connection.unread())));
            }
        }
    }
}

/// Checks the status code, and searches the response for the expected and standby strings.
async fn check_response(
    connection: &mut CheckSession<'_>,
    get: &Step,
    head: &[u8],
    status: u16,
    options: &Options,
) -> Result<(), CheckFailure> {
    let is_healthy = options.expect.contains(status);
    let expected = options.expect_text.as_deref().filter(|_| is_healthy);
    // Search for the standby text regardless of status: a standby typically returns an error.
    let standby = options.standby_text.as_deref();
    let in_head = Search::new(None, standby).feed(head);
    in_head.map_err(|cause| get.failed(cause))?;
    if expected.is_some() || standby.is_some() {
        let step = Step {
            name: "body",
            expected: expected.map_or(Cow::Borrowed("its end"), |text| quoted(text).into()),
        };
        let mut search = Search::new(expected, standby);
        let is_found = search_body(connection, head, status, &step, &mut search).await?;
        if expected.is_some() && !is_found {
            return Err(step.failed(search.not_found()));
        }
    }
    match is_healthy {
        true => Ok(()),
        false => {
            let failure = get.answered(first_line(head));
            Err(failure.login_refused_if(|_| status == UNAUTHORIZED && options.login.is_some()))
        }
    }
}

/// Searches the body up to its end (RFC 9112 §6.3). Returns true if it has the expected text.
async fn search_body(
    connection: &mut CheckSession<'_>,
    head: &[u8],
    status: u16,
    step: &Step,
    search: &mut Search<'_>,
) -> Result<bool, CheckFailure> {
    if matches!(status, 204 | 304) {
        return Ok(false);
    }
    let head = String::from_utf8_lossy(head).to_ascii_lowercase();
    let field = |name: &str| head.lines().find_map(|line| line.strip_prefix(name));
    if !field("transfer-encoding:").is_some_and(|value| value.contains("chunked")) {
        let length = field("content-length:").and_then(|value| value.trim().parse().ok());
        let length = length.unwrap_or(usize::MAX);
        return search.read(connection, step, length).await;
    }
    // A chunk consists of a size line, the data and a line ending (RFC 9112 §7.1).
    let mut framing = 0;
    while framing < FRAMING_BYTES_MAX {
        let line = connection.line(step).await?;
        let length = chunk_size(&line).ok_or_else(|| step.answered(&line))?;
        if length == 0 {
            return Ok(false);
        }
        if search.read(connection, step, length).await? {
            return Ok(true);
        }
        framing += line.len() + connection.line(step).await?.len() + 2 * b"\r\n".len();
    }
    let text = format!("in chunks with more than {FRAMING_BYTES_MAX} bytes between them");
    Err(step.failed(Cause::Response(text)))
}

fn chunk_size(line: &[u8]) -> Option<usize> {
    let digits = std::str::from_utf8(line).ok()?.split(';').next()?;
    usize::from_str_radix(digits.trim(), 16).ok()
}

fn request(target: &Target, options: &Options) -> Result<String, BadOption> {
    let path = checked_path(&options.path)?;
    let host = options.host(target)?;
    let port = match (options.tls, target.port) {
        (Tls::None, 80) | (Tls::Implicit | Tls::StartTls, 443) => String::new(),
        (_, port) => format!(":{port}"),
    };
    let login = match &options.login {
        Some(login) => format!("Authorization: Basic {}\r\n", login.basic()),
        None => String::new(),
    };
    Ok(format!(
        "GET {path} HTTP/1.1\r\nHost: {host}{port}\r\nUser-Agent: httpAgent\r\nAccept: */*\r\n{login}Connection: close\r\n\r\n"
    ))
}

#[derive(Debug, PartialEq, Eq)]
enum ResponseHead {
    /// The headers are complete. Holds their length in bytes and the status code.
    Complete(usize, u16),
    Incomplete,
    /// The data does not start with an HTTP/1 status line.
    Invalid,
}

/// Parses a response up to the empty line that ends the headers (RFC 9112 §2.1). Header fields are
/// not validated, because browsers accept malformed ones too.
fn head(bytes: &[u8]) -> ResponseHead {
    let mut lines = bytes.split_inclusive(|byte| *byte == b'\n');
    let first = lines.next().unwrap_or_default();
    let mut length = first.len();
    if !first.ends_with(b"\n") {
        let begins = first.iter().zip(HTTP_1).all(|(there, here)| there == here);
        return if begins {
            ResponseHead::Incomplete
        } else {
            ResponseHead::Invalid
        };
    }
    let Some(status) = status(first) else {
        return ResponseHead::Invalid;
    };
    for line in lines {
        length += line.len();
        if matches!(line, b"\r\n" | b"\n") {
            return ResponseHead::Complete(length, status);
        }
    }
    ResponseHead::Incomplete
}

/// Parses a status line: the version, a space, three digits and an optional reason (RFC 9112 §4).
fn status(line: &[u8]) -> Option<u16> {
    let [b'0'..=b'9', b' ', rest @ ..] = line.strip_prefix(HTTP_1)? else {
        return None;
    };
    let (digits, rest) = rest.split_first_chunk::<3>()?;
    let ends = rest.first().is_none_or(u8::is_ascii_whitespace);
    let status = std::str::from_utf8(digits).ok()?.parse().ok();
    status.filter(|_| ends)
}

fn first_line(bytes: &[u8]) -> &[u8] {
    let line = bytes.split(|byte| *byte == b'\n').next().unwrap_or(bytes);
    line.strip_suffix(b"\r").unwrap_or(line)
}
