//! The tunnel while its nftables table is missing or out of date. No test polls `keep`, so only an
//! update restores the table.

use std::net::{IpAddr, UdpSocket};

use chaos_tests::cluster::SETTLE_MAX;
use dataplane_bpf::testing::lacks_bpf;
use node::real_server::role::{Decapsulation, Plan};

use super::encapsulator::{Checksums, TunnelSender};
use super::hosts::{CLIENT, EXISTING_VIP, EXISTING_VIP6, Hosts, VIP, VIP2, VIP6, client};
use super::saved_rules::load;
use super::tunnel::{
    COMBINATIONS, bound, datagram, plan_to, reply_into_the_tunnel, tcp, until_counted,
    with_and_without_bpf,
};
use super::{plan, start_or_skip, start_with};

fn start_lab() -> Option<Hosts> {
    Hosts::start().filter(|_| !lacks_bpf())
}

pub(super) fn listen(vip: IpAddr, port: u16) -> UdpSocket {
    let socket = bound(|| UdpSocket::bind((vip, port)));
    socket.set_read_timeout(Some(SETTLE_MAX)).unwrap();
    socket
}

pub(super) fn send(lab: &Hosts, server: IpAddr, (vip, port): (IpAddr, u16), len: usize) {
    let packet = datagram(vip, port, &vec![7; len], false).concat();
    lab.on("client", || TunnelSender::to(server).send(&packet));
}

/// Checks that a small datagram arrives, and one whose outer packet is fragmented.
#[track_caller]
pub(super) fn assert_datagrams_arrive(lab: &Hosts, server: IpAddr, vip: IpAddr) {
    let service = listen(vip, 5353);
    for len in [10, 2000] {
        send(lab, server, (vip, 5353), len);
        let received = service.recv(&mut [0; 3000]).ok();
        assert_eq!(received, Some(len), "{vip} in {server}");
    }
}

#[test]
fn every_tunnel_serves_and_clamps_without_its_table() {
    let Some(lab) = start_lab() else { return };
    lab.run("client", "ip link set out0 gso_max_segs 1");
    for (server, vip, mss) in COMBINATIONS {
        lab.on_server(async || {
            let Some(role) = start_or_skip(plan_to(&lab, server)).await else {
                return;
            };
            lab.server("nft flush ruleset");
            let what = format!("{vip} in {server}, 1 segments");
            tcp(&lab, &role, (server, vip, mss), Checksums::Finished, &what);
            assert_datagrams_arrive(&lab, server, vip);
            role.undo().await.unwrap();
        });
    }
}

#[test]
fn a_table_that_was_saved_before_a_change_drops_nothing_new() {
    let Some(lab) = start_lab() else { return };
    for (server, vip, _) in COMBINATIONS {
        lab.on_server(async || {
            let mut old = plan_to(&lab, server);
            (old.vips, old.atms) = (vec![EXISTING_VIP, EXISTING_VIP6], vec![server]);
            old.ports.udp = 1.into();
            let Some(mut role) = start_or_skip(old).await else {
                return;
            };
            let saved = format!("flush ruleset\n{}", lab.server("nft list ruleset"));
            role.update(plan_to(&lab, server)).await.unwrap();
            load(&lab, &saved);
            let service = listen(vip, 5353);
            send(&lab, server, (vip, 5353), 10);
            assert_eq!(
                service.recv(&mut [0; 20]).ok(),
                Some(10),
                "{vip} in {server}"
            );
            role.undo().await.unwrap();
        });
    }
}

#[test]
fn the_hosts_firewall_sees_the_real_endpoint_and_may_overwrite_marks() {
    let Some(lab) = start_lab() else { return };
    let rules = "{ meta mark set 0; ip daddr 240.0.0.0/4 drop; }";
    let chain = |hook| {
        format!("chain {hook} {{ type filter hook {hook} priority -300; }}; chain {hook} {rules};")
    };
    let chains = ["prerouting", "input"].map(chain).concat();
    load(&lab, &format!("table inet strict {{ {chains} }}\n"));
    for (server, vip, _) in COMBINATIONS {
        lab.on_server(async || {
            let Some(role) = start_or_skip(plan_to(&lab, server)).await else {
                return;
            };
            assert_datagrams_arrive(&lab, server, vip);
            role.undo().await.unwrap();
        });
    }
}

#[test]
fn a_reply_into_the_tunnel_reaches_the_client() {
    let Some(lab) = start_lab() else { return };
    let client = lab.on("client", || listen(CLIENT, 4000));
    lab.on_server(async || {
        let Some(role) = start_or_skip(plan(&lab)).await else {
            return;
        };
        lab.server("nft flush ruleset");
        reply_into_the_tunnel();
        assert_eq!(client.recv_from(&mut [0]).unwrap().1.ip(), VIP);
        role.undo().await.unwrap();
    });
}

#[test]
fn no_other_port_and_no_other_sender_is_admitted() {
    let Some(lab) = start_lab() else { return };
    let before = lab.server("ip rule");
    for ((server, vip, _), has_bpf) in with_and_without_bpf() {
        lab.on_server(async || {
            let Some(mut role) = start_with(has_bpf, plan_to(&lab, server)).await else {
                return;
            };
            let is_in_process = role.decapsulation() == Decapsulation::Process;
            let private = listen(vip, 2222);
            lab.server("nft flush ruleset");
            send(&lab, server, (vip, 2222), 1);
            if has_bpf {
                until_counted(&role, server, |it| it.inner_port == 1);
            } else if is_in_process {
                until_counted(&role, server, |it| it.delivered == 1);
            }

            let mut open = plan_to(&lab, server);
            open.ports.udp = 2222.into();
            let atms = vec![if server.is_ipv4() { VIP2 } else { VIP6 }];
            role.update(Plan {
                atms,
                ..open.clone()
            })
            .await
            .unwrap();
            lab.server("nft flush ruleset");
            send(&lab, server, (vip, 2222), 2);
            if is_in_process {
                until_counted(&role, server, |it| it.outer_source == 1);
            }

            role.update(open).await.unwrap();
            send(&lab, server, (vip, 2222), 3);
            let (len, from) = private.recv_from(&mut [0; 100]).unwrap();
            let what = format!("{vip} in {server}, BPF: {has_bpf}");
            assert_eq!((len, from.ip()), (3, client(vip)), "{what}");
            role.undo().await.unwrap();
        });
    }
    assert_eq!(lab.server("ip rule"), before);
}
