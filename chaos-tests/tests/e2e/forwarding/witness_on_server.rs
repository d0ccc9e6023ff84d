//! A witness on a `nat` server, in a cluster whose atmd.toml files name no interface.

use std::fs;

use chaos_tests::lab::{LINES_PORT, Lab, LabError};
use chaos_tests::nemesis::Fault;

use crate::common::{assert_unbroken, require_lab};
use crate::fixture::Spec;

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
    let cluster = Spec::file(configuration())
        .lab(|lab| lab.client_behind_router(None))
        .start_after(prepare);
    let lines = cluster.flowing_lines(10);
    let injected = cluster.fail_over(Fault::CUT);
    cluster.wait_for_flow(&lines);
    cluster.heal(&injected);
    cluster.wait_until_ok("atm3");
    assert_unbroken(lines);
}
