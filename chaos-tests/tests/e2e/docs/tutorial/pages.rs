//! Checks that the documents have no broken links and explain every logged warning and error.

use std::fs;
use std::path::{Path, PathBuf};

/// A page may abbreviate a message with `...`, but must quote at least this many bytes.
const QUOTE_MIN: usize = 24;

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

/// Reads a file of the repository.
pub(crate) fn read(path: impl AsRef<Path>) -> String {
    let path = root().join(path);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn find_files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(find_files(&path, extension));
        } else if path.extension().is_some_and(|has| has == extension) {
            found.push(path);
        }
    }
    found
}

/// Reads a page, without its fenced blocks.
fn read_prose(page: impl AsRef<Path>) -> String {
    read(page).split("\n```").step_by(2).collect()
}

fn has_heading(page: &Path, anchor: &str) -> bool {
    let prose = read_prose(page);
    let mut headings = prose.lines().filter(|line| line.starts_with('#'));
    headings.any(|line| {
        let mut name = line.trim_start_matches(['#', ' ']).to_lowercase();
        name.retain(|c| c.is_alphanumeric() || " -_".contains(c));
        name.replace(' ', "-") == anchor
    })
}

fn join_lines(text: &str) -> String {
    let words: Vec<&str> = text.split_whitespace().filter(|w| *w != "\\").collect();
    words.join(" ")
}

/// Returns the messages of `warn!` and `error!` in Rust source, with `...` for each placeholder.
fn find_messages(source: &str) -> Vec<String> {
    let mut found = Vec::new();
    for name in ["warn!(", "error!("] {
        for (at, _) in source.match_indices(name) {
            // Skip `compile_error!`.
            if !source[..at].ends_with('_') {
                found.push(parse_message(&source[at + name.len()..]));
            }
        }
    }
    found
}

/// Returns the first argument that is a plain string literal.
fn parse_message(arguments: &str) -> String {
    let mut pieces = arguments.split('"');
    while let (Some(code), Some(string)) = (pieces.next(), pieces.next()) {
        if code.contains(';') {
            break;
        }
        if code.trim().is_empty() || code.trim().ends_with(',') {
            let fixed: Vec<&str> = string.split(['{', '}']).step_by(2).collect();
            return join_lines(&fixed.join("..."));
        }
    }
    "...".to_owned()
}

#[test]
fn messages_are_found_behind_their_fields() {
    let source = "warn!(a = format!(\"{a}\"), \"b {c} \\\n d\"); error!(%e); f(1, \"g\")";
    assert_eq!(find_messages(source), ["b ... d", "..."]);
}

#[test]
fn every_warning_and_error_of_the_log_is_explained() {
    let page = join_lines(&read_prose("docs/log-messages.md"));
    let quotes: Vec<&str> = page.split('`').skip(1).step_by(2).collect();
    let (mut count, mut missing) = (0, Vec::new());
    let sources = ["node", "dataplane", "proto"].map(|dir| find_files(&root().join(dir), "rs"));
    for file in sources.concat() {
        let name = file.strip_prefix(root()).unwrap().to_str().unwrap();
        for message in find_messages(&read(&file)) {
            count += 1;
            // If the message is only a placeholder, the page names the file that logs it.
            let wanted = if message == "..." { name } else { &message };
            let is_quoted = quotes.iter().any(|quote| {
                let start = quote.strip_suffix("...").unwrap_or_default();
                *quote == wanted || (start.len() >= QUOTE_MIN && wanted.starts_with(start))
            });
            if !is_quoted {
                missing.push(format!("{name}: `{wanted}`"));
            }
        }
    }
    assert!(count > 50, "only {count} messages were found");
    assert!(
        missing.is_empty(),
        "docs/log-messages.md lacks {missing:#?}"
    );
}

#[test]
fn every_relative_link_leads_somewhere() {
    let mut pages = find_files(&root().join("docs"), "md");
    pages.extend(["README.md", "CONTRIBUTING.md", "SECURITY.md"].map(|name| root().join(name)));
    let mut broken = Vec::new();
    for page in pages {
        for rest in read_prose(&page).split("](").skip(1) {
            let link = rest.split(')').next().unwrap();
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = match file {
                "" => page.clone(),
                file => page.with_file_name(file),
            };
            let exists = target.exists() && (anchor.is_empty() || has_heading(&target, anchor));
            if !exists && !link.contains("://") {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}
