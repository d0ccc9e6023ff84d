//! The POP3 check (RFC 1939): greeting, optional STLS (RFC 2595), CAPA (RFC 2449) and QUIT.

use crate::connection::CheckSession;
use crate::failure::{CheckFailure, Step};
use crate::options::Tls;

const GREETING: Step = Step::new("greeting", "+OK");
const STLS: Step = Step::new("STLS", "+OK");
const CAPA: Step = Step::new("CAPA", "+OK and a list that ends");
const USER: Step = Step::new("USER", "+OK");
const PASS: Step = Step::new("PASS", "+OK");
const QUIT: Step = Step::new("QUIT", "+OK");

pub(super) async fn run_check(connection: &mut CheckSession<'_>) -> Result<(), CheckFailure> {
    let options = connection.options;
    expect_ok(connection, &GREETING).await?;
    if options.tls == Tls::StartTls {
        connection.send(&STLS, b"STLS\r\n").await?;
        expect_ok(connection, &STLS).await?;
        connection.encrypt().await?;
    }
    if let Some(login) = &options.login {
        let [name, password] = login.name_and_password();
        for (step, command) in [
            (&USER, format!("USER {name}\r\n")),
            (&PASS, format!("PASS {password}\r\n")),
        ] {
            connection.send(step, command.as_bytes()).await?;
            let reply = expect_ok(connection, step).await;
            reply.map_err(|failure| failure.login_refused_if(is_refusal))?;
        }
    }
    connection.send(&CAPA, b"CAPA\r\n").await?;
    let response = connection.line(&CAPA).await?;
    match status(&response) {
        b"+OK" => while connection.line(&CAPA).await? != b"." {},
        // A plain RFC 1939 server does not support CAPA, so check its reply to QUIT instead.
        b"-ERR" => {
            connection.send_quit(&QUIT, super::QUIT.command).await?;
            expect_ok(connection, &QUIT).await?;
        }
        _ => return Err(CAPA.answered(&response)),
    }
    Ok(())
}

async fn expect_ok(connection: &mut CheckSession<'_>, step: &Step) -> Result<(), CheckFailure> {
    let line = connection.line(step).await?;
    match status(&line) {
        b"+OK" => Ok(()),
        _ => Err(step.answered(&line)),
    }
}

/// `SYS` blames the server (RFC 3206 §4). Dovecot also sends `IN-USE` if its user database is down.
fn is_refusal(reply: &str) -> bool {
    let blames_server = ["[SYS/", "[IN-USE", "TEMPORAR"].map(|it| reply.contains(it));
    reply.starts_with("-ERR") && !blames_server.contains(&true)
}

/// Returns the first word of a response.
fn status(line: &[u8]) -> &[u8] {
    line.split(|byte| *byte == b' ').next().unwrap_or(line)
}
