//! Tests of `max-connections=`.

use super::sticky::{CONFIG, compiled};
use super::*;
use crate::testing::RST;

/// Returns a rig whose servers take 2 and 3 connections.
fn limited(options: &str) -> Rig {
    let text = CONFIG
        .replace("sticky persist=60 mask=24", options)
        .replace("one web/1", "one web/1 max-connections=2")
        .replace("two web/1", "two web/1 max-connections=3");
    let mut rig = Rig::active();
    rig.install(compiled(&text, 2).1);
    rig.sleep(Duration::from_mins(20));
    rig.resolve_neighbours();
    rig
}

fn connect(rig: &mut Rig, port: u16) -> Option<u16> {
    if rig.tcp(port, QUORUM, SYN) == drop(DropReason::ServersFull) {
        return None;
    }
    rig.record();
    rig.record();
    assert_eq!(rig.tcp(port, QUORUM, ACK), Verdict::Transmit);
    rig.forwarder.labels().server.map(|it| it.0)
}

#[test]
fn no_scheduler_passes_a_limit_and_a_close_makes_room() {
    for scheduler in ["auto", "wrr", "wlc", "maglev", "sh"] {
        let mut rig = limited(&format!("scheduler={scheduler}"));
        let servers = [1, 2, 3, 4, 5].map(|port| connect(&mut rig, port).unwrap());
        assert_eq!(
            servers.iter().filter(|it| **it == 1).count(),
            2,
            "{scheduler}"
        );
        rig.sent();
        assert_eq!(connect(&mut rig, 6), None, "{scheduler}");
        assert_eq!(rig.sent_to(), [CLIENT], "the client is refused at once");
        let reset = blind::numbered(tcp(1, QUORUM, RST, b""), 4, 0x0102_0305);
        assert_eq!(rig.packet(&reset), Verdict::Transmit);
        assert_eq!(connect(&mut rig, 7), Some(servers[0]), "{scheduler}");
        assert_eq!(connect(&mut rig, 1), None, "{scheduler}: from an old port");
    }
}

#[test]
fn a_sticky_client_keeps_its_full_server() {
    let mut rig = limited("sticky");
    assert!((1..9).all(|port| connect(&mut rig, port) == Some(1)));
}
