//! Hosts reach one another, by the bridge and by the userspace switch, but for what the faults of one host's link name.

use std::io;
use std::net::Ipv4Addr;

use crate::harness::lab::probing::{introduce, is_cut, lab, look, passes};
use chaos_tests::lab::{Fault, Lab, LabError, Link, ready};

#[test]
fn faults_of_a_link_cut_what_they_name_and_nothing_else() {
    if !ready() {
        return;
    }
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
        introduce(&lab);
        for (fault, link, carrier, cut, open) in [
            (
                Fault::Cut,
                Link::Cut,
                "1",
                "atm1>atm2 atm2>atm1 atm1>client client>atm1 serv1>atm1",
                "atm2>client atm3>serv1",
            ),
            (
                Fault::CutPeers,
                Link::CutPeers,
                "1",
                "atm1>atm2 atm2>atm1 atm3>atm1",
                "atm1>serv1 serv1>atm1 client>atm1 atm2>atm3",
            ),
            (
                Fault::CutClients,
                Link::Up,
                "1",
                "atm1>client client>atm1 serv1>atm1",
                "atm1>atm2 atm3>atm1 client>atm2",
            ),
            (
                Fault::Mute,
                Link::Up,
                "1",
                "atm1>atm2 atm1>client",
                "atm2>atm1 client>atm1",
            ),
            (
                Fault::Deaf,
                Link::Up,
                "1",
                "atm2>atm1 client>atm1",
                "atm1>atm2 atm1>client",
            ),
            (
                Fault::LinkDown,
                Link::Down,
                "0",
                "client>atm1 atm1>serv1",
                "atm2>client",
            ),
        ] {
            let state = || {
                let carrier = ["cat", "/sys/class/net/eth0/carrier"];
                let carrier = lab.host("atm1").unwrap().said(carrier).unwrap();
                (lab.status().unwrap().hosts[0].link, carrier)
            };
            // Twice is once.
            for _ in 0..2 {
                lab.fault(fault, "atm1").unwrap();
            }
            assert_eq!(state(), (link, format!("{carrier}\n")), "{fault:?}");
            look(&lab, &format!("{fault:?}"), cut, open);
            for _ in 0..2 {
                lab.fault(Fault::Heal, "atm1").unwrap();
            }
            introduce(&lab);
            look(&lab, &format!("{fault:?} is healed"), "", cut);
            assert_eq!(state(), (Link::Up, "1\n".to_owned()), "{fault:?} is healed");
        }
        let refused = lab.fault(Fault::CutPeers, "serv1").unwrap_err();
        assert!(matches!(refused, LabError::NotAnAtm(_)), "{refused}");
    }
}

#[test]
fn two_labs_live_side_by_side() {
    let Some(one) = lab(1) else { return };
    let two = lab(1).unwrap();
    // Same addresses, other networks: a cut in one is no cut in the other.
    one.fault(Fault::Cut, "atm1").unwrap();
    assert!(is_cut(&one, "client", "atm1"));
    assert!(passes(&two, "client", "atm1"));
    let (one_dir, two_dir) = (one.dir(), two.dir());
    drop(one);
    assert!(!one_dir.exists() && two_dir.exists());
    assert!(passes(&two, "client", "atm1"));
}

#[test]
fn names_of_the_configuration_resolve_in_every_host() {
    if !ready() {
        return;
    }
    let text = "Services\n Service smtp tcp:25 connect\nEndServices\n\
                Servers\n Server serv1 serv1.my.org tunnel\n Server serv2 serv2.my.org tunnel\nEndServers\n\
                ServerPool mail\n AddServer serv1 smtp/1\n AddServer serv2 smtp/1\nEndServerPool\n\
                AtmPool ATMs\n AddAtm atm.my.org\nEndAtmPool\n\
                VirtualHost mail.my.org\n AddAtmPool ATMs\n AddServerPool mail\nEndVirtualHost\n";
    let lab = Lab::builder().conf(text).client().without_daemons();
    let lab = lab.start().unwrap();
    assert_eq!(lab.vips(), [Ipv4Addr::new(10, 1, 0, 100)]);
    for host in lab.hosts() {
        for (name, address) in [
            ("atm.my.org", "10.1.0.1"),
            ("serv2.my.org", "10.1.0.12"),
            ("mail.my.org", "10.1.0.100"),
            ("client", "10.1.0.200"),
        ] {
            let said = host.said(["getent", "ahostsv4", name]).unwrap();
            let found = said.split(' ').next();
            assert_eq!(found, Some(address), "{name} on {}", host.name());
        }
    }
}

#[test]
fn a_closure_that_enters_no_namespace_does_not_run() {
    let entered = chaos_tests::lab::in_namespace("no-such-namespace", || panic!("ran"));
    assert!(
        matches!(entered, Err::<(), _>(LabError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound)
    );
}
