//! Tests of problems in the directives for floating addresses and two-ATM clusters.

use std::fmt::Write;

use super::{BASE, Case, codes};
use crate::{Code, ROUTES_MAX, check};

/// A case that adds lines to the `AtmPool` block.
macro_rules! in_pool {
    ($lines:literal $(, $code:ident $at:literal)*) => {
        ("EndAtmPool", concat!($lines, "\nEndAtmPool"), &[$((Code::$code, $at)),*])
    };
}

/// A case that adds a floating address with these lines.
macro_rules! floating {
    ($lines:literal $(, $code:ident $at:literal)*) => {
        (
            "NetworkMask",
            concat!("VirtualHost 10.1.0.80\n", $lines, "\nEndVirtualHost\nNetworkMask"),
            &[$((Code::$code, $at)),*],
        )
    };
}

/// A test case that adds top-level lines.
macro_rules! at_top {
    ($lines:literal $(, $code:ident $at:literal)*) => {
        ("NetworkMask", concat!($lines, "\nNetworkMask"), &[$((Code::$code, $at)),*])
    };
}

pub(super) const CASES: &[Case] = &[
    ("AddAtm 10.1.0.2 witness", "AddAtm 10.1.0.2", &[]),
    (
        "AddAtm 10.1.0.2 witness",
        "AddAtm 10.1.9.2",
        &[
            (Code::OutsideNetwork, "10.1.9.2"),
            (Code::TieBreakerApart, "10.1.9.2"),
        ],
    ),
    ("AtmPool ATMs", "AtmPool", &[]),
    (
        "AtmPool ATMs",
        "AtmPool ATMs b",
        &[(Code::ExtraArgument, "b")],
    ),
    floating!("Address 10.1.0.80 dev eth0 announce=bgp"),
    floating!("Address 10.1.0.80 announce=ospf", BadOptionValue "ospf"),
    floating!("Address 10.1.0.80 anounce=bgp", UnknownOption "anounce=bgp"),
    at_top!(
        "VirtualHost 10.1.0.80\nEndVirtualHost\n\
         VirtualHost b announce=bgp\nAddress 10.1.0.80\nEndVirtualHost",
        AddressConflict "10.1.0.80"
    ),
    in_pool!("TieBreaker 10.1.0.11"),
    in_pool!("AddAtm 10.1.0.3\nTieBreaker 10.1.0.11", TieBreakerSplitBrain "10.1.0.11"),
    in_pool!("AddAtm 10.1.0.3\nTieBreaker none"),
    in_pool!("TieBreaker 10.1.0.2", AddressConflict "10.1.0.2"),
    in_pool!("TieBreaker 10.1.0.100", AddressConflict "10.1.0.100"),
    in_pool!("TieBreaker 10.1.0.254", AddressConflict "10.1.0.254"),
    in_pool!("TieBreaker 127.0.0.1", BadAddress "127.0.0.1"),
    in_pool!("TieBreaker router", BadAddress "router"),
    in_pool!("Preempt 0"),
    in_pool!("Preempt 25h", BadDuration "25h"),
    in_pool!("Preempt 1 2", ExtraArgument "2"),
    in_pool!("Track process", MissingArgument "Track process"),
    in_pool!("Track script /a", BadOptionValue "script"),
    in_pool!("Track process /usr/sbin/a", BadName "/usr/sbin/a"),
    in_pool!("Track process a args=b", UnknownOption "args=b"),
    in_pool!("Track process a interval=1ms", BadDuration "1ms"),
    in_pool!("Track process a on-fail=stop", BadOptionValue "stop"),
    in_pool!("Track process a on-fail=drop weight=7", BadOptionValue "7"),
    in_pool!("Track process a\nTrack process a fall=9", DuplicateDirective "Track process a fall=9"),
    in_pool!("Track program pgrep", BadPath "pgrep"),
    in_pool!("Track program /a args=\"'b\"", BadOptionValue "\"'b\""),
    in_pool!("Track port udp:53", BadPort "udp:53"),
    in_pool!("Track url http://www/", BadOptionValue "http://www/"),
    in_pool!("Track url ftp://10.1.0.1/", BadOptionValue "ftp://10.1.0.1/"),
    at_top!("Notify /a on=master args=up\nNotify /a args=down"),
    at_top!("Notify /a on=master\nNotify /a on=backup,fault"),
    at_top!("Notify /a on=stop\nNotify /a", DuplicateDirective "Notify /a"),
    at_top!("Notify /a on=master,active", BadOptionValue "master,active"),
    at_top!("VirtualHost 10.1.0.80/33\nEndVirtualHost", BadMask "10.1.0.80/33"),
    at_top!("VirtualHost www/24\nEndVirtualHost", BadAddress "www/24"),
    at_top!(
        "VirtualHost 10.1.0.80/24\nEndVirtualHost\nVirtualHost 10.1.0.80/25\nEndVirtualHost",
        BadMask "10.1.0.80/25"
    ),
    (
        "10.1.0.100",
        "10.1.0.100/24",
        &[(Code::OptionWithoutEffect, "10.1.0.100/24")],
    ),
    ("10.1.0.100", "10.1.0.100/24 floating\nRule table 5", &[]),
    (
        "10.1.0.100",
        "10.1.0.100\nRule table 5",
        &[(Code::NotFloating, "Rule table 5")],
    ),
    ("10.1.0.100", "10.1.0.100 floating ports=tcp:80,443", &[]),
    (
        "10.1.0.100",
        "10.1.0.100 ports=tcp:80",
        &[(Code::NotFloating, "tcp:80")],
    ),
    (
        "10.1.0.100",
        "10.1.0.100 floating ports=udp:53",
        &[(Code::BadPort, "udp:53")],
    ),
    (
        "10.1.0.100",
        "10.1.0.100 floating ports=tcp:1-17",
        &[(Code::BadPort, "tcp:1-17")],
    ),
    floating!("Track process a", PortsUnknown "10.1.0.80"),
    floating!("Track process a\nTrack port tcp:80"),
    floating!("Track process a\nTrack url http://10.1.0.9/", PortsUnknown "10.1.0.80"),
    floating!("Address 10.1.0.81", OptionWithoutEffect "10.1.0.80"),
    floating!("Route", MissingArgument "Route"),
    floating!("Route dev a", MissingArgument "Route dev a"),
    floating!("Route 10.2.0.0/16", MissingArgument "Route 10.2.0.0/16"),
    floating!("Route 10.2.0.0/16 via", MissingArgument "via"),
    floating!("Route ::/0 via fe80::1", MissingArgument "Route ::/0 via fe80::1"),
    floating!("Route ::/0 dev a onlink", MissingArgument "Route ::/0 dev a onlink"),
    floating!("Route blackhole ::/0 dev a", ExtraArgument "Route blackhole ::/0 dev a"),
    floating!("Route 10.2.0.0/16 gw 10.1.0.9", UnknownOption "gw"),
    floating!("Route 10.2.0.0/16 dev a dev b", DuplicateOption "b"),
    floating!("Route 10.2.0.0/33 dev a", BadAddress "10.2.0.0/33"),
    floating!("Route 10.2.0.1/16 dev a", HostBits "10.2.0.1/16"),
    floating!("Route 10.2.0.0/16 via 2001:db8::1", MixedFamilies "2001:db8::1"),
    floating!("Route 10.2.0.0/16 dev a table isp", BadNumber "isp"),
    floating!("Route 10.2.0.0/16 dev a scope site", BadOptionValue "site"),
    floating!("Route 10.2.0.1 dev a\nRoute 10.2.0.1 dev b", DuplicateDirective "Route 10.2.0.1 dev b"),
    floating!("Route default dev a", TieBreakerRoute "Route default dev a"),
    floating!("Rule from 10.2.0.1 to ::/0", MixedFamilies "::/0"),
    floating!("Rule fwmark 0x/1", BadNumber "0x/1"),
    floating!("Rule table 5\nRule from all lookup 5", DuplicateDirective "Rule from all lookup 5"),
    in_pool!(
        "Track process a\nTrack process b\nTrack process c\nTrack process d\nTrack process e\n\
         Track process f\nTrack process g\nTrack process h\nTrack process i\nTrack process j\n\
         Track process k\nTrack process l\nTrack process m\nTrack process n\nTrack process o\n\
         Track process p\nTrack process q",
        TooManyLines "Track process q"
    ),
];

#[test]
fn routes_and_rules_are_bounded() {
    for line in ["Route ::/0 dev a table", "Rule table"] {
        let mut source = format!("{BASE}VirtualHost 10.1.0.80\n");
        for table in 1001..=1000 + ROUTES_MAX {
            writeln!(source, "{line} {table}").unwrap();
        }
        assert_eq!(
            codes(&check("full", &format!("{source}EndVirtualHost"))),
            []
        );
        let excess = format!("{source}{line} 1\nEndVirtualHost");
        assert_eq!(codes(&check("excess", &excess)), [Code::TooManyLines]);
    }
}

#[test]
fn a_pair_is_apart_by_the_prefix_of_a_vip_or_else_by_16_bits() {
    for (second, vip, is_apart) in [
        ("10.2.0.2", "203.0.113.88", true),
        ("10.1.9.2", "203.0.113.88", false),
        ("10.1.9.2", "10.1.0.100/24", true),
        ("10.2.0.2", "10.1.0.100/8", false),
    ] {
        let text = format!(
            "AtmPool\nAddAtm 10.1.0.1\nAddAtm {second}\nEndAtmPool\nVirtualHost {vip}\nEndVirtualHost\n"
        );
        let found = check("pair", &text).diagnostics;
        let warns = found.iter().any(|it| it.code == Code::TieBreakerApart);
        assert_eq!(warns, is_apart, "{text}");
    }
}

#[test]
fn a_claim_asks_a_pair_for_a_witness() {
    for (third, warns) in [("", true), ("AddAtm 10.1.0.3 witness\n", false)] {
        let text = format!(
            "AtmPool\nAddAtm 10.1.0.1\nAddAtm 10.1.0.2\n{third}EndAtmPool\n\
             VirtualHost 203.0.113.88/32\nClaim /opt/claim\nEndVirtualHost\n"
        );
        let found = check("pair", &text).diagnostics;
        let is_found = found.iter().any(|it| it.code == Code::ClaimWithoutWitness);
        assert_eq!(is_found, warns, "{text}");
    }
}
