//! `atmctl config edit`: edits the current version in the user's editor, and applies the result.
//!
//! Invariant: the file with the user's changes is removed only once they are committed.

use std::env;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use conf::Severity;
use proto::admin::v1;
use similar::TextDiff;
use tokio::signal::unix::{SignalKind, signal};

use super::merge::{CONFLICT, merge};
use super::{Submitted, errors_in_file, fetch, report, request, require_confirmed, submit};
use crate::args::{Global, VersionOptions};
use crate::client;
use crate::commands::status;
use crate::error::CliError;
use crate::offline::{self, ConfigProblem};
use crate::output::{self, printable};

/// The prefix of the comments that atmctl adds to the file. These comments are never applied.
const NOTE: &str = "#atmctl:";

/// The maximum number of editor runs. A script used as the editor might never fix the errors.
const ROUNDS_MAX: usize = 20;

/// The maximum number of lines in a note about errors or another writer's change.
const NOTE_LINES_MAX: usize = 20;

pub(super) async fn run(global: &Global, options: &VersionOptions) -> Result<(), CliError> {
    let base = fetch(global, 0, false).await?;
    require_confirmed(&status::fetch(global).await?)?;
    // Check the user's permissions and options before opening the editor.
    let trial = v1::ApplyConfigRequest {
        source: base.source.clone(),
        dry_run: true,
        ..request(options, 0, "edit")
    };
    let probe = client::change(global, async |mut admin| {
        let Err(status) = admin.apply_config(trial.clone()).await else {
            return Ok(());
        };
        // Ignore errors in the file, such as an unresolvable name: the edit may fix them.
        let mut errors = errors_in_file(&status).into_iter().flatten();
        let is_in_file = errors.any(|error| error.field.starts_with("source"));
        match is_in_file || status.code() == tonic::Code::FailedPrecondition {
            true => Ok(()),
            false => Err(status),
        }
    });
    probe.await?;
    let path = create(&base.source)?;
    let original = without_notes(&base.source);
    let outcome = edit(global, options, base, &path).await;
    let text = read(&path).map(|text| without_notes(&text));
    let has_work = text.is_ok_and(|text| text != original && !text.trim().is_empty());
    if has_work && (outcome.is_err() || options.dry_run) {
        let path = path.display();
        output::log(format_args!(
            "your edit is kept in {path}; `atmctl config diff {path}` shows what it would change"
        ));
    } else {
        // A leftover file is harmless.
        let _ = fs::remove_file(&path);
    }
    outcome
}

async fn edit(
    global: &Global,
    options: &VersionOptions,
    mut base: v1::GetConfigResponse,
    path: &Path,
) -> Result<(), CliError> {
    let cancelled = |why: &str| Err(CliError::NotApplied(why.to_owned()));
    let mut refused = None;
    for _ in 0..ROUNDS_MAX {
        run_editor(path)?;
        let source = without_notes(&read(path)?);
        if source.trim().is_empty() {
            return cancelled("the file is empty");
        }
        if source == without_notes(&base.source) {
            return cancelled(
                "the file was not changed (a graphical editor needs an option such as --wait)",
            );
        }
        let file = offline::check_text(&path.to_string_lossy(), &source);
        let request = request(options, base.version, "edit");
        let outcome = submit(global, &file, &request).await;
        let errors = match &outcome {
            Ok(Submitted::Invalid) => file.problems(),
            Ok(Submitted::Rejected(errors)) => errors.clone(),
            Err(CliError::Refused(why)) => vec![ConfigProblem::general(why, &file.name)],
            Ok(Submitted::Outdated(_)) => {
                let current = fetch(global, 0, false).await?;
                require_confirmed(&status::fetch(global).await?)?;
                write(path, &rebase(&base, &source, &current))?;
                (base, refused) = (current, None);
                continue;
            }
            Ok(Submitted::Accepted(_)) | Err(_) => Vec::new(),
        };
        // Stop if the user left the editor without correcting the errors.
        if errors.is_empty() || refused.as_ref() == Some(&source) {
            if !errors.is_empty() {
                // Remove the notes, so that the errors' line numbers match the file.
                write(path, &source)?;
            }
            return report(global, &file, &request, outcome?).await;
        }
        write(path, &annotate(&source, &errors))?;
        refused = Some(source);
    }
    cancelled(&format!("the editor was opened {ROUNDS_MAX} times"))
}

/// Merges `edited` with the version that replaced `base`, and prepends a note about the merge.
fn rebase(base: &v1::GetConfigResponse, edited: &str, current: &v1::GetConfigResponse) -> String {
    let merged = merge(&base.source, edited, &current.source);
    let mut notes = vec![format!(
        "Not applied yet: meanwhile, version {} was applied by {}:",
        current.version, current.applied_by
    )];
    let difference = TextDiff::from_lines(&base.source, &current.source);
    let difference = difference.unified_diff().context_radius(0).to_string();
    let changed = difference.lines().filter(|line| !line.starts_with('@'));
    notes.extend(changed.take(NOTE_LINES_MAX).map(|line| format!("  {line}")));
    notes.push(
        match merged.contains(CONFLICT) {
            true => {
                "Both changes touch the same lines. Resolve the parts between <<<<<<< and >>>>>>>."
            }
            false => {
                "This file has both changes. Leave the editor to apply it, or empty it to cancel."
            }
        }
        .to_owned(),
    );
    let notes: String = notes.iter().map(|text| note(text)).collect();
    notes + &merged
}

/// Returns `source` with a comment below each faulty line, and a list of all errors at the top.
fn annotate(source: &str, problems: &[ConfigProblem]) -> String {
    let errors = problems.iter().filter(|it| it.severity == Severity::Error);
    let errors: Vec<_> = errors.take(NOTE_LINES_MAX).collect();
    let mut text = note("Not applied. Correct the errors, or leave the file as it is to cancel.");
    for error in &errors {
        text += &note(&format!("  error: {}", error.message));
    }
    for (number, line) in (1..).zip(source.split_inclusive('\n')) {
        text += line;
        for error in errors.iter().filter(|it| it.line == Some(number)) {
            if !text.ends_with('\n') {
                text.push('\n');
            }
            let hint = error.hint.as_ref().map(|hint| format!("; {hint}"));
            text += &note(&format!("^ {}{}", error.message, hint.unwrap_or_default()));
        }
    }
    text
}

fn note(text: &str) -> String {
    format!("{NOTE} {}\n", printable(&text.replace(['\t', '\n'], " ")))
}

fn without_notes(text: &str) -> String {
    let lines = text.split_inclusive('\n');
    lines.filter(|line| !line.starts_with(NOTE)).collect()
}

/// Runs the editor through the shell, as git does, so that the editor command may have arguments.
fn run_editor(path: &Path) -> Result<(), CliError> {
    let named = ["VISUAL", "EDITOR"]
        .into_iter()
        .filter_map(|name| env::var(name).ok());
    let fallback = match Path::new("/usr/bin/editor").exists() {
        true => "editor",
        false => "vi",
    };
    let editor = named
        .chain([fallback.to_owned()])
        .find(|it| !it.trim().is_empty());
    let editor = editor.unwrap_or_default();
    // Leave Ctrl-C to the editor. By default it would kill atmctl while the editor keeps running.
    let _handled = signal(SignalKind::interrupt()).map_err(CliError::Runtime)?;
    let mut command = Command::new("sh");
    command.args(["-c", &format!("trap : INT; {editor} \"$@\""), "sh"]);
    let status = command.arg(path).status().map_err(CliError::Runtime)?;
    if status.success() {
        return Ok(());
    }
    Err(CliError::NotApplied(format!(
        "the editor `{editor}` failed ({status}); VISUAL or EDITOR names another one"
    )))
}

/// Creates a temporary file with `text` that only this user can read.
fn create(text: &str) -> Result<PathBuf, CliError> {
    let mut random = [0; 4];
    getrandom::fill(&mut random)
        .map_err(|error| CliError::Runtime(io::Error::other(error.to_string())))?;
    let name = format!("atmctl-edit-{:08x}.conf", u32::from_ne_bytes(random));
    let path = env::temp_dir().join(name);
    write_new(&path, text)?;
    Ok(path)
}

/// Replaces the file atomically, so that a full disk does not destroy the edit.
fn write(path: &Path, text: &str) -> Result<(), CliError> {
    atomic_file::write(path, 0o600, text.as_bytes()).map_err(|source| CliError::Write {
        path: path.to_owned(),
        source,
    })
}

fn write_new(path: &Path, text: &str) -> Result<(), CliError> {
    let file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path);
    let written = file.and_then(|mut file| file.write_all(text.as_bytes()));
    written.map_err(|source| CliError::Write {
        path: path.to_owned(),
        source,
    })
}

fn read(path: &Path) -> Result<String, CliError> {
    let text = fs::read(path).map(|bytes| conf::decode(&bytes).into_owned());
    text.map_err(|source| CliError::File {
        path: path.to_owned(),
        source,
    })
}
