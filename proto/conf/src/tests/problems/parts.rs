//! Problems with `Part` blocks.

use super::{BASE, Case};
use crate::{Code, check, print};

/// Builds a test case that adds `Part` blocks, and ends the last with a `ServerNetwork` line.
macro_rules! parts {
    ($lines:literal $(, $code:ident $at:literal)*) => {
        (
            "EndVirtualHost",
            concat!("EndVirtualHost\n", $lines, "\nServerNetwork 10.0.0.0/8\nEndPart"),
            &[$((Code::$code, $at)),*],
        )
    };
}

pub(super) const CASES: &[Case] = &[
    parts!("Part p\nAddresses 10.1.0.128/28\nAddresses fd00::1-fd00::9"),
    parts!("Part p", MissingDirective "Part p"),
    parts!("Part a/b\nAddresses 10.5.0.1", BadName "a/b"),
    parts!("Part p\nAddresses 10.5.0.9-10.5.0.1", BadAddress "10.5.0.9-10.5.0.1"),
    parts!("Part p\nAddresses 10.5.0.9-fd00::1", BadAddress "10.5.0.9-fd00::1"),
    parts!("Part p\nAddresses 10.5.0.9/24", BadAddress "10.5.0.9/24"),
    parts!("Part p\nAddresses 127.0.0.0/24", BadAddress "127.0.0.0/24"),
    parts!("Part p\nAddresses 10.1.0.0/30", AddressConflict "10.1.0.0/30"),
    parts!("Part p\nAddresses 10.1.0.8/29", AddressConflict "10.1.0.8/29"),
    parts!("Part p\nAddresses 10.1.0.96/28", AddressConflict "10.1.0.96/28"),
    parts!("Part p\nAddresses 10.1.0.240/28", AddressConflict "10.1.0.240/28"),
    parts!("Part p\nAddresses 10.5.0.0/24\nAddresses 10.5.0.255", AddressConflict "10.5.0.255"),
    parts!(
        "Part p\nAddresses 10.5.0.0/24\nServerNetwork 10.5.0.0/16 source=10.5.0.7",
        AddressConflict "10.5.0.0/24"
    ),
    parts!(
        "Part p\nAddresses 10.5.0.1\nServerNetwork 10.1.0.0/24 source=10.1.0.1",
        AddressConflict "10.1.0.0/24"
    ),
    parts!(
        "Part p\nAddresses 10.5.0.1\nServerNetwork fd00::/64 source=10.6.0.1",
        MixedFamilies "fd00::/64"
    ),
    parts!("Part p active=all\nAddresses 10.5.0.1", ActiveAllNotPossible "p"),
    parts!(
        "Part p\nAddresses 10.5.0.1\nServerNetwork 10.1.0.0/24\nNumServices 10000\nEndPart\n\
         Part q\nAddresses 10.5.0.2",
        TooManyServices "q"
    ),
];

#[test]
fn a_part_survives_printing() {
    let part = "Part p announce=bgp active=all rise=3\n\
        Addresses 10.5.0.0/24 dev eth1\nAddresses fd00::1\n\
        ServerNetwork 10.6.0.0/24 source=10.6.0.9 noping\n\
        NumServices 7\nNumServers 8\nCheckPortFrequency 11\nEndPart\n";
    let config = check("own", &format!("{BASE}{part}")).config.unwrap();
    assert!(config.needs_node_leases() && config.uses_bgp());
    assert_eq!(check("printed", &print(&config)).config, Some(config));
}
