//! The routes leave an ATM that runs, but cannot deliver the clients' packets (P11).

use chaos_tests::lab::RoutingDaemon::{self, Bird, Frr};
use chaos_tests::lab::Signal;

use super::{birdc, spec, wait_for_routes_to_active, wait_until_complete};
use crate::common::{ensure, retry, slow_tests};
use crate::fixture::start;

/// MetalLB kept announcing from a node whose session was down:
/// <https://github.com/metallb/metallb/issues/148>
fn the_routes_leave_an_atm_without_an_uplink(daemon: RoutingDaemon, family: &str) {
    let cluster = start!(spec(daemon));
    wait_until_complete(&cluster);
    let (active, before) = cluster.active();
    birdc(&cluster, "router", &format!("disable {active}_{family}"));
    cluster.wait_for_status("another active ATM", &[&active], |status| {
        status.active.is_some() && status.active != before.active
    });
    let successor = wait_for_routes_to_active(&cluster);
    cluster.wait_for_verdict(&active, 1, "default route from the routers");
    birdc(&cluster, "router", &format!("enable {active}_{family}"));
    assert_eq!(wait_until_complete(&cluster), successor);
}

/// The router's kernel acknowledges an OPEN, and the reset that follows is lost. TCP then has
/// nothing to retransmit, so only the hold timer ends the state OpenSent (RFC 4271 §8.2.2).
fn an_uplink_returns_after_a_lost_reset(daemon: RoutingDaemon) {
    let cluster = start!(spec(daemon));
    wait_until_complete(&cluster);
    let (lab, run) = (cluster.lab(), |line| cluster.exec_line("router", line));
    lab.signal("router", Bird.name(), Signal::STOP).unwrap();
    retry("an OPEN in a connection that was not accepted", || {
        let sockets = run("ss -Htne state established sport = :179");
        let has_open = |line: &str| line.contains(" ino:0 ") && !line.starts_with('0');
        ensure(sockets.lines().any(has_open), sockets)
    });
    run("nft table inet lose { chain out { type filter hook output priority 0; }; }");
    run("nft add rule inet lose out tcp flags rst drop");
    lab.kill("router", Bird.name()).unwrap();
    lab.restart("router", Bird.name()).unwrap();
    run("nft delete table inet lose");
    retry("all sessions", || {
        let sessions = birdc(&cluster, "router", "show protocols");
        let is_complete = sessions.matches("Established").count() == 2 * cluster.atms().len();
        ensure(is_complete, sessions)
    });
    wait_until_complete(&cluster);
}

slow_tests! {
    bird_reconnects_after_a_lost_reset: an_uplink_returns_after_a_lost_reset(Bird);
    frr_reconnects_after_a_lost_reset: an_uplink_returns_after_a_lost_reset(Frr);
    bird_reports_a_lost_ipv4_uplink: the_routes_leave_an_atm_without_an_uplink(Bird, "ipv4");
    bird_reports_a_lost_ipv6_uplink: the_routes_leave_an_atm_without_an_uplink(Bird, "ipv6");
    frr_reports_a_lost_ipv4_uplink: the_routes_leave_an_atm_without_an_uplink(Frr, "ipv4");
    frr_reports_a_lost_ipv6_uplink: the_routes_leave_an_atm_without_an_uplink(Frr, "ipv6");
}
