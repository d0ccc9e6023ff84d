//! Splits a configuration file into lines and tokens, and records their byte offsets. The lexer
//! knows nothing about keywords.
//!
//! Invariant: a token is non-empty, lies on one line, and contains no control character. It
//! contains a space or `#` only in a quoted value, as in `send="GET /"`.

use std::ops::Range;

use super::code::Code;
use super::diagnostic::Finding;
use super::findings::Findings;

/// Maximum file size in bytes. The file must fit into a Raft log entry. A file with 4,000 servers
/// takes about a quarter of this.
pub const FILE_BYTES_MAX: usize = 1 << 20;
/// Maximum line length in bytes. An `AddServer` line with a hundred services takes about 2,000
/// bytes.
pub const LINE_BYTES_MAX: usize = 4096;

/// The byte order mark, which some editors put at the start of a UTF-8 file. It is ignored.
const BYTE_ORDER_MARK: char = '\u{feff}';

/// A whitespace-delimited word and its byte offset in the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Token<'a> {
    pub(super) text: &'a str,
    pub(super) start: usize,
}

impl<'a> Token<'a> {
    pub(super) fn span(self) -> Range<usize> {
        self.start..self.start + self.text.len()
    }

    /// Splits the token into the parts before and after the first `separator`.
    pub(super) fn split(self, separator: char) -> Option<(Token<'a>, Token<'a>)> {
        let (before, after) = self.text.split_once(separator)?;
        let start = self.start + before.len() + separator.len_utf8();
        Some((
            Token {
                text: before,
                ..self
            },
            Token { text: after, start },
        ))
    }
}

/// Returns the words of each line, without comments. Nothing is validated.
#[must_use]
pub fn words(source: &str) -> Vec<Vec<&str>> {
    let lines = lines(source, &mut Findings::default()).into_iter();
    let texts = lines.map(|line| line.into_iter().map(|word| word.text).collect());
    texts.collect()
}

/// Returns the byte range from the first to the last of `words`, which must be on one line.
pub(super) fn span_of(words: &[Token<'_>]) -> Option<Range<usize>> {
    Some(words.first()?.span().start..words.last()?.span().end)
}

/// The tokens of one non-empty line.
pub(super) type TokenLine<'a> = Vec<Token<'a>>;

/// Tokenizes `source`, skipping blank lines and comments. Returns no lines if the file is too
/// large.
pub(super) fn lines<'a>(source: &'a str, findings: &mut Findings) -> Vec<TokenLine<'a>> {
    if !check_size(source.len(), findings) {
        return Vec::new();
    }
    let mut start = 0;
    let mut lines = Vec::new();
    for raw in source.split_inclusive('\n') {
        let text = raw.strip_suffix('\n').unwrap_or(raw);
        let text = text.strip_suffix('\r').unwrap_or(text);
        let line = line(text, start, findings);
        if !line.is_empty() {
            lines.push(line);
        }
        start += raw.len();
    }
    lines
}

/// Returns true if a file of this many bytes can be read, and reports it otherwise.
pub(super) fn check_size(bytes: usize, findings: &mut Findings) -> bool {
    if bytes > FILE_BYTES_MAX {
        let message = format!("the file has more than {FILE_BYTES_MAX} bytes");
        findings.push(Finding::error(Code::FileTooLarge, 0..0, message));
    }
    bytes <= FILE_BYTES_MAX
}

fn line<'a>(text: &'a str, start: usize, findings: &mut Findings) -> TokenLine<'a> {
    if text.len() > LINE_BYTES_MAX {
        let cut = start + text.floor_char_boundary(LINE_BYTES_MAX);
        let message = format!(
            "the line has {} bytes; at most {LINE_BYTES_MAX} are allowed",
            text.len()
        );
        findings.push(
            Finding::error(Code::LineTooLong, cut..start + text.len(), message)
                .help("a block may repeat its lines: split an `AddServer` line in two"),
        );
        return TokenLine::new();
    }
    let (text, start) = match text.strip_prefix(BYTE_ORDER_MARK) {
        Some(rest) if start == 0 => (rest, BYTE_ORDER_MARK.len_utf8()),
        _ => (text, start),
    };
    if let Some((at, control)) = text
        .char_indices()
        .find(|(_, c)| c.is_control() && *c != '\t')
    {
        let span = start + at..start + at + control.len_utf8();
        let message = format!("control character U+{:04X}", u32::from(control));
        let help = match control {
            '\0' => "if the file is UTF-16 without a byte order mark, save it as UTF-8",
            _ => "remove it; words are separated by spaces or tabs, lines by line feeds",
        };
        findings.push(
            Finding::error(Code::ControlCharacter, span, message)
                .label("not allowed, not even in comments")
                .help(help),
        );
    }
    let mut words = TokenLine::new();
    // Web pages indent with no-break spaces. Elsewhere, one may be part of a stored value.
    let mut rest = text.trim_start_matches(|it: char| it.is_whitespace() || is_blank(it));
    while !rest.is_empty() && !rest.starts_with('#') {
        let (word, after) = rest.split_at(word_length(rest));
        words.push(Token {
            text: word,
            start: start + text.len() - rest.len(),
        });
        rest = after.trim_start_matches(is_blank);
    }
    words
}

/// Returns the length in bytes of the first token in `text`.
///
/// A quote is special only as the first character of an option's value, so that paths in older
/// files keep their meaning. An unclosed quote extends the token to the end of the line.
fn word_length(text: &str) -> usize {
    let after_key = text.trim_start_matches(|c: char| c.is_ascii_alphabetic() || c == '-');
    let quoted = after_key.strip_prefix("=\"");
    let rest = quoted.unwrap_or(text);
    let (mut in_quotes, mut escaped) = (quoted.is_some(), false);
    let end = rest.find(|character: char| {
        if !in_quotes {
            return is_blank(character) || character == '#';
        }
        in_quotes = escaped || character != '"';
        escaped = !escaped && character == '\\';
        character.is_control()
    });
    text.len() - rest.len() + end.unwrap_or(rest.len())
}

/// Returns true if `character` separates tokens. Control characters are treated as separators, so
/// that a stray one does not cause a second error for the surrounding word.
fn is_blank(character: char) -> bool {
    character == ' ' || character.is_control()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(source: &str) -> Vec<Vec<(&str, usize)>> {
        let mut findings = Findings::default();
        let lines = lines(source, &mut findings);
        assert!(findings.is_empty(), "{source:?}");
        lines
            .iter()
            .map(|line| line.iter().map(|word| (word.text, word.start)).collect())
            .collect()
    }

    #[test]
    fn tokens_have_byte_offsets() {
        let cases = [
            ("", Vec::<Vec<(&str, usize)>>::new()),
            ("# only a comment\n \t \n", vec![]),
            ("a b", vec![vec![("a", 0), ("b", 2)]]),
            (
                "  a\t\tb # c\r\nd#e\n",
                vec![vec![("a", 2), ("b", 5)], vec![("d", 12)]],
            ),
            ("\u{feff}a\n", vec![vec![("a", 3)]]),
            ("ä ö\n", vec![vec![("ä", 0), ("ö", 3)]]),
            (
                r#"a="b \" #\\" c # "d""#,
                vec![vec![(r#"a="b \" #\\""#, 0), ("c", 13)]],
            ),
            (r#"a="b # c"#, vec![vec![(r#"a="b # c"#, 0)]]),
            (r#"/a="b c""#, vec![vec![(r#"/a="b"#, 0), (r#"c""#, 6)]]),
        ];
        for (source, expected) in cases {
            assert_eq!(texts(source), expected, "{source:?}");
        }
    }

    #[test]
    fn bounds_and_control_characters_are_named() {
        let long = format!("a{}\nb\n", " ".repeat(LINE_BYTES_MAX));
        let huge = " ".repeat(FILE_BYTES_MAX + 1);
        let cases: &[(&str, Code, usize)] = &[
            (&long, Code::LineTooLong, 1),
            (&huge, Code::FileTooLarge, 0),
            ("a\0b\n", Code::ControlCharacter, 1),
            ("a\rb\n", Code::ControlCharacter, 1),
            ("a\u{85}b\n", Code::ControlCharacter, 1),
            ("# \u{1b}[31m\n", Code::ControlCharacter, 0),
        ];
        for (source, code, count) in cases {
            let mut findings = Findings::default();
            assert_eq!(lines(source, &mut findings).len(), *count);
            let codes: Vec<Code> = findings
                .into_sorted()
                .iter()
                .map(|finding| finding.code)
                .collect();
            assert_eq!(codes, [*code]);
        }
    }

    #[test]
    fn a_control_character_separates() {
        let mut findings = Findings::default();
        let lines = lines("a\u{85}bc\u{1}d", &mut findings);
        let words: Vec<_> = lines[0]
            .iter()
            .map(|word| (word.text, word.start))
            .collect();
        assert_eq!(words, [("a", 0), ("bc", 3), ("d", 6)]);
    }
}
