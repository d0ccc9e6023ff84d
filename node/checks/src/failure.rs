//! The error of a failed health check: the step, the expected result, and the actual result.

use std::borrow::Cow;
use std::time::{Duration, SystemTime};
use std::{fmt, io};

use parking_lot::Mutex;
use rustix::io::Errno;

use crate::connection::{BYTES_MAX, CONNECT, LINE_BYTES_MAX, LINES_MAX};
use crate::options::Options;
use crate::text::quoted;

/// One step of a health check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// The name shown in error messages, such as `greeting` or `EHLO`.
    pub name: &'static str,
    /// A description of a healthy server's response.
    pub expected: Cow<'static, str>,
}

impl Step {
    pub(crate) const fn new(name: &'static str, expected: &'static str) -> Self {
        Self {
            name,
            expected: Cow::Borrowed(expected),
        }
    }

    pub(crate) fn failed(&self, cause: Cause) -> CheckFailure {
        CheckFailure {
            step: self.clone(),
            cause,
        }
    }

    pub(crate) fn answered(&self, response: &[u8]) -> CheckFailure {
        self.failed(Cause::Response(quoted(response)))
    }
}

/// A failed health check. Displays as one line of printable ASCII, except for any OS error text.
#[derive(Debug, thiserror::Error)]
pub struct CheckFailure {
    pub step: Step,
    pub cause: Cause,
}

impl fmt::Display for CheckFailure {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { step, cause } = self;
        match (*step == CONNECT, cause) {
            // These causes say themselves that there was no connection.
            (true, Cause::Io(_)) => write!(out, "{cause}"),
            (true, Cause::TimedOut(_)) => write!(out, "connection {cause}"),
            _ => write!(out, "{}: expected {}: {cause}", step.name, step.expected),
        }
    }
}

impl CheckFailure {
    /// Returns true if the check failed because this host lacks file descriptors, memory or a
    /// permission. The health of the service is then unknown.
    #[must_use]
    pub fn is_local_error(&self) -> bool {
        match &self.cause {
            Cause::Io(error) => is_local_error(error),
            Cause::Local(_) => true,
            Cause::Response(_)
            | Cause::LoginRefused(_)
            | Cause::Standby
            | Cause::Closed(_)
            | Cause::Tls(_)
            | Cause::TimedOut(_)
            | Cause::LineTooLong
            | Cause::TooManyLines
            | Cause::TooManyBytes
            | Cause::Unencrypted(_) => false,
        }
    }

    /// Returns true if the server sent anything, even a TCP reset. That proves that the network
    /// path works in both directions.
    #[must_use]
    pub fn was_answered(&self) -> bool {
        use io::ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset};
        match &self.cause {
            Cause::Io(error) => {
                [BrokenPipe, ConnectionRefused, ConnectionReset].contains(&error.kind())
            }
            Cause::TimedOut(_) | Cause::Local(_) => false,
            Cause::Response(_)
            | Cause::LoginRefused(_)
            | Cause::Standby
            | Cause::Closed(_)
            | Cause::Tls(_)
            | Cause::LineTooLong
            | Cause::TooManyLines
            | Cause::TooManyBytes
            | Cause::Unencrypted(_) => true,
        }
    }

    /// Marks a wrong response as a refusal of the check's login, if `is_refusal` says so of its
    /// text, which is passed without quotes and in upper case.
    pub(crate) fn login_refused_if(self, is_refusal: impl FnOnce(&str) -> bool) -> Self {
        let Cause::Response(text) = &self.cause else {
            return self;
        };
        match is_refusal(&text.trim_matches('"').to_ascii_uppercase()) {
            true => self.step.failed(Cause::LoginRefused(text.clone())),
            false => self,
        }
    }

    /// Removes the texts of `options`, and a reply that may repeat them. A daemon needs this,
    /// because its messages have more readers than its configuration.
    #[must_use]
    pub fn without_secrets(mut self, options: &Options) -> Self {
        if options.expect_text.is_some() && ["reply", "body"].contains(&self.step.name) {
            self.step.expected = Cow::Borrowed("the configured text");
        }
        let path = &options.path;
        let has_path = path.contains('?') || (path != "/" && self.cause.to_string().contains(path));
        match options.login.is_none() && (options.send.is_some() || has_path) {
            true => self.without_text(),
            false => self,
        }
    }

    /// Removes the server's text, except for its status code. Use this once a password may have
    /// been sent.
    ///
    /// Searching the reply for the password is not enough, because a server may echo only part of a
    /// command, or change its case or encoding.
    pub(crate) fn without_text(self) -> Self {
        let code = |text: &str| match status_code(text) {
            Some(code) => format!("{code} ({WITHHELD})"),
            None => format!("unexpected ({WITHHELD})"),
        };
        let cause = match self.cause {
            Cause::Response(text) => Cause::Response(code(&text)),
            Cause::LoginRefused(text) => Cause::LoginRefused(code(&text)),
            Cause::Closed(_) => Cause::Closed(Vec::new()),
            Cause::Unencrypted(_) => Cause::Unencrypted(WITHHELD.to_owned()),
            harmless @ (Cause::Io(_)
            | Cause::Standby
            | Cause::Tls(_)
            | Cause::TimedOut(_)
            | Cause::LineTooLong
            | Cause::TooManyLines
            | Cause::TooManyBytes
            | Cause::Local(_)) => harmless,
        };
        Self { cause, ..self }
    }
}

const WITHHELD: &str = "its text may contain the password, and is not shown";

/// Extracts the leading status code from a [`Cause::Response`] text.
fn status_code(text: &str) -> Option<String> {
    let is_number = |word: &str| word.len() <= 3 && word.parse::<u16>().is_ok();
    let mut words = text.trim_start_matches('"').split([' ', '"']);
    match (words.next()?, words.next().unwrap_or_default()) {
        (code @ ("+OK" | "-ERR"), _) | (_, code @ ("OK" | "NO" | "BAD" | "BYE")) => {
            Some(code.to_owned())
        }
        ("HTTP/1.0" | "HTTP/1.1", code) if is_number(code) => Some(code.to_owned()),
        ("resultCode", code) if is_number(code) => Some(format!("resultCode {code}")),
        ("SQLSTATE", code) if code.len() == 5 => Some(format!("SQLSTATE {code}")),
        // The first line of a multi-line reply has a hyphen after the code.
        (word, _) => {
            let code = word.split('-').next()?;
            (code.len() == 3 && is_number(code)).then(|| code.to_owned())
        }
    }
}

/// Returns true if `error` is caused by this host rather than by the server or the network.
#[must_use]
pub fn is_local_error(error: &io::Error) -> bool {
    const OURS: [Errno; 8] = [
        Errno::MFILE,
        Errno::NFILE,
        Errno::NOMEM,
        Errno::NOBUFS,
        // No local port is free.
        Errno::AGAIN,
        Errno::ADDRNOTAVAIL,
        // The local firewall blocked the packet, or the process lacks a privilege.
        Errno::PERM,
        Errno::ACCESS,
    ];
    Errno::from_io_error(error).is_some_and(|error| OURS.contains(&error))
}

/// The reason that a step of a health check failed.
#[derive(Debug, thiserror::Error)]
pub enum Cause {
    /// The server sent an unexpected response, stored here quoted and escaped.
    #[error("the answer was {0}")]
    Response(String),
    /// The server does not accept the check's own login, which says nothing about its clients.
    /// Holds the response, as [`Cause::Response`] does.
    #[error("the answer was {0}")]
    LoginRefused(String),
    /// The server works, but is not the primary.
    #[error("the server is a standby")]
    Standby,
    /// The server closed the connection. Holds any incomplete line or message that it had sent.
    #[error("the server closed the connection{}", after(.0))]
    Closed(Vec<u8>),
    #[error("{}", without_errno(.0))]
    Io(io::Error),
    /// The TLS handshake failed.
    #[error("{0}")]
    Tls(String),
    /// The step did not finish within the caller's time limit.
    #[error("timed out after {0:?}")]
    TimedOut(Duration),
    /// The server sent a line longer than [`LINE_BYTES_MAX`].
    #[error("a line of more than {LINE_BYTES_MAX} bytes")]
    LineTooLong,
    /// The server sent more than [`LINES_MAX`] lines.
    #[error("more than {LINES_MAX} lines")]
    TooManyLines,
    /// The server sent more than [`BYTES_MAX`] bytes.
    #[error("more than {BYTES_MAX} bytes")]
    TooManyBytes,
    /// More plaintext arrived after the server agreed to start TLS. A man in the middle may have
    /// injected it (CVE-2011-0411).
    #[error("the server sent plaintext before the handshake: {0}")]
    Unencrypted(String),
    /// This host could not run the check. The server is not at fault.
    #[error("{0}")]
    Local(String),
}

fn without_errno(error: &io::Error) -> String {
    let errno = error.raw_os_error().map(nix::errno::Errno::from_raw);
    errno.map_or_else(|| error.to_string(), |it| it.desc().to_lowercase())
}

fn after(partial: &[u8]) -> String {
    if partial.is_empty() {
        String::new()
    } else {
        format!(" after {}", quoted(partial))
    }
}

/// Records what a check has seen so far, because a timeout drops the check itself.
#[derive(Default)]
pub(crate) struct CurrentStep {
    step: Mutex<Option<Step>>,
    /// The start of the reply, quoted, while the check is still waiting for the expected text.
    reply: Mutex<Option<String>>,
    /// True while the check has passed unless the server objects.
    pub(crate) silence_passes: Mutex<bool>,
    /// The time at which the server's certificate expires.
    pub(crate) expires: Mutex<Option<SystemTime>>,
}

impl CurrentStep {
    pub(crate) fn set(&self, step: &Step) {
        *self.step.lock() = Some(step.clone());
    }

    pub(crate) fn set_reply(&self, start: &[u8]) {
        *self.reply.lock() = Some(quoted(start));
    }

    /// Returns the error for a check that has timed out.
    pub(crate) fn timed_out(&self, limit: Duration) -> CheckFailure {
        let reply = self.reply.lock();
        self.step().failed(match reply.as_deref() {
            Some(reply) => Cause::Response(format!("{reply}, until the timeout of {limit:?}")),
            None => Cause::TimedOut(limit),
        })
    }

    pub(crate) fn step(&self) -> Step {
        let step = self.step.lock();
        step.clone().unwrap_or(Step::new("start", "a first step"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_names_step_expectation_and_what_was_seen() {
        let greeting = Step::new("greeting", "220");
        for (cause, sentence) in [
            (
                Cause::Response(quoted(b"554 no")),
                r#"greeting: expected 220: the answer was "554 no""#,
            ),
            (
                Cause::Closed(Vec::new()),
                "greeting: expected 220: the server closed the connection",
            ),
            (
                Cause::Closed(b"22".to_vec()),
                r#"greeting: expected 220: the server closed the connection after "22""#,
            ),
            (
                Cause::TimedOut(Duration::from_secs(10)),
                "greeting: expected 220: timed out after 10s",
            ),
            (
                Cause::LineTooLong,
                "greeting: expected 220: a line of more than 8192 bytes",
            ),
        ] {
            assert_eq!(greeting.failed(cause).to_string(), sentence);
        }
    }

    #[test]
    fn what_this_host_lacks_is_no_word_about_a_service() {
        let connect = Step::new("connect", "a TCP connection");
        let failed = |error: Errno| connect.failed(Cause::Io(error.into()));
        assert!(failed(Errno::MFILE).is_local_error());
        assert!(connect.failed(Cause::Local(String::new())).is_local_error());
        for of_the_service in [Errno::CONNREFUSED, Errno::HOSTUNREACH, Errno::NETUNREACH] {
            assert!(!failed(of_the_service).is_local_error());
        }
        assert!(!connect.failed(Cause::Closed(Vec::new())).is_local_error());

        assert!(failed(Errno::CONNREFUSED).was_answered());
        assert!(!failed(Errno::NETUNREACH).was_answered());
        let silence = connect.failed(Cause::TimedOut(Duration::from_secs(1)));
        assert_eq!(silence.to_string(), "connection timed out after 1s");
        assert!(!silence.was_answered());
    }

    #[test]
    fn only_the_status_code_remains_of_a_reply_to_a_login() {
        let step = Step::new("login", "success");
        for (reply, code) in [
            ("500 'PASS tulip': not understood", "500"),
            ("535-5.7.8 AGNoZWNrAHR1bGlw", "535"),
            ("535", "535"),
            ("-ERR TULIP", "-ERR"),
            ("a3 BAD LOGIN check tul", "BAD"),
            ("* BYE tulip", "BYE"),
            ("HTTP/1.1 401 Y2hlY2s6dHVsaXA=", "401"),
            ("PASS tulip", "unexpected"),
            ("4711tulip", "unexpected"),
            ("", "unexpected"),
        ] {
            assert_eq!(
                step.answered(reply.as_bytes()).without_text().to_string(),
                format!("login: expected success: the answer was {code} ({WITHHELD})")
            );
        }
        let closed = step.failed(Cause::Closed(b"500 PASS tul".to_vec()));
        assert!(closed.without_text().to_string().ends_with("connection"));
    }

    #[test]
    fn progress_is_the_latest_step() {
        let progress = CurrentStep::default();
        assert_eq!(progress.step().name, "start");
        progress.set(&Step::new("greeting", "220"));
        progress.set(&Step::new("EHLO", "250"));
        assert_eq!(progress.step(), Step::new("EHLO", "250"));
    }
}
