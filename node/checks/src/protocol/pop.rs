//! The POP3 check (RFC 1939): greeting, optional STLS (RFC 2595), CAPA (RFC 2449) and QUIT.

use crate::agent::Target;
use crate::connection::CheckSession;
use crate::failure::{CheckFailure, Step};
use crate::options::{Options, Tls};

const GREETING: Step = Step::new("greeting", "+OK");
const STLS: Step = Step::new("STLS", "+OK");
const CAPA: Step = Step::new("CAPA", "+OK and a list that ends");
const USER: Step = Step::new("USER", "+OK");
const PASS: Step = Step::new("PASS", "+OK");
const QUIT: Step = Step::new("QUIT", "+OK");

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Status {
    Ok,
    Err,
}

pub(super) async fn run_check(
    connection: &mut CheckSession<'_>,
    target: &Target,
    options: &Options,
) -> Result<(), CheckFailure> {
    expect_ok(connection, &GREETING).await?;
    if options.tls == Tls::StartTls {
        connection.send(&STLS, b"STLS\r\n").await?;
        expect_ok(connection, &STLS).await?;
        connection.encrypt(target, options).await?;
    }
    if let Some(login) = &options.login {
        let [name, password] = login.name_and_password();
        for (step, command) in [
            (&USER, format!("USER {name}\r\n")),
            (&PASS, format!("PASS {password}\r\n")),
        ] {
            connection.send(step, command.as_bytes()).await?;
            expect_ok(connection, step).await?;
        }
    }
    connection.send(&CAPA, b"CAPA\r\n").await?;
    let response = connection.line(&CAPA).await?;
    match status(&response).ok_or_else(|| CAPA.answered(&response))? {
        Status::Ok => while connection.line(&CAPA).await? != b"." {},
        // A plain RFC 1939 server does not support CAPA, so check its reply to QUIT instead.
        Status::Err => {
            connection.send_quit(&QUIT, super::QUIT.command).await?;
            expect_ok(connection, &QUIT).await?;
        }
    }
    Ok(())
}

async fn expect_ok(connection: &mut CheckSession<'_>, step: &Step) -> Result<(), CheckFailure> {
    let line = connection.line(step).await?;
    match status(&line) {
        Some(Status::Ok) => Ok(()),
        Some(Status::Err) | None => Err(step.answered(&line)),
    }
}

fn status(line: &[u8]) -> Option<Status> {
    let word = line.split(|byte| *byte == b' ').next()?;
    match word {
        b"+OK" => Some(Status::Ok),
        b"-ERR" => Some(Status::Err),
        _ => None,
    }
}
