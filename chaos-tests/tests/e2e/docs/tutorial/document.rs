//! Parses the fenced blocks of a tutorial and their tags.
//!
//! ```text
//! KIND [file=PATH] [host=NAME,...|all|active|killed|others] [word...]
//! ```
//! An `sh` block runs on each of its hosts in turn. A `text expect` block holds the expected output
//! of the preceding `sh` block. A block with `file=` is written to that path. Any other block is
//! only for reading, and must have no tags.

use std::collections::BTreeMap;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Run,
    /// Writes the block to this path.
    File(String),
    Show,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Block {
    /// The line number of the opening fence.
    pub(crate) line: usize,
    pub(crate) kind: Kind,
    /// The values of the `host=` tag.
    pub(crate) hosts: Vec<String>,
    /// The other `key=value` tags.
    pub(crate) tags: BTreeMap<String, String>,
    /// Tags without a value.
    pub(crate) words: Vec<String>,
    pub(crate) text: String,
    /// The tags and the text of the `text expect` block, if there is one.
    pub(crate) expected: Option<(Vec<String>, String)>,
}

impl Block {
    pub(crate) fn has(&self, word: &str) -> bool {
        self.words.iter().any(|known| known == word)
    }
}

/// The valid tags. Any other tag is reported as a typo.
const WORDS: [&str; 5] = ["apt", "package", "nfs", "systemctl", "scp"];
const KEYS: [&str; 4] = ["retry", "exit", "part", "same"];

/// Parses all blocks of `text`, in order.
pub(crate) fn blocks(text: &str) -> Result<Vec<Block>, String> {
    let mut found: Vec<Block> = Vec::new();
    let mut lines = (1..).zip(text.lines());
    while let Some((line, fence)) = lines.next() {
        let Some(tag) = fence.strip_prefix("```") else {
            continue;
        };
        let mut body = String::new();
        let mut closed = false;
        for (_, inner) in lines.by_ref() {
            closed = inner == "```";
            if closed {
                break;
            }
            body += inner;
            body.push('\n');
        }
        if !closed {
            return Err(format!("line {line}: the block does not end"));
        }
        let mut tags = tag.split_ascii_whitespace();
        let language = tags.next().unwrap_or_default();
        let tags: Vec<&str> = tags.collect();
        if let ("text", Some((&"expect", more))) = (language, tags.split_first()) {
            let block = found.last_mut().filter(|last| last.kind == Kind::Run);
            let block = block.ok_or(format!(
                "line {line}: nothing was run that this could be of"
            ))?;
            if block.expected.is_some() {
                return Err(format!("line {line}: there is an expectation already"));
            }
            let more: Vec<String> = more.iter().map(|word| (*word).to_owned()).collect();
            if more.iter().any(|word| word != "any-order") {
                return Err(format!("line {line}: {more:?}"));
            }
            block.expected = Some((more, body));
            continue;
        }
        if (language, tags.as_slice()) == ("text", &["output"][..]) {
            check_sample(found.last(), &body).map_err(|why| format!("line {line}: {why}"))?;
            continue;
        }
        found.push(tagged(line, language, &tags, body)?);
    }
    Ok(found)
}

/// Checks the sample output shown on a page against the block's `text expect` patterns. Every line
/// of the sample must match a pattern.
fn check_sample(block: Option<&Block>, sample: &str) -> Result<(), String> {
    let expected = block.and_then(|block| block.expected.as_ref());
    let (words, expected) = expected.ok_or("a sample must follow an expectation")?;
    check_output(sample, expected, !words.is_empty())?;
    let patterns = || expected.lines().map(str::trim);
    let mut lines = sample.lines().map(str::trim).filter(|it| !it.is_empty());
    match lines.find(|line| !patterns().any(|it| matches_pattern(line, it))) {
        Some(line) => Err(format!("nothing checks the line {line:?}")),
        None => Ok(()),
    }
}

fn tagged(line: usize, language: &str, tags: &[&str], text: String) -> Result<Block, String> {
    let mut block = Block {
        line,
        kind: if language == "sh" {
            Kind::Run
        } else {
            Kind::Show
        },
        hosts: Vec::new(),
        tags: BTreeMap::new(),
        words: Vec::new(),
        text,
        expected: None,
    };
    for tag in tags {
        match tag.split_once('=') {
            Some(("file", path)) if block.kind == Kind::Show => {
                block.kind = Kind::File(path.to_owned());
            }
            Some(("host", hosts)) => block.hosts = hosts.split(',').map(str::to_owned).collect(),
            Some((key, value)) if KEYS.contains(&key) => {
                block.tags.insert(key.to_owned(), value.to_owned());
            }
            None if WORDS.contains(tag) => block.words.push((*tag).to_owned()),
            _ => return Err(format!("line {line}: what is {tag}?")),
        }
    }
    if block.kind == Kind::Show {
        if !tags.is_empty() {
            return Err(format!("line {line}: tags on a block that is only shown"));
        }
    } else if block.hosts.is_empty() {
        return Err(format!("line {line}: on which host?"));
    }
    Ok(block)
}

/// Checks that `output` has a matching line for each line of `expected`. `...` matches any text,
/// including none.
pub(crate) fn check_output(output: &str, expected: &str, any_order: bool) -> Result<(), String> {
    let lines: Vec<&str> = output.lines().map(str::trim).collect();
    let mut from = 0;
    for wanted in expected
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty())
    {
        let start = if any_order { 0 } else { from };
        let place = lines[start..]
            .iter()
            .position(|line| matches_pattern(line, wanted));
        match place {
            Some(place) => from = start + place + 1,
            None => return Err(format!("no line like {wanted:?}")),
        }
    }
    Ok(())
}

/// Returns whether `line` matches `pattern`, in which `...` is a wildcard.
fn matches_pattern(line: &str, pattern: &str) -> bool {
    let mut parts = pattern.split("...");
    let first = parts.next().unwrap_or_default();
    let Some(mut rest) = line.strip_prefix(first) else {
        return false;
    };
    let parts: Vec<&str> = parts.collect();
    let Some((last, middle)) = parts.split_last() else {
        return rest.is_empty();
    };
    for part in middle {
        match rest.find(part) {
            Some(at) => rest = &rest[at + part.len()..],
            None => return false,
        }
    }
    rest.ends_with(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_have_their_tags_and_expectations() {
        let text = "x\n```text\nlook\n```\n```sh host=a,b retry=3 nfs\nrun\n```\n```text expect\nout\n```\n\
                    ```conf file=/etc/x host=all\ny\n```\n";
        let found = blocks(text).unwrap();
        assert_eq!(found.len(), 3);
        assert_eq!(found[0].kind, Kind::Show);
        assert_eq!((found[1].line, found[1].text.as_str()), (5, "run\n"));
        assert_eq!(found[1].hosts, ["a", "b"]);
        assert!(found[1].has("nfs") && found[1].tags["retry"] == "3");
        assert_eq!(found[1].expected, Some((vec![], "out\n".to_owned())));
        assert_eq!(found[2].kind, Kind::File("/etc/x".to_owned()));
    }

    #[test]
    fn slips_of_the_pen_are_told() {
        for (text, printed) in [
            ("```sh\nx\n```\n", "on which host"),
            ("```sh host=a rety=3\nx\n```\n", "what is rety=3"),
            ("```text expect\nx\n```\n", "nothing was run"),
            ("```sh host=a\nx\n", "does not end"),
            ("```text output\nx\n```\n", "must follow an expectation"),
            (
                "```sh host=a\nx\n```\n```text expect\ny\n```\n```text output\nz\n```\n",
                "no line like",
            ),
            (
                "```sh host=a\nx\n```\n```text expect\ny\n```\n```text output\ny\nz\n```\n",
                "nothing checks",
            ),
            ("```text host=a\nx\n```\n", "only shown"),
        ] {
            let error = blocks(text).unwrap_err();
            assert!(error.contains(printed), "{error}");
        }
    }

    #[test]
    fn dots_stand_for_anything_and_order_matters() {
        let output = "  one 1\ntwo\nthree 3 x\n";
        for (expected, any_order, holds) in [
            ("one ...\nthree ... x", false, true),
            ("two\none ...", false, false),
            ("two\none ...", true, true),
            ("one", false, false),
            ("...3...", false, true),
            ("two...", false, true),
            ("three ... y", false, false),
        ] {
            let outcome = check_output(output, expected, any_order);
            assert_eq!(outcome.is_ok(), holds, "{expected}: {outcome:?}");
        }
    }
}
