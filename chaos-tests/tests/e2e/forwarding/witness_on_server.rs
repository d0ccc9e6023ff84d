//! A witness on a `nat` server, in a cluster whose atmd.toml files name no interface.

use std::fs;

use chaos_tests::cluster::{Cluster, SETTLE_MAX};
use chaos_tests::lab::{LINES_PORT, Lab, LabError, ready};
use chaos_tests::nemesis::Fault;

fn configuration() -> String {
    format!(
        "NAT\n Subnet 192.168.7.0/24\n Gateway 192.168.7.1\nEndNAT\n\
         Services\n Service lines tcp:{LINES_PORT} connect\nEndServices\n\
         Servers\n Server app 192.168.7.11 nat\nEndServers\n\
         ServerPool pool\n AddServer app lines\nEndServerPool\n\
         AtmPool\n AddAtm 10.1.0.1\n AddAtm 10.1.0.2\n AddAtm 192.168.7.11 witness\nEndAtmPool\n\
         VirtualHost 10.1.0.100\n AddServerPool pool\nEndVirtualHost\n"
    )
}

fn prepare(lab: &Lab) -> Result<(), LabError> {
    for host in ["atm1", "atm2", "atm3"] {
        let path = lab.host(host)?.dir().join("atmd.toml");
        let text = fs::read_to_string(&path).unwrap();
        fs::write(&path, text.replacen("interface", "#", 1)).unwrap();
    }
    // The lab has one link. Without this route, the witness would use the gateway for the ATMs.
    let route = ["ip", "route", "add", "10.1.0.0/30", "dev", "eth0"];
    let added = lab.host("atm3")?.exec(route)?;
    assert!(added.status.success(), "{added:?}");
    Ok(())
}

#[test]
#[ignore = "slow: make test-full"]
fn the_server_serves_and_its_vote_elects_the_backup() {
    if !ready() {
        return;
    }
    let cluster = Cluster::start_prepared(Lab::builder().conf(configuration()), prepare).unwrap();
    let lines = cluster.lines(10).unwrap();
    cluster.wait_until_all_flow(&lines, SETTLE_MAX).unwrap();
    cluster.fail_over(Fault::CUT).unwrap();
    cluster.wait_until_all_flow(&lines, SETTLE_MAX).unwrap();
    let report = lines.finish(SETTLE_MAX);
    assert!(report.is_unbroken(), "{report:#?}");
}
