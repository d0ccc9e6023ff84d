//! Reads and validates configuration files locally, and renders their diagnostics.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::net::IpAddr;
use std::ops::Range;
use std::path::Path;

use conf::{Code, Config, Diagnostic, FILE_BYTES_MAX, Severity};
use proto::admin::v1;
use serde::Serialize;
use tonic_types::FieldViolation;

use crate::error::CliError;
use crate::output::printable;

/// A configuration file and its diagnostics.
pub(crate) struct ConfigFile {
    /// The file name to show in diagnostics.
    pub(crate) name: String,
    /// The file's contents. A damaged byte is replaced, and is an error outside of comments.
    pub(crate) source: String,
    /// The parsed configuration, or `None` if the text has errors.
    pub(crate) config: Option<Config>,
    diagnostics: Vec<Diagnostic>,
}

/// Reads the configuration file at `path`, or stdin if `path` is `-`, and validates it as a new
/// version.
pub(crate) fn check(path: &Path) -> Result<ConfigFile, CliError> {
    let (file, checked) = check_by_itself(path)?;
    let checked = checked.for_new_version();
    Ok(ConfigFile {
        config: checked.config,
        diagnostics: checked.diagnostics,
        ..file
    })
}

/// Reads and validates the configuration file at `path`, resolving host names from `hosts`. Also
/// returns the entries of `hosts` that were used. A name that is missing from `hosts` is reported
/// as an error.
pub(crate) fn check_with_hosts(
    path: &Path,
    hosts: &BTreeMap<String, IpAddr>,
) -> Result<(ConfigFile, BTreeMap<String, IpAddr>), CliError> {
    let (mut file, checked) = check_by_itself(path)?;
    let needed = checked.config.as_ref().map(|config| {
        let names = config.host_names().into_iter();
        names
            .filter_map(|name| Some((name.to_owned(), *hosts.get(name)?)))
            .collect()
    });
    let needed = needed.unwrap_or_default();
    file.diagnostics
        .extend(checked.check_resolved(&file.name, &file.source, &needed));
    Ok((file, needed))
}

fn check_by_itself(path: &Path) -> Result<(ConfigFile, conf::CheckedFile), CliError> {
    let bytes = read(path).map_err(|source| CliError::File {
        path: path.to_owned(),
        source,
    })?;
    let name = if is_stdin(path) {
        "stdin".to_owned()
    } else {
        printable(&path.to_string_lossy()).into_owned()
    };
    Ok(check_bytes(name, &bytes))
}

/// Validates the text of a stored version, or an edit of it. Diagnostics use `name` as its file
/// name.
pub(crate) fn check_text(name: &str, source: &str) -> ConfigFile {
    check_bytes(name.to_owned(), source.as_bytes()).0
}

fn check_bytes(name: String, bytes: &[u8]) -> (ConfigFile, conf::CheckedFile) {
    let checked = conf::check_bytes(&name, bytes);
    let file = ConfigFile {
        diagnostics: checked.diagnostics.clone(),
        config: checked.config.clone(),
        source: conf::decode(bytes).into_owned(),
        name,
    };
    (file, checked)
}

pub(crate) fn is_stdin(path: &Path) -> bool {
    path == Path::new("-")
}

/// Reads at most one byte more than the size limit, so that the checker can detect an oversized
/// file.
pub(crate) fn read(path: &Path) -> io::Result<Vec<u8>> {
    let bytes_max = u64::try_from(FILE_BYTES_MAX).map_or(u64::MAX, |max| max + 1);
    let mut bytes = Vec::new();
    if is_stdin(path) {
        io::stdin().lock().take(bytes_max).read_to_end(&mut bytes)?;
    } else {
        File::open(path)?.take(bytes_max).read_to_end(&mut bytes)?;
    }
    Ok(bytes)
}

impl ConfigFile {
    pub(crate) fn has_errors(&self) -> bool {
        let mut severities = self.diagnostics.iter().map(|found| found.severity);
        severities.any(|severity| severity == Severity::Error)
    }

    /// Returns all problems in file order.
    pub(crate) fn problems(&self) -> Vec<ConfigProblem> {
        self.diagnostics.iter().map(ConfigProblem::from).collect()
    }

    /// Renders all problems with source excerpts. Returns an empty string if there are none.
    pub(crate) fn render(&self, color: bool) -> String {
        self.draw(&self.diagnostics, color)
    }

    /// Renders the `problems` that the cluster reported, except those already found locally.
    pub(crate) fn render_further(&self, problems: &[ConfigProblem], color: bool) -> String {
        let known = self.problems();
        let is_known = |problem: &ConfigProblem| {
            let same = |other: &ConfigProblem| {
                (&other.code, other.severity, other.line, other.column)
                    == (
                        &problem.code,
                        problem.severity,
                        problem.line,
                        problem.column,
                    )
            };
            known.iter().any(same)
        };
        let mut text = String::new();
        let mut placed = Vec::new();
        for problem in problems.iter().filter(|problem| !is_known(problem)) {
            match self.place(problem) {
                Some(diagnostic) => placed.push(diagnostic),
                None => text.push_str(&format_problem(problem)),
            }
        }
        text + &self.draw(&placed, color)
    }

    fn draw(&self, diagnostics: &[Diagnostic], color: bool) -> String {
        // The renderer escapes control characters everywhere except in the help text.
        let mut diagnostics = diagnostics.to_vec();
        for help in diagnostics
            .iter_mut()
            .filter_map(|found| found.help.as_mut())
        {
            *help = printable(help).into_owned();
        }
        conf::render(&diagnostics, &self.name, &self.source, color)
    }

    /// Converts a problem from the cluster into a local diagnostic. Returns `None` if it has no
    /// position in the file or its code is unknown to this release.
    fn place(&self, problem: &ConfigProblem) -> Option<Diagnostic> {
        let code = Code::ALL
            .iter()
            .find(|code| code.as_str() == problem.code)?;
        let line = usize::try_from(problem.line?).ok()?;
        let column = usize::try_from(problem.column?).ok()?;
        Some(Diagnostic {
            severity: problem.severity,
            code: *code,
            file: self.name.clone(),
            line,
            column,
            span: word_at(&self.source, line, column)?,
            message: problem.message.clone(),
            label: None,
            help: problem.hint.clone(),
            related: Vec::new(),
        })
    }
}

/// Returns the byte range of the word at `line` and `column`. Both start at 1, and `column` counts
/// characters.
fn word_at(source: &str, line: usize, column: usize) -> Option<Range<usize>> {
    let line = source.split('\n').nth(line.checked_sub(1)?)?;
    let (column, _) = line.char_indices().nth(column.checked_sub(1)?)?;
    let rest = line.get(column..)?;
    let start = line.as_ptr().addr() - source.as_ptr().addr() + column;
    let length = rest.find(char::is_whitespace).unwrap_or(rest.len());
    Some(start..start + length)
}

/// An error or warning, as it appears in the JSON output of `config check` and `config apply`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct ConfigProblem {
    pub(crate) severity: Severity,
    /// A stable identifier for the kind of problem, such as `service-not-offered`.
    pub(crate) code: String,
    pub(crate) file: String,
    /// The 1-based line number, or `None` if the problem has no location in the file.
    pub(crate) line: Option<u64>,
    /// The 1-based column number, counted in characters.
    pub(crate) column: Option<u64>,
    pub(crate) message: String,
    pub(crate) hint: Option<String>,
}

impl ConfigProblem {
    /// Builds an error that has no location in `file`.
    pub(crate) fn general(message: &str, file: &str) -> Self {
        Self {
            severity: Severity::Error,
            code: String::new(),
            file: file.to_owned(),
            line: None,
            column: None,
            message: message.to_owned(),
            hint: None,
        }
    }

    pub(crate) fn from_warning(warning: v1::Warning, file: &str) -> Self {
        let from_1 = |number: u32| (number > 0).then(|| u64::from(number));
        Self {
            severity: Severity::Warning,
            file: file.to_owned(),
            line: from_1(warning.line),
            column: from_1(warning.column),
            code: warning.code,
            message: warning.message,
            hint: Some(warning.hint).filter(|hint| !hint.is_empty()),
        }
    }

    /// Converts an error that the cluster returned for `file`. `ApplyConfig` in admin.proto
    /// documents the format.
    pub(crate) fn from_violation(violation: FieldViolation, file: &str) -> Self {
        let mut place = violation.field.split(':').skip(1).map(str::parse);
        let mut number = || place.next()?.ok();
        let (line, column) = (number(), number());
        let (message, hint) = match violation.description.split_once('\n') {
            Some((message, hint)) => (message.to_owned(), Some(hint.to_owned())),
            None => (violation.description, None),
        };
        Self {
            severity: Severity::Error,
            code: violation.reason.to_lowercase().replace('_', "-"),
            file: file.to_owned(),
            line,
            column,
            message,
            hint,
        }
    }
}

impl From<&Diagnostic> for ConfigProblem {
    fn from(found: &Diagnostic) -> Self {
        Self {
            severity: found.severity,
            code: found.code.to_string(),
            file: found.file.clone(),
            line: u64::try_from(found.line).ok(),
            column: u64::try_from(found.column).ok(),
            message: found.message.clone(),
            hint: found.help.clone(),
        }
    }
}

fn format_problem(problem: &ConfigProblem) -> String {
    let severity = match problem.severity {
        Severity::Error => "error",
        Severity::Warning => "warning",
    };
    let at = match (problem.line, problem.column) {
        (Some(line), Some(column)) => format!(":{line}:{column}"),
        (Some(line), None) => format!(":{line}"),
        (None, _) => String::new(),
    };
    let hint = problem
        .hint
        .as_ref()
        .map_or_else(String::new, |hint| format!(" ({hint})"));
    let (file, message) = (&problem.file, &problem.message);
    let text = format!("{file}{at}: {severity}[{}]: {message}{hint}", problem.code);
    format!("{}\n", printable(&text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_word_is_found_by_line_and_column() {
        let source = "ab cd\n\tüx yz\n";
        let word = |line, column| word_at(source, line, column).map(|span| &source[span]);
        assert_eq!(word(1, 1), Some("ab"));
        assert_eq!(word(1, 4), Some("cd"));
        assert_eq!(word(2, 2), Some("üx"));
        assert_eq!(word(2, 5), Some("yz"));
        for (line, column) in [(0, 1), (1, 0), (1, 6), (2, 99), (9, 1)] {
            assert_eq!(word(line, column), None, "{line}:{column}");
        }
    }
}
