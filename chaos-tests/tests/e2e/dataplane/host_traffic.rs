//! The host's own traffic bypasses the engine, but is still counted.

use std::net::UdpSocket;

use conf::ForwardingMethod::Direct;
use dataplane::OffloadMode::Auto;
use dataplane_core::{Event, Verdict};

use super::fast_path::start;
use super::{LIMIT, PORTS};
use crate::bare_lab::ATM;

const DATAGRAMS: u64 = 200;

#[test]
fn frames_for_the_host_are_counted_but_do_not_reach_the_engine() {
    for port in PORTS {
        let Some((lab, router)) = start((port, Auto), Direct, 1500) else {
            return;
        };
        let receiver = lab.on("atm1", || UdpSocket::bind((ATM, 5000)).unwrap());
        receiver.set_read_timeout(Some(LIMIT)).unwrap();
        let sender = lab.on("client", || UdpSocket::bind("0.0.0.0:0").unwrap());
        for _ in 0..DATAGRAMS {
            sender.send_to(b"for the host", (ATM, 5000)).unwrap();
            receiver.recv(&mut [0; 16]).unwrap();
        }
        for _reading in 0..2 {
            let counted = router.snapshot();
            assert_eq!(counted.verdicts.event(Event::Bypassed), DATAGRAMS);
            assert!(counted.verdicts.verdict(Verdict::Host) >= DATAGRAMS);
            let verdicts: u64 = counted.verdicts.verdicts().iter().sum();
            assert_eq!(verdicts, counted.ifaces[0].received);
        }
    }
}
