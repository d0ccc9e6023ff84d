//! The SMTP check (RFC 5321): greeting, EHLO, optional STARTTLS (RFC 3207) and QUIT.

use std::net::IpAddr;

use super::reply::{Form, exchange};
use crate::connection::CheckSession;
use crate::failure::{CheckFailure, Step};
use crate::options::Tls;

const FORM: Form = Form::EachLineMarked;

const GREETING: Step = Step::new("greeting", "220");
const EHLO: Step = Step::new("EHLO", "250");
const HELO: Step = Step::new("HELO", "250");
const AUTH: Step = Step::new("AUTH", "235");
const STARTTLS: Step = Step::new("STARTTLS", "220");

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
        exchange(connection, &AUTH, command.as_bytes(), FORM, &[235]).await?;
    }
    Ok(())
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
