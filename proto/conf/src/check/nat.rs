//! Validates the `NAT` block, which allows one `Subnet` and one `Gateway` per address family.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::Range;

use super::super::code::Code;
use super::super::diagnostic::Finding;
use super::super::keywords::Directive;
use super::super::nat::{Nat, Network6, Outbound};
use super::super::parse::{ParsedBlock, ParsedStatement};
use super::super::values::{self, ValueError};
use super::Checker;

/// The span of the first line seen for each combination of directive and address family.
type FirstLines = BTreeMap<(Directive, &'static str), Range<usize>>;

impl<'a> Checker<'a> {
    pub(super) fn nat(&mut self, block: &ParsedBlock<'a>, first: &mut Option<Range<usize>>) {
        self.reader.no_block_argument(block);
        let mut nat = Nat::default();
        // If a directive is repeated for the same address family, the first line wins.
        let mut given = FirstLines::new();
        let mut places = Vec::new();
        for statement in &block.statements {
            if statement.directive == Directive::Subnet {
                self.subnet(statement, &mut given, &mut nat);
            } else if statement.directive == Directive::Outbound {
                places.extend(self.outbound(statement, &mut nat));
            } else {
                self.gateway(statement, &mut given, &mut nat);
            }
        }
        if let Some(first) = first {
            self.duplicate_block(block, first.clone());
            return;
        }
        *first = Some(block.span());
        self.places.nat = block.span();
        self.places.outbound = places;
        self.draft.nat = Some(nat);
    }

    /// Parses an `Outbound` line, and returns its span if it is valid.
    fn outbound(&mut self, statement: &ParsedStatement<'a>, nat: &mut Nat) -> Option<Range<usize>> {
        self.reader.count(statement, 3, usize::MAX);
        let [servers @ .., from, address] = &statement.arguments[..] else {
            return None;
        };
        if from.text != "from" && statement.arguments.len() >= 3 {
            let message = "`Outbound` has no source address";
            self.reader.findings.push(
                Finding::error(Code::MissingArgument, from.span(), message)
                    .label("expected `from` here")
                    .help(format!("write `{}`", Directive::Outbound.usage())),
            );
            return None;
        }
        let from = values::address(address.text).and_then(values::virtual_address);
        let from = self.reader.accept(*address, from)?;
        nat.outbound.push(Outbound {
            servers: servers
                .iter()
                .map(|server| server.text.to_owned())
                .collect(),
            from,
        });
        Some(statement.span())
    }

    fn gateway(&mut self, statement: &ParsedStatement<'a>, given: &mut FirstLines, nat: &mut Nat) {
        let Some(word) = self.reader.only_argument(statement) else {
            return;
        };
        match self.reader.accept(word, values::source_address(word.text)) {
            Some(gateway) => {
                if self.is_first(statement, gateway, given) {
                    match gateway {
                        IpAddr::V4(v4) => nat.gateway = Some(v4),
                        IpAddr::V6(v6) => nat.gateway6 = Some(v6),
                    }
                }
            }
            // Use placeholders, so that an invalid gateway is not also reported as missing.
            None => {
                nat.gateway.get_or_insert(Ipv4Addr::UNSPECIFIED);
                nat.gateway6.get_or_insert(Ipv6Addr::UNSPECIFIED);
            }
        }
    }

    /// Returns true if `line` is the first use of its directive for the family of `address`.
    /// Otherwise reports the line as a duplicate.
    fn is_first(
        &mut self,
        line: &ParsedStatement<'a>,
        address: IpAddr,
        given: &mut FirstLines,
    ) -> bool {
        let version = if address.is_ipv4() { "IPv4" } else { "IPv6" };
        let first = match given.entry((line.directive, version)) {
            Entry::Vacant(free) => {
                free.insert(line.span());
                return true;
            }
            Entry::Occupied(first) => first.get().clone(),
        };
        let message = format!("`{}` is given twice for {version}", line.directive.name());
        self.reader.findings.push(
            Finding::error(Code::DuplicateDirective, line.span(), message)
                .label("again here")
                .related(first, "first given here")
                .help("remove one of the two lines; there may be one for IPv4 and one for IPv6"),
        );
        false
    }

    fn subnet(&mut self, statement: &ParsedStatement<'a>, given: &mut FirstLines, nat: &mut Nat) {
        let first = statement.arguments.first().copied();
        let (network, mask) = match first.and_then(|word| word.split('/')) {
            Some((network, mask)) => {
                self.reader.count(statement, 1, 1);
                (Some(network), Some(mask))
            }
            None => {
                self.reader.count(statement, 2, 2);
                (first, statement.arguments.get(1).copied())
            }
        };
        let (Some(network), Some(mask)) = (network, mask) else {
            return;
        };
        let address = self.reader.accept(
            network,
            network.text.parse::<IpAddr>().map_err(|_| {
                let message = format!("`{}` is not a network", network.text);
                ValueError::new(
                    Code::BadAddress,
                    message,
                    "an address as in `Subnet 10.1.0.0 255.255.255.0` or `Subnet 2001:db8::/64`",
                )
            }),
        );
        let (base, length) = match address {
            Some(IpAddr::V6(address)) => {
                let Some(length) = self.reader.accept(mask, values::prefix6(mask.text)) else {
                    return;
                };
                let subnet = Network6::new(address, length);
                nat.subnet6.get_or_insert(subnet);
                (IpAddr::V6(subnet.address()), length)
            }
            // If the network is invalid, validate the mask as IPv4.
            Some(IpAddr::V4(_)) | None => {
                let length = self.reader.accept(mask, values::mask(mask.text));
                let (Some(IpAddr::V4(address)), Some(length)) = (address, length) else {
                    return;
                };
                let base = length.network(address);
                nat.subnet.get_or_insert((base, length));
                (IpAddr::V4(base), length.0)
            }
        };
        if !self.is_first(statement, base, given) {
            return;
        }
        if address != Some(base) {
            let message = format!(
                "`{}` is a host of the network `{base}`/{length}",
                network.text
            );
            self.reader.findings.push(
                Finding::warning(Code::HostBits, network.span(), message)
                    .help(format!("`{base}` is used instead")),
            );
        }
    }
}
