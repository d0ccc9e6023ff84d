//! Groups lines into blocks, and checks that each keyword is in the right block. Arguments are not
//! interpreted here.

use std::ops::Range;

use super::code::Code;
use super::diagnostic::Finding;
use super::findings::{Findings, suggest};
use super::keywords::{self, BlockKind, Directive, Keyword};
use super::lex::{self, Token, TokenLine, span_of};

/// A directive line and its unparsed arguments.
#[derive(Clone, Debug)]
pub(super) struct ParsedStatement<'a> {
    pub(super) directive: Directive,
    pub(super) keyword: Token<'a>,
    pub(super) arguments: Vec<Token<'a>>,
}

impl ParsedStatement<'_> {
    pub(super) fn span(&self) -> Range<usize> {
        whole_line(self.keyword, &self.arguments)
    }
}

/// A block and its statements. Blocks that lack their `End` line are included too.
#[derive(Clone, Debug)]
pub(super) struct ParsedBlock<'a> {
    pub(super) kind: BlockKind,
    pub(super) keyword: Token<'a>,
    pub(super) arguments: Vec<Token<'a>>,
    pub(super) statements: Vec<ParsedStatement<'a>>,
}

impl ParsedBlock<'_> {
    /// Returns the span of the block's opening line.
    pub(super) fn span(&self) -> Range<usize> {
        whole_line(self.keyword, &self.arguments)
    }
}

/// The syntax tree of a file. Invariant: every statement is in a block that it
/// [fits](Directive::fits).
#[derive(Clone, Debug, Default)]
pub(super) struct Tree<'a> {
    pub(super) statements: Vec<ParsedStatement<'a>>,
    pub(super) blocks: Vec<ParsedBlock<'a>>,
}

/// Parses the whole file, recovering from errors and adding them to `findings`.
pub(super) fn parse<'a>(source: &'a str, findings: &mut Findings) -> Tree<'a> {
    let lines = lex::lines(source, findings);
    let mut parser = TreeBuilder {
        tree: Tree::default(),
        open: None,
        findings,
    };
    for line in lines {
        parser.line(line);
    }
    parser.finish()
}

struct TreeBuilder<'a, 'f> {
    tree: Tree<'a>,
    open: Option<ParsedBlock<'a>>,
    findings: &'f mut Findings,
}

impl<'a> TreeBuilder<'a, '_> {
    fn line(&mut self, line: TokenLine<'a>) {
        let mut words = line.into_iter();
        let Some(keyword) = words.next() else { return };
        let arguments: Vec<Token<'a>> = words.collect();
        match keywords::find(keyword.text) {
            Some(Keyword::Begin(kind)) => self.begin(kind, keyword, arguments),
            Some(Keyword::End(kind)) => self.end(kind, keyword, &arguments),
            Some(Keyword::Directive(directive)) => self.statement(ParsedStatement {
                directive,
                keyword,
                arguments,
            }),
            None => self.unknown(keyword),
        }
    }

    fn begin(&mut self, kind: BlockKind, keyword: Token<'a>, arguments: Vec<Token<'a>>) {
        if let Some(open) = self.open.take() {
            let end = open.kind.end();
            let message = format!(
                "`{}` is not closed before `{}` begins",
                open.kind.begin(),
                kind.begin()
            );
            self.findings.push(
                Finding::error(Code::UnclosedBlock, open.span(), message)
                    .label("this block is not closed")
                    .related(keyword.span(), format!("`{end}` is missing before this"))
                    .help(format!("blocks do not nest; end it with `{end}`")),
            );
            self.tree.blocks.push(open);
        }
        self.open = Some(ParsedBlock {
            kind,
            keyword,
            arguments,
            statements: Vec::new(),
        });
    }

    fn end(&mut self, kind: BlockKind, keyword: Token<'a>, arguments: &[Token<'a>]) {
        if let Some(extra) = span_of(arguments) {
            let message = format!("`{}` takes no arguments", kind.end());
            self.findings
                .push(Finding::error(Code::ExtraArgument, extra, message).label("unexpected"));
        }
        let Some(open) = self.open.take() else {
            let message = format!("`{}` has no matching block", kind.end());
            self.findings.push(
                Finding::error(Code::StrayEnd, keyword.span(), message)
                    .label("no block is open here")
                    .help(format!("the block begins with `{}`", kind.usage())),
            );
            return;
        };
        // A mismatched `End` still closes the block, since a typo is far more likely than nesting.
        if open.kind != kind {
            let message = format!(
                "`{}` ends a block that `{}` began",
                kind.end(),
                open.kind.begin()
            );
            self.findings.push(
                Finding::error(Code::WrongEnd, keyword.span(), message)
                    .label(format!("expected `{}`", open.kind.end()))
                    .related(open.span(), "the block begins here"),
            );
        }
        self.tree.blocks.push(open);
    }

    fn statement(&mut self, statement: ParsedStatement<'a>) {
        let home = statement.directive.home();
        let here = self.open.as_ref().map(|block| block.kind);
        if !statement.directive.fits(here) {
            self.misplaced(&statement, home);
            return;
        }
        match &mut self.open {
            Some(block) => block.statements.push(statement),
            None => self.tree.statements.push(statement),
        }
    }

    fn misplaced(&mut self, statement: &ParsedStatement<'a>, home: Option<BlockKind>) {
        let name = statement.directive.name();
        let message = match home {
            Some(kind) => format!("`{name}` belongs in a `{}` block", kind.begin()),
            None => format!("`{name}` does not belong in a block"),
        };
        let mut finding = Finding::error(Code::MisplacedKeyword, statement.keyword.span(), message);
        finding = match home {
            Some(kind) => finding.help(format!(
                "put it between `{}` and `{}`",
                kind.usage(),
                kind.end()
            )),
            None => finding.help("put it before the first block"),
        };
        if let Some(open) = &self.open {
            finding = finding.related(
                open.span(),
                format!("inside this `{}` block", open.kind.begin()),
            );
        }
        self.findings.push(finding);
    }

    fn unknown(&mut self, keyword: Token<'a>) {
        let message = format!("unknown keyword `{}`", keyword.text);
        let finding = Finding::error(Code::UnknownKeyword, keyword.span(), message)
            .label("not a keyword")
            .help("comments begin with `#`");
        if self.findings.is_full_of_errors() {
            self.findings.push(finding);
            return;
        }
        // Prefer to suggest a keyword that is valid in the current block, even if another keyword
        // is a closer match.
        let here = self.open.as_ref().map(|block| block.kind);
        let fitting = keywords::keywords().filter(|name| match keywords::find(name) {
            Some(Keyword::Directive(directive)) => directive.fits(here),
            Some(Keyword::Begin(_)) => here.is_none(),
            Some(Keyword::End(kind)) => here == Some(kind),
            None => false,
        });
        let suggestion =
            suggest(keyword.text, fitting).or_else(|| suggest(keyword.text, keywords::keywords()));
        self.findings.push(finding.did_you_mean(suggestion));
    }

    fn finish(mut self) -> Tree<'a> {
        if let Some(open) = self.open.take() {
            let message = format!("`{}` is never closed", open.kind.begin());
            self.findings.push(
                Finding::error(Code::UnclosedBlock, open.span(), message)
                    .label("the file ends inside this block")
                    .help(format!("end it with `{}`", open.kind.end())),
            );
            self.tree.blocks.push(open);
        }
        self.tree
    }
}

fn whole_line(keyword: Token<'_>, arguments: &[Token<'_>]) -> Range<usize> {
    keyword.start
        ..arguments
            .last()
            .map_or(keyword.span().end, |last| last.span().end)
}
