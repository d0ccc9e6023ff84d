//! The observer captures what ATMs send, even behind a partition, and detects split brain.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, UdpSocket};
use std::thread::sleep;
use std::time::Duration;

use chaos_tests::lab::{Lab, OBSERVER_INTERFACE};
use chaos_tests::nemesis::Fault;
use chaos_tests::observer::{
    Evidence, Kind, Mac, Observation, Observer, PROBER_MAC, Prober, RawPort, active_periods,
    gratuitous_arp, listen, split_brains,
};
use checkers::Outcome;
use rustix::net::{RecvFlags, recv};

use crate::common::wait;
use crate::harness::lab::probing::lab;

const VIP: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 100);

/// Longer than the shortest period for which an ATM can be active.
const ACTIVE_PERIOD: Duration = Duration::from_millis(150);

/// A fake ATM that only sends frames.
struct Speaker {
    mac: Mac,
    server: Mac,
    port: RawPort,
}

impl Speaker {
    fn on(lab: &Lab, host: &str) -> Self {
        let atm = lab.host(host).unwrap();
        Self {
            mac: atm.mac(),
            server: lab.host("serv1").unwrap().mac(),
            port: RawPort::open(atm.namespace(), "eth0").unwrap(),
        }
    }

    fn claim(&self) {
        for reply in [false, true] {
            let frame = gratuitous_arp(self.mac, VIP, reply);
            self.port.send(&frame).unwrap();
        }
    }

    fn answer(&self) {
        let mut frame = gratuitous_arp(self.mac, VIP, true);
        frame[..6].copy_from_slice(&PROBER_MAC);
        frame[32..38].copy_from_slice(&PROBER_MAC);
        frame[38..42].copy_from_slice(&[10, 1, 0, 254]);
        self.port.send(&frame).unwrap();
    }

    /// Sends the server an IPIP packet that contains a TCP segment for the VIP.
    fn forward(&self, client_port: u16) {
        let mut frame = [&self.server[..], &self.mac, &[0x08, 0]].concat();
        frame.extend([
            0x45, 0, 0, 60, 0, 0, 0, 0, 64, 4, 0, 0, 10, 1, 0, 1, 10, 1, 0, 11,
        ]);
        frame.extend([
            0x45, 0, 0, 40, 0, 0, 0, 0, 64, 6, 0, 0, 10, 1, 0, 200, 10, 1, 0, 100,
        ]);
        frame.extend(client_port.to_be_bytes());
        frame.extend([0, 25]);
        frame.extend([0; 16]);
        self.port.send(&frame).unwrap();
    }
}

#[test]
fn an_orderly_failover_is_not_a_split_brain() {
    let Some(lab) = lab(2) else { return };
    let (first, second) = (Speaker::on(&lab, "atm1"), Speaker::on(&lab, "atm2"));
    let observer = Observer::start(&lab).unwrap();
    first.claim();
    first.forward(40001);
    first.answer();
    sleep(ACTIVE_PERIOD);
    first.claim();
    second.claim();
    second.forward(40001);
    sleep(ACTIVE_PERIOD);
    first.claim();
    first.forward(40002);
    let observation = observer.stop();
    observation.assert_single_owner();

    let speakers: Vec<_> = active_periods(&observation.events)
        .iter()
        .map(|v| v.mac)
        .collect();
    assert_eq!(speakers, [first.mac, second.mac, first.mac]);
    let of_first = observation.events.iter().filter(|e| e.source == first.mac);
    let kinds: Vec<Kind> = of_first.map(|event| event.kind).collect();
    use Kind::{ArpReply, GratuitousArp as Claim, Tunnelled};
    assert_eq!(
        kinds,
        [
            Claim, Claim, Tunnelled, ArpReply, Claim, Claim, Claim, Claim, Tunnelled
        ]
    );
    let flows: Vec<_> = observation.events.iter().filter_map(|e| e.flow).collect();
    let ports: Vec<_> = flows
        .iter()
        .map(|f| (f.client_port, f.service_port))
        .collect();
    assert_eq!(ports, [(40001, 25), (40001, 25), (40002, 25)]);
}

#[test]
fn sending_after_losing_the_vip_is_a_split_brain() {
    let Some(lab) = lab(2) else { return };
    let (first, second) = (Speaker::on(&lab, "atm1"), Speaker::on(&lab, "atm2"));
    let forwards = |speaker: &Speaker| speaker.forward(40001);
    type Speaks<'a> = &'a dyn Fn(&Speaker);
    let cases: [(Speaks<'_>, Kind, bool); 3] = [
        (&forwards, Kind::Tunnelled, false),
        (&Speaker::answer, Kind::ArpReply, false),
        // The observer sees frames of a partitioned ATM, although no host receives them.
        (&forwards, Kind::Tunnelled, true),
    ];
    for (speaks, kind, cut) in cases {
        let observer = Observer::start(&lab).unwrap();
        first.claim();
        speaks(&first);
        if cut {
            lab.inject(Fault::CUT, "atm1").unwrap();
        }
        sleep(ACTIVE_PERIOD);
        second.claim();
        speaks(&second);
        sleep(Duration::from_millis(20));
        speaks(&first);
        let observation = observer.stop();
        assert_eq!(observation.verdict().outcome, Outcome::Violated);
        let found = split_brains(&observation.events);
        let found: Vec<_> = found.iter().map(|f| (f.owner, f.other, f.kind)).collect();
        let expected = (second.mac, first.mac, Evidence::Sent(kind));
        assert_eq!(found, [expected]);
    }
}

#[test]
fn a_prober_asks_and_its_answers_reach_no_client() {
    let Some(lab) = lab(2) else { return };
    // Simulate an active ATM by adding the VIP to its host. The kernel then replies to ARP from the
    // same MAC address as the ATM would.
    let owner = lab.host("atm1").unwrap();
    let take = ["ip", "addr", "add", "10.1.0.100/32", "dev", "eth0"];
    owner.capture_stdout(take).unwrap();
    let observer = Observer::start(&lab).unwrap();
    let prober = Prober::start(&lab, VIP, Duration::from_millis(5)).unwrap();
    wait("ten replies", || {
        let events = observer.events_from(0).into_iter();
        let replies = events.filter(|e| e.kind == Kind::ArpReply && e.source == owner.mac());
        replies.count() >= 10
    });
    drop(prober);
    observer.stop().assert_single_owner();
    let client = lab.host("client").unwrap();
    let learned = client
        .capture_stdout(["ip", "neigh", "show", "10.1.0.100"])
        .unwrap();
    assert_eq!(learned, "", "the client learned from the prober");
}

#[test]
fn nothing_is_missed_and_the_clients_own_kernel_does_not_see_the_copies() {
    let Some(lab) = lab(2) else { return };
    let first = Speaker::on(&lab, "atm1");
    let observer = Observer::start(&lab).unwrap();
    for port in 0..1000 {
        first.forward(port);
    }
    let observation = observer.stop();
    assert!(observation.complete && observation.missed == 0 && observation.overflow == 0);
    assert_eq!(observation.events.len(), 1000);
    // Frames may be reordered when their sender moves to another CPU.
    let flows = observation.events.iter().filter_map(|event| event.flow);
    let ports: BTreeSet<u16> = flows.map(|flow| flow.client_port).collect();
    assert!(ports.into_iter().eq(0..1000), "each frame once");
    let path = format!("/sys/class/net/{OBSERVER_INTERFACE}/statistics/tx_packets");
    let sent = lab
        .host("client")
        .unwrap()
        .capture_stdout(["cat", &path])
        .unwrap();
    assert_eq!(sent, "0\n", "the client answered a copy");
}

#[test]
fn an_incomplete_observation_is_invalid() {
    for (complete, missed) in [(false, 0), (true, 1)] {
        let observation = Observation {
            complete,
            missed,
            ..Observation::default()
        };
        let verdict = observation.verdict();
        assert!(
            matches!(verdict.outcome, Outcome::Invalid(_)),
            "{verdict:?}"
        );
    }
}

#[test]
fn a_new_capture_has_no_frame_of_another_interface() {
    let Some(lab) = lab(2) else { return };
    let capture = || {
        let sender = std::thread::spawn(|| {
            let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
            for _ in 0..100_000 {
                socket.send_to(b"", socket.local_addr().unwrap()).unwrap();
            }
        });
        while !sender.is_finished() {
            let (socket, mut macs) = (listen(OBSERVER_INTERFACE).unwrap(), [1_u8; 12]);
            let _usually_empty = recv(&socket, &mut macs[..], RecvFlags::DONTWAIT);
            assert_ne!(macs, [0; 12], "a frame of lo");
        }
        sender.join().unwrap();
    };
    lab.in_netns("client", capture).unwrap();
}
