//! The status shows the faults that would stop a takeover, or that small probes between neighbours
//! miss, while clients are still served (ADR-0046).

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{self, RecvTimeoutError, TryRecvError};
use std::time::Duration;

use chaos_tests::nemesis::{Fault, GrayFault};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, SocketType, bind, connect, socket};

use crate::common::{ensure, require_lab, retry};
use crate::fixture::{Spec, TestCluster};
use crate::forwarding::replies::nat_spec;
use crate::forwarding::scenarios::{Family, Path};

/// Returns the configuration of a pair with a floating address, whose block has these `lines`.
fn floating(lines: &str) -> String {
    format!(
        "AtmPool ATMs\n AddAtm 10.1.0.1\n AddAtm 10.1.0.2\nEndAtmPool\n\
         VirtualHost 10.1.0.100/24\n{lines}\nEndVirtualHost\n"
    )
}

/// Starts a cluster, and returns it with a backup once the status is OK.
fn start(spec: Spec) -> (TestCluster, String) {
    let cluster = spec.start();
    cluster.wait_until_ok("atm1");
    let (_, backup) = cluster.active_and_backup();
    (cluster, backup)
}

/// Runs `fault` and then `repair` on `host`, and expects the warning `text` in between.
#[track_caller]
fn expect_while(cluster: &TestCluster, host: &str, [fault, repair]: [&str; 2], text: &str) {
    let epoch = cluster.active().1.epoch;
    cluster.exec_line(host, fault);
    cluster.wait_for_verdict("atm1", 1, text);
    cluster.exec_line(host, repair);
    cluster.wait_until_ok("atm1");
    assert_eq!(cluster.active().1.epoch, epoch);
}

#[test]
#[ignore = "slow: make test-full"]
fn a_switch_that_passes_only_the_idle_rate_of_arp_is_found() {
    require_lab!();
    let (cluster, backup) = start(Spec::file(floating("")).gateway());
    let ongoing = cluster.begin(
        Fault::Gray(GrayFault::ArpLimited { per_second: 5 }),
        &backup,
    );
    cluster.wait_for_verdict("atm1", 1, "misses its requests at the rate of a takeover");
    ongoing.end();
    cluster.wait_until_ok("atm1");
}

#[test]
#[ignore = "slow: make test-full"]
fn a_route_that_the_backup_could_not_add_is_found() {
    require_lab!();
    let (cluster, backup) = start(Spec::file(floating("")).gateway());
    let add = "ip route add 10.7.0.0/24 dev eth0";
    for atm in cluster.atms() {
        cluster.exec_line(&atm, add);
    }
    cluster.put_in_force(&floating("Route 10.8.0.0/16 via 10.7.0.1"));
    cluster.wait_until_ok("atm1");
    let text = "could not take over, because it cannot add the route `10.8.0.0/16";
    expect_while(&cluster, &backup, ["ip route del 10.7.0.0/24", add], text);
}

/// Accepts connections at port 8080 of `host`, and keeps them open until the test ends.
fn accept_all(cluster: &TestCluster, host: &str) {
    let listener = cluster.inside(host, || TcpListener::bind("0.0.0.0:8080").unwrap());
    std::thread::spawn(move || Vec::from_iter(listener.incoming().map_while(Result::ok)));
}

/// Returns a route that drops the packets to the client's network.
fn blackhole_for_clients(cluster: &TestCluster) -> String {
    let network = conf::Prefix::new(cluster.host("client").address().into(), 28);
    format!("blackhole {network}")
}

/// Opens a connection from the client. Then adds an `object` of ip(8) on `backup`, with these
/// `arguments`, which takes away the way back.
fn expect_missing_route(
    cluster: &TestCluster,
    backup: &str,
    port: u16,
    object: &str,
    arguments: &str,
) {
    let client = cluster.host("client");
    let to = SocketAddr::from((cluster.vip(), port));
    let _open = client.in_netns(|| TcpStream::connect(to)).unwrap().unwrap();
    let change = ["add", "del"].map(|it| format!("ip {object} {it} {arguments}"));
    let name = cluster.name_of(backup);
    let text = format!("{name} cannot reply to the clients of {}", cluster.vip());
    expect_while(
        cluster,
        backup,
        change.each_ref().map(String::as_str),
        &text,
    );
}

#[test]
#[ignore = "slow: make test-full"]
fn a_backup_without_a_route_to_the_clients_of_a_floating_address_is_found() {
    require_lab!();
    let text = floating("").replace("EndAtmPool", " AddAtm 10.1.0.3\nEndAtmPool");
    let (cluster, backup) = start(Spec::file(text).lab(|lab| lab.client_behind_router(None)));
    let (active, _) = cluster.active();
    accept_all(&cluster, &active);
    let route = blackhole_for_clients(&cluster);
    expect_missing_route(&cluster, &backup, 8080, "route", &route);
    expect_missing_route(&cluster, &backup, 8080, "rule", "from 10.1.0.100 prohibit");
}

#[test]
#[ignore = "slow: make test-full"]
fn an_owner_without_a_route_to_its_clients_gives_way_but_not_for_a_ban() {
    require_lab!();
    let text = floating("").replace("EndAtmPool", " AddAtm 10.1.0.3\nEndAtmPool");
    let (cluster, backup) = start(Spec::file(text).lab(|lab| lab.client_behind_router(None)));
    let (owner, _) = cluster.active();
    accept_all(&cluster, &owner);
    let _open = cluster.inside("client", || {
        TcpStream::connect((cluster.vip(), 8080)).unwrap()
    });
    let [add, delete] =
        ["add", "del"].map(|it| format!("ip route {it} {}", blackhole_for_clients(&cluster)));
    let ban = format!(
        "ip route add unreachable {}",
        cluster.host("client").address()
    );
    // The backup's warning shows that the owner has had the ban for several samples.
    cluster.exec_line(&backup, &add);
    cluster.wait_for_verdict("atm1", 1, "cannot reply to the clients");
    cluster.exec_line(&owner, &ban);
    cluster.exec_line(&backup, &delete);
    cluster.wait_until_ok("atm1");
    expect_while(
        &cluster,
        &backup,
        [&add, &delete],
        "cannot reply to the clients",
    );

    for atm in cluster.others(&owner).iter().chain([&owner]) {
        cluster.exec_line(atm, &add);
    }
    cluster.wait_for_verdict("atm1", 2, "cannot reply to the clients");
    let (owner, backup) = cluster.active_and_backup();
    cluster.exec_line(&backup, &delete);
    assert_eq!(cluster.wait_for_successor(&owner), backup);
}

/// Reads a greeting and closes first, like curl, so that the server keeps no socket.
fn visit(from: Ipv4Addr, to: SocketAddr) -> std::io::Result<()> {
    let client = socket(AddressFamily::INET, SocketType::STREAM, None)?;
    for timeout in [Timeout::Send, Timeout::Recv] {
        set_socket_timeout(&client, timeout, Some(Duration::from_millis(300)))?;
    }
    bind(&client, &SocketAddr::from((from, 0)))?;
    connect(&client, &to)?;
    TcpStream::from(client).read_exact(&mut [0; 2])
}

/// Calls `test` with the owner of a floating address and a backup, while remote clients keep
/// opening connections that last for a millisecond.
fn with_brief_clients(test: impl FnOnce(&TestCluster, &str, &str)) {
    let conf = floating("").replace("EndAtmPool", " AddAtm 10.1.0.3\nEndAtmPool");
    let (cluster, backup) = start(Spec::file(conf).lab(|lab| lab.client_behind_router(None)));
    let (lab, (owner, _)) = (cluster.lab(), cluster.active());
    let listener = cluster.inside(&owner, || TcpListener::bind("0.0.0.0:8080").unwrap());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            let _closed = stream.write_all(b"hi").and_then(|()| stream.read(&mut [0]));
        }
    });
    let own = cluster.host("client").address().to_bits();
    let clients = [1, 2, 3].map(|it| Ipv4Addr::from(own ^ it));
    let to = SocketAddr::from((cluster.vip(), 8080));
    for client in clients {
        cluster.exec_line("client", &format!("ip address add {client} dev eth0"));
        let is_served = || cluster.inside("client", || visit(client, to).is_ok());
        retry("a greeting", || ensure(is_served(), "none".to_owned()));
    }
    let (stop, stopped) = mpsc::channel::<()>();
    std::thread::scope(|scope| {
        let ask = move || {
            while stopped.recv_timeout(Duration::from_millis(500)) == Err(RecvTimeoutError::Timeout)
            {
                let _results = clients.map(|it| visit(it, to));
            }
        };
        scope.spawn(move || lab.in_netns("client", ask).unwrap());
        let _stop = stop;
        test(&cluster, &owner, &backup);
    });
}

#[test]
#[ignore = "slow: make test-full"]
fn brief_clients_show_a_firewall_that_admits_only_the_lan_and_a_missing_route() {
    require_lab!();
    with_brief_clients(|cluster, owner, backup| {
        for action in ["drop", "reject with tcp reset"] {
            let rule = format!("ip saddr != 10.1.0.0/24 tcp dport 8080 {action}");
            cluster.filter(&[owner], "input", &rule);
            cluster.wait_for_verdict("atm1", 1, "complete no handshake with");
            cluster.unfilter(&[owner]);
            cluster.wait_until_ok("atm1");
        }
        cluster.exec_line(
            backup,
            &format!("ip route add {}", blackhole_for_clients(cluster)),
        );
        cluster.wait_for_verdict("atm1", 1, "cannot reply to the clients");
    });
}

#[test]
#[ignore = "slow: make test-full"]
fn a_backup_whose_route_to_the_clients_leads_astray_is_found() {
    require_lab!();
    with_brief_clients(|cluster, _, backup| {
        let client = cluster.host("client").address();
        let network = conf::Prefix::new(client.into(), 28);
        let [add, delete] =
            ["add", "del"].map(|it| format!("ip route {it} {network} via 10.1.0.77"));
        expect_while(cluster, backup, [&add, &delete], "leads to 10.1.0.77");
        cluster.exec_line(backup, "ip link add docker0 up type bridge");
        let add = format!("ip address add {client}/28 dev docker0");
        expect_while(
            cluster,
            backup,
            [&add, "ip link del docker0"],
            "ends on docker0",
        );
    });
}

/// Runs `fault` and then `repair` on the owner of a floating address, and expects the warning
/// `text` in between. A remote client keeps asking for a reply of 4 kB, and gets none.
#[track_caller]
fn expect_while_remote_clients_fail([fault, repair]: [&str; 2], text: &str) {
    let conf = floating("").replace("EndAtmPool", " AddAtm 10.1.0.3\nEndAtmPool");
    let (cluster, _) = start(Spec::file(conf).lab(|lab| lab.client_behind_router(None)));
    let (lab, (active, _)) = (cluster.lab(), cluster.active());
    let listener = lab.in_netns(&active, || TcpListener::bind("0.0.0.0:8080"));
    let listener = listener.unwrap().unwrap();
    // Only a client that was served before counts.
    let _served = cluster.inside("client", || {
        TcpStream::connect((cluster.vip(), 8080)).unwrap()
    });
    let _accepted = listener.accept().unwrap();
    cluster.exec_line(&active, fault);
    let (to, patience) = (
        SocketAddr::from((cluster.vip(), 8080)),
        Duration::from_millis(300),
    );
    let (stop, stopped) = mpsc::channel::<()>();
    std::thread::scope(|scope| {
        let ask = move || {
            while stopped.try_recv() == Err(TryRecvError::Empty) {
                if let Ok(mut client) = TcpStream::connect_timeout(&to, patience) {
                    listener.accept().unwrap().0.write_all(&[0; 4096]).unwrap();
                    client.set_read_timeout(Some(patience)).unwrap();
                    assert!(client.read_exact(&mut [0; 4096]).is_err());
                }
            }
        };
        scope.spawn(move || lab.in_netns("client", ask).unwrap());
        let _stop = stop;
        cluster.wait_for_verdict("atm1", 1, text);
    });
    cluster.exec_line(&active, repair);
    cluster.wait_until_ok("atm1");
}

#[test]
#[ignore = "slow: make test-full"]
fn replies_that_do_not_reach_the_remote_clients_of_a_floating_address_are_found() {
    require_lab!();
    // The router discards the replies, but the other ATMs get theirs.
    let commands = [
        "sysctl -w net.ipv4.ip_default_ttl=1",
        "sysctl -w net.ipv4.ip_default_ttl=64",
    ];
    expect_while_remote_clients_fail(commands, "complete no handshake with");
}

#[test]
#[ignore = "slow: make test-full"]
fn an_mtu_black_hole_between_a_floating_address_and_its_clients_is_found() {
    require_lab!();
    let commands = [
        "nft add table ip t ; add chain ip t c { type filter hook output priority 0 ; } ; \
         add rule ip t c tcp sport 8080 meta length gt 1000 drop",
        "nft delete table ip t",
    ];
    expect_while_remote_clients_fail(commands, "but then lose their data");
}

#[test]
#[ignore = "slow: make test-full"]
fn a_backup_without_a_route_to_the_clients_of_nat_servers_is_found() {
    require_lab!();
    let (cluster, backup) = start(nat_spec(Family::V4, Path::ClientRouter).only_lines());
    let port = cluster.status("atm1").virtual_hosts[0].services[0].port;
    let route = blackhole_for_clients(&cluster);
    expect_missing_route(&cluster, &backup, port.try_into().unwrap(), "route", &route);
}

#[test]
#[ignore = "slow: make test-full"]
fn a_backup_with_a_wrong_default_route_is_told_about_its_own_gateway() {
    require_lab!();
    let (cluster, backup) = start(Spec::file(floating("")).gateway());
    let gateway = cluster.host("gateway").address();
    let repair = format!("ip route replace default via {gateway}");
    let commands = ["ip route replace default via 10.1.0.77", &repair];
    let text = "the tie-breaker 10.1.0.77 does not answer";
    expect_while(&cluster, &backup, commands, text);
}
