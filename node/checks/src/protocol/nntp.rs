//! The NNTP check (RFC 3977): greeting, optional STARTTLS (RFC 4642), CAPABILITIES and QUIT.

use super::reply::{Form, exchange};
use crate::connection::CheckSession;
use crate::failure::{CheckFailure, Step};
use crate::options::Tls;

const FORM: Form = Form::OneLine;

const GREETING: Step = Step::new("greeting", "200 or 201");
const STARTTLS: Step = Step::new("STARTTLS", "382");
const USER: Step = Step::new("AUTHINFO USER", "281 or 381");
const PASS: Step = Step::new("AUTHINFO PASS", "281");
const CAPABILITIES: Step = Step::new("CAPABILITIES", "101 and a list that ends");
const QUIT: Step = Step::new("QUIT", "205");

/// Older servers (RFC 977) reply to CAPABILITIES with this code.
const UNKNOWN_COMMAND: u16 = 500;

pub(super) async fn run_check(connection: &mut CheckSession<'_>) -> Result<(), CheckFailure> {
    let options = connection.options;
    exchange(connection, &GREETING, b"", FORM, &[200, 201]).await?;
    if options.tls == Tls::StartTls {
        exchange(connection, &STARTTLS, b"STARTTLS\r\n", FORM, &[382]).await?;
        connection.encrypt().await?;
    }
    if let Some(login) = &options.login {
        let [name, password] = login.name_and_password();
        let user = format!("AUTHINFO USER {name}\r\n");
        // 481 is "authentication failed" (RFC 4643 §2.3.1).
        let refused = |it: CheckFailure| it.login_refused_if(|text| text.starts_with("481"));
        let code = exchange(connection, &USER, user.as_bytes(), FORM, &[281, 381]).await;
        if code.map_err(refused)? == 381 {
            let pass = format!("AUTHINFO PASS {password}\r\n");
            let code = exchange(connection, &PASS, pass.as_bytes(), FORM, &[281]).await;
            code.map_err(refused)?;
        }
    }
    let (command, codes) = (b"CAPABILITIES\r\n", [101, UNKNOWN_COMMAND]);
    let code = exchange(connection, &CAPABILITIES, command, FORM, &codes).await?;
    if code == UNKNOWN_COMMAND {
        connection.send_quit(&QUIT, super::QUIT.command).await?;
        return exchange(connection, &QUIT, b"", FORM, &[205])
            .await
            .map(drop);
    }
    while connection.line(&CAPABILITIES).await? != b"." {}
    Ok(())
}
