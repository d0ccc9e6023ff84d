//! Finds the characters that a web page, a word processor or a wrong encoding puts in place of the
//! ones that the author meant.
//!
//! Invariant: nothing here changes how a text is read, so a stored version keeps its meaning.

use std::fmt;

use super::code::Code;
use super::diagnostic::Finding;
use super::findings::Findings;
use super::lex::{self, Token};
use super::text;

/// A character that is probably not what its author meant. It displays as its name and a remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lookalike {
    /// The byte offset in the text.
    pub at: usize,
    pub character: char,
    /// True if the character is between double quotes.
    pub is_quoted: bool,
    kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Damage,
    Space,
    Invisible,
    Quote,
    Dash,
    FullWidth,
}

/// Returns the lookalikes in `code`, which is a line without its comment, or a part of one.
///
/// Visible ones are taken literally between double quotes, where they may be the text of a page.
pub fn lookalikes(code: &str) -> impl Iterator<Item = Lookalike> {
    find_all(code).filter(|it| !it.is_quoted || it.is_hidden())
}

fn find_all(code: &str) -> impl Iterator<Item = Lookalike> {
    let (mut is_quoted, mut is_escaped) = (false, false);
    code.char_indices().filter_map(move |(at, character)| {
        is_quoted ^= character == '"' && !is_escaped;
        is_escaped = character == '\\' && !is_escaped;
        Some(Lookalike {
            at,
            character,
            is_quoted,
            kind: Kind::classify(character)?,
        })
    })
}

impl Lookalike {
    /// Returns true if an editor does not show what the character is.
    #[must_use]
    pub fn is_hidden(self) -> bool {
        matches!(self.kind, Kind::Damage | Kind::Space | Kind::Invisible)
    }

    fn name(self) -> String {
        let (character, number) = (self.character, u32::from(self.character));
        match self.kind {
            Kind::Damage => "a byte that is not UTF-8".to_owned(),
            Kind::Space if matches!(character, '\u{a0}' | '\u{2007}' | '\u{202f}') => {
                format!("a no-break space (U+{number:04X})")
            }
            Kind::Space => format!("an unusual space (U+{number:04X})"),
            Kind::Invisible => format!("an invisible character (U+{number:04X})"),
            Kind::Quote => format!("the quotation mark {character} (U+{number:04X})"),
            Kind::Dash => format!("the typographic dash {character} (U+{number:04X})"),
            Kind::FullWidth => format!("the full-width character {character} (U+{number:04X})"),
        }
    }

    fn remedy(self) -> &'static str {
        match self.kind {
            Kind::Damage => "type the character again, and save the file as UTF-8",
            Kind::Space => "type a plain space",
            Kind::Invisible => "remove it",
            Kind::Quote => "type a straight double quote (\")",
            Kind::Dash => "type a hyphen (-), or two for a long option",
            Kind::FullWidth => "type the ASCII character",
        }
    }
}

impl fmt::Display for Lookalike {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "found {}; {}", self.name(), self.remedy())
    }
}

impl Kind {
    fn classify(character: char) -> Option<Self> {
        Some(match character {
            _ if character.is_ascii() || character.is_control() => return None,
            char::REPLACEMENT_CHARACTER => Self::Damage,
            _ if character.is_whitespace() => Self::Space,
            // Soft hyphen, zero-width characters, marks of direction and byte order mark.
            '\u{ad}'
            | '\u{61c}'
            | '\u{180e}'
            | '\u{200b}'..='\u{200f}'
            | '\u{202a}'..='\u{202e}'
            | '\u{2060}'..='\u{2069}'
            | '\u{feff}' => Self::Invisible,
            '«' | '»' | '´' | '‘'..='‟' | '′' | '″' | '‹' | '›' | '「'..='』' | '＂' | '＇' => {
                Self::Quote
            }
            '\u{2010}'..='\u{2015}' | '\u{2212}' => Self::Dash,
            '！'..='～' => Self::FullWidth,
            _ => return None,
        })
    }
}

/// Reports the first lookalike in the words of each line of a `clusterserver.conf`.
///
/// A damaged byte is an error. The others are errors only
/// [for a new version](crate::CheckedFile::for_new_version). `is_damaged` tells a damaged byte from
/// a U+FFFD that a stored version has.
pub(super) fn check(source: &str, is_damaged: bool, findings: &mut Findings) {
    for line in lex::lines(source, &mut Findings::default()) {
        let found = || line.iter().flat_map(|word| find_in_word(*word));
        let damage = found().find(|it| is_damaged && it.kind == Kind::Damage);
        let Some(first) = damage.or_else(|| found().next()) else {
            continue;
        };
        let span = first.at..first.at + first.character.len_utf8();
        let (message, remedy) = (format!("the line has {}", first.name()), first.remedy());
        let literal = match first.is_hidden() {
            true => {
                let bytes = first.character.to_string().into_bytes();
                format!("write `{}`", bytes.escape_ascii())
            }
            false => "put the text in double quotes".to_owned(),
        };
        findings.push(match first.kind {
            Kind::Damage if is_damaged => {
                Finding::error(Code::InvalidUtf8, span, message).help(remedy)
            }
            Kind::Damage => Finding::warning(Code::MisreadCharacter, span, message).help(remedy),
            Kind::Space | Kind::Invisible | Kind::Quote | Kind::Dash | Kind::FullWidth => {
                Finding::warning(Code::MisreadCharacter, span, message).help(format!(
                    "{remedy}; if a check's text really has it, {literal}"
                ))
            }
        });
    }
}

/// Returns the lookalikes in a word, with their offsets in the file.
fn find_in_word(word: Token<'_>) -> impl Iterator<Item = Lookalike> {
    let (key, value) = word.text.split_once('=').unwrap_or(("", word.text));
    // `args=` has quotes and options of its own, and is the only value that knows single quotes.
    let is_command = key.eq_ignore_ascii_case("args");
    let opening = value.chars().next().filter(|first| match first {
        '\'' => !is_command || text::arguments(value).is_err(),
        other => *other == '`',
    });
    let opening = opening.map(|character| Lookalike {
        at: word.text.len() - value.len(),
        character,
        is_quoted: false,
        kind: Kind::Quote,
    });
    let others =
        find_all(word.text).filter(move |it| is_command || !it.is_quoted || it.is_hidden());
    opening.into_iter().chain(others).map(move |it| Lookalike {
        at: word.start + it.at,
        ..it
    })
}
