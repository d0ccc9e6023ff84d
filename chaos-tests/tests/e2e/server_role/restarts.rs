//! A start takes over the role that an earlier process has left.

use std::collections::BTreeSet;
use std::net::{IpAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use chaos_tests::lab::skipped;
use dataplane_bpf::tcx;
use dataplane_bpf::testing::lacks_bpf;
use node::real_server::role::{Decapsulation, Method, Plan, clean_up, start};

use super::encapsulator::TunnelSender;
use super::flushed::{assert_datagrams_arrive, listen, send};
use super::hosts::{CLIENT, EXISTING_VIP, Hosts, SERVER, SERVER6, VIP, VIP2};
use super::tunnel::{COMBINATIONS, datagram, plan_to};
use super::{plan, start_with};
use crate::common::lacks_decapsulation;

fn start_lab() -> Option<Hosts> {
    Hosts::start().filter(|_| !lacks_decapsulation())
}

/// Returns the lines of a snapshot, without their order, the links' indexes, the programs' IDs and
/// the random address of an ip6tnl device.
fn state(lab: &Hosts) -> BTreeSet<String> {
    let snapshot = lab.snapshot();
    // A device that stays keeps its other IPv6 settings when IPv6 is turned off there.
    let matters = |it: &&str| !it.contains("ipv6/conf/atmtun0") || it.contains("disable_ipv6");
    let lines = snapshot.lines().filter(matters);
    let lines = lines.filter_map(|line| line.split(" permaddr ").next());
    let lines = lines.filter_map(|line| line.split(" table 7418 ").next());
    let unnumbered = |line: &str| line.trim_start_matches(char::is_numeric).to_owned();
    lines.map(unnumbered).collect()
}

/// Starts the role and leaves it in place, as a process does.
fn restart(lab: &Hosts, has_bpf: bool, plan: Plan) -> Decapsulation {
    lab.on_server(async || {
        let role = start_with(has_bpf, plan).await.unwrap();
        let decapsulation = role.decapsulation();
        role.release().await;
        decapsulation
    })
}

fn undo(lab: &Hosts) {
    lab.on_server(async || clean_up(&lab.state_dir()).await.unwrap());
}

/// Runs `work` while `send` passes one datagram after the other to `service`. None may be lost.
fn assert_no_loss(lab: &Hosts, service: &UdpSocket, send: impl Fn() + Sync, work: impl FnOnce()) {
    let is_done = AtomicBool::new(false);
    let stream = || {
        while !is_done.load(Ordering::Relaxed) {
            send();
            service.recv(&mut [0; 20]).expect("no datagram is lost");
            std::thread::sleep(Duration::from_micros(100));
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(|| lab.on("client", stream));
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
        is_done.store(true, Ordering::Relaxed);
        outcome.unwrap();
    });
}

#[test]
fn the_host_ends_up_the_same_whatever_role_it_had() {
    let Some(lab) = start_lab() else { return };
    let before = lab.snapshot();
    let other = |method| Plan {
        method,
        vips: vec![VIP2, EXISTING_VIP],
        ..plan(&lab)
    };
    let plans = [
        plan(&lab),
        plan_to(&lab, SERVER6),
        other(Method::Tunnel),
        other(Method::Direct),
        other(Method::Nat),
    ];
    let state_after = |plan: &Plan| {
        lab.on_server(async || {
            let role = start(plan.clone()).await.unwrap();
            let state = state(&lab);
            role.release().await;
            state
        })
    };
    let fresh = plans.each_ref().map(|plan| {
        undo(&lab);
        state_after(plan)
    });
    for (step, next) in [0, 0, 1, 0, 2, 3, 3, 1, 4, 3, 0].into_iter().enumerate() {
        let found = state_after(&plans[next]);
        assert_eq!(&found ^ &fresh[next], BTreeSet::new(), "step {step}");
    }
    undo(&lab);
    lab.assert_unchanged(&before, "at the end");
}

#[test]
fn a_direct_server_loses_nothing_in_a_restart_or_a_failed_start() {
    let Some(lab) = Hosts::start() else { return };
    lab.run("client", &format!("ip route replace {VIP} via {SERVER}"));
    let direct = |vips: &[IpAddr]| Plan {
        method: Method::Direct,
        vips: vips.to_vec(),
        ..plan(&lab)
    };
    restart(&lab, true, direct(&[VIP]));
    let service = lab.on("serv1", || listen(VIP, 5353));
    let client = lab.on("client", || UdpSocket::bind((CLIENT, 0)).unwrap());
    let send = || assert_eq!(client.send_to(b"?", (VIP, 5353)).unwrap(), 1);
    assert_no_loss(&lab, &service, send, || {
        restart(&lab, true, direct(&[VIP, VIP2]));
        lab.on_server(async || start(direct(&[VIP, SERVER])).await.unwrap_err());
        restart(&lab, true, direct(&[VIP]));
    });
}

/// Returns the number of programs at the egress hook of the server's interface.
fn clamps(lab: &Hosts) -> usize {
    let index = lab.server("ip -o link show eth0");
    let index = index.split(':').next().unwrap().parse().unwrap();
    let at_tcx = lab.on("serv1", || tcx::programs(index, true).unwrap_or_default());
    let filters = lab.server("tc filter show dev eth0 egress");
    at_tcx.len() + filters.matches("atm_clamp").count()
}

#[test]
fn the_tunnel_needs_neither_the_process_nor_its_table() {
    let Some(lab) = start_lab().filter(|_| !lacks_bpf()) else {
        return;
    };
    for (server, vip, _) in COMBINATIONS {
        restart(&lab, true, plan_to(&lab, server));
        let decapsulation = restart(&lab, true, plan_to(&lab, server));
        lab.server("nft flush ruleset");
        assert_eq!(clamps(&lab), 1, "{vip} in {server}");
        if decapsulation == Decapsulation::Kernel {
            assert_datagrams_arrive(&lab, server, vip);
        }
        undo(&lab);
        assert_eq!(clamps(&lab), 0, "{vip} in {server}");
    }
}

/// The first role has its filter in the table and no programs, like that of version 0.2.0.
#[test]
fn the_kernels_tunnel_loses_nothing_in_a_restart() {
    let Some(lab) = start_lab() else { return };
    for (server, vip, _) in COMBINATIONS {
        if restart(&lab, false, plan_to(&lab, server)) != Decapsulation::Kernel {
            return skipped("this kernel has no tunnel devices");
        }
        let service = lab.on("serv1", || listen(vip, 5353));
        let packet = datagram(vip, 5353, b"?", false).concat();
        let send = || TunnelSender::to(server).send(&packet);
        assert_no_loss(&lab, &service, send, || {
            restart(&lab, true, plan_to(&lab, server));
            restart(&lab, true, plan_to(&lab, server));
        });
        undo(&lab);
    }
}

#[test]
fn only_the_latest_roles_filter_applies() {
    let Some(lab) = start_lab() else { return };
    for server in [SERVER, SERVER6] {
        for (port, has_bpf) in (5000..).zip([true, true, false, true]) {
            let mut plan = plan_to(&lab, server);
            plan.ports.udp = port.into();
            lab.on_server(async || {
                let role = start_with(has_bpf, plan).await.unwrap();
                let (old, new) = (listen(VIP, port - 1), listen(VIP, port));
                send(&lab, server, (VIP, port - 1), 1);
                send(&lab, server, (VIP, port), 1);
                assert!(new.recv(&mut [0]).is_ok(), "{port} in {server}");
                old.set_nonblocking(true).unwrap();
                assert!(old.recv(&mut [0]).is_err(), "{port} in {server}");
                role.release().await;
            });
        }
    }
}
