//! Health checks that run one real transaction against a service. The original product calls them
//! Application Stability Agents.
//!
//! [`check_within`] runs a [`BuiltInCheck`] against a [`Target`]. [`program::run_with`] runs a
//! check program with the original product's calling convention,
//! `<program> <ip> <port> <socktype>`. [`command_line`] implements the programs `smtpAgent`,
//! `popAgent` and so on.
//!
//! A check does only what an anonymous client may do: it reads the greeting, asks for capabilities,
//! and ends the session as the protocol requires. It logs in only if given a [`Login`], and never
//! changes data. Server responses are limited in size ([`LINE_BYTES_MAX`], [`LINES_MAX`],
//! [`BYTES_MAX`]) and are escaped in error messages.
//!
//! This crate depends on no other crate of the workspace. `protocol/` defines the requests and the
//! valid responses, `connection.rs` does the IO, and `tls.rs` sets up TLS. The only other file that
//! opens a socket is `protocol/datagram.rs`, for UDP.
//!
//! # Certificates
//!
//! Certificates are verified only if [`Options::verify`] is set. Otherwise a certificate that has
//! expired, or that names the VIP rather than the server, would take all servers out of rotation at
//! once. [`examine`] reports when a certificate expires, whether it is verified or not.
//!
//! The checks support TLS 1.2 and 1.3 with any key and signature type. A check fails if the server
//! offers only what rustls does not implement: older TLS versions, RSA or DHE key exchange, or CBC
//! ciphers.
//!
//! # Dependencies
//!
//! - `tokio-rustls` and `rustls` (MIT or Apache-2.0) provide TLS. Their `ring` backend (Apache-2.0
//!   and ISC) builds much faster than aws-lc.
//! - `rustls-native-certs` (Apache-2.0, ISC or MIT) finds the system's root certificates where
//!   OpenSSL would.
//! - `simple-dns` (MIT) has one dependency, whereas `hickory-proto` would add about thirty.
//! - `base64` (MIT or Apache-2.0) encodes HTTP and SMTP credentials.
//! - `getrandom` (MIT or Apache-2.0) generates DNS query IDs.
//! - `postgres-protocol` (MIT or Apache-2.0) has PostgreSQL's messages and SCRAM.
//! - `h2` and `http` (MIT) and `prost` (Apache-2.0) carry the gRPC call. `atmd` has them anyway.
//! - `x509-parser` (MIT or Apache-2.0) reads a certificate's dates.
//! - `nix` (MIT) looks up users through the system's name service.
//!
//! The LDAP client is hand-written, because it needs only a few fixed requests and their result
//! codes, and `ldap3_proto` is licensed under the MPL. The MySQL client is hand-written too,
//! because `mysql_common` has 35,000 lines and needs zlib, `regex` and big numbers.

// A write to stderr can block. In the daemon only `node/src/telemetry.rs` writes there, and it
// never makes the caller wait.
#![warn(clippy::print_stderr, clippy::print_stdout)]

mod built_in;
mod certificate;
pub mod command_line;
mod connection;
mod failure;
pub mod half_open;
mod login;
mod options;
pub mod program;
mod protocol;
mod text;
mod tls;

use std::time::{Duration, Instant, SystemTime};

pub use built_in::{BuiltInCheck, Target, Transport};
pub use certificate::{BadRoots, Roots};
pub use connection::{BYTES_MAX, LINE_BYTES_MAX, LINES_MAX};
pub use failure::{Cause, CheckFailure, Step, is_local_error};
pub use login::{BadLogin, Login};
pub use options::{BadOption, Options, Statuses, Tls};
pub use protocol::RecordType;

use failure::CurrentStep;

/// The timeout for the reply to the quit command. The reply does not affect the result, but servers
/// log an error if the client closes before they send it.
const QUIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs the health check `built_in` against `target`, for at most `limit`.
///
/// Dropping the future closes the socket. Do not add an external timeout, which could fail a
/// healthy server that ignores the quit command.
///
/// # Errors
///
/// Returns the step that failed, with the server's response or [`Cause::TimedOut`].
pub async fn check_within(
    built_in: BuiltInCheck,
    target: &Target,
    options: &Options,
    limit: Duration,
) -> Result<(), CheckFailure> {
    examine(built_in, target, options, limit).await.result
}

/// What one check has found.
#[derive(Debug)]
pub struct Outcome {
    pub result: Result<(), CheckFailure>,
    /// The time at which the server's certificate expires, if the check has seen one.
    pub expires: Option<SystemTime>,
}

/// Like [`check_within`], but also reports on the server's certificate.
pub async fn examine(
    built_in: BuiltInCheck,
    target: &Target,
    options: &Options,
    limit: Duration,
) -> Outcome {
    let begin = Instant::now();
    let progress = CurrentStep::default();
    let transaction = protocol::run_check(built_in, target, options, &progress, limit);
    let result = match tokio::time::timeout(limit, transaction).await {
        Ok(finished) => {
            let left = limit.saturating_sub(begin.elapsed());
            finished.close(left.min(QUIT_TIMEOUT)).await
        }
        Err(_elapsed) if *progress.silence_passes.lock() => Ok(()),
        Err(_elapsed) => Err(protocol::withhold(progress.timed_out(limit), options)),
    };
    let expires = *progress.expires.lock();
    Outcome { result, expires }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks run as tasks on a multi-threaded runtime, so their futures must be `Send`.
    #[test]
    fn a_check_may_wander_between_threads() {
        fn wanders<F: Future + Send>(_: F) {}
        let target = Target {
            address: std::net::Ipv4Addr::LOCALHOST.into(),
            port: 1,
            transport: Transport::Tcp,
        };
        let options = Options::default();
        let limits = program::ProgramLimits::within(QUIT_TIMEOUT);
        wanders(check_within(
            BuiltInCheck::Dns,
            &target,
            &options,
            QUIT_TIMEOUT,
        ));
        let rights = program::Privileges::Restricted("nobody".to_owned());
        let program = std::path::Path::new("/");
        let call = program::Call::for_target(&target);
        wanders(program::run_with(program, &rights, call, &limits));
    }
}
