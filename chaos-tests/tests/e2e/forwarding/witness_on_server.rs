//! A witness on a `nat` server, in a cluster whose atmd.toml files name no interface.

use std::fs;

use chaos_tests::cluster::Cluster;
use chaos_tests::lab::{LINES_PORT, Lab, LabError};
use chaos_tests::nemesis::Fault;

use crate::common::{assert_unbroken, flowing_lines, require_lab, wait_for_check, wait_for_flow};

const GATEWAY: &str = "10.1.0.99";

fn configuration() -> String {
    format!(
        "NAT\n Gateway {GATEWAY}\nEndNAT\n\
         Services\n Service lines tcp:{LINES_PORT} connect\nEndServices\n\
         Servers\n Server a 10.1.0.11 nat\n Server b 10.1.0.12 nat\nEndServers\n\
         ServerPool pool\n AddServer a lines\n AddServer b lines\nEndServerPool\n\
         AtmPool\n AddAtm 10.1.0.1\n AddAtm 10.1.0.2\n AddAtm 10.1.0.11 witness\nEndAtmPool\n\
         VirtualHost 10.1.0.100\n AddServerPool pool\nEndVirtualHost\n"
    )
}

fn prepare(lab: &Lab) -> Result<(), LabError> {
    for host in ["atm1", "atm2", "atm3"] {
        let path = lab.host(host)?.dir().join("atmd.toml");
        let text = fs::read_to_string(&path).unwrap();
        fs::write(&path, text.replacen("interface", "#", 1)).unwrap();
    }
    for server in ["atm3", "serv2"] {
        let route = ["ip", "route", "replace", "default", "via", GATEWAY];
        let replaced = lab.host(server)?.exec(route)?;
        assert!(replaced.status.success(), "{replaced:?}");
    }
    Ok(())
}

#[test]
#[ignore = "slow: make test-full"]
fn the_server_serves_and_its_vote_elects_the_backup() {
    require_lab!();
    let lab = Lab::builder()
        .client_behind_router(None)
        .conf(configuration());
    let cluster = Cluster::start_prepared(lab, prepare).unwrap();
    let lines = flowing_lines(&cluster, 10);
    let injected = cluster.fail_over(Fault::CUT).unwrap();
    wait_for_flow(&cluster, &lines);
    cluster.heal(&injected).unwrap();
    wait_for_check(&cluster, "atm3", "OK", |code, _| code == 0);
    assert_unbroken(lines);
}
