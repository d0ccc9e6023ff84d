//! Parses and formats the lines of the protocol.

use std::fmt;
use std::time::Duration;

/// Maximum line length in bytes, including the newline. It fits a token and a 20-digit number.
pub(super) const LINE_BYTES_MAX: usize = 128;
/// Maximum length of a token or a server name.
const NAME_BYTES_MAX: usize = 64;
/// The range of allowed intervals. A shorter interval would only measure scheduling delays.
const INTERVAL_MS: std::ops::RangeInclusive<u64> = 1..=86_400_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FromClient {
    Hello { token: String, interval: Duration },
    Numbered { token: String, number: u64 },
    Bye { token: String, count: u64 },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FromServer {
    Welcome { server: String },
    Numbered { token: String, number: u64 },
    Seen { number: u64 },
    End { sent: u64, seen: u64 },
}

impl FromClient {
    pub(super) fn parse(line: &str) -> Option<Self> {
        let words: Vec<&str> = line.splitn(4, ' ').collect();
        match *words.as_slice() {
            ["HELLO", token, interval] => {
                let interval = number(interval).filter(|ms| INTERVAL_MS.contains(ms))?;
                Some(Self::Hello {
                    token: name(token)?,
                    interval: Duration::from_millis(interval),
                })
            }
            ["C", token, n] => Some(Self::Numbered {
                token: name(token)?,
                number: number(n)?,
            }),
            ["BYE", token, n] => Some(Self::Bye {
                token: name(token)?,
                count: number(n)?,
            }),
            _ => None,
        }
    }
}

impl FromServer {
    pub(super) fn parse(line: &str) -> Option<Self> {
        let words: Vec<&str> = line.splitn(4, ' ').collect();
        match *words.as_slice() {
            ["WELCOME", server] => Some(Self::Welcome {
                server: name(server)?,
            }),
            ["S", token, n] => Some(Self::Numbered {
                token: name(token)?,
                number: number(n)?,
            }),
            ["A", n] => Some(Self::Seen { number: number(n)? }),
            ["END", sent, seen] => Some(Self::End {
                sent: number(sent)?,
                seen: number(seen)?,
            }),
            _ => None,
        }
    }
}

impl fmt::Display for FromClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Hello { token, interval } => {
                writeln!(f, "HELLO {token} {}", interval.as_millis())
            }
            Self::Numbered { token, number } => writeln!(f, "C {token} {number}"),
            Self::Bye { token, count } => writeln!(f, "BYE {token} {count}"),
        }
    }
}

impl fmt::Display for FromServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Welcome { server } => writeln!(f, "WELCOME {server}"),
            Self::Numbered { token, number } => writeln!(f, "S {token} {number}"),
            Self::Seen { number } => writeln!(f, "A {number}"),
            Self::End { sent, seen } => writeln!(f, "END {sent} {seen}"),
        }
    }
}

/// Returns whether `text` is a valid token or server name: 1 to 64 characters of `[A-Za-z0-9._-]`.
pub(super) fn is_name(text: &str) -> bool {
    let fits = (1..=NAME_BYTES_MAX).contains(&text.len());
    fits && text
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

/// Converts `interval` to whole milliseconds and clamps it to the protocol's range.
pub(super) fn interval_in_bounds(interval: Duration) -> Duration {
    let ms = u64::try_from(interval.as_millis()).unwrap_or(u64::MAX);
    Duration::from_millis(ms.clamp(*INTERVAL_MS.start(), *INTERVAL_MS.end()))
}

fn name(text: &str) -> Option<String> {
    is_name(text).then(|| text.to_owned())
}

fn number(text: &str) -> Option<u64> {
    text.bytes()
        .all(|byte| byte.is_ascii_digit())
        .then(|| text.parse().ok())?
}
