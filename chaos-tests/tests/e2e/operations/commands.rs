//! The everyday commands of `atmctl`, against real daemons.

use std::thread;

use super::monitoring::expect;
use crate::common::assert_unbroken;
use crate::fixture::{Spec, start};

#[test]
#[ignore = "slow: make test-full"]
fn concurrent_writers_lose_no_server_and_no_comment() {
    let cluster = start!(Spec::new(3, 3).patient());
    let succeeds = |host: &str, command: &str| {
        let output = cluster.run_script(host, &format!("{command} 2>&1 && echo DONE"));
        assert!(output.ends_with("DONE\n"), "{output}");
    };
    succeeds("atm1", "VISUAL=\"sed -i '1i# mine'\" atmctl config edit");
    let before = cluster.run_script("atm1", "atmctl config show");
    assert!(before.starts_with("# mine\n"), "{before}");
    thread::scope(|scope| {
        for n in 0..6 {
            let add = format!("atmctl server add new{n} 10.1.0.20{n} --like serv1");
            scope.spawn(move || succeeds(&format!("atm{}", 1 + n % 3), &add));
        }
    });
    succeeds(
        "atm2",
        "atmctl server remove new0 new1 new2 new3 new4 10.1.0.205",
    );
    assert_eq!(cluster.run_script("atm3", "atmctl config show"), before);
    succeeds("atm3", "atmctl config rollback");
    let listed = cluster.run_script("atm1", "atmctl config show | grep -c ' Server new'");
    assert_eq!(listed, "6\n");
}

#[test]
#[ignore = "slow: make test-full"]
fn a_drain_waits_for_the_clients_and_the_server_sees_it() {
    let cluster = start!(Spec::new(3, 3).patient());
    let sees = |host, script: &str, text| expect(&cluster, host, script, text);
    sees("serv1", "atmctl status --check", "OK: server serv1");
    sees(
        "serv1",
        "atmctl events 2>&1",
        "only `atmctl status` and `atmctl server self` work here",
    );
    let lines = cluster.flowing_lines(9);
    sees(
        "atm2",
        "atmctl connections --state established --limit 2 2>&1",
        "2 shown, 9 in total",
    );
    sees(
        "atm2",
        "atmctl connections --state half-open 2>&1",
        "0 shown",
    );
    // A backup fetches this data from the VIP's owner, so its JSON output must name the owner.
    let (active, status) = cluster.active();
    let backup = &cluster.others(&active)[0];
    for (command, field) in [
        ("status", "/shares/0/atm"),
        ("status", "/addresses/0/holder"),
        ("counters", "/by_interface/0/atm"),
        ("connections", "/connections/0/atms/0"),
    ] {
        let json: serde_json::Value = cluster.atmctl_json(backup, &[command]);
        let named = json.pointer(field).and_then(|it| it.as_str());
        assert_eq!(named, status.active.as_deref(), "{field} of {json}");
    }

    for refused in ["serv1 serv2 serv3", "serv1 serv9"] {
        let output = cluster.run_script("atm2", &format!("atmctl server drain {refused} 2>&1"));
        assert!(output.starts_with("error: refused"), "{output}");
    }
    assert!(
        !cluster
            .run_script("atm2", "atmctl server list")
            .contains("draining")
    );

    let drain = "atmctl server drain serv1 serv2 --all --wait --for 2s 2>&1";
    sees("atm2", drain, "the drain stays in force");
    sees("serv1", "atmctl status", "draining");
    assert_unbroken(lines);
    sees("atm2", drain, "drained: serv1, serv2");
}

#[test]
#[ignore = "slow: make test-full"]
fn an_icmp_error_is_no_reply_to_a_ping() {
    let cluster = start!(Spec::new(3, 3).replace(" connect", " none"));
    let rules = "add table ip t; add chain ip t input { type filter hook input priority 0; }; \
                 add rule ip t input icmp type echo-request reject with icmp type host-unreachable";
    cluster.exec("serv1", &["nft", rules]);
    cluster.wait_for_status("serv1 to be down", &["atm1"], |status| {
        let down = status.servers[0].down.as_ref();
        down.is_some_and(|it| it.reason.contains("ICMP type 3, code 1"))
    });
}
