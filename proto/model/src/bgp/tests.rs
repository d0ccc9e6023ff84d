use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use proptest::prelude::*;

use super::*;
use crate::Instant;
use crate::command::{Command, Control, Response};
use crate::connections::{ConnectionChange, ConnectionKey};
use crate::health::{AdminState, OverrideKey};
use crate::testing::begin_epoch;

const CONFIG: SessionConfig = SessionConfig {
    asn: 65000,
    peer_asn: 65000,
    router_id: Ipv4Addr::new(127, 0, 0, 2),
    hold_time_s: 3,
    next_hop: Ipv4Addr::new(192, 0, 2, 1),
    next_hop6: Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1),
};

/// An OPEN body like BIRD's: AS 65000, 240 s, both IP versions, and capabilities that we lack.
const PEER_OPEN: &str = "04 fde8 00f0 0a000001 1e 021c \
    010400010001 010400020001 0200 40020078 41040000fde8 4600 4700";

fn hex(text: &str) -> Vec<u8> {
    let digits = text.replace(' ', "");
    let byte = |at: usize| u8::from_str_radix(&digits[at..at + 2], 16).unwrap();
    (0..digits.len()).step_by(2).map(byte).collect()
}

fn frame(kind: u8, body: &[u8]) -> Vec<u8> {
    let length = u16::try_from(19 + body.len()).unwrap().to_be_bytes();
    [&[0xff; 16][..], &length[..], &[kind], body].concat()
}

fn at(ms: u64) -> Instant {
    Instant::BOOT + Duration::from_millis(ms)
}

fn set(addresses: &[&str]) -> BTreeSet<IpAddr> {
    addresses.iter().map(|it| it.parse().unwrap()).collect()
}

fn established(config: SessionConfig, open: &str) -> Session {
    let mut session = Session::new(config, at(0));
    let greeting = [frame(1, &hex(open)), frame(4, &[])].concat();
    for byte in greeting {
        session.receive(&[byte], at(0)).unwrap();
    }
    assert_eq!(session.state(), SessionState::Established);
    session.take_output();
    session
}

#[test]
fn the_open_message_offers_both_ip_versions_and_no_graceful_restart() {
    for (asn, short, long) in [(65000, "fde8", "0000fde8"), (1 << 16, "5ba0", "00010000")] {
        let mut session = Session::new(SessionConfig { asn, ..CONFIG }, at(0));
        session.advance(&set(&["198.51.100.7"]), at(1)).unwrap();
        let body = format!("04 {short} 0003 7f000002 14 0212 010400010001 010400020001 4104{long}");
        assert_eq!(session.take_output(), frame(1, &hex(&body)));
    }
}

#[test]
fn the_session_follows_the_default_routes_and_no_others() {
    let mut session = established(CONFIG, PEER_OPEN);
    let hop6 = "10 20010db8000000000000000000000001";
    for (update, expected) in [
        ("0000 0004 40010100 18 0a0000".to_owned(), [false, false]),
        ("0000 0004 40010100 18 0a0000 00".to_owned(), [true, false]),
        (
            format!("0000 001b 900e0017 000201 {hop6} 00 0820"),
            [true, false],
        ),
        (
            format!("0000 0019 800e16 000201 {hop6} 00 00"),
            [true, true],
        ),
        ("0002 0800 0000".to_owned(), [true, true]),
        ("0001 00 00ff".to_owned(), [true, true]),
        ("0001 00 0000".to_owned(), [false, true]),
        ("0000 0007 800f04 000201 00".to_owned(), [false, false]),
    ] {
        session.receive(&frame(2, &hex(&update)), at(1)).unwrap();
        assert_eq!(session.default_routes(), expected, "{update}");
    }
}

#[test]
fn updates_have_the_bytes_of_the_rfcs() {
    let (vip6, hop6) = (
        "80 20010db8000700000000000000000007",
        "20010db8000000000000000000000001",
    );
    let update = |body: String| frame(2, &hex(&body));
    let mut session = established(CONFIG, PEER_OPEN);
    let both = set(&["198.51.100.7", "2001:db8:7::7"]);
    session.advance(&both, at(1)).unwrap();
    let expected = [
        "0000 0015 40010100 400200 400304c0000201 40050400000064 20c6336407".to_owned(),
        format!("0000 0037 800e26 000201 10{hop6} 00 {vip6} 40010100 400200 40050400000064"),
    ];
    assert_eq!(session.take_output(), expected.map(update).concat());
    session.advance(&both, at(2)).unwrap();
    assert!(session.take_output().is_empty());
    session.advance(&set(&[]), at(3)).unwrap();
    let expected = [
        "0005 20c6336407 0000".to_owned(),
        format!("0000 0017 800f14 000201 {vip6}"),
    ];
    assert_eq!(session.take_output(), expected.map(update).concat());

    let mut external = established(SessionConfig { asn: 1, ..CONFIG }, PEER_OPEN);
    external.advance(&set(&["198.51.100.7"]), at(1)).unwrap();
    let expected = "0000 0014 40010100 400206020100000001 400304c0000201 20c6336407";
    assert_eq!(external.take_output(), update(expected.to_owned()));
}

#[test]
fn an_ip_version_that_the_peer_lacks_is_not_announced() {
    let only_ipv6 = "04 fde8 0003 0a000001 0e 020c 010400020001 41040000fde8";
    let plain = "04 fde8 0003 0a000001 08 0206 41040000fde8";
    let extended = "04 fde8 0003 0a000001 ff ff 0009 020006 41040000fde8";
    let (v4, v6) = ("198.51.100.7", "2001:db8:7::7");
    for (open, announced) in [(only_ipv6, v6), (plain, v4), (extended, v4)] {
        let mut session = established(CONFIG, open);
        session.advance(&set(&[v4, v6]), at(1)).unwrap();
        assert_eq!(*session.routes(), set(&[announced]), "{open}");
    }
}

#[test]
fn a_bad_peer_gets_a_notification_and_the_operator_a_remedy() {
    let open = |from: &str, to: &str| frame(1, &hex(&PEER_OPEN.replace(from, to)));
    for (bytes, notification, text) in [
        (open("0000fde8", "0000fde9"), [2, 2], "AS 65001, not 65000"),
        (open("4104", "4204"), [2, 7], "four-octet"),
        (open("00f0", "0000"), [2, 6], "hold time of 0 s"),
        (open("00f0", "0002"), [2, 6], "hold time of 2 s"),
        (open("0a000001", "7f000002"), [2, 3], "router ID 127.0.0.2"),
        (open("04 fde8", "03 fde8"), [2, 1], "version"),
        (open("021c", "021d"), [2, 0], "bad OPEN"),
        (frame(4, &[]), [5, 0], "unexpected"),
        (frame(4, &[0]), [1, 2], "header"),
        (frame(9, &[]), [1, 3], "header"),
        (frame(2, &[0; 4078]), [1, 2], "header"),
        (b"SSH-2.0".to_vec(), [1, 1], "check `peer`"),
    ] {
        let mut session = Session::new(CONFIG, at(0));
        session.take_output();
        let error = session.receive(&bytes, at(1)).unwrap_err().to_string();
        assert!(error.contains(text), "{error}");
        assert_eq!(session.take_output(), frame(3, &notification), "{error}");
    }
}

#[test]
fn a_notification_is_not_answered() {
    let mut session = established(CONFIG, PEER_OPEN);
    let error = session.receive(&frame(3, &[2, 2, 0, 1]), at(1));
    assert_eq!(error, Err(SessionError::Notified(Notification(2, 2))));
    assert!(session.take_output().is_empty());
}

/// <https://github.com/metallb/metallb/issues/777>
#[test]
fn keepalives_go_out_until_the_peer_has_been_silent_for_the_hold_time() {
    let (mut session, routes) = (established(CONFIG, PEER_OPEN), set(&[]));
    session.receive(&frame(2, &[0; 4]), at(500)).unwrap();
    for due in [1000, 2000, 3000] {
        assert_eq!(session.poll_timeout(), at(due));
        session.advance(&routes, at(due)).unwrap();
        assert_eq!(session.take_output(), frame(4, &[]));
    }
    assert_eq!(session.poll_timeout(), at(3500));
    let silent = SessionError::Silent(Duration::from_secs(3));
    assert_eq!(session.advance(&routes, at(3500)), Err(silent));
    assert_eq!(session.take_output(), frame(3, &[4, 0]));
}

/// Applies the UPDATE messages in `bytes` to a peer's table.
fn apply_updates(table: &mut BTreeSet<IpAddr>, mut bytes: &[u8]) {
    fn value(bytes: &[u8], is_long: bool) -> (&[u8], &[u8]) {
        match is_long {
            true => bytes[2..].split_at(usize::from(bytes[0]) * 256 + usize::from(bytes[1])),
            false => bytes[1..].split_at(bytes[0].into()),
        }
    }
    let v4 = |it: &[u8]| IpAddr::from(<[u8; 4]>::try_from(&it[1..]).unwrap());
    let v6 = |it: &[u8]| IpAddr::from(<[u8; 16]>::try_from(&it[1..]).unwrap());
    while let Some((_, length)) = message::decode(bytes).unwrap() {
        let (withdrawn, rest) = value(&bytes[19..length], true);
        let (mut attributes, announced) = value(rest, true);
        assert!(withdrawn.chunks(5).all(|it| table.remove(&v4(it))));
        assert!(announced.chunks(5).all(|it| table.insert(v4(it))));
        while let [flags, kind, rest @ ..] = attributes {
            let (body, next) = value(rest, flags & 0x10 != 0);
            match kind {
                14 => assert!(body[21..].chunks(17).all(|it| table.insert(v6(it)))),
                15 => assert!(body[3..].chunks(17).all(|it| table.remove(&v6(it)))),
                _ => {}
            }
            attributes = next;
        }
        bytes = &bytes[length..];
    }
    assert!(bytes.is_empty());
}

proptest! {
    #[test]
    fn the_peer_has_exactly_the_wanted_routes(
        steps in proptest::collection::vec((0..300_u16, 0..300_u16, 0..300_u16), 1..4),
    ) {
        let (mut session, mut table) = (established(CONFIG, PEER_OPEN), BTreeSet::new());
        for (first, v4, v6) in steps {
            let v4 = (first..first + v4).map(|n| IpAddr::V4(Ipv4Addr::from_bits(n.into())));
            let v6 = (first..first + v6).map(|n| IpAddr::V6(Ipv6Addr::from_bits(n.into())));
            let wanted: BTreeSet<IpAddr> = v4.chain(v6).collect();
            session.advance(&wanted, at(1)).unwrap();
            apply_updates(&mut table, &session.take_output());
            prop_assert_eq!(&table, &wanted);
        }
    }

    #[test]
    fn no_damage_to_the_input_causes_a_panic(
        damage in proptest::collection::vec((0..100_usize, any::<u8>()), 0..4),
        tail in proptest::collection::vec(any::<u8>(), 0..40),
        chunk in 1..50_usize,
    ) {
        let greeting = [frame(1, &hex(PEER_OPEN)), frame(4, &[]), frame(2, &[0; 4])];
        let mut bytes = [greeting.concat(), tail].concat();
        for (position, byte) in damage {
            bytes[position] = byte;
        }
        let mut session = Session::new(CONFIG, at(0));
        let outcome = bytes.chunks(chunk).try_for_each(|it| {
            session.receive(it, at(1))?;
            session.advance(&set(&["198.51.100.7"]), at(1))
        });
        prop_assert!(outcome.is_ok() || session.routes().is_empty());
    }
}

#[test]
fn addresses_are_sorted_by_kind_and_a_source_follows_its_vip() {
    let text = "\
        Services\n Service web tcp:80 none\nEndServices\n\
        Servers\n Server a 10.2.0.1 nat source=10.3.0.1\n\
         Server b 10.2.0.2 nat source=10.3.0.2\nEndServers\n\
        ServerPool A\n AddServer a web/1\nEndServerPool\n\
        ServerPool B\n AddServer b web/1\nEndServerPool\n\
        ServerPool Empty\nEndServerPool\n\
        AtmPool\n AddAtm 10.1.0.1\nEndAtmPool\n\
        VirtualHost www announce=bgp\n Address 198.51.100.7\n Address 10.1.0.7 announce=arp\n\
         AddServerPool A\nEndVirtualHost\n\
        VirtualHost 10.1.0.8\n AddServerPool B\nEndVirtualHost\n\
        VirtualHost 198.51.100.8 announce=bgp\n AddServerPool Empty\nEndVirtualHost\n\
        VirtualHost 198.51.100.6 announce=anycast\n AddServerPool Empty\nEndVirtualHost\n\
        VirtualHost 198.51.100.9 announce=bgp\nEndVirtualHost\n";
    let mut state = State::default();
    let control = Control::apply_text(text, BTreeMap::new(), None, "10.1.0.1").unwrap();
    let applied = state.apply(Command::Control(control));
    assert!(matches!(applied, Response::Applied(_)), "{applied:?}");
    let found = Addresses::from_state(&state);
    let balanced = ["198.51.100.6", "198.51.100.7", "198.51.100.8"];
    assert_eq!(found.balanced, set(&balanced));
    assert_eq!(found.floating, set(&["198.51.100.9"]));
    assert_eq!(found.sources, set(&["10.3.0.1"]));
    assert_eq!(found.routable(&state), set(&balanced[1..]));
    assert_eq!(State::decode(&state.encode()).unwrap(), state);
}

#[test]
fn an_anycast_route_needs_a_server_that_takes_connections_has_some_or_opens_some() {
    let text = "\
        Services\n Service web tcp:80 none scheduler=wrr\nEndServices\n\
        Servers\n Server a 10.2.0.1 tunnel\nEndServers\n\
        ServerPool A\n AddServer a web/1\nEndServerPool\n\
        AtmPool\n AddAtm 10.1.0.1\nEndAtmPool\n\
        VirtualHost 198.51.100.7 announce=anycast\n AddServerPool A\nEndVirtualHost\n";
    let outbound = format!("{text}NAT\n Gateway 10.2.0.9\n Outbound a from 198.51.100.7\nEndNAT\n");
    let unreplicated = text.replace("scheduler=wrr", "replication=none");
    let has_route = |state: &State| !Addresses::from_state(state).routable(state).is_empty();
    for (text, has_connection, is_kept) in [
        (text, false, false),
        (text, true, true),
        (&outbound[..], false, true),
        (&unreplicated[..], false, true),
        (&text.replace("anycast", "bgp"), false, true),
    ] {
        let mut state = State::default();
        let control = Control::apply_text(text, BTreeMap::new(), None, "10.1.0.1").unwrap();
        state.apply(Command::Control(control));
        assert!(has_route(&state));
        state.apply(Command::Control(Control::SetAdminState {
            key: OverrideKey {
                server: "a".to_owned(),
                service: "web".to_owned(),
            },
            action: AdminState::Disable,
            by: String::new(),
            at_ms: 1,
        }));
        if has_connection {
            let begin = begin_epoch(1, "10.1.0.1", 1, Duration::from_secs(1));
            state.apply(Command::Control(begin));
            let key = ConnectionKey {
                client: Ipv4Addr::new(10, 9, 9, 9).into(),
                port: 4000,
                service: *state.services().keys().next().unwrap(),
                vip_port: 80,
            };
            let server = *state.servers().keys().next().unwrap();
            let changes = vec![ConnectionChange::Open(key, server.into())];
            let epoch = state.leader_epoch().unwrap().epoch;
            state.apply(Command::connections(epoch, changes));
        }
        assert_eq!(has_route(&state), is_kept, "{text}");
    }
}

#[test]
fn no_messages_panic_or_depend_on_how_tcp_splits_them() {
    let wanted = set(&["198.51.100.7", "2001:db8:7::7"]);
    fuzzing::bytes!(inputs: 1000, |bytes: &[u8]| {
        // Each piece gets a valid header, so that the fuzzer reaches the message's own parser.
        let pieces = bytes.split(|byte| *byte == 0xfe).filter_map(<[u8]>::split_first);
        let framed = pieces.flat_map(|(kind, body)| frame(kind % 6, body)).collect();
        for stream in [bytes.to_vec(), framed] {
            for start in [|| Session::new(CONFIG, at(0)), || established(CONFIG, PEER_OPEN)] {
                let [whole, split] = [usize::MAX, 7].map(|len| {
                    let mut session = start();
                    let received = stream.chunks(len).try_for_each(|it| session.receive(it, at(1)));
                    let outcome = received.and_then(|()| session.advance(&wanted, at(2)));
                    (outcome.is_ok(), session.default_routes(), session.take_output())
                });
                assert_eq!(whole, split);
            }
        }
    });
}
