//! Hosts reach each other over the bridge and the userspace switch. A link fault blocks only the
//! intended directions.

use crate::common::require_lab;
use crate::harness::lab::probing::{assert_reachability, passes, pin_neighbours};
use chaos_tests::lab::{Lab, Link};
use chaos_tests::nemesis::{Fault, HostFault};

#[test]
fn faults_of_a_link_cut_what_they_name_and_nothing_else() {
    require_lab!();
    for switched in [false, true] {
        let builder = Lab::builder().atms(3).servers(1).client().without_daemons();
        let builder = if switched {
            builder.switch(11)
        } else {
            builder
        };
        let lab = builder.start().unwrap();
        let names = ["atm1", "atm2", "atm3", "serv1", "client"];
        for from in names {
            for to in names.into_iter().filter(|to| *to != from) {
                assert!(passes(&lab, from, to), "{from} to {to}");
            }
        }
        pin_neighbours(&lab);
        for (fault, link, carrier, cut, open) in [
            (
                Fault::CUT,
                Link::Cut,
                "1",
                "atm1>atm2 atm2>atm1 atm1>client client>atm1 serv1>atm1",
                "atm2>client atm3>serv1",
            ),
            (
                Fault::CUT_PEERS,
                Link::CutPeers,
                "1",
                "atm1>atm2 atm2>atm1 atm3>atm1",
                "atm1>serv1 serv1>atm1 client>atm1 atm2>atm3",
            ),
            (
                Fault::CUT_CLIENTS,
                Link::Up,
                "1",
                "atm1>client client>atm1 serv1>atm1",
                "atm1>atm2 atm3>atm1 client>atm2",
            ),
            (
                Fault::Host(HostFault::Mute),
                Link::Up,
                "1",
                "atm1>atm2 atm1>client",
                "atm2>atm1 client>atm1",
            ),
            (
                Fault::Host(HostFault::Deaf),
                Link::Up,
                "1",
                "atm2>atm1 client>atm1",
                "atm1>atm2 atm1>client",
            ),
            (
                Fault::LINK_DOWN,
                Link::Down,
                "0",
                "client>atm1 atm1>serv1",
                "atm2>client",
            ),
        ] {
            let state = || {
                let carrier = ["cat", "/sys/class/net/eth0/carrier"];
                let carrier = lab.host("atm1").unwrap().capture_stdout(carrier).unwrap();
                (lab.status().unwrap().hosts[0].link, carrier)
            };
            // Injecting and healing are idempotent.
            for _ in 0..2 {
                lab.inject(fault.clone(), "atm1").unwrap();
            }
            assert_eq!(state(), (link, format!("{carrier}\n")), "{fault:?}");
            assert_reachability(&lab, &format!("{fault:?}"), cut, open);
            for _ in 0..2 {
                lab.heal_link("atm1").unwrap();
            }
            pin_neighbours(&lab);
            assert_reachability(&lab, &format!("{fault:?} is healed"), "", cut);
            assert_eq!(state(), (Link::Up, "1\n".to_owned()), "{fault:?} is healed");
        }
        let refused = lab.inject(Fault::CUT_PEERS, "serv1").unwrap_err();
        assert!(refused.to_string().contains("not an ATM"), "{refused}");
    }
}
