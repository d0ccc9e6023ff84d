//! Sanitizes text from a server for use in one-line errors and logs.

/// The maximum number of bytes to quote. This is enough for an error message, but keeps a hostile
/// server from flooding the log.
pub(crate) const QUOTE_BYTES_MAX: usize = 200;

/// Quotes `bytes`, truncated to 200 bytes, and escapes everything except printable ASCII.
pub(crate) fn quoted(bytes: &[u8]) -> String {
    let head = &bytes[..bytes.len().min(QUOTE_BYTES_MAX)];
    let dots = if head.len() < bytes.len() { "..." } else { "" };
    format!("\"{}{dots}\"", head.escape_ascii())
}

/// Truncates a library's error message and replaces unprintable characters, since the message may
/// contain data from the network.
pub(crate) fn plain(sentence: &str) -> String {
    let mut plain: String = sentence
        .chars()
        .take(QUOTE_BYTES_MAX)
        .map(|c| {
            if c.is_ascii() && !c.is_ascii_control() {
                c
            } else {
                '?'
            }
        })
        .collect();
    if plain.len() < sentence.chars().count() {
        plain.push_str("...");
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_leaves_the_line() {
        assert_eq!(quoted(b"220 hi"), r#""220 hi""#);
        assert_eq!(
            quoted(b"a\r\nroot: \x1b[31m\"\xff"),
            r#""a\r\nroot: \x1b[31m\"\xff""#
        );
        assert_eq!(quoted(&[b'x'; 201]), format!("\"{}...\"", "x".repeat(200)));
        assert_eq!(plain("bad\nname \u{2028}\u{7f}"), "bad?name ??");
        assert_eq!(plain(&"y".repeat(300)), format!("{}...", "y".repeat(200)));
    }
}
