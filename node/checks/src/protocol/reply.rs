//! Parses the three-digit replies of SMTP (RFC 5321 §4.2), FTP (RFC 959 §4.2) and NNTP (RFC 3977
//! §3.2).

use crate::connection::CheckSession;
use crate::failure::{CheckFailure, Step};

/// A protocol's format for multi-line replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    /// In SMTP every line starts with the code, followed by a hyphen on all but the last line.
    EachLineMarked,
    /// In FTP the first line starts with the code and a hyphen, and the last line with the code and
    /// no hyphen. The lines in between are free text.
    FreeBetween,
    /// In NNTP a reply is a single line.
    OneLine,
}

/// Sends `command`, reads the reply and returns its code. Fails unless the code is in `codes`. To
/// read a greeting, pass an empty command.
pub(super) async fn exchange(
    connection: &mut CheckSession<'_>,
    step: &Step,
    command: &[u8],
    form: Form,
    codes: &[u16],
) -> Result<u16, CheckFailure> {
    connection.send(step, command).await?;
    let first = connection.line(step).await?;
    let (code, mut last) = parse(&first).ok_or_else(|| step.answered(&first))?;
    while !last && form != Form::OneLine {
        let line = connection.line(step).await?;
        last = match (parse(&line), form) {
            (Some((same, last)), _) if same == code => last,
            (_, Form::FreeBetween) => false,
            (_, Form::EachLineMarked | Form::OneLine) => return Err(step.answered(&line)),
        };
    }
    if codes.contains(&code) {
        Ok(code)
    } else {
        Err(step.answered(&first))
    }
}

/// Returns a line's reply code and whether the line is the last of its reply.
pub(super) fn parse(line: &[u8]) -> Option<(u16, bool)> {
    let [
        hundreds @ b'1'..=b'5',
        tens @ b'0'..=b'9',
        ones @ b'0'..=b'9',
        rest @ ..,
    ] = line
    else {
        return None;
    };
    let code = [hundreds, tens, ones]
        .into_iter()
        .fold(0, |code, digit| code * 10 + u16::from(digit - b'0'));
    match rest {
        [] | [b' ', ..] => Some((code, true)),
        [b'-', ..] => Some((code, false)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_code_is_three_digits_and_an_end() {
        for (line, parsed) in [
            ("220 hello", Some((220, true))),
            ("220", Some((220, true))),
            ("220-hello", Some((220, false))),
            ("599 ", Some((599, true))),
            ("", None),
            ("22", None),
            ("2200 hello", None),
            ("220hello", None),
            ("620 hello", None),
            ("020 hello", None),
            (" 220 hello", None),
            ("-ERR", None),
        ] {
            assert_eq!(parse(line.as_bytes()), parsed, "{line:?}");
        }
    }
}
