//! Parses a lab's configuration, and reads and writes marker comments in it.

use conf::{Config, Severity, check, render};

use super::error::PlanError;

/// Parses `text`, calling it `file` in errors. Ignores warnings.
pub fn read_configuration(file: &str, text: &str) -> Result<Config, PlanError> {
    let checked = check(file, text);
    checked.config.ok_or_else(|| {
        let errors: Vec<_> = checked
            .diagnostics
            .into_iter()
            .filter(|d| d.severity == Severity::Error)
            .collect();
        PlanError::Invalid(render(&errors, file, text, false))
    })
}

/// Returns the value of the comment `# NAME VALUE`, if there is one.
pub fn note<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| {
        line.strip_prefix("# ")?
            .strip_prefix(name)?
            .strip_prefix(' ')
    })
}

/// Returns `text` with the comment `# NAME VALUE` at its end, replacing any earlier one.
pub fn with_note(text: &str, name: &str, value: &str) -> String {
    let others = text.lines().filter(|line| note(line, name).is_none());
    let others: String = others.map(|line| format!("{line}\n")).collect();
    format!("{others}# {name} {value}\n")
}
