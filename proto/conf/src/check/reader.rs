//! Reads the arguments of lines and blocks.

use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use super::super::code::Code;
use super::super::diagnostic::Finding;
use super::super::findings::Findings;
use super::super::keywords::Directive;
use super::super::lex::{Token, span_of};
use super::super::parse::{ParsedBlock, ParsedStatement};
use super::super::types::HostAddr;
use super::super::values::{self, ValueError};
use super::{Singles, no_host};

/// Parses tokens into values and collects errors. The reader has no access to the draft or the
/// declared names, so its results depend only on its input lines.
pub(super) struct Reader {
    pub(super) findings: Findings,
}

impl<'a> Reader {
    /// Collects the directives that may appear only once. Reports duplicates, and keeps the first
    /// occurrence.
    pub(super) fn singles<'t>(&mut self, statements: &'t [ParsedStatement<'a>]) -> Singles<'t, 'a> {
        let mut singles = Singles::new();
        for statement in statements
            .iter()
            .filter(|statement| !statement.directive.repeats())
        {
            if let Some(first) = singles.get(&statement.directive) {
                let message = format!("`{}` is given twice", statement.directive.name());
                self.findings.push(
                    Finding::error(Code::DuplicateDirective, statement.span(), message)
                        .label("again here")
                        .related(first.span(), "first given here")
                        .help("remove one of the two lines"),
                );
            } else {
                singles.insert(statement.directive, statement);
            }
        }
        singles
    }

    /// Returns the argument of `directive`, or `None` if the directive is absent. Reports an error
    /// unless the line has exactly one argument.
    pub(super) fn single_argument(
        &mut self,
        singles: &Singles<'_, 'a>,
        directive: Directive,
    ) -> Option<Token<'a>> {
        let statement = singles.get(&directive)?;
        self.only_argument(statement)
    }

    pub(super) fn only_argument(&mut self, statement: &ParsedStatement<'a>) -> Option<Token<'a>> {
        self.count(statement, 1, 1);
        statement.arguments.first().copied()
    }

    /// Reports an error unless the statement has between `least` and `most` arguments.
    pub(super) fn count(&mut self, statement: &ParsedStatement<'a>, least: usize, most: usize) {
        let (name, usage) = (statement.directive.name(), statement.directive.usage());
        self.count_words(
            name,
            usage,
            statement.span(),
            &statement.arguments,
            least,
            most,
        );
    }

    /// Returns the single argument on a block's opening line.
    pub(super) fn block_argument(&mut self, block: &ParsedBlock<'a>) -> Option<Token<'a>> {
        let (name, usage) = (block.kind.begin(), block.kind.usage());
        self.count_words(name, usage, block.span(), &block.arguments, 1, 1);
        block.arguments.first().copied()
    }

    /// Returns the first argument on a block's opening line, which may be followed by options.
    pub(super) fn optioned_block_argument(&mut self, block: &ParsedBlock<'a>) -> Option<Token<'a>> {
        let (name, usage) = (block.kind.begin(), block.kind.usage());
        let most = usize::MAX;
        self.count_words(name, usage, block.span(), &block.arguments, 1, most);
        block.arguments.first().copied()
    }

    pub(super) fn no_block_argument(&mut self, block: &ParsedBlock<'a>) {
        let (name, usage) = (block.kind.begin(), block.kind.usage());
        self.count_words(name, usage, block.span(), &block.arguments, 0, 0);
    }

    pub(super) fn count_words(
        &mut self,
        name: &str,
        usage: &str,
        line: Range<usize>,
        words: &[Token<'a>],
        least: usize,
        most: usize,
    ) {
        let have = words.len();
        if have < least {
            let arguments = if least == 1 {
                "an argument".to_owned()
            } else {
                format!("{least} arguments")
            };
            let message = format!(
                "`{name}` needs {arguments}, and has {}",
                if have == 0 {
                    "none".to_owned()
                } else {
                    have.to_string()
                }
            );
            self.findings.push(
                Finding::error(Code::MissingArgument, line, message)
                    .label("missing argument")
                    .help(format!("write `{usage}`")),
            );
        } else if let Some(extra) = words.get(most..).and_then(span_of) {
            let message = format!("`{name}` has too many arguments");
            self.findings.push(
                Finding::error(Code::ExtraArgument, extra, message)
                    .label("unexpected")
                    .help(format!("write `{usage}`")),
            );
        }
    }

    /// Returns the parsed value, or reports the error at `word` and returns `None`.
    pub(super) fn accept<T>(&mut self, word: Token<'a>, value: Result<T, ValueError>) -> Option<T> {
        value
            .map_err(|error| {
                self.findings
                    .push(Finding::error(error.code, word.span(), error.message).help(error.help));
            })
            .ok()
    }

    pub(super) fn duration(
        &mut self,
        singles: &Singles<'_, 'a>,
        directive: Directive,
        bounds: RangeInclusive<Duration>,
        value: &mut Duration,
    ) {
        let Some(word) = self.single_argument(singles, directive) else {
            return;
        };
        if let Some(given) =
            self.accept(word, values::duration(directive.name(), word.text, bounds))
        {
            *value = given;
        }
    }

    pub(super) fn number(
        &mut self,
        singles: &Singles<'_, 'a>,
        directive: Directive,
        bounds: RangeInclusive<u32>,
        value: &mut u32,
    ) {
        let Some(word) = self.single_argument(singles, directive) else {
            return;
        };
        if let Some(given) = self.accept(word, values::number(directive.name(), word.text, bounds))
        {
            *value = given;
        }
    }

    pub(super) fn host(&mut self, word: Option<Token<'a>>) -> HostAddr {
        word.and_then(|word| self.accept(word, values::host(word.text)))
            .unwrap_or_else(no_host)
    }
}
