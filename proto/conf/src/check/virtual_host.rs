//! Validates the `VirtualHost` block.

use std::net::IpAddr;

use super::super::announce::{Announce, Claim};
use super::super::bounds::{ATMS_MAX, FLOATING_PORTS_MAX};
use super::super::code::Code;
use super::super::diagnostic::Finding;
use super::super::keywords::{
    ADDRESS_OPTIONS, CLAIM_OPTIONS, Directive, HOST_NOTIFY_OPTIONS, VIRTUAL_HOST_OPTIONS,
};
use super::super::lex::Token;
use super::super::parse::{ParsedBlock, ParsedStatement};
use super::super::placement::Active;
use super::super::places::VirtualHostSpans;
use super::super::ports::Ports;
use super::super::text;
use super::super::types::{HostAddr, Program, VirtualHost};
use super::super::values::{self, ValueError};
use super::super::verify::Verify;
use super::{Checker, no_host};

impl<'a> Checker<'a> {
    pub(super) fn virtual_host(&mut self, block: &ParsedBlock<'a>) {
        let host_word = self.reader.optioned_block_argument(block);
        let options = block.arguments.get(1..).unwrap_or_default();
        let options = self
            .reader
            .options("VirtualHost", VIRTUAL_HOST_OPTIONS, options);
        let singles = self.reader.singles(&block.statements);
        let pool = self.reader.single_argument(&singles, Directive::AddAtmPool);
        let mut lines = block.statements.iter();
        let has_pool = lines.any(|line| line.directive == Directive::AddServerPool);
        let mut host = VirtualHost {
            silent: self.reader.silent(&options),
            announce: self.reader.choice("announce=", &options, &Announce::NAMES),
            active: self.reader.choice("active=", &options, &Active::NAMES),
            verify: self.reader.choice("verify=", &options, &Verify::NAMES),
            ports: self
                .reader
                .value(&options, "ports=", floating_ports)
                .unwrap_or_default(),
            prefer: self
                .reader
                .value(&options, "prefer=", atm_names)
                .unwrap_or_default(),
            tracks: self.reader.tracks(block),
            notify: self.notify_lines(&block.statements, HOST_NOTIFY_OPTIONS),
            is_floating: !has_pool || options.contains_key("floating"),
            ..VirtualHost::floating(no_host(), pool.map_or("", |word| word.text))
        };
        let span_of = |option: &str| options.get(option).map_or(block.span(), |it| it.span());
        if !host.is_floating && !host.ports.is_empty() {
            let message = "`ports=` needs a floating address";
            self.reader.findings.push(
                Finding::error(Code::NotFloating, span_of("ports="), message)
                    .help("remove it: the ports of services are probed without it"),
            );
        }
        let mut places = VirtualHostSpans {
            active: span_of("active="),
            prefer: span_of("prefer="),
            host: host_word.map_or(block.span(), Token::span),
            atm_pool: pool.map_or(block.span(), Token::span),
            ..VirtualHostSpans::default()
        };
        for line in &block.statements {
            self.virtual_host_line(line, &mut host, &mut places);
        }
        if let Some(line) = singles.get(&Directive::Claim) {
            host.claim = self.claim(line, &host);
        }
        if let Some(word) = host_word {
            self.opening_address(word, &mut host, &mut places);
        }
        self.places.virtual_hosts.push(places);
        self.draft.virtual_hosts.push(host);
    }

    /// Parses a `Claim` line. Call this after parsing the `Address` lines of its `host`.
    fn claim(&mut self, line: &ParsedStatement<'a>, host: &VirtualHost) -> Option<Claim> {
        self.reader.count(line, 1, usize::MAX);
        let (path, options) = line.arguments.split_first()?;
        let options = self.reader.options("Claim", CLAIM_OPTIONS, options);
        let user = self.reader.value(&options, "user=", values::name);
        let args = self.reader.value(&options, "args=", text::arguments);
        let path = self.reader.accept(*path, values::path(path.text))?;
        if !host.is_floating {
            self.reader.findings.push(
                Finding::error(
                    Code::NotFloating,
                    line.span(),
                    "`Claim` needs a floating address",
                )
                .help("add `floating` to the `VirtualHost` line"),
            );
        } else if host.announce != Announce::Arp || !host.announce_overrides.is_empty() {
            let message = "`Claim` and `announce=` are two ways to move an address";
            self.reader.findings.push(
                Finding::error(Code::AddressConflict, line.span(), message)
                    .help("remove one of the two"),
            );
        }
        let user = user.unwrap_or_else(|| Program::SCRIPT_USER.to_owned());
        Some(Claim {
            program: Program { path, user },
            args: args.unwrap_or_default(),
        })
    }

    fn virtual_host_line(
        &mut self,
        line: &ParsedStatement<'a>,
        host: &mut VirtualHost,
        places: &mut VirtualHostSpans,
    ) {
        if line.directive == Directive::Address {
            self.address(line, host, places);
        } else if line.directive == Directive::AddServerPool {
            if let Some(word) = self.reader.only_argument(line) {
                host.server_pools.push(word.text.to_owned());
                places.server_pools.push(word.span());
            }
        } else if matches!(line.directive, Directive::Route | Directive::Rule) && !host.is_floating
        {
            let message = format!("`{}` needs a floating address", line.directive.name());
            self.reader.findings.push(
                Finding::error(Code::NotFloating, line.span(), message)
                    .label("this virtual host has servers, and its addresses are in no kernel")
                    .help("add `floating` to the `VirtualHost` line"),
            );
        } else if line.directive == Directive::Route
            && let Some(route) = self.reader.route(line)
        {
            host.routes.push(route);
            places.routes.push(line.span());
        } else if line.directive == Directive::Rule
            && let Some(rule) = self.reader.rule(line)
        {
            host.rules.push(rule);
            places.rules.push(line.span());
        }
    }

    /// Parses the argument of the `VirtualHost` line. Call this after parsing the `Address` lines.
    /// If the block has such lines, the argument is only its name, unless a prefix length marks the
    /// argument as a VIP.
    fn opening_address(
        &mut self,
        word: Token<'a>,
        host: &mut VirtualHost,
        places: &mut VirtualHostSpans,
    ) {
        if word.text.contains('/') {
            let Some(address) = self.prefixed_address(word, host) else {
                return;
            };
            host.host = HostAddr::Address(address);
            if !host.addresses.is_empty() && !host.addresses.contains(&address) {
                host.addresses.insert(0, address);
                places.addresses.insert(0, word.span());
            }
            return;
        }
        host.host = self.reader.host(Some(word));
        let HostAddr::Address(address) = host.host else {
            return;
        };
        self.reader.accept(word, values::virtual_address(address));
        if host.is_floating && !host.addresses.is_empty() && !host.addresses.contains(&address) {
            let message =
                format!("{address} only names this block, because it has `Address` lines");
            self.reader.findings.push(
                Finding::warning(Code::OptionWithoutEffect, word.span(), message)
                    .help(format!("add `Address {address}`, or write a name here")),
            );
        }
    }

    fn address(
        &mut self,
        statement: &ParsedStatement<'a>,
        host: &mut VirtualHost,
        places: &mut VirtualHostSpans,
    ) {
        let all = &statement.arguments;
        let options = all.iter().skip(1).rev();
        let options = options.take_while(|word| word.text.contains('=')).count();
        let (words, options) = all.split_at(all.len() - options);
        let (word, device) = match words {
            [word, dev, device] if dev.text == "dev" => (*word, Some(*device)),
            _ => {
                let (name, usage) = (statement.directive.name(), statement.directive.usage());
                self.reader
                    .count_words(name, usage, statement.span(), words, 1, 1);
                let Some(word) = words.first() else { return };
                (*word, None)
            }
        };
        let options = self.reader.options("Address", ADDRESS_OPTIONS, options);
        let announce = self.reader.chosen("announce=", &options, &Announce::NAMES);
        let device =
            device.and_then(|device| self.reader.accept(device, values::interface(device.text)));
        if let Some(address) = self.prefixed_address(word, host) {
            host.addresses.push(address);
            host.devices.extend(device.map(|device| (address, device)));
            host.announce_overrides
                .extend(announce.map(|announce| (address, announce)));
            places.addresses.push(word.span());
        }
    }

    /// Parses `<ip>[/<length>]`, and records the length in `host`.
    fn prefixed_address(&mut self, word: Token<'a>, host: &mut VirtualHost) -> Option<IpAddr> {
        let parts = word.text.split_once('/');
        let address = values::address(parts.map_or(word.text, |(address, _)| address));
        let address = self
            .reader
            .accept(word, address.and_then(values::virtual_address))?;
        let length = parts.map(|(_, length)| values::prefix_length(address, length));
        let Some(length) = length.and_then(|length| self.reader.accept(word, length)) else {
            return Some(address);
        };
        let earlier = host.prefix_lengths.insert(address, length);
        if let Some(earlier) = earlier.filter(|earlier| *earlier != length) {
            let message = format!("{address} has two prefix lengths, /{earlier} and /{length}");
            self.reader.findings.push(
                Finding::error(Code::BadMask, word.span(), message).help("remove one of the two"),
            );
        } else if !host.is_floating {
            let message = "a prefix length has no effect on an address that is not floating";
            self.reader.findings.push(
                Finding::warning(Code::OptionWithoutEffect, word.span(), message)
                    .help("remove it, or add `floating` to the `VirtualHost` line"),
            );
        }
        Some(address)
    }
}

/// Parses the value of `ports=`, such as `tcp:80,443`.
fn floating_ports(word: &str) -> Result<Ports, ValueError> {
    let Some(list) = word.strip_prefix("tcp:") else {
        let help = "write `ports=tcp:80,443`; UDP ports cannot be probed, and `verify=possible` \
                    accepts that";
        let message = format!("`{word}` does not begin with `tcp:`");
        return Err(ValueError::new(Code::BadPort, message, help));
    };
    let ports = values::ports(list)?;
    if ports.each().count() > FLOATING_PORTS_MAX {
        let message = format!("`ports=` has more than {FLOATING_PORTS_MAX} ports");
        let help = "name only the ports on which a program always listens";
        return Err(ValueError::new(Code::BadPort, message, help));
    }
    Ok(ports)
}

/// Parses the value of `prefer=`, and normalizes each name to the form in which `AddAtm` lines are
/// printed.
fn atm_names(word: &str) -> Result<Vec<String>, ValueError> {
    let mut names: Vec<String> = Vec::new();
    for name in word.split(',') {
        let name = values::host(name)?.to_string();
        if names.contains(&name) || names.len() == ATMS_MAX {
            let message = format!("`prefer=` may name {ATMS_MAX} ATMs, each once");
            let help = format!("remove `{name}`");
            return Err(ValueError::new(Code::BadOptionValue, message, help));
        }
        names.push(name);
    }
    Ok(names)
}
