//! An ATM takes no port and no address from the other programs on its host.

use std::net::{Ipv4Addr, SocketAddr, TcpStream};

use chaos_tests::cluster::{OPEN_MAX, SETTLE_MAX};
use chaos_tests::lab::{LINES_PORT, in_namespace};
use chaos_tests::nemesis::Fault;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, SocketType, bind, connect, socket};

use crate::common::{require_lab, wait_for_output};
use crate::fixture::{Container, Spec};

#[test]
fn the_hosts_own_connections_never_get_a_port_of_the_checks() {
    require_lab!();
    let cluster = Spec::healthy(1, 1).patient().start();
    cluster.assert_serves();
    let reserved = || cluster.shell("atm1", "sysctl -n net.ipv4.ip_local_reserved_ports");
    wait_for_output("61000-65535", reserved);
    cluster.shell(
        "atm1",
        "sysctl -w net.ipv4.ip_local_port_range='60000 65535'
         sysctl -w net.ipv4.ip_local_reserved_ports=8080,62000",
    );
    wait_for_output("8080,61000-65535", reserved);
    let to = SocketAddr::new(cluster.vip().into(), LINES_PORT);
    for _ in 0..20 {
        let stream = cluster.inside("atm1", || TcpStream::connect_timeout(&to, OPEN_MAX));
        assert!(stream.unwrap().local_addr().unwrap().port() < 61_000);
    }

    cluster.close_all();
    cluster.inject(Fault::KILL, "atm1");
    cluster.run_atmd("atm1", &[], &["--clean-up"]);
    assert_eq!(reserved().trim(), "8080,62000");
}

/// Calico takes the first global address of the newest link for the node's own.
#[test]
fn our_devices_have_no_global_address() {
    require_lab!();
    let cluster = Spec::healthy(1, 1).patient().start();
    wait_for_output("247.84.0.0/15", || {
        cluster.shell("atm1", "ip route show table all")
    });
    cluster.assert_serves();
    for host in ["atm1", "serv1"] {
        let addresses = cluster.shell(host, "ip -o address show scope global");
        assert!(!addresses.contains(": atm"), "{addresses}");
    }
}

/// Masquerading keeps a free source port, even a reserved one.
#[test]
fn a_masqueraded_client_may_use_a_port_of_the_checks() {
    require_lab!();
    let cluster = Spec::healthy(3, 1).patient().start();
    cluster.assert_serves();
    let (_, backup) = cluster.active_and_backup();
    let container = Container::start(&cluster.host(&backup));
    let name = container.namespace();
    let office = format!(
        "ip link add inside link eth0 up type macvlan mode bridge
         ip link add office link eth0 netns {name} type macvlan mode bridge
         ip address add 192.168.9.1/24 dev inside
         ip -n {name} address add 192.168.9.2/24 dev office
         ip -n {name} link set office up
         ip -n {name} route replace default via 192.168.9.1
         nft add rule inet docker leaving iifname inside masquerade"
    );
    cluster.shell(&backup, &office);
    wait_for_output("atm_guests", || cluster.shell(&backup, "nft list tables"));
    let to = SocketAddr::new(cluster.vip().into(), LINES_PORT);
    let connect_from = |port: u16| {
        let socket = socket(AddressFamily::INET, SocketType::STREAM, None)?;
        set_socket_timeout(&socket, Timeout::Send, Some(SETTLE_MAX))?;
        bind(&socket, &SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)))?;
        connect(&socket, &to)
    };
    for port in [62_000, 65_535] {
        in_namespace(name, || connect_from(port)).unwrap().unwrap();
    }

    // The saved table, with the sender that it has learned, loads over itself and at boot.
    let reload = "saved=$(nft list table inet atm_guests_7412)
        echo \"$saved\" | nft -f -
        echo \"$saved\" | unshare -n nft -f -
        echo \"$saved\"";
    let saved = cluster.shell(&backup, reload);
    assert!(saved.contains("192.168.9.2 "), "{saved}");
}

/// A flush of nftables removes the rules that set marks, but no policy rule.
#[test]
fn guests_of_the_active_atm_need_a_mark_only_with_a_strict_reverse_path_filter() {
    require_lab!();
    let cluster = Spec::healthy(1, 1).patient().start();
    cluster.assert_serves();
    let container = Container::start(&cluster.host("atm1"));
    let to = SocketAddr::new(cluster.vip().into(), LINES_PORT);
    let route = |mark: u32| {
        let from = format!("{} from 172.17.0.2 iif docker0 mark {mark}", to.ip());
        cluster.shell("atm1", &format!("ip route get {from}"))
    };
    for (filter, mark) in [(1, model::server::ROUTING_MARK), (2, 0)] {
        let strictness = format!("sysctl -w net.ipv4.conf.all.rp_filter={filter}");
        cluster.shell("atm1", &strictness);
        wait_for_output("atmvip0", || route(mark));
        // wg-quick's mark must not select our routes.
        assert!(mark == 0 || !route(51_820).contains("atmvip0"));
        let open = || TcpStream::connect_timeout(&to, SETTLE_MAX);
        in_namespace(container.namespace(), open).unwrap().unwrap();
    }
}
