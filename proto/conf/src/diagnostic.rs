//! Errors and warnings about a configuration, each with a location and a suggested fix.

use std::fmt;
use std::ops::Range;

use serde::Serialize;

use super::code::Code;

/// Whether a problem makes the configuration unusable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// The configuration is rejected.
    Error,
    /// The configuration is usable, but probably does not do what was intended.
    Warning,
}

/// A problem at a location of type `P`, which is either a byte range in the file or a configuration
/// item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding<P> {
    pub severity: Severity,
    pub code: Code,
    /// The location of the problem.
    pub at: P,
    /// A one-sentence description of the problem.
    pub message: String,
    /// A short note to show next to the underlined text.
    pub label: Option<String>,
    /// A suggestion for fixing the problem.
    pub help: Option<String>,
    /// Other relevant locations, each with a label.
    pub related: Vec<(P, String)>,
}

impl<P> Finding<P> {
    pub(super) fn error(code: Code, at: P, message: impl Into<String>) -> Self {
        Self::new(Severity::Error, code, at, message.into())
    }

    pub(super) fn warning(code: Code, at: P, message: impl Into<String>) -> Self {
        Self::new(Severity::Warning, code, at, message.into())
    }

    pub(super) fn new(severity: Severity, code: Code, at: P, message: String) -> Self {
        Self {
            severity,
            code,
            at,
            message,
            label: None,
            help: None,
            related: Vec::new(),
        }
    }

    pub(super) fn label(mut self, label: impl Into<String>) -> Self {
        self.label = Some(label.into());
        self
    }

    pub(super) fn help(mut self, help: impl Into<String>) -> Self {
        self.help = Some(help.into());
        self
    }

    /// Replaces the help text with "did you mean ...?" if there is a suggestion.
    pub(super) fn did_you_mean(self, suggestion: Option<&str>) -> Self {
        match suggestion {
            Some(suggestion) => self.help(format!("did you mean `{suggestion}`?")),
            None => self,
        }
    }

    pub(super) fn related(mut self, at: P, label: impl Into<String>) -> Self {
        self.related.push((at, label.into()));
        self
    }

    /// Converts all of the finding's locations to another type.
    pub(super) fn map_location<Q>(self, place: impl Fn(P) -> Q) -> Finding<Q> {
        Finding {
            severity: self.severity,
            code: self.code,
            at: place(self.at),
            message: self.message,
            label: self.label,
            help: self.help,
            related: self
                .related
                .into_iter()
                .map(|(at, label)| (place(at), label))
                .collect(),
        }
    }
}

impl<P> fmt::Display for Finding<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        self.help
            .as_ref()
            .map_or(Ok(()), |help| write!(f, " ({help})"))
    }
}

/// A problem at a line and column of a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Diagnostic {
    pub severity: Severity,
    pub code: Code,
    /// The file name that the caller supplied.
    pub file: String,
    /// The line number, starting at 1.
    pub line: usize,
    /// The column in characters, starting at 1.
    pub column: usize,
    /// The byte range of the offending text. It lies on character boundaries and may be empty.
    pub span: Range<usize>,
    /// A one-sentence description of the problem.
    pub message: String,
    /// A short note to show next to the underlined text.
    pub label: Option<String>,
    /// A suggestion for fixing the problem.
    pub help: Option<String>,
    pub related: Vec<Related>,
}

/// A secondary location that helps to explain a diagnostic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Related {
    /// The line number, starting at 1.
    pub line: usize,
    /// The column in characters, starting at 1.
    pub column: usize,
    /// The byte range in the file.
    pub span: Range<usize>,
    /// A note that explains why the location is relevant.
    pub label: String,
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let severity = match self.severity {
            Severity::Error => "error",
            Severity::Warning => "warning",
        };
        write!(
            f,
            "{}:{}:{}: {severity}: {}",
            self.file, self.line, self.column, self.message
        )?;
        self.help
            .as_ref()
            .map_or(Ok(()), |help| write!(f, " ({help})"))
    }
}

/// Maps byte offsets in a file to lines and columns.
pub(super) struct LineIndex<'a> {
    source: &'a str,
    starts: Vec<usize>,
}

impl<'a> LineIndex<'a> {
    pub(super) fn new(source: &'a str) -> Self {
        let starts = std::iter::once(0)
            .chain(source.match_indices('\n').map(|(at, _)| at + 1))
            .collect();
        Self { source, starts }
    }

    /// Returns the line and column of a byte offset, both starting at 1.
    pub(super) fn position(&self, byte: usize) -> (usize, usize) {
        let byte = self.source.floor_char_boundary(byte);
        let line = self.starts.partition_point(|start| *start <= byte);
        let start = line
            .checked_sub(1)
            .and_then(|line| self.starts.get(line))
            .copied()
            .unwrap_or_default();
        (
            line,
            self.source
                .get(start..byte)
                .map_or(0, |before| before.chars().count())
                + 1,
        )
    }

    pub(super) fn diagnostic(&self, file: &str, finding: Finding<Range<usize>>) -> Diagnostic {
        let (line, column) = self.position(finding.at.start);
        let related = finding.related.into_iter().map(|(span, label)| {
            let (line, column) = self.position(span.start);
            Related {
                line,
                column,
                span,
                label,
            }
        });
        Diagnostic {
            severity: finding.severity,
            code: finding.code,
            file: file.to_owned(),
            line,
            column,
            span: finding.at,
            message: finding.message,
            label: finding.label,
            help: finding.help,
            related: related.collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_count_lines_and_characters() {
        let index = LineIndex::new("ab\näöü x\n\nz");
        for (byte, expected) in [
            (0, (1, 1)),
            (2, (1, 3)),
            (3, (2, 1)),
            (10, (2, 5)),
            (12, (3, 1)),
            (13, (4, 1)),
            (99, (4, 2)),
        ] {
            assert_eq!(index.position(byte), expected, "byte {byte}");
        }
        assert_eq!(LineIndex::new("").position(0), (1, 1));
    }
}
