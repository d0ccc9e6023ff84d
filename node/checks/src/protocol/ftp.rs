//! The FTP check (RFC 959): greeting, optional AUTH TLS (RFC 4217), FEAT (RFC 2389) or NOOP, and
//! QUIT.

use super::reply::{Form, exchange};
use crate::connection::CheckSession;
use crate::failure::{CheckFailure, Step};
use crate::options::Tls;

const FORM: Form = Form::FreeBetween;

const GREETING: Step = Step::new("greeting", "220");
const AUTH: Step = Step::new("AUTH TLS", "234");
const USER: Step = Step::new("USER", "230 or 331");
const PASS: Step = Step::new("PASS", "230");
const FEAT: Step = Step::new("FEAT", "211");
const NOOP: Step = Step::new("NOOP", "200 or 530");

/// Reply codes of servers that do not support FEAT, or that require a login for it.
const FEAT_UNAVAILABLE: [u16; 3] = [500, 502, 530];

pub(super) async fn run_check(connection: &mut CheckSession<'_>) -> Result<(), CheckFailure> {
    let options = connection.options;
    exchange(connection, &GREETING, b"", FORM, &[220]).await?;
    if options.tls == Tls::StartTls {
        exchange(connection, &AUTH, b"AUTH TLS\r\n", FORM, &[234]).await?;
        connection.encrypt().await?;
    }
    if let Some(login) = &options.login {
        let [name, password] = login.name_and_password();
        let user = format!("USER {name}\r\n");
        let refused = |failure: CheckFailure| failure.login_refused_if(is_refusal);
        let code = exchange(connection, &USER, user.as_bytes(), FORM, &[230, 331]).await;
        if code.map_err(refused)? == 331 {
            let pass = format!("PASS {password}\r\n");
            let code = exchange(connection, &PASS, pass.as_bytes(), FORM, &[202, 230]).await;
            code.map_err(refused)?;
        }
    }
    let [unknown, unimplemented, not_logged_in] = FEAT_UNAVAILABLE;
    let codes = [211, unknown, unimplemented, not_logged_in];
    let code = exchange(connection, &FEAT, b"FEAT\r\n", FORM, &codes).await?;
    if FEAT_UNAVAILABLE.contains(&code) {
        // Some servers require a login even for NOOP. A 530 reply still shows that the server
        // works.
        exchange(connection, &NOOP, b"NOOP\r\n", FORM, &[200, 530]).await?;
    }
    Ok(())
}

/// ProFTPD also replies with 530 when it has its maximum number of clients.
fn is_refusal(reply: &str) -> bool {
    reply.starts_with("530") && !reply.contains("MAXIMUM") && !reply.contains("TOO MANY")
}
