//! Validates the `UserCheck`, `Services` and `Servers` blocks, and `Notify` lines.

use std::ops::Range;

use super::super::bounds::{
    NUM_CONNECTIONS_MAX, PERSIST_MAX, PERSIST_MIN, SLOW_START_MAX, SLOW_START_MIN,
};
use super::super::check_values;
use super::super::code::Code;
use super::super::diagnostic::Finding;
use super::super::findings::suggest;
use super::super::keywords::{BACKUP, Directive, PROGRAM_OPTIONS, SERVER_OPTIONS, SERVICE_OPTIONS};
use super::super::lex::Token;
use super::super::parse::{ParsedBlock, ParsedStatement};
use super::super::places::{ServerSpans, ServiceSpans};
use super::super::ports::Ports;
use super::super::text;
use super::super::types::{
    Agent, CheckTls, ForwardingMethod, Notify, NotifyState, OnDown, Program, Protocol, Replication,
    Scheduler, Server, Service, UserCheck, is_built_in_program,
};
use super::super::values::{self, ValueError};
use super::conflicts::Checked;
use super::options::listed;
use super::{Checker, NameKind, Singles};
use crate::bounds::{IDLE_TIMEOUT_MAX, IDLE_TIMEOUT_MIN};

/// Maximum number of `Notify` lines at the top level or in one virtual host. Each line starts a
/// process on every failover.
const NOTIFY_MAX: usize = 16;

impl<'a> Checker<'a> {
    pub(super) fn duplicate_block(&mut self, block: &ParsedBlock<'a>, first: Range<usize>) {
        let message = format!("there are two `{}` blocks", block.kind.begin());
        self.reader.findings.push(
            Finding::error(Code::DuplicateBlock, block.span(), message)
                .label("again here")
                .related(first, "the first begins here")
                .help("merge them into one block"),
        );
    }

    pub(super) fn user_check(&mut self, block: &ParsedBlock<'a>) {
        let name = self.reader.block_argument(block);
        let singles = self.reader.singles(&block.statements);
        let (check, up, down) = (
            self.program(&singles, Directive::Check, Program::CHECK_USER),
            self.program(&singles, Directive::Up, Program::SCRIPT_USER),
            self.program(&singles, Directive::Down, Program::SCRIPT_USER),
        );
        if !singles.contains_key(&Directive::Check) {
            self.reader.findings.push(
                Finding::error(
                    Code::MissingDirective,
                    block.span(),
                    "`UserCheck` has no `Check` line",
                )
                .label("no program in this block")
                .help("add `Check <path>`, the program that checks a service"),
            );
        }
        let Some(name) = name else { return };
        if Agent::built_in(name.text).is_some() {
            let message = format!("the health check `{}` is built in", name.text);
            self.reader.findings.push(
                Finding::error(Code::BuiltInAgent, name.span(), message).help(
                    "give your check another name, or remove the block to use the built-in one",
                ),
            );
        } else if self.declare(NameKind::Agent, name) {
            self.places.user_checks.push(name.span());
            self.draft.user_checks.push(UserCheck {
                name: name.text.to_owned(),
                check: check.unwrap_or_default(),
                up,
                down,
            });
        }
    }

    /// Parses a `Check`, `Up` or `Down` line. The program runs as `user` unless the line has a
    /// `user=` option.
    fn program(
        &mut self,
        singles: &Singles<'_, 'a>,
        directive: Directive,
        user: &str,
    ) -> Option<Program> {
        let statement = singles.get(&directive)?;
        self.reader.count(statement, 1, usize::MAX);
        let (path, options) = statement.arguments.split_first()?;
        let options = self
            .reader
            .options(directive.name(), PROGRAM_OPTIONS, options);
        let given = options.get("user=").copied();
        let user = given.map_or(Some(user.to_owned()), |word| {
            self.reader.accept(word, values::name(word.text))
        });
        let path = self.reader.accept(*path, values::path(path.text))?;
        if let (Directive::Check, Some(word), true) = (directive, given, is_built_in_program(&path))
        {
            let message = format!("`user=` has no effect with `{path}`");
            self.reader.findings.push(
                Finding::warning(Code::OptionWithoutEffect, word.span(), message)
                    .help("atmd has this program built in; remove the option"),
            );
        }
        Some(Program { path, user: user? })
    }

    /// Parses the `Notify` lines in `statements`. `known` lists the allowed options.
    pub(super) fn notify_lines(
        &mut self,
        statements: &[ParsedStatement<'a>],
        known: &[&'static str],
    ) -> Vec<Notify> {
        let mut lines = Vec::new();
        for line in statements
            .iter()
            .filter(|it| it.directive == Directive::Notify)
        {
            let notify = self.notify(line, known, &lines);
            lines.extend(notify);
        }
        lines
    }

    fn notify(
        &mut self,
        statement: &ParsedStatement<'a>,
        known: &[&'static str],
        lines: &[Notify],
    ) -> Option<Notify> {
        self.reader.count(statement, 1, usize::MAX);
        let (path, options) = statement.arguments.split_first()?;
        let options = self.reader.options("Notify", known, options);
        let errors = self.reader.findings.errors();
        let user = self.reader.value(&options, "user=", values::name);
        let states = self.reader.value(&options, "on=", values::notify_states);
        let args = self.reader.value(&options, "args=", text::arguments);
        let events = self.reader.value(&options, "events=", values::event_kinds);
        let on_fail = [("warn", false), ("ignore", true)];
        let ignores_status = self.reader.choice("on-fail=", &options, &on_fail);
        let notify = Notify {
            program: Program {
                path: self.reader.accept(*path, values::path(path.text))?,
                user: user.unwrap_or_else(|| Program::SCRIPT_USER.to_owned()),
            },
            states: states.unwrap_or_default(),
            args: args.unwrap_or_default(),
            events: events.unwrap_or_default(),
            ignores_status,
        };
        if self.reader.findings.errors() > errors {
            return None;
        }
        let repeats = |line: &Notify| {
            let mut states = NotifyState::NAMES.iter();
            (&line.program.path, &line.args) == (&notify.program.path, &notify.args)
                && states.any(|(_, state)| line.runs_on(*state) && notify.runs_on(*state))
        };
        if lines.len() >= NOTIFY_MAX || lines.iter().any(repeats) {
            let message = format!("`Notify` may name {NOTIFY_MAX} commands, each once for a state");
            let finding = Finding::error(Code::DuplicateDirective, statement.span(), message);
            self.reader
                .findings
                .push(finding.help("remove this line; `on=` and `events=` take several values"));
            return None;
        }
        Some(notify)
    }

    pub(super) fn services(&mut self, block: &ParsedBlock<'a>) {
        self.reader.no_block_argument(block);
        let lines = block.statements.iter();
        for statement in lines.filter(|it| it.directive == Directive::Service) {
            self.service(statement);
        }
    }

    fn service(&mut self, statement: &ParsedStatement<'a>) {
        self.reader.count(statement, 3, usize::MAX);
        let mut words = statement.arguments.iter().copied();
        let (name, ports, agent_word) = (words.next(), words.next(), words.next());
        let options = self.reader.options(
            "Service",
            SERVICE_OPTIONS,
            statement.arguments.get(3..).unwrap_or_default(),
        );
        let sticky = options.contains_key("sticky");
        let per_packet = options.contains_key("per-packet");
        let scheduler = self
            .reader
            .choice("scheduler=", &options, &Scheduler::NAMES);
        let replication = self
            .reader
            .choice("replication=", &options, &Replication::NAMES);
        let persist = self.reader.value(&options, "persist=", |text| {
            values::duration("persist=", text, PERSIST_MIN..=PERSIST_MAX)
        });
        let masks = self.reader.value(&options, "mask=", values::client_masks);
        let sticky_group = self.reader.value(&options, "sticky-group=", values::name);
        let on_down = self.reader.choice("on-down=", &options, &OnDown::NAMES);
        let tls = self.reader.chosen("tls=", &options, &CheckTls::NAMES);
        let silent = self.reader.silent(&options);
        let max_per_client = self.reader.value(&options, "max-per-client=", |text| {
            values::number("max-per-client=", text, 1..=NUM_CONNECTIONS_MAX)
        });
        let allow = self
            .reader
            .value(&options, "allow=", values::allowed_networks);
        let slow_start = self.reader.value(&options, "slow-start=", |text| {
            values::duration("slow-start=", text, SLOW_START_MIN..=SLOW_START_MAX)
        });
        let idle_timeout = self.reader.value(&options, "timeout=", |text| {
            values::duration("timeout=", text, IDLE_TIMEOUT_MIN..=IDLE_TIMEOUT_MAX)
        });
        let on_stall = [("forward", false), ("wait", true)];
        let waits_for_log = self.reader.chosen("on-stall=", &options, &on_stall) == Some(true);
        let observe = [("layer4", true), ("none", false)];
        let passive_checks = self.reader.chosen("observe=", &options, &observe) != Some(false);
        let logs_one_in = self.reader.value(&options, "log=", values::log_sample);
        let fallbacks = self.reader.value(&options, "fallback=", values::fallbacks);
        let backups = [("first", false), ("all", true)];
        let uses_all_backups = self.reader.choice("backups=", &options, &backups);
        let check_port = self
            .reader
            .value(&options, "check-port=", check_values::check_port);
        let agent = agent_word.map_or(Agent::None, |word| super::agent_named(word.text));
        let built_in = self.draft.built_in_name(&agent);
        let agent_options = self.reader.agent_options(built_in, &options);
        let (protocol, ports) = ports
            .and_then(|word| self.protocol_and_ports(word))
            .unwrap_or((Protocol::Tcp, Ports::default()));
        let Some(name) = name else { return };
        if !self.declare(NameKind::Service, name) {
            return;
        }
        let agent_span = agent_word.map_or(name.span(), Token::span);
        let span_of = |option: &str| options.get(option).unwrap_or(&name).span();
        self.places.services.push(ServiceSpans {
            name: name.span(),
            agent: agent_span,
            tls: span_of("tls="),
            fallback: span_of("fallback="),
            per_packet: span_of("per-packet"),
            backups: span_of("backups="),
            mask: span_of("mask="),
            group: span_of("sticky-group="),
            checks: Vec::new(),
        });
        self.has_service_named_backup |= name.text.eq_ignore_ascii_case(BACKUP);
        let name = name.text.to_owned();
        let service = Service {
            name,
            protocol,
            ports,
            agent,
            check_port: check_port.map(|(_, port)| port),
            check_protocol: check_port.and_then(|(protocol, _)| protocol),
            checks: Vec::new(),
            sticky,
            scheduler,
            replication,
            persist,
            mask: masks.map(|(first, _)| first),
            mask6: masks.and_then(|(_, second)| second),
            sticky_group,
            fallbacks: fallbacks.unwrap_or_default(),
            uses_all_backups,
            on_down,
            max_per_client,
            allow: allow.unwrap_or_default(),
            slow_start,
            idle_timeout,
            waits_for_log,
            passive_checks,
            logs_one_in,
            silent,
            tls,
            per_packet,
            agent_options,
        };
        let checked = Checked {
            line: service.own_check(),
            ports: service.ports.with(&service.checked_port(None).into()),
            may_use_vip: service.checked_protocol() == protocol,
        };
        self.warn_of_conflicts(&service, &checked, &options);
        self.draft.services.push(service);
    }

    fn protocol_and_ports(&mut self, word: Token<'a>) -> Option<(Protocol, Ports)> {
        let protocol = word.split(':').and_then(|(protocol, ports)| {
            let (_, protocol) = Protocol::NAMES
                .iter()
                .find(|(name, _)| name.eq_ignore_ascii_case(protocol.text))?;
            Some((*protocol, ports))
        });
        let Some((protocol, ports)) = protocol else {
            let message = format!("`{}` is neither `tcp:<ports>` nor `udp:<ports>`", word.text);
            let help = "for instance `tcp:25`";
            return self
                .reader
                .accept(word, Err(ValueError::new(Code::BadPort, message, help)));
        };
        // An empty port list cannot be underlined, so point at the whole token.
        let at = if ports.text.is_empty() { word } else { ports };
        self.reader
            .accept(at, values::ports(ports.text))
            .map(|ports| (protocol, ports))
    }

    pub(super) fn servers(&mut self, block: &ParsedBlock<'a>) {
        self.reader.no_block_argument(block);
        for statement in &block.statements {
            self.server(statement);
        }
    }

    fn server(&mut self, statement: &ParsedStatement<'a>) {
        self.reader.count(statement, 3, usize::MAX);
        let mut words = statement.arguments.iter().copied();
        let (name, host_word, method_word) = (words.next(), words.next(), words.next());
        let options = self.reader.options(
            "Server",
            SERVER_OPTIONS,
            statement.arguments.get(3..).unwrap_or_default(),
        );
        let host = self.reader.host(host_word);
        let method = method_word.map_or(ForwardingMethod::Tunnel, |word| self.method(word));
        let source = self
            .reader
            .value(&options, "source=", values::source_address);
        let port = self.reader.value(&options, "port=", values::port);
        let Some(name) = name else { return };
        if self.declare(NameKind::Server, name) {
            self.places.servers.push(ServerSpans {
                name: name.span(),
                host: host_word.unwrap_or(name).span(),
                method: method_word.unwrap_or(name).span(),
                source: options.get("source=").unwrap_or(&name).span(),
                port: options.get("port=").unwrap_or(&name).span(),
            });
            let noping = options.contains_key("noping");
            self.draft.servers.push(Server {
                name: name.text.to_owned(),
                host,
                method,
                source,
                port,
                noping,
            });
        }
    }

    fn method(&mut self, word: Token<'a>) -> ForwardingMethod {
        let names = || ForwardingMethod::NAMES.iter().map(|(name, _)| *name);
        if let Some((_, method)) = ForwardingMethod::NAMES
            .iter()
            .find(|(name, _)| name.eq_ignore_ascii_case(word.text))
        {
            return *method;
        }
        let message = format!("unknown forwarding method `{}`", word.text);
        self.reader.findings.push(
            Finding::error(Code::UnknownMethod, word.span(), message)
                .help(format!("one of {}", listed(names())))
                .did_you_mean(suggest(word.text, names())),
        );
        ForwardingMethod::Tunnel
    }
}
