//! Health verdicts with default timing, a witness, and two ATMs that are also the servers.

use std::net::SocketAddr;

use chaos_tests::cluster::{OPEN_MAX, Status};
use chaos_tests::lab::{LINES_PORT, ready};
use chaos_tests::nemesis::Fault;
use chaos_tests::services::{HttpServer, get};

use crate::common::{lacks_decapsulation, wait};
use crate::fixture::{HTTP_PORT, Spec, TestCluster};

const PAIR: [&str; 2] = ["atm1", "atm2"];

fn configuration() -> String {
    format!(
        "Services\n Service lines tcp:{LINES_PORT} none\n Service web tcp:{HTTP_PORT} connect\n\
         EndServices\n\
         Servers\n Server atm1 10.1.0.1 tunnel\n Server atm2 10.1.0.2 tunnel\nEndServers\n\
         ServerPool pool\n AddServer atm1 lines/1 web/1\n AddServer atm2 lines/1 web/1\n\
         EndServerPool\n\
         AtmPool ATMs\n AddAtm 10.1.0.1\n AddAtm 10.1.0.2\n AddAtm 10.1.0.3 witness\nEndAtmPool\n\
         VirtualHost 10.1.0.100\n AddAtmPool ATMs\n AddServerPool pool\nEndVirtualHost\n"
    )
}

/// Prints the reason and returns `None` if this machine cannot run the test.
fn start(text: String) -> Option<TestCluster> {
    if !ready() || lacks_decapsulation() {
        return None;
    }
    Some(Spec::file(text).start())
}

/// Starts a web server that listens only on the VIP.
fn serve(cluster: &TestCluster, name: &str) -> HttpServer {
    let host = cluster.host(name);
    let address = SocketAddr::new(cluster.target(), HTTP_PORT);
    let server = host.in_netns(|| HttpServer::start(address, name));
    server.unwrap().unwrap()
}

/// Waits until an active ATM among `atms` reports that `web` is up on exactly the servers `up`.
fn until_up(cluster: &TestCluster, atms: &[&str], up: &[&str]) {
    let holds = |status: &Status| {
        let web = |name| status.server(name).unwrap().service("web").unwrap();
        status.active.as_ref() == Some(&status.answered_by)
            && PAIR
                .iter()
                .all(|name| web(name).healthy == up.contains(name))
    };
    cluster.wait_for_status(&format!("{up:?} are up"), atms, holds);
}

/// Opens a connection, and returns the name of the server that handles it.
fn ask(cluster: &TestCluster) -> String {
    let stream = cluster.connect(cluster.target(), HTTP_PORT, OPEN_MAX);
    get(&stream.unwrap(), "/name").unwrap().server
}

#[test]
fn daemons_that_listen_only_on_the_vip_come_up_and_a_dead_backup_loses_its_clients() {
    let Some(cluster) = start(configuration()) else {
        return;
    };
    until_up(&cluster, &PAIR, &[]);
    let _servers = PAIR.map(|name| serve(&cluster, name));
    until_up(&cluster, &PAIR, &PAIR);

    let (active, _) = cluster.active();
    let backup = PAIR.into_iter().find(|name| *name != active).unwrap();
    cluster.inject(Fault::CUT, backup);
    until_up(&cluster, &[&active], &[&active]);
    for _ in 0..4 {
        assert_eq!(ask(&cluster), active);
    }
}

/// acassen/keepalived#362: a server that had failed was never brought back.
#[test]
fn a_server_that_replies_only_at_the_vip_comes_back_after_timeouts() {
    let Some(cluster) = start(configuration()) else {
        return;
    };
    let drop_on_atm2 = |addresses: &str| {
        let chain = "chain c { type filter hook input priority 0";
        let rule = format!("ip daddr {{ {addresses} }} tcp dport {HTTP_PORT} drop");
        let table = format!("table ip fw {{ {chain}; {rule}; }}; }}");
        let replace = format!("add table ip fw; delete table ip fw; {table}");
        cluster.exec("atm2", &["nft", &replace]);
    };
    let _servers = PAIR.map(|name| serve(&cluster, name));
    until_up(&cluster, &PAIR, &PAIR);
    drop_on_atm2("10.1.0.2, 10.1.0.100");
    until_up(&cluster, &PAIR, &["atm1"]);
    drop_on_atm2("10.1.0.2");
    until_up(&cluster, &PAIR, &PAIR);
}

#[test]
fn a_server_that_joins_a_service_gets_clients_only_after_a_good_check() {
    let all = configuration();
    let first = all.replace("atm2 lines/1 web/1", "atm2 lines/1");
    let Some(cluster) = start(first) else { return };
    let until = |name: &str, healthy: bool| {
        let what = format!("web on {name} is healthy: {healthy}");
        cluster.wait_for_status(&what, &cluster.atms(), |status| {
            // An ATM that cannot ask the leader may answer from an older version.
            let web = status.server(name).and_then(|it| it.service("web"));
            web.is_some_and(|web| web.healthy == healthy && !web.unchecked)
        });
    };
    until("atm1", false);
    let _old = serve(&cluster, "atm1");
    until("atm1", true);

    // This `fall=` keeps the new server from being marked down during the test.
    let all = all.replace("\nServerPool pool", "\nServerPool pool fall=100");
    cluster.put_in_force(&all);
    for _ in 0..6 {
        assert_eq!(ask(&cluster), "atm1");
    }
    let _new = serve(&cluster, "atm2");
    until("atm2", true);
    wait("atm2 gets a client", || ask(&cluster) == "atm2");
}
