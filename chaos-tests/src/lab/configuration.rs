//! Reading a configuration for the lab, and notes in its text.

use conf::{Config, Severity, check, render};

use super::error::PlanError;

/// The configuration in `text`; `file` is its name in messages. Warnings are left to `atmd` and `atmctl`.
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

/// What the comment `# NAME ...` of a configuration says; `None`: there is none.
pub fn note<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| {
        line.strip_prefix("# ")?
            .strip_prefix(name)?
            .strip_prefix(' ')
    })
}

/// The same configuration with the comment `# NAME VALUE` at its end, instead of the one it had.
pub fn with_note(text: &str, name: &str, value: &str) -> String {
    let others = text.lines().filter(|line| note(line, name).is_none());
    let others: String = others.map(|line| format!("{line}\n")).collect();
    format!("{others}# {name} {value}\n")
}
