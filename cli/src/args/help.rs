//! Builds the overview of `atmctl --help`, and the tip for a command that does not exist.

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, CommandFactory, FromArgMatches};

use super::Cli;

/// The commands by job. clap itself has only one heading for all of them.
const JOBS: [(&str, &[&str]); 6] = [
    ("Watch", &["status", "top", "console", "events", "wait"]),
    ("Change", &["server", "client", "config", "part"]),
    ("Fail over", &["switchover", "atm", "drill"]),
    (
        "Troubleshoot",
        &[
            "connections",
            "counters",
            "trace",
            "explain",
            "digest",
            "report",
        ],
    ),
    ("Set up", &["init", "join", "leave", "token", "pki"]),
    ("Other", &["version", "completions"]),
];

/// Parses the command line, or prints the help or the error and exits.
pub(crate) fn parse() -> Cli {
    let command = Cli::command();
    let template = overview(&command);
    let matches = command.help_template(template).try_get_matches();
    let parsed = matches.and_then(|it| Cli::from_arg_matches(&it));
    parsed.unwrap_or_else(|error| with_better_tip(error).exit())
}

fn overview(root: &Command) -> String {
    let (header, literal) = (
        root.get_styles().get_header(),
        root.get_styles().get_literal(),
    );
    let names = JOBS.iter().flat_map(|(_, names)| *names);
    let width = names.map(|it| it.len()).max().unwrap_or_default();
    let mut text = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    for (job, names) in JOBS {
        text += &format!("\n{header}{job}:{header:#}\n");
        for command in names.iter().filter_map(|it| root.find_subcommand(it)) {
            let about = command.get_about().cloned().unwrap_or_default();
            let name = command.get_name();
            text += &format!("  {literal}{name:width$}{literal:#}  {about}\n");
        }
    }
    text + &format!("\n{header}Global options:{header:#}\n{{options}}{{after-help}}")
}

/// Points a word that is a subcommand elsewhere to that place. A mere likeness never suggests
/// `drill`, which stops ATMs.
fn with_better_tip(mut error: clap::Error) -> clap::Error {
    let (ErrorKind::InvalidSubcommand, Some(ContextValue::String(word))) =
        (error.kind(), error.get(ContextKind::InvalidSubcommand))
    else {
        return error;
    };
    let root = Cli::command();
    let parents = root.get_subcommands();
    let parents = parents.filter(|it| it.find_subcommand(word).is_some());
    let mut tips = Vec::from_iter(parents.map(|it| format!("atmctl {} {word}", it.get_name())));
    if let Some(ContextValue::Strings(similar)) = error.remove(ContextKind::SuggestedSubcommand)
        && tips.is_empty()
    {
        tips.extend(similar.into_iter().filter(|it| it != "drill"));
    }
    if !tips.is_empty() {
        error.insert(
            ContextKind::SuggestedSubcommand,
            ContextValue::Strings(tips),
        );
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_has_one_job() {
        let root = Cli::command();
        let mut defined = Vec::from_iter(root.get_subcommands().map(Command::get_name));
        let mut listed = JOBS.map(|(_, names)| names).concat();
        defined.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, defined);
    }
}
