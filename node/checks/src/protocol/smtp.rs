//! The SMTP check (RFC 5321): greeting, EHLO, optional STARTTLS (RFC 3207), MAIL and QUIT.

use std::net::IpAddr;

use super::reply::{Form, exchange, parse};
use crate::connection::CheckSession;
use crate::failure::{Cause, CheckFailure, Step};
use crate::options::Tls;

const FORM: Form = Form::EachLineMarked;

const GREETING: Step = Step::new("greeting", "220");
const EHLO: Step = Step::new("EHLO", "250");
const HELO: Step = Step::new("HELO", "250");
const AUTH: Step = Step::new("AUTH", "235");
const STARTTLS: Step = Step::new("STARTTLS", "220");
const MAIL: Step = Step::new("MAIL", "room for a message");

pub(super) async fn run_check(connection: &mut CheckSession<'_>) -> Result<(), CheckFailure> {
    let options = connection.options;
    greeting(connection).await?;
    let needs_session = options.tls == Tls::StartTls || options.login.is_some();
    match hello(connection).await {
        // A working server may have a policy against the check's name, or its address.
        Err(failure) if !needs_session && replied(&failure, is_policy) => return Ok(()),
        other => other?,
    }
    if options.tls == Tls::StartTls {
        exchange(connection, &STARTTLS, b"STARTTLS\r\n", FORM, &[220]).await?;
        connection.encrypt().await?;
        // STARTTLS resets the session, so send EHLO again (RFC 3207 §4.2).
        hello(connection).await?;
    }
    if let Some(login) = &options.login {
        let command = format!("AUTH PLAIN {}\r\n", login.plain());
        let reply = exchange(connection, &AUTH, command.as_bytes(), FORM, &[235]).await;
        reply.map_err(|failure| failure.login_refused_if(|text| text.starts_with("535")))?;
    }
    ask_for_room(connection).await
}

/// Reads the greeting. Postfix's postscreen sends its first line, and lets a stranger wait 6 s for
/// the last. Nothing may be sent meanwhile, so silence after that line passes.
async fn greeting(connection: &mut CheckSession<'_>) -> Result<(), CheckFailure> {
    loop {
        let line = connection.line(&GREETING).await?;
        let Some((220, is_last)) = parse(&line) else {
            return Err(GREETING.answered(&line));
        };
        *connection.progress.silence_passes.lock() = !is_last;
        if is_last {
            return Ok(());
        }
    }
}

/// Begins a mail without recipients, which QUIT discards (RFC 5321 §4.1.1.10).
///
/// Only a fault of the server fails. A healthy server may demand TLS or a login first, refuse the null
/// sender, limit this host's rate, delay its reply or hang up.
async fn ask_for_room(connection: &mut CheckSession<'_>) -> Result<(), CheckFailure> {
    *connection.progress.silence_passes.lock() = true;
    connection.parting = super::QUIT.command.to_vec();
    let reply = exchange(connection, &MAIL, b"MAIL FROM:<>\r\n", FORM, &[250]).await;
    connection.parting.clear();
    match reply {
        Err(failure) if replied(&failure, is_broken) => Err(failure),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Returns whether the server has replied with a code and an enhanced code that `matches`.
fn replied(failure: &CheckFailure, matches: fn(&str, &str) -> bool) -> bool {
    let Cause::Response(quoted) = &failure.cause else {
        return false;
    };
    let mut words = quoted.trim_matches('"').split([' ', '-']);
    let mut next = || words.next().unwrap_or_default();
    matches(next(), next())
}

/// 451 is a "local error in processing", such as a dead milter. 452 is "insufficient system
/// storage" (RFC 5321 §4.2.2), unless an enhanced code blames a policy. 4.3.1 is "mail system full"
/// (RFC 3463 §3.4, §3.8).
fn is_broken(code: &str, enhanced: &str) -> bool {
    code == "451" || (code == "452" && !enhanced.starts_with("4.7.")) || enhanced == "4.3.1"
}

fn is_policy(_code: &str, enhanced: &str) -> bool {
    enhanced.starts_with("5.7.")
}

/// Sends EHLO, and falls back to HELO if the server does not support it (RFC 5321 §3.2).
async fn hello(connection: &mut CheckSession<'_>) -> Result<(), CheckFailure> {
    // Use an address literal, because the server might reject this host's name (RFC 5321 §4.1.3).
    let who = match connection.own_address() {
        IpAddr::V4(address) => format!("[{address}]\r\n"),
        IpAddr::V6(address) => format!("[IPv6:{address}]\r\n"),
    };
    let ehlo = format!("EHLO {who}");
    let code = exchange(connection, &EHLO, ehlo.as_bytes(), FORM, &[250, 500, 502]).await?;
    if code != 250 {
        let helo = format!("HELO {who}");
        exchange(connection, &HELO, helo.as_bytes(), FORM, &[250]).await?;
    }
    Ok(())
}
