//! Validates `AddCheck` lines.

use std::collections::BTreeMap;

use super::super::add_check::AddCheck;
use super::super::bounds::ADDED_CHECKS_MAX;
use super::super::check_values;
use super::super::code::Code;
use super::super::diagnostic::Finding;
use super::super::findings::suggest;
use super::super::keywords::{CHECK_OPTIONS, Directive};
use super::super::lex::Token;
use super::super::parse::{ParsedStatement, Tree};
use super::super::places::AddCheckSpans;
use super::super::types::{Agent, CheckTls};
use super::Checker;
use super::conflicts::Checked;
use super::options::LineOptions;

impl<'a> Checker<'a> {
    /// Call this after all `Services` blocks, because a line may precede its service.
    pub(super) fn add_checks(&mut self, tree: &Tree<'a>) {
        let names = self.draft.services.iter().map(|it| it.name.clone());
        let positions: BTreeMap<String, usize> = names.zip(0..).collect();
        let lines = tree.blocks.iter().flat_map(|block| &block.statements);
        for line in lines.filter(|it| it.directive == Directive::AddCheck) {
            self.reader.count(line, 3, usize::MAX);
            let [service, port, agent, rest @ ..] = line.arguments.as_slice() else {
                continue;
            };
            let options = self.reader.options("AddCheck", CHECK_OPTIONS, rest);
            let check = self.added_check(*port, *agent, &options);
            match (positions.get(service.text), check) {
                (Some(at), Some(check)) => {
                    let places = AddCheckSpans {
                        agent: agent.span(),
                        tls: options.get("tls=").unwrap_or(agent).span(),
                    };
                    self.attach(line, *at, (check, places), &options);
                }
                (Some(_), None) => {}
                (None, _) => {
                    let is_shown = !self.reader.findings.is_full_of_errors();
                    let known = positions.keys().take_while(|_| is_shown);
                    let message = format!("no service is named `{}`", service.text);
                    self.reader.findings.push(
                        Finding::error(Code::UnknownService, service.span(), message)
                            .help("declare it with a `Service` line")
                            .did_you_mean(suggest(service.text, known.map(String::as_str))),
                    );
                }
            }
        }
    }

    fn added_check(
        &mut self,
        port: Token<'a>,
        agent_word: Token<'a>,
        options: &LineOptions<'a>,
    ) -> Option<AddCheck> {
        let agent = super::agent_named(agent_word.text);
        let built_in = self.draft.built_in_name(&agent);
        let agent_options = self.reader.agent_options(built_in, options);
        let tls = self.reader.chosen("tls=", options, &CheckTls::NAMES);
        let place = check_values::protocol_and_port(port.text);
        let (protocol, port) = self.reader.accept(port, place)?;
        if agent == Agent::None {
            let message = "`AddCheck` needs a check, and `none` is none";
            self.reader.findings.push(
                Finding::error(Code::UnknownAgent, agent_word.span(), message)
                    .help("write `connect` to check the port, or remove the line"),
            );
            return None;
        }
        Some(AddCheck {
            protocol,
            port,
            agent,
            tls,
            options: agent_options,
        })
    }

    /// Gives a check to the service with the index `at`.
    fn attach(
        &mut self,
        line: &ParsedStatement<'a>,
        at: usize,
        (check, places): (AddCheck, AddCheckSpans),
        options: &LineOptions<'a>,
    ) {
        let service = self.draft.services[at].clone();
        let name = &service.name;
        if service.checks.len() == ADDED_CHECKS_MAX {
            let message = format!("`{name}` has more than {ADDED_CHECKS_MAX} `AddCheck` lines");
            let finding = Finding::error(Code::TooManyLines, line.span(), message);
            let help = "let one page of the application test several things";
            return self.reader.findings.push(finding.help(help));
        }
        if service.checks.contains(&check) {
            let message = format!("`{name}` has this check twice");
            let finding = Finding::warning(Code::OptionWithoutEffect, line.span(), message);
            self.reader.findings.push(finding.help("remove this line"));
        }
        let checked = Checked {
            line: check.line(),
            ports: check.port.into(),
            may_use_vip: check.protocol == service.protocol
                && service.ports.contains(check.port)
                && self.draft.is_checked_at_vips(&service),
        };
        self.warn_of_conflicts(&service, &checked, options);
        self.draft.services[at].checks.push(check);
        self.places.services[at].checks.push(places);
    }
}
