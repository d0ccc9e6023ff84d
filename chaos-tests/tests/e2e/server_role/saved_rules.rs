//! A file from `nft list ruleset` loads at any time, and its copy of our tables does no harm.

use std::net::{IpAddr, UdpSocket};

use model::server::Mss;
use model::server::nft::{
    Devices, ServerRules, TunnelFilter, arp_ruleset, filtered_mark, probe_timeouts, ruleset,
};
use node::real_server::role::{Method, Plan, start};

use super::hosts::{CLIENT, CLIENT6, Hosts, VIP, VIP2, VIP6};
use super::tunnel::until;
use super::{plan, start_or_skip};

pub(super) fn load(lab: &Hosts, rules: &str) {
    let file = lab.state_dir().with_file_name("nftables.conf");
    std::fs::write(&file, rules).unwrap();
    lab.exec("serv1", &["nft", "-f", file.to_str().unwrap()]);
}

#[test]
fn every_saved_ruleset_loads_at_boot_and_over_every_other() {
    let Some(lab) = Hosts::start() else { return };
    let vips = [VIP, VIP2, VIP6, "fd00::7".parse::<IpAddr>().unwrap()];
    let tunnels = [
        None,
        Some((Devices::IpipAndSit, CLIENT)),
        Some((Devices::Ip6tnl, CLIENT6)),
    ];
    let kinds = tunnels.into_iter().flat_map(|it| [(it, false), (it, true)]);
    let saved = kinds.map(|(tunnel, has_programs)| {
        let atms = Vec::from_iter(tunnel.map(|(_, atm)| atm));
        let atms = atms.as_slice();
        let rules = ruleset(&ServerRules {
            vips: &vips,
            dnat_vips: &vips[1..],
            ports: &plan(&lab).ports,
            mss: Mss {
                v4: 1440,
                v6: Some(1420),
            },
            kernel_tunnel: tunnel.map(|(devices, endpoint)| TunnelFilter {
                atms,
                devices,
                endpoint,
            }),
            has_programs,
        });
        let rules = [rules, probe_timeouts(), filtered_mark(), arp_ruleset(&vips)];
        load(&lab, &rules.concat());
        let saved = lab.server("nft list ruleset");
        lab.server("nft flush ruleset");
        load(&lab, &saved);
        assert_eq!(lab.server("nft list ruleset"), saved);
        saved
    });
    for rules in Vec::from_iter(saved) {
        load(&lab, &rules);
    }
}

#[test]
fn a_saved_copy_neither_stops_the_next_start_nor_hides_an_address_of_the_host() {
    let Some(lab) = Hosts::start() else { return };
    lab.on_server(async || {
        let Some(role) = start_or_skip(plan(&lab)).await else {
            return;
        };
        let saved = lab.server("nft list ruleset");
        role.undo().await.unwrap();

        // The host boots, and atmd has another plan.
        load(&lab, &saved);
        let other = Plan {
            vips: vec![VIP2],
            ..plan(&lab)
        };
        let role = start(other.clone()).await.unwrap();
        let rules = lab.server("nft list ruleset");
        assert!(!rules.contains(&VIP.to_string()), "{rules}");
        role.undo().await.unwrap();
        load(&lab, &saved);
        let method = Method::Direct;
        let role = start(Plan { method, ..other }).await.unwrap();
        role.undo().await.unwrap();

        // The host boots without atmd, and the VIP is now its own address.
        load(&lab, &saved);
        lab.server(&format!("ip addr add {VIP}/24 dev eth0"));
        lab.run("client", &format!("ip route del {VIP}"));
        lab.on("client", || {
            let socket = UdpSocket::bind((CLIENT, 0)).unwrap();
            socket.send_to(b"?", (VIP, 9)).unwrap();
        });
        let entry = || lab.run("client", &format!("ip neigh show {VIP} dev eth0"));
        until(|| entry().contains("lladdr"), entry);
    });
}
