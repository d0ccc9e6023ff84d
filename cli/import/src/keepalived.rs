//! Reads the syntax of keepalived.conf(5): blocks, quotes, includes, one-line parameters and `@`
//! conditions.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::path::Path;

use crate::include::{Includes, WILDCARDS};
use crate::input::{self, BYTES_MAX};
use crate::statement::Statement;
use crate::{Error, ROUTERS_MAX, Source, ignored};

/// The nesting limit for includes, blocks and parameters. Real files need about five levels.
const DEPTH_MAX: usize = 16;
const TOO_LARGE: &str = "includes and parameters make more than 4 MiB";
const INCLUDES: [&str; 6] = [
    "include", "includer", "includem", "includew", "includeb", "includea",
];

#[derive(Default)]
struct KeepalivedParser {
    /// The innermost open block. `outer` holds the blocks that enclose it.
    current: Statement,
    outer: Vec<Statement>,
    parameters: BTreeMap<String, String>,
    /// The host for which `@` conditions are evaluated. The next field collects all hosts that they
    /// name.
    host: Option<String>,
    hosts: BTreeSet<String>,
    includes: Includes,
    bytes: usize,
}

/// Parses a file into one source per router. A file with `@` conditions describes several routers.
pub(crate) fn parse(file: &Path, text: &str) -> Result<Vec<Source>, Error> {
    let (unnamed, hosts) = parse_for(file, text, None)?;
    if hosts.len() > ROUTERS_MAX {
        let why = format!("its @ conditions name more than {ROUTERS_MAX} hosts");
        return Err(Error::at(&unnamed.root.place, why));
    }
    let mut sources = Vec::new();
    for host in hosts {
        sources.push(parse_for(file, text, Some(host))?.0);
    }
    // A file for two routers may name only one of them, because `@^host` selects the other.
    if sources.len() < 2 {
        sources.push(unnamed);
    }
    Ok(sources)
}

/// Parses a file as `host` would. Also returns the hosts that the file's conditions name.
fn parse_for(
    file: &Path,
    text: &str,
    host: Option<String>,
) -> Result<(Source, BTreeSet<String>), Error> {
    let mut parser = KeepalivedParser {
        host,
        ..KeepalivedParser::default()
    };
    parser.read_file(file, text, 0)?;
    if !parser.outer.is_empty() {
        return Err(Error::at(&parser.current.place, "this block has no `}`"));
    }
    parser.current.place = format!("{}:1", file.display());
    ignored::disable(&mut parser.current);
    let source = Source {
        host: parser.host,
        ..Source::new(file, parser.current)
    };
    Ok((source, parser.hosts))
}

impl KeepalivedParser {
    fn read_file(&mut self, file: &Path, text: &str, depth: usize) -> Result<(), Error> {
        self.bytes += text.len();
        for (index, line) in text.lines().enumerate() {
            let place = format!("{}:{}", file.display(), index + 1);
            let fail = |why: &str| Error::at(&place, why);
            let code = strip_comment(line);
            input::check_characters(&place, line, code)?;
            let Some(line) = self.apply_conditions(code.trim()) else {
                continue;
            };
            if line.starts_with('~') || line.ends_with('\\') {
                return Err(fail(
                    "write out ~SEQ, ~LST and parameters of several lines first",
                ));
            }
            let definition = line.strip_prefix('$').and_then(|rest| rest.split_once('='));
            if let Some((name, value)) = definition.filter(|(name, _)| name.chars().all(is_name)) {
                self.parameters
                    .insert(name.to_owned(), value.trim().to_owned());
                continue;
            }
            let line = self.substitute(line, 0).map_err(fail)?;
            match line.split_once(char::is_whitespace) {
                Some((keyword, pattern)) if INCLUDES.contains(&keyword) => {
                    self.include(&place, file, pattern.trim().trim_matches('"'), depth)?;
                }
                _ => self.read_line(&place, &line).map_err(fail)?,
            }
        }
        Ok(())
    }

    /// Strips `@host` and `@^host` conditions from the start of a line. Returns `None` if the line
    /// does not apply to the current host.
    fn apply_conditions<'a>(&mut self, mut line: &'a str) -> Option<&'a str> {
        while let Some(rest) = line.strip_prefix('@') {
            let (condition, rest) = rest.split_once(char::is_whitespace)?;
            let host = condition.trim_start_matches('^');
            self.hosts.insert(host.to_owned());
            if (self.host.as_deref() == Some(host)) == condition.starts_with('^') {
                return None;
            }
            line = rest.trim_start();
        }
        Some(line)
    }

    /// Expands `$NAME` and `${NAME}`. Unknown names are left unchanged, as in keepalived.
    fn substitute(&mut self, line: &str, depth: usize) -> Result<String, &'static str> {
        if depth > DEPTH_MAX {
            return Err("a parameter refers to itself, or is nested more than 16 deep");
        }
        if self.bytes > BYTES_MAX {
            return Err(TOO_LARGE);
        }
        let mut parts = line.split('$');
        let mut result = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let braced = part.strip_prefix('{').and_then(|rest| rest.split_once('}'));
            let end = part.find(char::is_whitespace).unwrap_or(part.len());
            let (name, rest) = braced.unwrap_or(part.split_at(end));
            match self.parameters.get(name).cloned() {
                Some(value) => {
                    self.bytes += value.len();
                    result.extend([self.substitute(&value, depth + 1)?.as_str(), rest]);
                }
                None => result.extend(["$", part]),
            }
        }
        Ok(result)
    }

    fn include(
        &mut self,
        place: &str,
        from: &Path,
        pattern: &str,
        depth: usize,
    ) -> Result<(), Error> {
        let fail = |why: &str| Error::at(place, format!("include {pattern}: {why}"));
        if depth == DEPTH_MAX {
            return Err(fail(
                "a file includes itself, or is nested more than 16 deep",
            ));
        }
        let found = self.includes.find(from.parent().unwrap_or(from), pattern);
        let paths = found.map_err(|why| fail(&why))?;
        if paths.is_empty() {
            if !pattern.contains(WILDCARDS) {
                return Err(fail("there is no such file"));
            }
            self.push(place, vec!["include".to_owned(), pattern.to_owned()]);
        }
        for path in paths {
            // Without a folder, a file named `-` would be taken for stdin.
            let named = Path::new(".").join(&path);
            let text = input::read(&named).map_err(|error| fail(&error.to_string()))?;
            if self.bytes + text.len() > BYTES_MAX {
                return Err(fail(TOO_LARGE));
            }
            self.read_file(&path, &text, depth + 1)?;
        }
        Ok(())
    }

    fn read_line(&mut self, place: &str, line: &str) -> Result<(), &'static str> {
        let (mut rest, mut words) = (line.trim_start(), Vec::<String>::new());
        while !rest.is_empty() {
            let length = if rest.starts_with('{') {
                let before = &line[..line.len() - rest.len()];
                let is_glued = matches!(&words[..], [word] if before.ends_with(word.as_str()));
                self.push(place, mem::take(&mut words));
                let opened = self
                    .current
                    .block
                    .pop()
                    .ok_or("this `{` follows no keyword")?;
                if is_glued {
                    opened.todo(
                        "Changed: without a space before its {, keepalived did not know this \
                         keyword, and may have skipped the lines after its block too. Now they \
                         apply. Compare with `ipvsadm -Ln` and the old log.",
                    );
                }
                self.outer.push(mem::replace(&mut self.current, opened));
                if self.outer.len() > DEPTH_MAX {
                    return Err("blocks are nested more than 16 deep");
                }
                1
            } else if rest.starts_with('}') {
                self.push(place, mem::take(&mut words));
                let outer = self.outer.pop().ok_or("this `}` closes no block")?;
                let closed = mem::replace(&mut self.current, outer);
                self.current.block.push(closed);
                1
            } else if let Some(quoted) = rest.strip_prefix('"') {
                let end = find_quote(quoted).ok_or("a closing quote is missing")?;
                words.push(quoted[..end].to_owned());
                end + 2
            } else if let Some((quoted, _)) = rest
                .strip_prefix('\'')
                .and_then(|rest| rest.split_once('\''))
            {
                words.push(quoted.to_owned());
                quoted.len() + 2
            } else {
                let end = find_end_of_word(rest);
                words.push(rest[..end].to_owned());
                end
            };
            rest = rest[length..].trim_start();
        }
        self.push(place, words);
        Ok(())
    }

    fn push(&mut self, place: &str, words: Vec<String>) {
        if !words.is_empty() {
            self.current.block.push(Statement::new(place, words));
        }
    }
}

fn is_name(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

/// Returns the length of the first word. Braces inside a word, as in a password or `${NAME}`, are
/// part of it, but a trailing brace may open or close a block.
fn find_end_of_word(text: &str) -> usize {
    let word = text
        .split(|c: char| c.is_whitespace() || c == '"')
        .next()
        .unwrap_or(text);
    match word.contains('{') {
        true => word.trim_end_matches("{}").trim_end_matches('{').len(),
        false => word.trim_end_matches('}').len(),
    }
}

fn find_quote(text: &str) -> Option<usize> {
    text.match_indices('"')
        .map(|(at, _)| at)
        .find(|at| !text[..*at].ends_with('\\'))
}

fn strip_comment(line: &str) -> &str {
    let mut quoted = false;
    for (at, c) in line.char_indices() {
        match c {
            '"' if !line[..at].ends_with('\\') => quoted = !quoted,
            '#' | '!' if !quoted => return &line[..at],
            _ => {}
        }
    }
    line
}
