//! What a host of the cluster itself sends to a VIP (ADR-0017).

use std::net::IpAddr;
use std::time::Duration;

use crate::network::HairpinRoutes;
use crate::{PortKind, boottime};
use conf::ForwardingMethod;
use model::ids::Epoch;

use super::forwarding::{exchange, serve};
use super::lab::{Lab, Router, VIP, eventually, ip, run};

const VIP6: &str = "fd00:9::100";
const BULK_BYTES: usize = 1 << 20;
/// The kernel may take a second to notice that a cable was plugged out.
const PLUGGED_MAX: Duration = Duration::from_secs(5);

impl Lab {
    /// The rules of both IP versions.
    fn rules(&self, host: &str) -> [Vec<String>; 2] {
        ["-4", "-6"].map(|version| {
            let name = self.name(host);
            let listed = run("ip", &["-d", "-n", &name, version, "rule"]).unwrap();
            listed.lines().map(|line| line.trim().to_owned()).collect()
        })
    }

    fn rule(&self, host: &str, arguments: &str) {
        let name = self.name(host);
        let mut all = vec!["-n", &name, "rule"];
        all.extend(arguments.split(' '));
        ip(&all);
    }

    /// What the kernel's way of this host's TCP to the VIP contains.
    fn leads(&self, host: &str, device: &str) -> bool {
        let name = self.name(host);
        let vip = VIP.to_string();
        let way = run("ip", &["-n", &name, "route", "get", &vip, "ipproto", "tcp"]);
        way.unwrap().contains(&format!("dev {device}"))
    }
}

fn keep(hairpin_routes: HairpinRoutes) {
    hairpin_routes
        .keep(
            &["e0".to_owned()],
            &[IpAddr::from(VIP), VIP6.parse().unwrap()],
        )
        .unwrap();
}

#[test]
fn an_active_atm_uses_its_own_vip_and_a_backup_takes_the_wire() {
    let test = "an_active_atm_uses_its_own_vip_and_a_backup_takes_the_wire";
    let Some(lab) = Lab::new(test) else { return };
    serve(&lab);
    let router = lab.on("atm", || {
        Router::start(PortKind::Ring, ForwardingMethod::Direct)
    });
    lab.on("atm", || keep(HairpinRoutes::Engine));
    assert!(lab.leads("atm", "e0"), "a backup asks for the active ATM");
    for epoch in [1, 2] {
        let until = boottime() + Duration::from_secs(60);
        assert!(router.lease.grant(Epoch(epoch), until));
        let plugged = || lab.leads("atm", "atmvip0");
        assert!(eventually(PLUGGED_MAX, plugged), "{}", router.account());
        let exchanged = lab.on("atm", || exchange(BULK_BYTES));
        assert_eq!(exchanged.unwrap(), BULK_BYTES, "{}", router.account());
        router.lease.revoke();
        let unplugged = || lab.leads("atm", "e0");
        assert!(eventually(PLUGGED_MAX, unplugged), "{}", router.account());
    }
}

#[test]
fn rules_stand_in_order_and_leave_nothing() {
    let Some(lab) = Lab::new("rules_stand_in_order_and_leave_nothing") else {
        return;
    };
    let host = lab.name("server");
    ip(&[
        "-n",
        &host,
        "addr",
        "add",
        "fd00:9::3/64",
        "dev",
        "e0",
        "nodad",
    ]);
    ip(&["-n", &host, "link", "add", "atmvip0", "type", "veth"]);
    ip(&["-n", &host, "link", "set", "atmvip0", "up"]);
    lab.rule("server", "add pref 100 from 10.7.0.0/16 lookup 7");
    let before = lab.rules("server");
    let [local4, local6] = before.clone().map(|rules| rules[0].clone());
    let expected = |local: &String, icmp: &str| {
        let engine = ["tcp", "udp", icmp].map(|protocol| {
            format!("0:\tfrom all iif lo ipproto {protocol} lookup 7412 proto kernel")
        });
        let network = "0:\tfrom all iif lo lookup 7411 proto kernel".to_owned();
        let [tcp, udp, icmp] = engine;
        vec![tcp, udp, icmp, network, local.clone()]
    };
    let both = [expected(&local4, "icmp"), expected(&local6, "ipv6-icmp")];
    for order in [
        [HairpinRoutes::Engine, HairpinRoutes::Network],
        [HairpinRoutes::Network, HairpinRoutes::Engine],
    ] {
        lab.on("server", move || order.map(keep));
        let [first4, first6] = lab.rules("server").map(|rules| rules[..5].to_vec());
        assert_eq!([first4, first6], both, "{order:?}");
        let removed = lab.on("server", move || {
            order.map(|hairpin_routes| hairpin_routes.remove().unwrap())
        });
        assert_eq!(removed, [true, true]);
        assert_eq!(lab.rules("server"), before, "{order:?}");
    }
    let again = lab.on("server", || HairpinRoutes::Engine.remove().unwrap());
    assert!(!again, "there was nothing");

    // Killed after each step of putting a rule in place.
    for rest in [
        &["add pref 0 iif lo lookup 7411"][..],
        &["add pref 0 iif lo lookup 7411", "add pref 0 lookup local"],
    ] {
        for step in rest {
            lab.rule("server", step);
        }
        assert!(lab.on("server", || HairpinRoutes::Network.remove().unwrap()));
        assert_eq!(lab.rules("server"), before, "{rest:?}");
    }
}

/// The kernel forgets routes with a link or its address, and `keep` puts back what is missing.
#[test]
fn a_server_meets_its_vip_outside_whatever_happens_to_the_link() {
    let test = "a_server_meets_its_vip_outside_whatever_happens_to_the_link";
    let Some(lab) = Lab::new(test) else { return };
    assert!(lab.leads("server", "lo"), "the VIP is there");
    let host = lab.name("server");
    for state in ["up", "down", "up"] {
        ip(&["-n", &host, "link", "set", "e0", state]);
        lab.on("server", || keep(HairpinRoutes::Network));
        let device = if state == "up" { "e0" } else { "lo" };
        assert!(lab.leads("server", device), "{state}");
    }
    let route = run("ip", &["-n", &host, "route", "show", "table", "7411"]).unwrap();
    let expected = format!("{VIP} dev e0 proto static scope link src 10.9.0.3");
    assert_eq!(route.trim(), expected);
    lab.on("server", || {
        HairpinRoutes::Network
            .keep(&["e0".to_owned()], &[])
            .unwrap()
    });
    assert!(lab.leads("server", "lo"));
}
