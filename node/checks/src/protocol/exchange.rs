//! The `connect` check: optionally sends a request and searches the reply for a string. If neither
//! is configured, it only tests that the port is open.

use std::borrow::Cow;
use std::time::Duration;

use super::datagram;
use super::search::Search;
use crate::built_in::Target;
use crate::connection::CheckSession;
use crate::failure::{Cause, CheckFailure, CurrentStep, Step};
use crate::options::Options;
use crate::text::quoted;

/// It has the name of the step that opens a TCP connection, because it tests the same.
const OPEN_PORT: Step = Step::new("connect", "an open UDP port");

/// Returns true if the check neither sends nor expects any data.
pub(super) const fn is_empty(options: &Options) -> bool {
    options.send.is_none() && options.expect_text.is_none()
}

pub(super) async fn over_tcp(connection: &mut CheckSession<'_>) -> Result<(), CheckFailure> {
    let options = connection.options;
    if is_empty(options) {
        return Ok(());
    }
    let step = step(options);
    connection.send(&step, &request(options)).await?;
    // Wait for the first byte here, so that a server that closes without replying produces a
    // distinct error.
    connection.read_more(&step).await?;
    let mut search = search(options);
    if search.read(connection, &step, usize::MAX).await? {
        return Ok(());
    }
    Err(step.failed(search.not_found()))
}

/// Runs the check over UDP, and evaluates the server's first reply.
pub(super) async fn over_udp(
    target: &Target,
    options: &Options,
    progress: &CurrentStep,
) -> Result<(), CheckFailure> {
    let (step, request) = (step(options), request(options));
    progress.set(&step);
    let judge = |reply: &[u8]| {
        let mut search = search(options);
        Some(match search.feed(reply) {
            Ok(false) if options.expect_text.is_some() => Err(search.not_found()),
            outcome => outcome.map(drop),
        })
    };
    let outcome = datagram::exchange(target, options, &request, judge).await;
    outcome.map_err(|cause| step.failed(cause))
}

/// Tests the UDP port of a service that need not reply.
pub(super) async fn one_way(
    target: &Target,
    options: &Options,
    progress: &CurrentStep,
    limit: Duration,
) -> Result<(), CheckFailure> {
    progress.set(&OPEN_PORT);
    *progress.silence_passes.lock() = true;
    let outcome = datagram::await_refusal(target, options, limit).await;
    outcome.map_err(|error| OPEN_PORT.failed(Cause::Io(error)))
}

fn step(options: &Options) -> Step {
    let text = options.expect_text.as_deref();
    Step {
        name: "reply",
        expected: text.map_or(Cow::Borrowed("any data"), |text| quoted(text).into()),
    }
}

/// Creates the search for the expected text. The default is the empty string, which matches any
/// reply.
fn search(options: &Options) -> Search<'_> {
    let expected = options.expect_text.as_deref().unwrap_or_default();
    Search::new(Some(expected), options.standby_text.as_deref())
}

/// Returns the text to send, with the user name and the password filled in.
fn request(options: &Options) -> Vec<u8> {
    let mut rest = options.send.as_deref().unwrap_or_default();
    let Some(login) = &options.login else {
        return rest.to_vec();
    };
    let [name, password] = login.name_and_password();
    let mut request = Vec::new();
    while let Some((first, others)) = rest.split_first() {
        if let Some(after) = rest.strip_prefix(b"{name}") {
            request.extend_from_slice(name.as_bytes());
            rest = after;
        } else if let Some(after) = rest.strip_prefix(b"{password}") {
            request.extend_from_slice(password.as_bytes());
            rest = after;
        } else {
            request.push(*first);
            rest = others;
        }
    }
    request
}
