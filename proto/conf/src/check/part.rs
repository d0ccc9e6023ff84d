//! Validates the `Part` block.

use std::net::IpAddr;

use super::super::announce::Announce;
use super::super::bounds::{PART_LINES_MAX, PART_OBJECTS_MAX, PARTS_MAX};
use super::super::code::Code;
use super::super::diagnostic::Finding;
use super::super::keywords::{Directive, PART_OPTIONS, SERVER_NETWORK_OPTIONS};
use super::super::lex::Token;
use super::super::parse::{ParsedBlock, ParsedStatement};
use super::super::part::{AddressRange, Part, ServerNetwork};
use super::super::placement::Active;
use super::super::places::PartSpans;
use super::super::values::{self, ValueError};
use super::super::verify::Verify;
use super::{Checker, NameKind};

impl<'a> Checker<'a> {
    pub(super) fn part(&mut self, block: &ParsedBlock<'a>) {
        let name = self.reader.optioned_block_argument(block);
        let options = block.arguments.get(1..).unwrap_or_default();
        let options = self.reader.options("Part", PART_OPTIONS, options);
        let singles = self.reader.singles(&block.statements);
        let mut part = Part {
            announce: self.reader.choice("announce=", &options, &Announce::NAMES),
            active: self.reader.choice("active=", &options, &Active::NAMES),
            verify: self.reader.choice("verify=", &options, &Verify::NAMES),
            checks: self.check_settings("", &singles, &options),
            ..Part::named(name.map_or("", |word| word.text))
        };
        for (directive, limit) in [
            (Directive::NumServices, &mut part.num_services),
            (Directive::NumServers, &mut part.num_servers),
        ] {
            self.reader
                .number(&singles, directive, 1..=PART_OBJECTS_MAX, limit);
        }
        let mut places = PartSpans {
            name: name.map_or(block.span(), Token::span),
            ..PartSpans::default()
        };
        for line in self.part_lines(block, Directive::Addresses) {
            if let Some((word, range)) = self.address_range(line) {
                part.addresses.push(range);
                places.addresses.push(word.span());
            }
        }
        for line in self.part_lines(block, Directive::ServerNetwork) {
            if let Some((word, network)) = self.server_network(line) {
                part.server_networks.push(network);
                places.server_networks.push(word.span());
            }
        }
        if self.draft.parts.len() == PARTS_MAX {
            let message = format!("there are more than {PARTS_MAX} parts");
            let finding = Finding::error(Code::TooManyLines, block.span(), message);
            self.reader
                .findings
                .push(finding.help("merge some of them"));
        } else if name.is_some_and(|name| self.declare(NameKind::Part, name)) {
            self.places.parts.push(places);
            self.draft.parts.push(part);
        }
    }

    /// Returns the block's lines of one kind. Reports an error if there are none, or too many.
    fn part_lines<'t>(
        &mut self,
        block: &'t ParsedBlock<'a>,
        directive: Directive,
    ) -> Vec<&'t ParsedStatement<'a>> {
        let lines = block.statements.iter();
        let mut lines: Vec<_> = lines.filter(|it| it.directive == directive).collect();
        let name = directive.name();
        if lines.is_empty() {
            let message = format!("`Part` has no `{name}` line");
            self.reader.findings.push(
                Finding::error(Code::MissingDirective, block.span(), message)
                    .help(format!("add `{}`", directive.usage())),
            );
        } else if let Some(excess) = lines.get(PART_LINES_MAX) {
            let message = format!("a part has at most {PART_LINES_MAX} `{name}` lines");
            let finding = Finding::error(Code::TooManyLines, excess.span(), message);
            self.reader.findings.push(finding.help("write wider ones"));
        }
        lines.truncate(PART_LINES_MAX);
        lines
    }

    fn address_range(&mut self, line: &ParsedStatement<'a>) -> Option<(Token<'a>, AddressRange)> {
        let (word, device) = match line.arguments[..] {
            [word, dev, device] if dev.text == "dev" => (word, Some(device)),
            _ => (self.reader.only_argument(line)?, None),
        };
        let device =
            device.and_then(|device| self.reader.accept(device, values::interface(device.text)));
        let (first, last) = self.reader.accept(word, range(word.text))?;
        let range = AddressRange {
            first,
            last,
            device,
        };
        Some((word, range))
    }

    fn server_network(&mut self, line: &ParsedStatement<'a>) -> Option<(Token<'a>, ServerNetwork)> {
        self.reader.count(line, 1, usize::MAX);
        let (word, options) = line.arguments.split_first()?;
        let options = self
            .reader
            .options("ServerNetwork", SERVER_NETWORK_OPTIONS, options);
        let network = ServerNetwork {
            source: self
                .reader
                .value(&options, "source=", values::source_address),
            noping: options.contains_key("noping"),
            network: self
                .reader
                .accept(*word, values::exact_network(word.text))?,
        };
        Some((*word, network))
    }
}

/// Parses `<first>-<last>`, a network or one address, and returns the first and the last address.
fn range(word: &str) -> Result<(IpAddr, IpAddr), ValueError> {
    let (first, last) = if let Some((first, last)) = word.split_once('-') {
        (values::address(first)?, values::address(last)?)
    } else {
        let network = values::exact_network(word)?;
        (network.address(), network.last())
    };
    for end in [first, last] {
        values::unicast(end).and_then(values::virtual_address)?;
    }
    if first > last || first.is_ipv4() != last.is_ipv4() {
        let message = format!("`{word}` is not a range of addresses");
        let help = "write the lower address first, and both in one IP version";
        return Err(ValueError::new(Code::BadAddress, message, help));
    }
    Ok((first, last))
}
