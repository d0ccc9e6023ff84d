//! Tests the ports against the kernel. A tap device plays the card.
#![expect(unsafe_code, reason = "a tap device is created with an ioctl")]

use std::fs::File;
use std::io::Write as _;
use std::os::fd::AsRawFd;
use std::process::Command;
use std::thread;
use std::time::Instant;

use super::*;
use crate::offload::tests::in_a_namespace;
use crate::{Count, EngineConfig, OffloadMode};

const OURS: MacAddr = MacAddr([2, 0, 0, 0, 0, 1]);
const MEMBER: MacAddr = MacAddr([2, 0, 0, 0, 0, 2]);
const OTHER: MacAddr = MacAddr([2, 0, 0, 0, 0, 3]);
/// The EtherType for local experiments (IEEE 802), which the kernel itself never sends.
const EXPERIMENT: [u8; 2] = [0x88, 0xb5];

fn shell(script: &str) {
    let output = Command::new("sh").args(["-ec", script]).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
}

/// Creates the device `card`, which receives what is written to the file.
fn card() -> File {
    let file = File::options().write(true).open("/dev/net/tun").unwrap();
    // SAFETY: `ifreq` is plain data, so all zeroes is a valid value.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    request.ifr_name[..4].copy_from_slice(&b"card".map(|it| libc::c_char::from_ne_bytes([it])));
    let flags = libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR;
    request.ifr_ifru.ifru_flags = flags.try_into().unwrap();
    // SAFETY: TUNSETIFF reads and writes a single `ifreq`.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) };
    assert_eq!(result, 0);
    shell(&format!("ip link set card address {MEMBER} up"));
    file
}

fn frame(to: MacAddr, len: usize) -> Vec<u8> {
    [&to.0[..], &[2, 0, 0, 0, 0, 9], &EXPERIMENT, &vec![0; len]].concat()
}

fn receive(card: &mut File, vnet_header: [u8; VNET_HDR_LEN], frame: &[u8]) {
    card.write_all(&[&vnet_header, frame].concat()).unwrap();
}

fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !condition() {
        assert!(begun.elapsed().as_secs() < 30, "waited in vain for {what}");
        thread::sleep(Duration::from_millis(20));
    }
}

/// Returns the next experimental frame that the port passes on.
fn next(port: &mut Receiver) -> Vec<u8> {
    let mut found = None;
    wait_for("a frame", || {
        for index in 0..port.fill().unwrap() {
            let bytes = port.frame(index, OURS).map(|(it, _)| it.bytes.to_vec());
            found = found.take().or(bytes.filter(|it| it[12..14] == EXPERIMENT));
        }
        port.release();
        found.is_some()
    });
    found.unwrap()
}

#[test]
fn ports_by_name() {
    for kind in [PortKind::Ring, PortKind::Pnet] {
        assert_eq!(kind.to_string().parse(), Ok(kind));
    }
    assert_eq!(
        "xdp".parse::<PortKind>().unwrap_err().to_string(),
        "no port is named \"xdp\": use ring or pnet"
    );
}

/// A bridge takes frames for its port's address, as a balance-alb bond does for its members'.
#[test]
fn a_frame_that_the_kernel_takes_for_this_host_is_addressed_to_the_interface() {
    in_a_namespace(|| {
        let mut card = card();
        shell(&format!(
            "ip link add br0 address {OURS} up promisc on type bridge; ip link set card master br0"
        ));
        for kind in [PortKind::Ring, PortKind::Pnet] {
            let (mut port, _) = open(kind, &find("br0", None, false).unwrap(), false).unwrap();
            let all = MacAddr::BROADCAST;
            for (to, seen) in [(OURS, OURS), (MEMBER, OURS), (OTHER, OTHER), (all, all)] {
                // The longer frame does not fit into a slot of the small ring.
                for len in [50, 1000] {
                    receive(&mut card, [0; VNET_HDR_LEN], &frame(to, len));
                    assert_eq!(next(&mut port), frame(seen, len), "{kind}");
                }
            }
        }
    });
}

#[test]
fn outgoing_frames_are_skipped_even_if_the_kernel_delivers_them() {
    in_a_namespace(|| {
        let mut card = card();
        let found = find("card", None, false).unwrap();
        let mut outbox = Outbox::new(100);
        assert_eq!(outbox.push(&frame(OTHER, 50), &[]), Push::Stored);
        for kind in [PortKind::Ring, PortKind::Pnet] {
            let (mut port, _) = open(kind, &found, false).unwrap();
            socket::set_option(&port.fd().unwrap(), libc::PACKET_IGNORE_OUTGOING, &0_i32).unwrap();
            let (_, mut other) = open(kind, &found, false).unwrap();
            other.send(&outbox, 0).unwrap();
            receive(&mut card, [0; VNET_HDR_LEN], &frame(OTHER, 60));
            assert_eq!(next(&mut port), frame(OTHER, 60), "{kind}");
        }
    });
}

#[test]
fn only_beside_a_balance_alb_bond_does_arp_leave_under_another_protocol() {
    in_a_namespace(|| {
        let _card = card();
        shell("echo 1 >/proc/sys/net/ipv6/conf/card/disable_ipv6");
        let mut found = find("card", None, false).unwrap();
        assert!(!found.may_use_alb);
        let (mut tap, _) = open(PortKind::Pnet, &found, false).unwrap();
        socket::set_option(&tap.fd().unwrap(), libc::PACKET_IGNORE_OUTGOING, &0_i32).unwrap();
        for kind in [PortKind::Ring, PortKind::Pnet] {
            for (may_use_alb, ethertype, is_hidden) in [
                (true, [8, 6], true),
                (true, EXPERIMENT, false),
                (false, [8, 6], false),
            ] {
                found.may_use_alb = may_use_alb;
                let (mut outbox, mut bytes) = (Outbox::new(100), frame(OTHER, 50));
                bytes[12..14].copy_from_slice(&ethertype);
                assert_eq!(outbox.push(&bytes, &[]), Push::Stored);
                let (_, mut sender) = open(kind, &found, false).unwrap();
                sender.send(&outbox, 0).unwrap();
                let peek = || socket::peek_address(&tap.fd().unwrap());
                wait_for("the frame", || peek().is_ok());
                let protocol = i32::from(u16::from_be(peek().unwrap().sll_protocol));
                assert_eq!(protocol == libc::ETH_P_802_3, is_hidden, "{kind}");
                assert_eq!(tap.fill().unwrap(), 1);
            }
        }
    });
}

/// No kernel can describe a frame with UDP fragmentation offload to a packet socket. So drops rise
/// while nothing arrives, as they do behind a ring slot that Linux 6.1 never frees.
#[test]
fn a_port_that_only_drops_is_reopened_and_then_reported() {
    in_a_namespace(|| {
        let mut card = card();
        shell("ip address add 10.1.0.1/24 dev card");
        let config = EngineConfig {
            ifaces: vec!["card".into()],
            port: PortKind::Ring,
            offload: OffloadMode::Off,
            has_services: false,
            limits: dataplane_core::Limits { pending_max: 10 },
        };
        let (handle, _events) = crate::start(config, Arc::default()).unwrap();
        let [[a, b], [c, d], [e, f], [g, h]] = [42, 1000, 34, 6].map(u16::to_ne_bytes);
        let ufo = [1, 3, a, b, c, d, e, f, g, h];
        let mut datagram = frame(MEMBER, 3000);
        datagram[12..24].copy_from_slice(&[8, 0, 0x45, 0, 0x0b, 0xb8, 0, 0, 0, 0, 64, 17]);
        let stats = handle.stats();
        let mut drop_until = |what, condition: &dyn Fn() -> bool| {
            wait_for(what, || {
                receive(&mut card, ufo, &datagram);
                condition()
            });
        };
        drop_until("a new port", &|| stats.count(Count::PortReopened) > 0);
        assert!(stats.has_port(), "one stall is no fault");
        drop_until("three ports", &|| stats.count(Count::PortReopened) >= 3);
        assert!(!stats.has_port());
    });
}

#[test]
fn an_engine_uses_all_of_256_interfaces() {
    in_a_namespace(|| {
        let mut card = card();
        shell(
            "for n in $(seq 255); do echo link add v$n up link card type macvlan; done | ip -batch -
             ip address add 10.1.0.1/24 dev v1",
        );
        let names = (1..256).map(|n| format!("v{n}")).chain(["card".to_owned()]);
        let config = EngineConfig {
            ifaces: names.map(|name| name.as_str().into()).collect(),
            port: PortKind::Ring,
            offload: OffloadMode::Off,
            has_services: true,
            limits: dataplane_core::Limits { pending_max: 10 },
        };
        let (handle, _events) = crate::start(config, Arc::default()).unwrap();
        receive(&mut card, [0; VNET_HDR_LEN], &frame(MEMBER, 50));
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        let runtime = runtime.unwrap();
        wait_for("a frame on the last interface", || {
            runtime.block_on(handle.snapshot()).unwrap().ifaces[255].received > 0
        });
    });
}
