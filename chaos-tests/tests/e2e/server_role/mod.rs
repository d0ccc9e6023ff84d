//! The server role against a real kernel.

mod encapsulator;
mod flushed;
mod hosts;
mod kills;
mod nat;
mod restarts;
mod saved_rules;
mod silence;
mod tunnel;

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use chaos_tests::lab::skipped;
use node::real_server::role::{
    Decapsulation, Drift, Method, Plan, ServerRole, ServerRoleError, ServicePorts, clean_up, start,
};
use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

use hosts::{CLIENT, EXISTING_VIP, EXISTING_VIP6, Hosts, SERVER, SERVER6, VIP, VIP2, VIP6};

fn plan(lab: &Hosts) -> Plan {
    plan_in(lab.state_dir())
}

fn plan_in(state_dir: PathBuf) -> Plan {
    Plan {
        interface: "eth0".to_owned(),
        address: SERVER,
        vips: vec![VIP, EXISTING_VIP, VIP6, EXISTING_VIP6],
        dnat_vips: Vec::new(),
        ports: ServicePorts {
            tcp: 8080.into(),
            udp: 5353.into(),
        },
        method: Method::Tunnel,
        atms: vec![CLIENT],
        nat_gateway: None,
        state_dir,
    }
}

/// Starts the role, or skips the test if this machine has no tunnel device.
async fn start_or_skip(plan: Plan) -> Option<ServerRole> {
    match start(plan).await {
        Ok(role) => Some(role),
        Err(ServerRoleError::NoTun { source }) => {
            skipped(format_args!(
                "no tunnel devices in this kernel and no TUN ({source})"
            ));
            None
        }
        Err(error) => panic!("{error}"),
    }
}

/// Like [`start_or_skip`], as the first use of a runtime, whose threads inherit the capabilities.
async fn start_with(has_bpf: bool, plan: Plan) -> Option<ServerRole> {
    let all = capabilities(None).unwrap();
    let mut held = all;
    held.effective -= CapabilitySet::PERFMON | CapabilitySet::SYS_ADMIN;
    if !has_bpf {
        held.effective -= CapabilitySet::BPF;
    }
    set_capabilities(None, held).unwrap();
    let role = start_or_skip(plan).await;
    set_capabilities(None, all).unwrap();
    role
}

#[test]
fn start_sets_everything_up_and_undo_puts_the_host_back() {
    let Some(lab) = Hosts::start() else { return };
    let before = lab.snapshot();
    lab.on_server(async || {
        let Some(mut role) = start_or_skip(plan(&lab)).await else {
            return;
        };
        let addresses = lab.server("ip -o addr show dev lo");
        assert!(
            addresses.contains(&format!("{VIP}/32")) && addresses.contains(&format!("{VIP6}/128")),
            "{addresses}"
        );
        for interface in ["all", "eth0"] {
            assert_eq!(lab.setting(interface, "arp_ignore"), "1", "{interface}");
            assert_eq!(lab.setting(interface, "arp_announce"), "2", "{interface}");
        }
        // The kernel uses the maximum of the `rp_filter` values for `all` and for the device. The
        // filter must be off for the tunnel, and as strict as before elsewhere.
        for (interface, value) in [
            ("all", "0"),
            ("atmtun0", "0"),
            ("eth0", "2"),
            ("lo", "1"),
            ("default", "1"),
        ] {
            assert_eq!(lab.setting(interface, "rp_filter"), value, "{interface}");
        }
        let link = lab.server("ip link show atmtun0");
        assert!(link.contains("mtu 1480") && link.contains("UP"), "{link}");
        let table = lab.server("nft list table inet atm_server");
        assert!(
            table.contains("set 1440") && table.contains(&VIP.to_string()),
            "{table}"
        );
        assert!(
            table.contains("set 1420") && table.contains(&VIP6.to_string()),
            "{table}"
        );

        role.update(Plan {
            vips: vec![VIP2, EXISTING_VIP, EXISTING_VIP6],
            ..plan(&lab)
        })
        .await
        .unwrap();
        let addresses = lab.server("ip -o addr show dev lo");
        assert!(
            addresses.contains(&format!("{VIP2}/32")) && !addresses.contains(&format!("{VIP}/32")),
            "{addresses}"
        );
        assert!(
            !addresses.contains(&VIP6.to_string())
                && addresses.contains(&EXISTING_VIP6.to_string()),
            "{addresses}"
        );
        let table = lab.server("nft list table inet atm_server");
        assert!(
            table.contains(&VIP2.to_string()) && !table.contains(&VIP.to_string()),
            "{table}"
        );

        // A journal that could not be written is written by the next attempt.
        let journal = lab.state_dir().join("server-role.json");
        let fewer = || Plan {
            vips: vec![EXISTING_VIP, EXISTING_VIP6],
            ..plan(&lab)
        };
        std::fs::remove_file(&journal).unwrap();
        std::fs::create_dir(&journal).unwrap();
        role.update(fewer()).await.unwrap_err();
        std::fs::remove_dir(&journal).unwrap();
        role.update(fewer()).await.unwrap();
        assert!(journal.is_file());

        let busy = clean_up(&plan(&lab).state_dir).await.unwrap_err();
        assert!(matches!(busy, ServerRoleError::Busy(_)), "{busy}");
        role.undo().await.unwrap();
        assert_eq!(
            clean_up(&plan(&lab).state_dir).await.unwrap(),
            Vec::<String>::new()
        );
    });
    lab.assert_unchanged(&before, "at the end");
    let left: Vec<_> = std::fs::read_dir(lab.state_dir())
        .unwrap()
        .map(|e| e.unwrap().file_name())
        .collect();
    assert_eq!(left, ["server-role.lock"], "no journal stays behind");
}

#[test]
fn a_tunnel_is_set_up_again_when_the_address_comes_late() {
    let Some(lab) = Hosts::start() else { return };
    lab.server(&format!("ip addr del {SERVER}/24 dev eth0"));
    lab.server("ip addr add 192.0.2.5/24 dev eth0");
    lab.on_server(async || {
        let Some(role) = start_or_skip(plan(&lab)).await else {
            return;
        };
        lab.server(&format!("ip addr add {SERVER}/24 dev eth0"));
        let gone = tokio::time::timeout(chaos_tests::cluster::SETTLE_MAX, role.keep()).await;
        let expected = format!("the tunnel's address, which is now {SERVER}");
        assert_eq!(gone.unwrap(), Drift::NeedsRestart(expected));
        role.undo().await.unwrap();
    });
}

#[test]
fn a_repaired_sysctl_gets_the_operators_new_value_at_the_end() {
    let Some(lab) = Hosts::start() else { return };
    let before = lab.snapshot();
    lab.on_server(async || {
        let Some(mut role) = start_or_skip(plan(&lab)).await else {
            return;
        };
        lab.server("sysctl -w net.ipv4.conf.all.rp_filter=2");
        let drift = tokio::time::timeout(chaos_tests::cluster::SETTLE_MAX, role.keep()).await;
        assert_eq!(drift.unwrap(), Drift::Sysctls);
        role.repair_sysctls().await.unwrap();
        let filters = ["all", "lo", "atmtun0"].map(|it| lab.setting(it, "rp_filter"));
        assert_eq!(filters, ["0", "2", "0"]);
        // As after a kill, only the stored journal is left.
        drop(role);
        clean_up(&lab.state_dir()).await.unwrap();
    });
    assert_eq!(lab.setting("all", "rp_filter"), "2");
    lab.server("sysctl -w net.ipv4.conf.all.rp_filter=1");
    assert_eq!(lab.snapshot(), before);
}

#[test]
fn a_direct_server_has_its_vips_and_its_silence_and_nothing_else() {
    let Some(lab) = Hosts::start() else { return };
    let before = lab.snapshot();
    lab.on_server(async || {
        let role = start(Plan {
            method: Method::Direct,
            ..plan(&lab)
        })
        .await
        .unwrap();
        assert_eq!(role.decapsulation(), Decapsulation::None);
        let addresses = lab.server("ip -o addr show dev lo");
        assert!(
            addresses.contains(&format!("{VIP}/32")) && addresses.contains(&format!("{VIP6}/128")),
            "{addresses}"
        );
        assert_eq!(lab.setting("all", "arp_ignore"), "1");
        assert_eq!(lab.setting("all", "rp_filter"), "1");
        assert!(!lab.server("ip link").contains("atmtun0"));
        assert!(!lab.server("nft list tables").contains("atm_server"));
        role.undo().await.unwrap();
    });
    lab.assert_unchanged(&before, "at the end");
}

#[test]
fn what_start_refuses_it_leaves_untouched() {
    let Some(lab) = Hosts::start() else { return };
    let before = lab.snapshot();
    let refusal = |plan: Plan| lab.on_server(async || start(plan).await.unwrap_err());
    let with_vips = |vips| Plan { vips, ..plan(&lab) };
    let check = |plan, words: &str, code| {
        let error = refusal(plan);
        assert!(error.to_string().contains(words), "{error}");
        assert_eq!(error.exit_code(), code, "{error}");
        lab.assert_unchanged(&before, words);
    };
    let mut unknown = plan(&lab);
    unknown.interface = "eth7".to_owned();
    check(unknown, "no interface named eth7", 69);
    for (vips, words) in [
        (
            vec![VIP, SERVER],
            "10.1.0.11 is an address of this host's interface eth0",
        ),
        (
            vec![VIP6, SERVER6],
            "fd00:10:1::11 is an address of this host's interface eth0",
        ),
        (
            vec!["fe80::100".parse().unwrap()],
            "fe80::100 cannot be a VIP",
        ),
        (
            vec![IpAddr::V4(Ipv4Addr::BROADCAST)],
            "255.255.255.255 cannot be a VIP",
        ),
        (vec![VIP; 8193], "8193 VIPs"),
    ] {
        check(with_vips(vips), words, 78);
    }
    lab.server("ip link add atmtun0 type bridge");
    let error = refusal(plan(&lab));
    assert!(error.to_string().contains("ip link del atmtun0"), "{error}");
    lab.server("ip link del atmtun0");
    lab.assert_unchanged(&before, "with a link in the way");
    // The first MTU is too small for IPv6, and the second for any tunnel.
    lab.server("ip link set eth0 mtu 1279");
    let before = lab.snapshot();
    let error = refusal(plan(&lab));
    assert!(
        error
            .to_string()
            .contains("the VIP fd00:10:1::100 is IPv6, which is off on eth0"),
        "{error}"
    );
    assert_eq!(error.exit_code(), 78, "{error}");
    lab.assert_unchanged(&before, "without IPv6");
    lab.server("ip link set eth0 mtu 100");
    let before = lab.snapshot();
    let error = refusal(with_vips(vec![VIP]));
    assert!(error.to_string().contains("the MTU 100 of eth0"), "{error}");
    lab.assert_unchanged(&before, "with a small MTU");
}

#[test]
fn without_the_capability_the_refusal_names_it() {
    let Some(lab) = Hosts::start() else { return };
    let before = lab.snapshot();
    let error = lab.on_server(async || {
        // This affects only the calling thread, which exits afterwards.
        let mut held = capabilities(None).unwrap();
        held.effective.remove(CapabilitySet::NET_ADMIN);
        set_capabilities(None, held).unwrap();
        start(plan(&lab)).await.unwrap_err()
    });
    assert!(
        matches!(error, ServerRoleError::NoPermission("CAP_NET_ADMIN")),
        "{error}"
    );
    assert_eq!(error.exit_code(), 77);
    lab.assert_unchanged(&before, "at the end");
}

#[test]
fn a_damaged_journal_stops_the_start_and_names_the_file() {
    let Some(lab) = Hosts::start() else { return };
    let before = lab.snapshot();
    let directory = plan(&lab).state_dir;
    std::fs::create_dir_all(&directory).unwrap();
    std::fs::write(directory.join("server-role.json"), "{\"version\":1,").unwrap();
    lab.on_server(async || {
        for error in [
            start(plan(&lab)).await.unwrap_err(),
            clean_up(&directory).await.unwrap_err(),
        ] {
            assert!(
                error.to_string().contains("server-role.json is damaged"),
                "{error}"
            );
            assert!(error.to_string().contains("delete the file"), "{error}");
            assert_eq!(error.exit_code(), 78);
        }
    });
    lab.assert_unchanged(&before, "at the end");
}
