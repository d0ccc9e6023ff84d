//! The IMAP check (RFC 9051): greeting, optional STARTTLS, CAPABILITY and LOGOUT.

use crate::agent::Target;
use crate::connection::{Connection, Goodbye};
use crate::failure::{Failure, Step};
use crate::options::{Options, Tls};

pub(super) const GOODBYE: Goodbye = Goodbye {
    words: b"a9 LOGOUT\r\n",
    last_line: Some(b"a9 "),
};

const GREETING: Step = Step::new("greeting", "* OK or * PREAUTH");
const STARTTLS: Step = Step::new("STARTTLS", "OK");
const LOGIN: Step = Step::new("LOGIN", "OK");
const CAPABILITY: Step = Step::new("CAPABILITY", "a list of capabilities and OK");

/// The type of a response line, determined by its first two words.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Line {
    /// A greeting that accepts the client: `* OK` or `* PREAUTH`.
    Welcome,
    /// The server is closing the connection: `* BYE`.
    Bye,
    /// A capability list: `* CAPABILITY`.
    Capabilities,
    /// Any other line that lacks the command's tag.
    Other,
    /// The tagged response that completes the command. Holds true if the status is OK.
    Done(bool),
}

pub(super) async fn converse(
    connection: &mut Connection<'_>,
    target: &Target,
    options: &Options,
) -> Result<(), Failure> {
    let greeting = connection.line(&GREETING).await?;
    if parse(&greeting, b"") != Line::Welcome {
        return Err(GREETING.answered(&greeting));
    }
    if options.tls == Tls::StartTls {
        command(connection, &STARTTLS, "a1").await?;
        connection.encrypt(target, options).await?;
    }
    let answer = command(connection, &CAPABILITY, "a2").await?;
    if !answer.listed {
        return Err(CAPABILITY.answered(&answer.last));
    }
    if let Some(login) = &options.login {
        let words = format!("a3 LOGIN {}\r\n", login.quoted().join(" "));
        connection.say(&LOGIN, words.as_bytes()).await?;
        done(connection, &LOGIN, "a3").await?;
    }
    Ok(())
}

struct Answer {
    /// Whether the response included a capability list.
    listed: bool,
    last: Vec<u8>,
}

/// Sends the step's name as a command and reads the response.
async fn command(
    connection: &mut Connection<'_>,
    step: &Step,
    tag: &str,
) -> Result<Answer, Failure> {
    let words = format!("{tag} {}\r\n", step.name);
    connection.say(step, words.as_bytes()).await?;
    done(connection, step, tag).await
}

/// Reads lines up to and including the one tagged `tag`.
async fn done(connection: &mut Connection<'_>, step: &Step, tag: &str) -> Result<Answer, Failure> {
    let mut listed = false;
    loop {
        let line = connection.line(step).await?;
        match parse(&line, tag.as_bytes()) {
            Line::Capabilities => listed = true,
            Line::Done(true) => return Ok(Answer { listed, last: line }),
            Line::Done(false) | Line::Bye => return Err(step.answered(&line)),
            Line::Welcome | Line::Other => {}
        }
    }
}

fn parse(line: &[u8], tag: &[u8]) -> Line {
    let mut words = line.split(|byte| *byte == b' ');
    let (first, second) = (words.next().unwrap_or(b""), words.next().unwrap_or(b""));
    let is = |word: &str| second.eq_ignore_ascii_case(word.as_bytes());
    if first == b"*" {
        if is("OK") || is("PREAUTH") {
            Line::Welcome
        } else if is("BYE") {
            Line::Bye
        } else if is("CAPABILITY") {
            Line::Capabilities
        } else {
            Line::Other
        }
    } else if !tag.is_empty() && first.eq_ignore_ascii_case(tag) {
        Line::Done(is("OK"))
    } else {
        Line::Other
    }
}
