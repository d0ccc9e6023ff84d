//! Problems with `active=`, `prefer=`, and the `Track` and `Notify` lines of virtual hosts.

use super::{BASE, Case, codes};
use crate::{Code, check, print};

/// Builds a test case that adds virtual hosts to the configuration.
macro_rules! hosts {
    ($lines:literal $(, $code:ident $at:literal)*) => {
        ("EndAtmPool", concat!("EndAtmPool\n", $lines, "\nEndVirtualHost"), &[$((Code::$code, $at)),*])
    };
}

pub(super) const CASES: &[Case] = &[
    hosts!("VirtualHost 10.1.0.80 prefer=10.1.0.1\nTrack link a\nNotify /a on=master"),
    hosts!("VirtualHost 10.1.0.80 prefer=10.1.0.3", UnknownAtm "10.1.0.3"),
    hosts!("VirtualHost 10.1.0.80 prefer=10.1.0.2", UnknownAtm "10.1.0.2"),
    hosts!("VirtualHost 10.1.0.80 prefer=a,A", BadOptionValue "a,A"),
    hosts!("VirtualHost 10.1.0.80 prefer=a,", BadHost "a,"),
    hosts!("VirtualHost 10.1.0.80 active=both", BadOptionValue "both"),
    hosts!("VirtualHost 10.1.0.80 announce=bgp active=all", ActiveAllNotPossible "all"),
    hosts!("VirtualHost 10.1.0.80\nNotify /a events=all", UnknownOption "events=all"),
    hosts!(
        "VirtualHost a\nAddress 10.1.0.80\nTrack link a\nEndVirtualHost\n\
         VirtualHost b\nAddress 10.1.0.81\nTrack link a fall=5",
        DuplicateDirective "b"
    ),
    hosts!(
        "VirtualHost a\nAddress 10.1.0.80\nNotify /a\nEndVirtualHost\nVirtualHost A\nAddress 10.1.0.81",
        DuplicateName "A"
    ),
    (
        "EndAtmPool\nVirtualHost 10.1.0.100",
        "AddAtm 10.1.0.3\nEndAtmPool\nVirtualHost 10.1.0.101 prefer=10.1.0.3\nAddServerPool Mail\n\
         EndVirtualHost\nVirtualHost 10.1.0.100 prefer=10.1.0.1",
        &[(Code::PlacementConflict, "10.1.0.100")],
    ),
    (
        "EndAtmPool\nVirtualHost 10.1.0.100",
        "AddAtm 10.1.0.3\nTieBreaker gateway\nEndAtmPool\nVirtualHost 10.1.0.100 prefer=10.1.0.1",
        &[
            (Code::PlacementConflict, "gateway"),
            (Code::TieBreakerSplitBrain, "gateway"),
        ],
    ),
];

#[test]
fn active_all_is_refused_with_whatever_needs_a_single_atm() {
    let shared = BASE
        .replace("nat noping", "direct")
        .replace("10.1.0.100\n", "10.1.0.100 announce=bgp active=all\n");
    assert_eq!(codes(&check("shared", &shared)), []);
    for (from, to) in [
        ("direct", "nat"),
        ("announce=bgp", "announce=arp"),
        ("active=all", "active=all floating"),
        ("active=all", "active=all\nNotify /a"),
        ("tcp:25 mine", "tcp:25 mine sticky"),
        ("tcp:25 mine", "tcp:25 mine replication=async"),
        ("tcp:25 mine", "tcp:25 mine standby=slave"),
        ("EndNAT", "Outbound serv1 from 10.1.0.100\nEndNAT"),
    ] {
        let found = codes(&check("case", &shared.replacen(from, to, 1)));
        assert!(
            found.contains(&Code::ActiveAllNotPossible),
            "{to}: {found:?}"
        );
    }
}

#[test]
fn the_options_and_lines_of_a_virtual_host_survive_printing() {
    let lines =
        "10.1.0.100 prefer=10.1.0.1\nTrack port tcp:80 fall=3\nNotify /a on=master args=b\n";
    let config = check("own", &BASE.replace("10.1.0.100\n", lines))
        .config
        .unwrap();
    assert!(config.needs_node_leases() && config.programs().contains(&"/a"));
    assert_eq!(check("printed", &print(&config)).config, Some(config));
    assert!(!check("plain", BASE).config.unwrap().needs_node_leases());
}
