//! The IMAP check (RFC 9051): greeting, optional STARTTLS, CAPABILITY and LOGOUT.

use crate::connection::{CheckSession, QuitCommand};
use crate::failure::{CheckFailure, Step};
use crate::options::Tls;

pub(super) const QUIT_COMMAND: QuitCommand = QuitCommand {
    command: b"a9 LOGOUT\r\n",
    last_line: Some(b"a9 "),
};

const GREETING: Step = Step::new("greeting", "* OK or * PREAUTH");
const STARTTLS: Step = Step::new("STARTTLS", "OK");
const LOGIN: Step = Step::new("LOGIN", "OK");
const CAPABILITY: Step = Step::new("CAPABILITY", "a list of capabilities and OK");

/// The type of a response line, determined by its first two words.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ResponseLine {
    /// A greeting that accepts the client: `* OK` or `* PREAUTH`.
    Greeting,
    /// The server is closing the connection: `* BYE`.
    Bye,
    /// A capability list: `* CAPABILITY`.
    Capabilities,
    /// Any other line that lacks the command's tag.
    Other,
    /// The tagged response that completes the command. Holds true if the status is OK.
    Done(bool),
}

pub(super) async fn run_check(connection: &mut CheckSession<'_>) -> Result<(), CheckFailure> {
    let options = connection.options;
    let greeting = connection.line(&GREETING).await?;
    if parse(&greeting, b"") != ResponseLine::Greeting {
        return Err(GREETING.answered(&greeting));
    }
    if options.tls == Tls::StartTls {
        command(connection, &STARTTLS, "a1").await?;
        connection.encrypt().await?;
    }
    let response = command(connection, &CAPABILITY, "a2").await?;
    if !response.listed {
        return Err(CAPABILITY.answered(&response.last));
    }
    if let Some(login) = &options.login {
        let words = format!("a3 LOGIN {}\r\n", login.quoted().join(" "));
        connection.send(&LOGIN, words.as_bytes()).await?;
        let reply = read_until_tag(connection, &LOGIN, "a3").await;
        reply.map_err(|failure| failure.login_refused_if(is_refusal))?;
    }
    Ok(())
}

/// A NO refuses the login, unless its code blames the server (RFC 5530 §3).
fn is_refusal(reply: &str) -> bool {
    const CODES: [&str; 5] = ["UNAVAILABLE", "SERVERBUG", "CORRUPTION", "LIMIT", "INUSE"];
    reply.strip_prefix("A3 NO").is_some_and(|rest| {
        let code = rest.strip_prefix(" [").unwrap_or_default();
        !CODES.iter().any(|it| code.starts_with(it))
    })
}

struct TaggedResponse {
    /// Whether the response included a capability list.
    listed: bool,
    last: Vec<u8>,
}

/// Sends the step's name as a command and reads the response.
async fn command(
    connection: &mut CheckSession<'_>,
    step: &Step,
    tag: &str,
) -> Result<TaggedResponse, CheckFailure> {
    let words = format!("{tag} {}\r\n", step.name);
    connection.send(step, words.as_bytes()).await?;
    read_until_tag(connection, step, tag).await
}

/// Reads lines up to and including the one tagged `tag`.
async fn read_until_tag(
    connection: &mut CheckSession<'_>,
    step: &Step,
    tag: &str,
) -> Result<TaggedResponse, CheckFailure> {
    let mut listed = false;
    loop {
        let line = connection.line(step).await?;
        match parse(&line, tag.as_bytes()) {
            ResponseLine::Capabilities => listed = true,
            ResponseLine::Done(true) => return Ok(TaggedResponse { listed, last: line }),
            ResponseLine::Done(false) | ResponseLine::Bye => return Err(step.answered(&line)),
            ResponseLine::Greeting | ResponseLine::Other => {}
        }
    }
}

fn parse(line: &[u8], tag: &[u8]) -> ResponseLine {
    let mut words = line.split(|byte| *byte == b' ');
    let (first, second) = (words.next().unwrap_or(b""), words.next().unwrap_or(b""));
    let is = |word: &str| second.eq_ignore_ascii_case(word.as_bytes());
    if first == b"*" {
        if is("OK") || is("PREAUTH") {
            ResponseLine::Greeting
        } else if is("BYE") {
            ResponseLine::Bye
        } else if is("CAPABILITY") {
            ResponseLine::Capabilities
        } else {
            ResponseLine::Other
        }
    } else if !tag.is_empty() && first.eq_ignore_ascii_case(tag) {
        ResponseLine::Done(is("OK"))
    } else {
        ResponseLine::Other
    }
}
