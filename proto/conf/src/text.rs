//! The texts that health checks send and expect, as written in the file.

use super::code::Code;
use super::values::ValueError;

/// Returns the bytes that the value of an option such as `send=` stands for, or `None` if it is
/// empty or malformed. The value may be in double quotes, and may have the escapes `\r`, `\n`,
/// `\t`, `\"`, `\\` and `\xHH`.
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

/// Validates a text for [`text_bytes`].
pub(super) fn validate(word: &str) -> Result<(), ValueError> {
    text_bytes(word).map(drop).ok_or_else(|| {
        let help = r#"write it in double quotes, as in "PING\r\n"; it cannot be empty, and the escapes are \r, \n, \t, \", \\ and \xHH"#;
        let message = format!("`{word}` is not a valid text");
        ValueError::new(Code::BadOptionValue, message, help)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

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
