//! The NNTP check (RFC 3977): greeting, optional STARTTLS (RFC 4642), CAPABILITIES and QUIT.

use super::reply::{Form, ask};
use crate::agent::Target;
use crate::connection::Connection;
use crate::failure::{Failure, Step};
use crate::options::{Options, Tls};

const FORM: Form = Form::OneLine;

const GREETING: Step = Step::new("greeting", "200 or 201");
const STARTTLS: Step = Step::new("STARTTLS", "382");
const USER: Step = Step::new("AUTHINFO USER", "281 or 381");
const PASS: Step = Step::new("AUTHINFO PASS", "281");
const CAPABILITIES: Step = Step::new("CAPABILITIES", "101 and a list that ends");
const QUIT: Step = Step::new("QUIT", "205");

/// Older servers (RFC 977) reply to CAPABILITIES with this code.
const UNKNOWN_COMMAND: u16 = 500;

pub(super) async fn converse(
    connection: &mut Connection<'_>,
    target: &Target,
    options: &Options,
) -> Result<(), Failure> {
    ask(connection, &GREETING, b"", FORM, &[200, 201]).await?;
    if options.tls == Tls::StartTls {
        ask(connection, &STARTTLS, b"STARTTLS\r\n", FORM, &[382]).await?;
        connection.encrypt(target, options).await?;
    }
    if let Some(login) = &options.login {
        let [name, password] = login.words();
        let user = format!("AUTHINFO USER {name}\r\n");
        let reply = ask(connection, &USER, user.as_bytes(), FORM, &[281, 381]).await?;
        if reply.code == 381 {
            let pass = format!("AUTHINFO PASS {password}\r\n");
            ask(connection, &PASS, pass.as_bytes(), FORM, &[281]).await?;
        }
    }
    let (words, codes) = (b"CAPABILITIES\r\n", [101, UNKNOWN_COMMAND]);
    let reply = ask(connection, &CAPABILITIES, words, FORM, &codes).await?;
    if reply.code == UNKNOWN_COMMAND {
        connection.say_goodbye(&QUIT, super::QUIT.words).await?;
        return ask(connection, &QUIT, b"", FORM, &[205]).await.map(drop);
    }
    while connection.line(&CAPABILITIES).await? != b"." {}
    Ok(())
}
