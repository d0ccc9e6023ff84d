//! Tests what clients and operators see of `max-connections=`.

use std::io::ErrorKind;
use std::net::TcpStream;

use chaos_tests::cluster::SETTLE_MAX;
use chaos_tests::lab::LINES_PORT;
use serde_json::Value;

use crate::common::assert_unbroken;
use crate::fixture::{Spec, start};

#[test]
fn full_servers_refuse_clients_and_atmctl_says_so() {
    let cluster = start!(Spec::healthy(3, 2).only_lines().edit(|config| {
        let servers = config
            .server_pools
            .iter_mut()
            .flat_map(|it| &mut it.servers);
        for offer in servers.flat_map(|it| &mut it.offers) {
            offer.max_connections = Some(2);
        }
    }));
    let (active, _) = cluster.active();
    let explain = || {
        let words = ["server", "explain", "serv1", "--service=lines"];
        let response: Value = cluster.atmctl_json(&active, &words);
        response["conclusions"][0].as_str().unwrap().to_owned()
    };
    assert_eq!(explain(), "serv1 gets new connections of lines");
    let clients = cluster.open_idle(4);
    let to = (cluster.vip(), LINES_PORT).into();
    let fifth = cluster.inside("client", || TcpStream::connect_timeout(&to, SETTLE_MAX));
    assert_eq!(fifth.unwrap_err().kind(), ErrorKind::ConnectionRefused);
    let limit = format!("limit: 2 of 2 connections at {}", cluster.vip());
    let expected = format!("serv1 gets no new connections of lines: {limit}");
    assert_eq!(explain(), expected);
    cluster.wait_for_verdict(&active, 1, "max-connections=");
    assert_unbroken(clients);
}
