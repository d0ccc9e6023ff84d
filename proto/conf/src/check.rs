//! Validates a configuration file and builds a [`Config`]. All problems are reported together, each
//! with its location.
//!
//! The checker builds a draft in which each invalid value is replaced by a placeholder, such as
//! port 0 or an empty host name. This keeps one mistake from causing follow-up errors. A draft with
//! errors never leaves this module.

mod add_check;
mod blocks;
mod conflicts;
mod nat;
mod options;
mod part;
mod pools;
mod reader;
mod routes;
mod track;
mod virtual_host;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Range;

use super::code::Code;
use super::decode::decode_noting_damage;
use super::diagnostic::{Diagnostic, Finding, LineIndex, Severity};
use super::findings::Findings;
use super::keywords::{BlockKind, Directive, NOTIFY_OPTIONS};
use super::lex::{self, FILE_BYTES_MAX, Token};
use super::parse::{self, ParsedStatement, Tree};
use super::places::{ConfigPath, SourceMap};
use super::print::print;
use super::types::{Agent, AtmPool, Config, HostAddr};
use super::{lookalike, never_served, references, resolve, values};
use reader::Reader;

/// The result of validating a configuration file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckedFile {
    /// The configuration, or `None` if any diagnostic is an error.
    pub config: Option<Config>,
    /// All errors and warnings, in file order.
    pub diagnostics: Vec<Diagnostic>,
    /// The location of each configuration item in the file.
    pub places: SourceMap,
}

/// Parses and validates a configuration file. `file_name` is used only in diagnostics.
///
/// Host names are not resolved, so address checks cover only literal addresses. Call
/// [`CheckedFile::check_resolved`] for the rest.
#[must_use]
pub fn check(file_name: &str, source: &str) -> CheckedFile {
    check_after(Findings::default(), file_name, (source, false))
}

/// Like [`check`], but takes the bytes of a file. Positions and spans refer to the result of
/// [`decode`](crate::decode).
#[must_use]
pub fn check_bytes(file_name: &str, bytes: &[u8]) -> CheckedFile {
    let mut findings = Findings::default();
    // Readers stop one byte after the limit, and the text of those bytes may be within it.
    let fits = lex::check_size(bytes.len(), &mut findings);
    let (source, is_damaged) = decode_noting_damage(if fits { bytes } else { &[] });
    check_after(findings, file_name, (&source, is_damaged))
}

fn check_after(
    mut findings: Findings,
    file_name: &str,
    (source, is_damaged): (&str, bool),
) -> CheckedFile {
    lookalike::check(source, is_damaged, &mut findings);
    let tree = parse::parse(source, &mut findings);
    let mut checker = Checker {
        reader: Reader { findings },
        draft: empty(),
        places: SourceMap::default(),
        atm_pool: None,
        declared: BTreeMap::new(),
        has_service_named_backup: false,
    };
    checker.tree(&tree);
    let Checker {
        reader: Reader { mut findings },
        draft,
        places,
        ..
    } = checker;
    let at_place =
        |finding: Finding<ConfigPath>| finding.map_location(|subject| places.span(subject));
    references::check(&draft, &mut |finding| findings.push(at_place(finding)));
    resolve::check_addresses(&draft, &BTreeMap::new(), &mut |finding| {
        findings.push(at_place(finding))
    });
    if !findings.has_errors() {
        never_served::check(&draft, &mut |finding| findings.push(at_place(finding)));
    }

    // The canonical form spells out all defaults, so it can be larger than the file. It must also
    // fit the size limit, or it could not be read back.
    const GROWTH_MAX: usize = 16;
    if !findings.has_errors() && source.len() > FILE_BYTES_MAX / GROWTH_MAX {
        let canonical = print(&draft).len();
        if canonical > FILE_BYTES_MAX {
            let message = format!(
                "with all defaults written out, the file has {canonical} bytes; at most {FILE_BYTES_MAX} are read"
            );
            findings.push(Finding::error(Code::FileTooLarge, 0..0, message));
        }
    }
    let config = (!findings.has_errors()).then_some(draft);
    let index = LineIndex::new(source);
    let diagnostics = findings
        .into_sorted()
        .into_iter()
        .map(|finding| index.diagnostic(file_name, finding))
        .collect();
    CheckedFile {
        config,
        diagnostics,
        places,
    }
}

impl CheckedFile {
    /// Applies the rules for a new version, in which a service that cannot work as written is an
    /// error. [`check`] only warns of it, because a stored version may have one.
    #[must_use]
    pub fn for_new_version(mut self) -> Self {
        for found in &mut self.diagnostics {
            if found.code.breaks_service() {
                found.severity = Severity::Error;
                self.config = None;
            }
        }
        self
    }

    /// Runs [`Config::problems`] and locates each problem in `source`, which must be the text that
    /// was checked. Omits problems that are already in `self.diagnostics`.
    #[must_use]
    pub fn check_resolved(
        &self,
        file_name: &str,
        source: &str,
        hosts: &BTreeMap<String, IpAddr>,
    ) -> Vec<Diagnostic> {
        let Some(config) = &self.config else {
            return Vec::new();
        };
        let index = LineIndex::new(source);
        let mut findings = Findings::default();
        for problem in config.problems(hosts) {
            findings.push(problem.map_location(|subject| self.places.span(subject)));
        }
        findings
            .into_sorted()
            .into_iter()
            .map(|finding| index.diagnostic(file_name, finding))
            .filter(|diagnostic| !self.diagnostics.contains(diagnostic))
            .collect()
    }
}

fn empty() -> Config {
    Config {
        network_mask: None,
        notify: Vec::new(),
        nat: None,
        user_checks: Vec::new(),
        services: Vec::new(),
        servers: Vec::new(),
        server_pools: Vec::new(),
        atm_pool: AtmPool::named(""),
        virtual_hosts: Vec::new(),
        parts: Vec::new(),
    }
}

/// Returns the placeholder for an invalid host. No valid host has an empty name.
fn no_host() -> HostAddr {
    HostAddr::Name(String::new())
}

fn agent_named(name: &str) -> Agent {
    Agent::built_in(name).unwrap_or_else(|| Agent::User(name.to_owned()))
}

/// The kinds of named items. Each kind has its own namespace.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum NameKind {
    Agent,
    Service,
    Server,
    ServerPool,
    Part,
}

impl NameKind {
    const fn word(self) -> &'static str {
        match self {
            Self::Agent => "health check",
            Self::Service => "service",
            Self::Server => "server",
            Self::ServerPool => "server pool",
            Self::Part => "part",
        }
    }
}

type Singles<'t, 'a> = BTreeMap<Directive, &'t ParsedStatement<'a>>;

/// Builds the draft block by block, and remembers where each item was declared.
struct Checker<'a> {
    reader: Reader,
    draft: Config,
    places: SourceMap,
    /// The span of the line that opens the `AtmPool` block.
    atm_pool: Option<Range<usize>>,
    declared: BTreeMap<(NameKind, &'a str), Range<usize>>,
    /// If so, the word `backup` on an `AddServer` line offers that service, as in 0.2.0.
    has_service_named_backup: bool,
}

impl<'a> Checker<'a> {
    fn tree(&mut self, tree: &Tree<'a>) {
        let singles = self.reader.singles(&tree.statements);
        if let Some(word) = self
            .reader
            .single_argument(&singles, Directive::NetworkMask)
        {
            self.draft.network_mask = self.reader.accept(word, values::mask(word.text));
        }
        self.draft.notify = self.notify_lines(&tree.statements, NOTIFY_OPTIONS);
        let mut nat = None;
        // A service's options depend on the `UserCheck` blocks, and `backup` on the services.
        let mut blocks = Vec::from_iter(&tree.blocks);
        blocks.sort_by_key(|block| block.kind);
        for block in blocks {
            match block.kind {
                BlockKind::Nat => self.nat(block, &mut nat),
                BlockKind::UserCheck => self.user_check(block),
                BlockKind::Services => self.services(block),
                BlockKind::Servers => self.servers(block),
                BlockKind::ServerPool => self.server_pool(block),
                BlockKind::AtmPool => self.atm_pool(block),
                BlockKind::VirtualHost => self.virtual_host(block),
                BlockKind::Part => self.part(block),
            }
        }
        self.add_checks(tree);
        for host in &mut self.draft.virtual_hosts {
            if host.atm_pool.is_empty() {
                host.atm_pool.clone_from(&self.draft.atm_pool.name);
            }
        }
        if self.atm_pool.is_none() {
            self.reader.findings.push(
                Finding::error(Code::NoAtmPool, 0..0, "the file has no `AtmPool` block").help(
                    "add `AtmPool <name>` with an `AddAtm` line for each ATM, and `EndAtmPool`",
                ),
            );
        }
    }

    /// Declares a name, and returns false if it is a duplicate. Reports duplicate and malformed
    /// names.
    fn declare(&mut self, kind: NameKind, word: Token<'a>) -> bool {
        self.reader.accept(word, values::name(word.text));
        let span = word.span();
        let Some(first) = self.declared.get(&(kind, word.text)) else {
            self.declared.insert((kind, word.text), span);
            return true;
        };
        let message = format!("there are two {}s named `{}`", kind.word(), word.text);
        self.reader.findings.push(
            Finding::error(Code::DuplicateName, span, message)
                .label("again here")
                .related(first.clone(), "first declared here")
                .help("give one of them another name"),
        );
        false
    }
}
