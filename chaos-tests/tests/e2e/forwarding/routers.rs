//! An ATM with several default routers.

use std::io::ErrorKind;
use std::net::TcpStream;
use std::time::Duration;

use crate::common::{require_lab, wait};
use crate::fixture::Spec;

/// The client connects from a remote address to a closed port, so the ATM must route its reset.
#[test]
fn a_second_default_router_stands_in_for_a_dead_one() {
    require_lab!();
    let cluster = Spec::healthy(1, 1).start();
    let (vip, router) = (cluster.target(), cluster.host("client").address());
    let remote =
        format!("ip address add 192.0.2.9 dev lo; ip route add {vip} dev eth0 src 192.0.2.9");
    cluster.shell("client", &remote);
    let wait_for = |outcome| {
        let (to, limit) = ((vip, 9).into(), Duration::from_millis(500));
        let connect = || cluster.inside("client", || TcpStream::connect_timeout(&to, limit));
        wait(&format!("{outcome}"), || {
            connect().is_err_and(|it| it.kind() == outcome)
        });
    };
    let dead = "10.1.0.99";
    for routes in [
        format!("ip route add default via {router} metric 9"),
        format!("ip route replace default nexthop via {dead} nexthop via {router}"),
    ] {
        let only_dead = format!("ip route flush default; ip route add default via {dead}");
        cluster.shell("atm1", &only_dead);
        wait_for(ErrorKind::TimedOut);
        cluster.shell("atm1", &routes);
        wait_for(ErrorKind::ConnectionRefused);
    }
}
