//! The protocol clients. Each submodule defines the requests and valid responses of one protocol.

mod datagram;
mod dns;
mod exchange;
mod ftp;
mod grpc;
mod http;
mod imap;
mod ldap;
mod mysql;
mod nntp;
mod pop;
mod postgresql;
mod records;
mod reply;
mod search;
mod smtp;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub(crate) use dns::checked_name;
pub(crate) use http::checked_path;
pub use records::RecordType;

use crate::built_in::{BuiltInCheck, Target, Transport};
use crate::connection::{CONNECT, CheckSession, QuitCommand};
use crate::failure::{Cause, CheckFailure, CurrentStep, Step};
use crate::half_open;
use crate::options::{Options, Tls};

const TRANSPORT: Step = Step::new("transport", "one that the check speaks");

/// An empty quit command, for protocols that end a session by closing the connection.
const CLOSE: QuitCommand = QuitCommand {
    command: b"",
    last_line: None,
};

/// The quit command of SMTP, POP3, FTP and NNTP.
const QUIT: QuitCommand = QuitCommand {
    command: b"QUIT\r\n",
    last_line: Some(b""),
};

/// The user name that the checks of databases give if they have no login.
const ANONYMOUS: &str = "atm-check";

/// Connects to the target and runs the check, up to but not including the quit command.
///
/// The stages with buffers are boxed, so that the checks of thousands of dead servers stay small.
pub(crate) async fn run_check<'p>(
    built_in: BuiltInCheck,
    target: &'p Target,
    options: &'p Options,
    progress: &'p CurrentStep,
    limit: Duration,
) -> Finished<'p> {
    progress.set(&TRANSPORT);
    if target.transport == Transport::Udp {
        let outcome = Box::pin(over_udp(built_in, target, options, progress, limit)).await;
        return Finished::alone(outcome.map_err(|failure| withhold(failure, options)));
    }
    if options.tls == Tls::StartTls && !built_in.has_starttls() {
        let why = "this protocol has no request that starts TLS: choose TLS from the first byte (tls=implicit, --tls)";
        return Finished::alone(Err(TRANSPORT.failed(Cause::Local(why.to_owned()))));
    }
    // MariaDB blocks a host after 100 connections without a login, and postfix logs each one.
    if built_in == BuiltInCheck::Connect && options.tls == Tls::None && exchange::is_empty(options)
    {
        progress.set(&CONNECT);
        let outcome = half_open::handshake(target.socket_address(), 0, None).await;
        return Finished::alone(outcome.map_err(|error| CONNECT.failed(Cause::Io(error))));
    }
    let mut connection = match CheckSession::open(target, options, progress).await {
        Ok(connection) => connection,
        Err(failure) => return Finished::alone(Err(failure)),
    };
    if options.tls == Tls::Implicit {
        let protocol = (built_in == BuiltInCheck::Grpc).then_some(grpc::ALPN);
        if let Err(failure) = connection.encrypt_for(protocol).await {
            return Finished {
                outcome: Err(failure),
                closing: Some((connection, &CLOSE)),
            };
        }
    }
    let mut outcome = Box::pin(run_check_over(built_in, &mut connection)).await;
    // Databases get a hash of the password, and their errors are worth reading.
    if !matches!(built_in, BuiltInCheck::Postgresql | BuiltInCheck::Mysql) {
        outcome = outcome.map_err(|failure| withhold(failure, options));
    }
    let quit = match built_in {
        BuiltInCheck::Http
        | BuiltInCheck::Connect
        | BuiltInCheck::Dns
        | BuiltInCheck::Postgresql
        | BuiltInCheck::Mysql
        | BuiltInCheck::Grpc => &CLOSE,
        BuiltInCheck::Smtp | BuiltInCheck::Pop | BuiltInCheck::Ftp | BuiltInCheck::Nntp => &QUIT,
        BuiltInCheck::Imap => &imap::QUIT_COMMAND,
        BuiltInCheck::Ldap => &ldap::QUIT_COMMAND,
    };
    Finished {
        outcome,
        closing: Some((connection, quit)),
    }
}

/// Removes the server's text from a failure if it may contain the password. Any reply after the
/// greeting could echo the password.
pub(crate) fn withhold(failure: CheckFailure, options: &Options) -> CheckFailure {
    match options.login {
        Some(_) if failure.step.name != "greeting" => failure.without_text(),
        Some(_) | None => failure,
    }
}

/// A completed check whose session is still open.
pub(crate) struct Finished<'p> {
    outcome: Result<(), CheckFailure>,
    closing: Option<(CheckSession<'p>, &'static QuitCommand)>,
}

impl Finished<'_> {
    fn alone(outcome: Result<(), CheckFailure>) -> Self {
        Self {
            outcome,
            closing: None,
        }
    }

    /// Ends the session within `time_limit` and returns the check's result. Errors while closing
    /// are ignored.
    pub(crate) async fn close(self, time_limit: Duration) -> Result<(), CheckFailure> {
        if let Some((connection, quit)) = self.closing {
            let succeeded = self.outcome.is_ok();
            Box::pin(connection.close(quit, succeeded, time_limit)).await;
        }
        self.outcome
    }
}

/// Runs the check on an open connection, up to but not including the quit command.
async fn run_check_over(
    built_in: BuiltInCheck,
    connection: &mut CheckSession<'_>,
) -> Result<(), CheckFailure> {
    match built_in {
        BuiltInCheck::Http => http::run_check(connection).await,
        BuiltInCheck::Connect => exchange::over_tcp(connection).await,
        BuiltInCheck::Smtp => smtp::run_check(connection).await,
        BuiltInCheck::Pop => pop::run_check(connection).await,
        BuiltInCheck::Imap => imap::run_check(connection).await,
        BuiltInCheck::Ftp => ftp::run_check(connection).await,
        BuiltInCheck::Nntp => nntp::run_check(connection).await,
        BuiltInCheck::Dns => dns::over_tcp(connection).await,
        BuiltInCheck::Ldap => ldap::run_check(connection).await,
        BuiltInCheck::Postgresql => Box::pin(postgresql::run_check(connection)).await,
        BuiltInCheck::Mysql => Box::pin(mysql::run_check(connection)).await,
        BuiltInCheck::Grpc => Box::pin(grpc::run_check(connection)).await,
    }
}

async fn over_udp(
    built_in: BuiltInCheck,
    target: &Target,
    options: &Options,
    progress: &CurrentStep,
    limit: Duration,
) -> Result<(), CheckFailure> {
    let why = if built_in.is_tcp_only() {
        "this check supports only TCP, but the service uses UDP"
    } else if options.tls != Tls::None {
        "there is no TLS over UDP here: use tcp"
    } else if built_in == BuiltInCheck::Dns {
        return dns::over_udp(target, options, progress).await;
    } else if options.send.is_some() {
        return exchange::over_udp(target, options, progress).await;
    } else if exchange::is_empty(options) {
        return exchange::one_way(target, options, progress, limit).await;
    } else {
        "a server over UDP sends no greeting: add send="
    };
    Err(TRANSPORT.failed(Cause::Local(why.to_owned())))
}
