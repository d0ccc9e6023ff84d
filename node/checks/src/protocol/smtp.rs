//! The SMTP check (RFC 5321): greeting, EHLO, optional STARTTLS (RFC 3207), MAIL and QUIT.

use std::net::IpAddr;

use super::reply::{Form, exchange};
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
    exchange(connection, &GREETING, b"", FORM, &[220]).await?;
    hello(connection).await?;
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

/// Begins a mail without recipients, which QUIT discards (RFC 5321 §4.1.1.10).
///
/// Only a lack of space fails. A healthy server may demand TLS or a login first, refuse the null
/// sender, limit this host's rate, delay its reply or hang up.
async fn ask_for_room(connection: &mut CheckSession<'_>) -> Result<(), CheckFailure> {
    *connection.progress.silence_passes.lock() = true;
    connection.parting = super::QUIT.command.to_vec();
    let reply = exchange(connection, &MAIL, b"MAIL FROM:<>\r\n", FORM, &[250]).await;
    connection.parting.clear();
    match reply {
        Err(failure) if matches!(&failure.cause, Cause::Response(it) if is_full(it)) => {
            Err(failure)
        }
        Ok(_) | Err(_) => Ok(()),
    }
}

/// 452 is "insufficient system storage" (RFC 5321 §4.2.2), unless an enhanced code blames a policy.
/// 4.3.1 is "mail system full" (RFC 3463 §3.4, §3.8).
fn is_full(quoted_reply: &str) -> bool {
    let mut words = quoted_reply.trim_matches('"').split([' ', '-']);
    match (words.next(), words.next().unwrap_or_default()) {
        (Some("452"), enhanced) => !enhanced.starts_with("4.7."),
        (_, enhanced) => enhanced == "4.3.1",
    }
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
