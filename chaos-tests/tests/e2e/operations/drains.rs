//! A drain covers all that a host serves, and ends when its last connection has.

use std::net::{SocketAddr, TcpListener, TcpStream};

use chaos_tests::cluster::OPEN_MAX;
use chaos_tests::lab::in_namespace;
use rustix::net::sockopt::set_socket_linger;

use crate::fixture::{Container, Spec, TestCluster, start};

const PORT: u16 = 7777;

#[test]
#[ignore = "slow: make test-full"]
fn a_drain_does_not_wait_for_connections_that_the_server_has_closed() {
    let cluster = start!(Spec::file(FARM.replace("tcp:80", "tcp:7777")));
    let listener = cluster
        .inside("serv1", || TcpListener::bind(("0.0.0.0", PORT)))
        .unwrap();
    drains_after_an_unseen_close(&cluster, &listener, |_, client| {
        let rule = format!("tcp sport {} drop", client.port());
        cluster.filter(&["client"], "output", &rule);
    });
}

/// A container's connections have no socket on its host. The same holds for a pod's.
#[test]
#[ignore = "slow: make test-full"]
fn a_drain_does_not_wait_for_connections_that_a_container_has_reset() {
    let cluster = start!(Spec::file(FARM.replace("tcp:80", "tcp:7777")));
    let host = cluster.host("serv1");
    let container = Container::start(&host);
    let listen = || TcpListener::bind(("0.0.0.0", PORT)).unwrap();
    let listener = in_namespace(container.publish(&host, PORT), listen).unwrap();
    drains_after_an_unseen_close(&cluster, &listener, |accepted, _| {
        set_socket_linger(accepted, Some(std::time::Duration::ZERO)).unwrap();
    });
}

/// Opens two connections, and closes one after `hide` has made sure that no ATM will see that.
fn drains_after_an_unseen_close(
    cluster: &TestCluster,
    listener: &TcpListener,
    hide: impl FnOnce(&TcpStream, SocketAddr),
) {
    let connect = || {
        let client = crate::common::retry("a connection", || {
            cluster
                .connect(cluster.target(), PORT, OPEN_MAX)
                .map_err(|it| it.to_string())
        });
        (client, listener.accept().unwrap())
    };
    let (kept, (_silent, (accepted, client))) = (connect(), connect());
    cluster.until("the server's count", |it| {
        it.servers[0]
            .report
            .as_ref()
            .is_some_and(|it| it.connections == Some(2))
    });
    hide(&accepted, client);
    drop(accepted);
    cluster.until("one connection", |it| {
        it.servers[0].services[0].connections == 1
    });
    drop(kept);
    cluster.admin("server drain serv1 --force --wait --for 20s");
}

#[test]
fn a_drain_covers_both_lines_of_a_dual_stack_host() {
    if crate::common::lacks_ipv6() {
        return;
    }
    let cluster = start!(Spec::file(FARM));
    let servers = FARM.replace("EndServers", "Server six fd00:10:1::11 direct\nEndServers");
    let pool = "ServerPool Six\nAddServer six web\nEndServerPool\n";
    let host = "VirtualHost fd00:10:1::100\nAddServerPool Six\nEndVirtualHost\n";
    let version = cluster.put_in_force(&[&servers, pool, host].concat());
    cluster.until("the agent", |it| {
        it.servers
            .iter()
            .flat_map(|it| &it.report)
            .any(|it| it.config_version == version)
    });
    for (words, mode) in [
        ("drain serv1 --force", "draining"),
        ("enable six", "enabled"),
    ] {
        cluster.admin(&format!("server {words}"));
        cluster.until(mode, |it| {
            it.servers.iter().all(|it| it.services[0].mode == mode)
        });
    }
}

const FARM: &str = "\
Services
  Service web tcp:80 none
EndServices
Servers
  Server serv1 10.1.0.11 direct
EndServers
ServerPool Four
  AddServer serv1 web
EndServerPool
AtmPool
  AddAtm 10.1.0.1
  ConnectionTimeout 10
EndAtmPool
VirtualHost 10.1.0.100 verify=possible
  AddServerPool Four
EndVirtualHost
";
