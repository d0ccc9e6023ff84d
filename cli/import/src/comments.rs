//! Writes the output file's comments, which list required additions and changed or omitted
//! statements.

use std::collections::{BTreeMap, BTreeSet};

use crate::Source;
use crate::reasons::{find_reason, is_not_needed};
use crate::statement::{QUOTE_MAX, Remark, Statement};

pub(crate) const TODO: &str = "# TODO:";
const COLUMNS: usize = 100;
/// The maximum number of statements below one comment. A remark on each of thousands of servers
/// would make the file too large.
const QUOTES_MAX: usize = 100;

/// Returns a TODO comment to place above a line that the operator must complete.
pub(crate) fn todo_comment(request: &str) -> String {
    wrap("  ", &format!("{TODO} {request}"))
}

/// Breaks a comment, which begins with `#`, into indented lines.
pub(crate) fn wrap(indent: &str, comment: &str) -> String {
    let (mut text, mut column) = (format!("{indent}#"), indent.len() + 1);
    for word in comment.split_whitespace().skip(1) {
        if column + word.len() >= COLUMNS {
            text.extend(["\n", indent, "#"]);
            column = indent.len() + 1;
        }
        text.extend([" ", word]);
        column += 1 + word.len();
    }
    text + "\n"
}

/// Appends comments that quote every statement with a remark or an untranslated word, grouped by
/// reason. Returns the number of such statements.
pub(crate) fn append_differences(sources: &[Source], text: &mut String) -> usize {
    let mut quotes: BTreeMap<Remark, Vec<String>> = BTreeMap::new();
    let (mut quoted, mut not_needed) = (BTreeSet::new(), BTreeSet::new());
    let statements = sources.iter().flat_map(|source| &source.root.block);
    let mut pending: Vec<&Statement> = statements.rev().collect();
    while let Some(statement) = pending.pop() {
        let (used, keyword) = (statement.used.get(), statement.word(0));
        let mut remarks = statement.remarks.take();
        if used == 0 && remarks.is_empty() {
            if is_not_needed(statement) {
                not_needed.insert(keyword);
            } else {
                remarks.insert(Remark::Todo(format!("Left out: {}", find_reason(keyword))));
            }
        } else if used > 0 {
            pending.extend(statement.block.iter().rev());
            if used < statement.words.len() {
                let why = "Left out: the options at the end of the line. If they matter, look for \
                           a replacement in CONFIGURATION.md.";
                remarks.insert(Remark::Todo(why.to_owned()));
            }
        }
        for remark in remarks {
            // Skip duplicates, which occur when routers share a file or a range expands to several
            // servers.
            let quote = quote(statement);
            if quoted.insert((quote.clone(), remark.clone())) {
                quotes.entry(remark).or_default().push(quote);
            }
        }
    }
    for (remark, quotes) in quotes {
        let comment = match remark {
            Remark::Todo(why) => format!("{TODO} {why}"),
            Remark::Note(why) => format!("# {why}"),
        };
        text.extend(["\n", &wrap("", &comment)]);
        text.extend(quotes.iter().take(QUOTES_MAX).map(String::as_str));
        if quotes.len() > QUOTES_MAX {
            *text += &format!("#   and {} more\n", quotes.len() - QUOTES_MAX);
        }
    }
    if !not_needed.is_empty() {
        let has_password = not_needed.iter().any(|word| word.starts_with("auth"));
        let keys = if has_password {
            " `atmctl pki` makes keys that protect the cluster."
        } else {
            ""
        };
        let list = Vec::from_iter(not_needed).join(", ");
        text.extend(["\n", &wrap("", &format!("# Not needed: {list}.{keys}"))]);
    }
    let statements: BTreeSet<String> = quoted.into_iter().map(|(quote, _)| quote).collect();
    statements.len()
}

/// Quotes a statement in a comment. Nested blocks and passwords are omitted, because anyone with
/// the viewer role can read the configuration.
fn quote(statement: &Statement) -> String {
    let secret = statement.words.iter().find(|word| {
        matches!(
            word.as_str(),
            "auth_pass" | "password" | "passwd" | "secret"
        )
    });
    let line = format!("{}: {}", statement.place, secret.unwrap_or(&statement.text));
    let line = line
        .chars()
        .take(QUOTE_MAX)
        .collect::<String>()
        .replace(char::is_control, " ");
    let block = if statement.block.is_empty() || statement.used.get() > 0 {
        ""
    } else {
        " { ... }"
    };
    format!("#   {line}{block}\n")
}
