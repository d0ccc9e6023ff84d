//! Parses the string values in the file: health check requests and responses, and program
//! arguments.

use super::bounds::ARGUMENTS_BYTES_MAX;
use super::code::Code;
use super::values::ValueError;

/// Decodes the value of an option such as `send=`. Returns `None` if it is empty or malformed. The
/// value may be double-quoted, and may contain the escapes `\r`, `\n`, `\t`, `\"`, `\\` and `\xHH`.
#[must_use]
pub fn text_bytes(written: &str) -> Option<Vec<u8>> {
    let inner = match written.strip_prefix('"') {
        Some(rest) => rest.strip_suffix('"')?,
        None => written,
    };
    let mut input = inner.bytes();
    let mut bytes = Vec::new();
    while let Some(byte) = input.next() {
        bytes.push(match byte {
            b'"' => return None,
            b'\\' => unescape(&mut input)?,
            plain => plain,
        });
    }
    (!bytes.is_empty()).then_some(bytes)
}

/// Reads the rest of an escape, after its backslash.
fn unescape(input: &mut impl Iterator<Item = u8>) -> Option<u8> {
    match input.next()? {
        b'r' => Some(b'\r'),
        b'n' => Some(b'\n'),
        b't' => Some(b'\t'),
        literal @ (b'"' | b'\\') => Some(literal),
        b'x' => {
            let mut digit = || char::from(input.next()?).to_digit(16);
            u8::try_from(digit()? * 16 + digit()?).ok()
        }
        _ => None,
    }
}

/// Checks that [`text_bytes`] can decode `word`.
pub(super) fn validate(word: &str) -> Result<(), ValueError> {
    text_bytes(word).map(drop).ok_or_else(|| {
        let help = r#"write it in double quotes, as in "PING\r\n"; it cannot be empty, and the escapes are \r, \n, \t, \", \\ and \xHH"#;
        let message = format!("`{word}` is not a valid text");
        ValueError::new(Code::BadOptionValue, message, help)
    })
}

/// Splits the value of `args=` at whitespace. As in a shell, single or double quotes keep an
/// argument together. Nothing is expanded.
pub(super) fn arguments(word: &str) -> Result<Vec<String>, ValueError> {
    let text = text_bytes(word).and_then(|bytes| String::from_utf8(bytes).ok());
    text.filter(|text| !text.contains(char::is_control))
        .and_then(|text| split_arguments(&text))
        .filter(|arguments| quote_arguments(arguments).len() <= ARGUMENTS_BYTES_MAX)
        .ok_or_else(|| {
            let help = format!(
                "write them in double quotes, as in args=\"-c 'pgrep haproxy'\": at most {ARGUMENTS_BYTES_MAX} bytes, and no control characters"
            );
            let message = format!("`{word}` is not a valid list of arguments");
            ValueError::new(Code::BadOptionValue, message, help)
        })
}

/// Returns `None` if a quote is not closed.
fn split_arguments(text: &str) -> Option<Vec<String>> {
    let mut arguments = Vec::new();
    let (mut argument, mut quote): (Option<String>, Option<char>) = (None, None);
    for character in text.chars() {
        match (quote, character) {
            (None, ' ') => arguments.extend(argument.take()),
            (None, '\'' | '"') => {
                quote = Some(character);
                argument.get_or_insert_default();
            }
            (Some(open), _) if open == character => quote = None,
            (Some(_) | None, _) => argument.get_or_insert_default().push(character),
        }
    }
    arguments.extend(argument);
    quote.is_none().then_some(arguments)
}

/// Encodes `arguments` as a double-quoted `args=` value.
#[must_use]
pub fn quote_arguments(arguments: &[String]) -> String {
    let quoted = arguments.iter().map(|argument| {
        if argument.is_empty() || argument.contains([' ', '\'', '"']) {
            format!("'{}'", argument.replace('\'', r#"'"'"'"#))
        } else {
            argument.clone()
        }
    });
    let text = quoted.collect::<Vec<_>>().join(" ");
    format!("\"{}\"", text.replace('\\', r"\\").replace('"', "\\\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_split_as_in_a_shell() {
        for (written, expected) in [
            ("promote", &["promote"][..]),
            (r#""  -x  haproxy ""#, &["-x", "haproxy"]),
            (r#""-c 'a  #b' '' $HOME""#, &["-c", "a  #b", "", "$HOME"]),
            (r#""\"it's\" a'\"'\\""#, &["it's", "a\"\\"]),
        ] {
            let found = arguments(written).unwrap();
            assert_eq!(found, expected, "{written}");
            assert_eq!(arguments(&quote_arguments(&found)).unwrap(), found);
        }
        let long = "a".repeat(ARGUMENTS_BYTES_MAX);
        for bad in ["", r#""'a""#, r#""a\x00""#, r#""\xff""#, &long] {
            assert!(arguments(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn quotes_and_escapes_are_resolved() {
        for (written, bytes) in [
            ("+PONG", &b"+PONG"[..]),
            (r#""a b#\r\n\t""#, b"a b#\r\n\t"),
            (r#""\"\\""#, b"\"\\"),
            (r"\x00\xfFa", b"\0\xffa"),
            ("ä", "ä".as_bytes()),
        ] {
            assert_eq!(text_bytes(written).as_deref(), Some(bytes), "{written}");
        }
        for bad in [
            "", "\"", "\"\"", "\"a", "a\"", r#""a\""#, r#""a"b""#, r"\q", r"\x1", r"\x+1", "a\\",
        ] {
            assert_eq!(text_bytes(bad), None, "{bad}");
        }
    }
}
