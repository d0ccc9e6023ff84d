//! Golden tests for the stored bytes of each kind of log entry and of a snapshot. Later releases
//! must read these bytes, and must write the same ones at the same format level.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::net::IpAddr;
use std::time::Duration;

use crate::access::blocks::Block;
use crate::access::joining::{HostRole, JoinToken};
use crate::access::revoked::RevokedKey;
use crate::command::{Command, Control, Response};
use crate::connections::handover::Handover;
use crate::connections::phase::{Phase, Update};
use crate::connections::sticky::StickyKey;
use crate::connections::{Binding, ConnectionChange, ConnectionKey};
use crate::health::{
    AdminState, CheckTarget, EventKind, HOST, HealthVerdict, OverrideKey, ScriptStep,
};
use crate::ids::{ConfigNumber, Epoch, NodeId, ServerId, VirtualServiceId};
use crate::level::Level;
use crate::state::{IfaceEntry, MemberEntry, State};

/// A configuration that uses every directive and option of a load balancer.
const CONFIG: &str = "\
NetworkMask 255.255.255.0
NAT
  Subnet 10.2.0.0 255.255.0.0
  Subnet fd00:2::/64
  Gateway 10.2.0.1
  Gateway fd00:2::1
EndNAT
UserCheck slow
  Check /usr/local/bin/check user=check
  Up /usr/local/bin/up
  Down /usr/local/bin/down
EndUserCheck
Services
  Service web tcp:80 http sticky persist=60 mask=24 scheduler=maglev fallback=far on-down=reset
  Service mail tcp:465 smtpAgent tls=implicit scheduler=wlc replication=async
  Service app udp:514 slow scheduler=sh replication=none
  Service any tcp:7 none reject=silent
  Service ssh tcp:22 connect
  Service ident tcp:113 none scheduler=wrr
EndServices
Servers
  Server near 10.2.0.11 nat source=10.1.0.50 noping
  Server far far.my.org tunnel
  Server here 10.1.0.12 direct
EndServers
ServerPool Pool rise=2 fall=3
  AddServer near web/2 mail/1 app/1
  AddServer far ssh/1
  AddServer here web/0 any/65535
  CheckServerFrequency 1
  CheckServerTimeout 500ms
  CheckPortFrequency 2
  CheckPortTimeout 1
EndServerPool
AtmPool ATMs
  AddAtm 10.1.0.1
  AddAtm atm2.my.org
  SendArpDelay 5
  HeartBeatDelay 100ms
  MaxLostHeartbeats 4
  NumConnections 100
  NumServers 10
  NumServices 10
  ConnectionTimeout 5m
EndAtmPool
VirtualHost www.my.org reject=silent
  Address 10.1.0.100
  AddAtmPool ATMs
  AddServerPool Pool
EndVirtualHost
";

/// A configuration that uses every directive and option of a floating address.
const FLOATING: &str = "\
Notify /bin/role on=master,backup,fault,stop args=\"set 'a b'\"
AtmPool
  AddAtm 10.1.0.1
  AddAtm 10.1.0.2
  TieBreaker 10.1.0.254
  Preempt 30
  Track process haproxy interval=2 timeout=3 rise=4 fall=5 on-fail=drop
  Track program /bin/alive args=-q user=check
  Track port tcp:80 address=10.1.0.1
  Track url https://[::1]:8404/health expect=2xx
EndAtmPool
VirtualHost 10.1.0.80/24
  Route default via 10.1.0.14 dev wan0 src 10.1.0.80 table 7 metric 8 mtu 1400 scope global onlink
  Route 10.5.0.0/16 dev wan0 scope link
  Route 10.6.0.0/16 dev wan0 scope host
  Route blackhole fd00:7::/64
  Route unreachable fd00:8::/64
  Route prohibit fd00:9::/64
  Rule from 10.1.0.80 to 10.5.0.0/16 iif lan0 oif wan0 fwmark 1/3 table 7 priority 9
EndVirtualHost
";

fn hosts() -> BTreeMap<String, IpAddr> {
    let address = |last| [10, 1, 0, last].into();
    BTreeMap::from([
        ("far.my.org".to_owned(), address(13)),
        ("atm2.my.org".to_owned(), address(2)),
    ])
}

fn commands() -> Vec<(&'static str, Command)> {
    let config = Control::apply_text(CONFIG, hosts(), Some(ConfigNumber(0)), "10.1.0.1");
    let mut config = config.unwrap_or_else(|found| panic!("{found:#?}"));
    if let Control::ApplyConfig { version, .. } = &mut config {
        version.at_ms = 500;
    }
    let epoch = Epoch(1);
    let register = |node, level| Control::Register {
        node: NodeId(node),
        member: MemberEntry {
            starts: 3,
            start: format!("start-{node}"),
            software: "1.0.0".to_owned(),
            reads: Level(level),
            name: format!("10.1.0.{node}"),
            ifaces: vec![IfaceEntry {
                interface: "eth1".to_owned(),
                addresses: vec![
                    [172, 16, 0, 10].into(),
                    "2001:db8:7::10".parse().expect("an address"),
                ],
            }],
        },
    };
    let verdict = |server, service: &str| Control::Verdicts {
        epoch,
        verdicts: vec![HealthVerdict {
            target: CheckTarget {
                vip: (server == 3).then_some([10, 1, 0, 100].into()),
                ..CheckTarget::new(ServerId(server), service)
            },
            healthy: false,
            is_kept: false,
            reason: "refused".to_owned(),
        }],
        at_ms: 1_000,
    };
    let order = |service: &str, order| Control::SetAdminState {
        key: OverrideKey {
            server: "here".to_owned(),
            service: service.to_owned(),
        },
        action: order,
        by: "10.1.0.1".to_owned(),
        at_ms: 2_000,
    };
    let script = |run, step| Control::Script {
        epoch,
        run,
        step,
        at_ms: 3_000,
    };
    let block = |until_ms| Block {
        until_ms,
        by: "10.1.0.1".to_owned(),
        at_ms: 3_000,
    };
    let client = |text: &str, port, service| ConnectionKey {
        client: text.parse().expect("an address"),
        port,
        service: VirtualServiceId(service),
        vip_port: 25,
    };
    let binding = Binding {
        server: ServerId(1),
        source_port: std::num::NonZeroU16::new(1024),
    };
    let notify = format!("Notify /bin/tell events=all\n{CONFIG}");
    let confirmed_commit = Control::apply_text(notify, hosts(), None, "root").expect("it is valid");
    let control = [
        ("apply-config", config),
        ("register", register(1, 1)),
        ("register", register(2, 1)),
        (
            "begin-epoch",
            Control::BeginEpoch {
                node: NodeId(1),
                name: "10.1.0.1".to_owned(),
                term: 4,
                lease: Duration::from_micros(360_500),
                above: Default::default(),
            },
        ),
        ("verdict", verdict(1, "app")),
        ("verdict", verdict(2, HOST)),
        ("verdict", verdict(3, "web")),
        ("order", order(HOST, AdminState::Drain { sticky: true })),
        ("order", order("web", AdminState::Enable)),
        ("order", order("any", AdminState::Weight(Some(7)))),
        ("order", order("any", AdminState::Weight(None))),
        ("order", order("any", AdminState::Disable)),
        ("script", script(1, ScriptStep::Begin)),
        (
            "block",
            Control::Block {
                clients: "192.0.2.0/24".parse().expect("a network"),
                block: block(9_000),
            },
        ),
        (
            "block",
            Control::Block {
                clients: "2001:db8::7".parse().expect("an address"),
                block: block(4_000),
            },
        ),
        ("end-blocks", Control::EndBlocks { at_ms: 4_000 }),
        (
            "revoke",
            Control::Revoke {
                serial: "0a1b".to_owned(),
                key: RevokedKey {
                    holder: "eve (admin)".to_owned(),
                    until_ms: 9_000,
                    by: "root at atm1".to_owned(),
                    at_ms: 4_000,
                },
            },
        ),
        ("add-token", add_token("0000000a")),
        ("add-token", add_token("0000000b")),
        (
            "revoke-token",
            Control::RevokeToken {
                id: "0000000a".to_owned(),
                by: "root at atm1".to_owned(),
                at_ms: 4_000,
            },
        ),
        (
            "script",
            script(9, ScriptStep::End("exit status 0".to_owned())),
        ),
        (
            "try-config",
            confirmed_commit.clone().awaiting_confirmation(60_000),
        ),
        (
            "end-trial",
            Control::EndConfirmedCommit {
                version: ConfigNumber(2),
                confirmed_by: Some("root".to_owned()),
                at_ms: 4_000,
            },
        ),
        ("try-config", confirmed_commit.awaiting_confirmation(1_000)),
    ];
    // The texts are fixed, so that renaming an event kind does not change the expected bytes.
    let texts = "server-down server-up service-down service-up ordered order-dropped script-begun \
        script-ended script-again script-refused active clients-blocked \
        clients-unblocked config-applied handed-over atm-forgotten atm-joined atm-left \
        atm-ordered key-revoked clients-forgotten config-confirmed config-reverted \
        role-changed writer-changed track-down track-up route-announced route-withdrawn \
        token-created token-revoked token-used bgp-down bgp-up addresses-moved lease-revoked \
        drill outage";
    let mut texts = texts.split(' ');
    let mut note = |kind| Control::Note {
        at_ms: 5_000,
        kind,
        text: format!("a {}", texts.next().unwrap()),
    };
    let kinds = EventKind::ALL
        .into_iter()
        .filter(|it| *it != EventKind::Status);
    let notes = kinds.map(|kind| ("note", note(kind)));
    let mut commands: Vec<_> = control
        .into_iter()
        .chain(notes)
        .map(|(name, control)| (name, Command::Control(control)))
        .collect();
    let connections = vec![
        ConnectionChange::Open(client("192.0.2.7", 40_000, 1), binding),
        ConnectionChange::Open(client("2001:db8::7", 40_001, 1), ServerId(3).into()),
        ConnectionChange::Close(client("192.0.2.8", 9, 1)),
        ConnectionChange::Unstick(StickyKey {
            service: VirtualServiceId(1),
            client: "192.0.3.0".parse().expect("an address"),
        }),
    ];
    let changes = connections;
    commands.push(("connections", Command::connections(epoch, changes)));
    let services = vec![VirtualServiceId(4), VirtualServiceId(5)];
    let mark = Control::MarkHashed { epoch, services };
    commands.push(("mark-hashed", Command::Control(mark)));
    commands
}

fn line(text: &mut String, name: &str, bytes: &[u8]) {
    text.push_str(name);
    text.push(' ');
    for byte in bytes {
        write!(text, "{byte:02x}").expect("a string takes all");
    }
    text.push('\n');
}

#[test]
fn the_first_level_is_written_and_read_as_ever() {
    let mut written = String::new();
    let mut state = State::default();
    for (name, command) in commands() {
        let bytes = command.encode(Level::FIRST);
        assert_eq!(Command::decode(&bytes).unwrap(), command, "{name}");
        line(&mut written, name, &bytes);
        let response = state.apply(command);
        assert!(
            !matches!(response, Response::Refused(_)),
            "{name}: {response:?}"
        );
    }
    for last in [
        Control::apply_text(FLOATING.to_owned(), BTreeMap::new(), None, "root").unwrap(),
        Control::Unblock {
            clients: "0.0.0.0/0".parse().unwrap(),
            by: String::new(),
            at_ms: 9,
        },
        Control::SetAtmState {
            name: "atm2.my.org".to_owned(),
            enabled: true,
            by: "10.1.0.1".to_owned(),
            at_ms: 9,
        },
        Control::CommitHashTable {
            epoch: Epoch(1),
            services: vec![(VirtualServiceId(5), 3)],
        },
        Control::EndEpoch {
            epoch: Epoch(1),
            handover: Handover {
                updates: Vec::new(),
                recorded: vec![VirtualServiceId(4), VirtualServiceId(5)],
                finished: vec![VirtualServiceId(1)],
                records: Vec::new(),
            },
        },
        Control::WatchServers {
            epoch: Epoch(1),
            servers: vec![(VirtualServiceId(4), ServerId(2))],
        },
    ] {
        let command = Command::Control(last);
        let bytes = command.encode(Level::FIRST);
        assert_eq!(Command::decode(&bytes).unwrap(), command);
        line(&mut written, "last", &bytes);
    }
    let snapshot = state.encode();
    assert_eq!(State::decode(&snapshot).unwrap(), state);
    line(&mut written, "snapshot", &snapshot);
    let (commands, state) = super::node_leases::stored_examples();
    for control in commands {
        let command = Command::Control(control);
        let bytes = command.encode(Level::FIRST);
        assert_eq!(Command::decode(&bytes).unwrap(), command);
        line(&mut written, "lease", &bytes);
    }
    line(&mut written, "leases", &state.encode());
    let (change, state) = crate::config::parts::tests::stored_examples();
    let change = Command::Control(change);
    let bytes = change.encode(Level::FIRST);
    assert_eq!(Command::decode(&bytes).unwrap(), change);
    line(&mut written, "change-part", &bytes);
    line(&mut written, "parts", &state.encode());

    compare(Level::FIRST, &written);
}

#[test]
fn the_second_level_adds_phases_and_timeouts() {
    let key = |port| ConnectionKey {
        client: [192, 0, 2, 7].into(),
        port,
        service: VirtualServiceId(1),
        vip_port: 80,
    };
    let update = |phase| Update {
        phase,
        idle_seconds: 300,
    };
    let changes = Phase::ALL.into_iter().zip(1..).flat_map(|(phase, port)| {
        [
            ConnectionChange::Open(key(port), ServerId(3).into()),
            ConnectionChange::Update(key(port), update(phase)),
        ]
    });
    let batch = Command::connections(Epoch(1), changes.collect());
    let mut state = State::default();
    for (_, command) in commands().into_iter().take(4) {
        state.apply(command);
    }
    state.apply(batch.clone());
    let phases = [1, 2, 3, 4, 5].map(|port| state.connections().phase(&key(port)));
    assert_eq!(phases, [Phase::Active; 5], "at the first level");

    for (_, mut command) in commands() {
        if let Command::Control(Control::Register { member, .. }) = &mut command {
            member.reads = Level::SECOND;
            state.apply(command);
        }
    }
    let config = CONFIG.replace("tcp:22 connect", "tcp:22 connect timeout=8h");
    let config = Control::apply_text(config, hosts(), None, "root").unwrap();
    // Port 9 has no record.
    let updates = [1, 9].map(|port| (key(port), update(Phase::Closed))).into();
    let handover = Handover {
        updates,
        ..Handover::default()
    };
    let end = Control::EndEpoch {
        epoch: Epoch(1),
        handover,
    };
    let mut written = String::new();
    for (name, command) in [
        ("apply-config", Command::Control(config)),
        ("connections", batch),
        ("end-epoch", Command::Control(end)),
    ] {
        let bytes = command.encode(Level::SECOND);
        assert_eq!(Command::decode(&bytes).unwrap(), command, "{name}");
        line(&mut written, name, &bytes);
        state.apply(command);
    }
    let phase = |port| state.connections().phase(&key(port));
    assert_eq!([1, 9].map(phase), [Phase::Closed, Phase::Active]);
    assert_eq!([2, 3, 4, 5].map(phase), Phase::ALL[1..]);
    assert_eq!(State::decode(&state.encode()).unwrap(), state);
    line(&mut written, "snapshot", &state.encode());

    for (name, command) in further_commands_of_the_second_level() {
        let bytes = command.encode(Level::SECOND);
        assert_eq!(Command::decode(&bytes).unwrap(), command, "{name}");
        line(&mut written, name, &bytes);
        let response = state.apply(command.clone());
        if let Command::Connections { changes, .. } = command {
            assert_eq!(response.records(), changes);
        }
        assert!(!matches!(response, Response::Refused(_)), "{response:?}");
    }
    assert_eq!(State::decode(&state.encode()).unwrap(), state);
    line(&mut written, "snapshot", &state.encode());
    compare(Level::SECOND, &written);
}

/// Uses `on-stall=`, `name=`, `ports=`, the stored servers of sticky clients, panic mode and the
/// event `status`.
fn further_commands_of_the_second_level() -> [(&'static str, Command); 5] {
    let config = CONFIG.replace("scheduler=wrr", "scheduler=sh on-stall=wait");
    let config = config.replace("AddAtm atm2.my.org", "AddAtm 10.1.0.2 name=atm2.my.org");
    let config = config.replace("web/0", "web/1");
    let config = config + "VirtualHost 10.1.0.80 ports=tcp:80,443\nEndVirtualHost\n";
    let config = Control::apply_text(config, hosts(), None, "root").unwrap();
    let status = Control::Note {
        at_ms: 1_100,
        kind: EventKind::Status,
        text: "OK: all is well".to_owned(),
    };
    let begin = Control::BeginEpoch {
        node: NodeId(1),
        name: "10.1.0.1".to_owned(),
        term: 5,
        lease: Duration::from_millis(360),
        above: Default::default(),
    };
    let (epoch, server) = (Epoch(2), ServerId(3));
    let client = |network| StickyKey {
        service: VirtualServiceId(1),
        client: [198, 51, network, 0].into(),
    };
    let changes = vec![
        ConnectionChange::Stick(client(100), server),
        ConnectionChange::ClientServer(client(100), Some(server)),
        ConnectionChange::ClientServer(client(101), None),
    ];
    let verdicts = Control::Verdicts {
        epoch,
        verdicts: vec![HealthVerdict {
            target: CheckTarget::new(ServerId(1), "app"),
            healthy: false,
            is_kept: true,
            reason: "refused".to_owned(),
        }],
        at_ms: 1_000,
    };
    [
        ("apply-config", Command::Control(config)),
        ("begin-epoch", Command::Control(begin)),
        ("connections", Command::connections(epoch, changes)),
        ("verdict", Command::Control(verdicts)),
        ("note", Command::Control(status)),
    ]
}

/// Asserts that `written` matches the golden file in `data`.
#[expect(
    clippy::disallowed_methods,
    reason = "a test may read and renew its data, and has failed where it cannot"
)]
fn compare(level: Level, written: &str) {
    let data = concat!(env!("CARGO_MANIFEST_DIR"), "/src/tests/data");
    let path = format!("{data}/stored-level-{level}.txt");
    if std::env::var_os("RENEW").is_some() {
        std::fs::write(&path, written).unwrap();
    }
    let kept = std::fs::read_to_string(path).unwrap_or_default();
    for (written, kept) in written.lines().zip(kept.lines()) {
        assert_eq!(
            written, kept,
            "what a release wrote must stay readable. Only before the first release: RENEW=1 cargo test -p model --lib stored_bytes"
        );
    }
    assert_eq!(written.lines().count(), kept.lines().count());
}

/// An ATM that skipped unknown fields would diverge from the others, so decoding must fail.
#[test]
fn what_a_newer_version_wrote_is_refused() {
    let (_, command) = commands().swap_remove(3);
    let bytes = command.encode(Level::FIRST);
    let refused = |bytes: &[u8]| Command::decode(bytes).unwrap_err().to_string();
    let next = [&[Level::newest().0 + 1], &bytes[1..]].concat();
    assert!(
        refused(&next).contains("format level 4"),
        "{}",
        refused(&next)
    );
    // Append an unknown varint field with number 1000, which is still valid protobuf.
    let more = [&bytes[..], &[0xc0, 0x3e, 1]].concat();
    assert!(
        refused(&more).contains("does not know"),
        "{}",
        refused(&more)
    );
    let mut snapshot = State::default().encode();
    snapshot[0] = Level::newest().0 + 1;
    let error = State::decode(&snapshot).unwrap_err().to_string();
    assert!(error.contains("format level 4"), "{error}");
}

fn add_token(id: &str) -> Control {
    let token = JoinToken {
        role: HostRole::Server,
        pool: "Farm".to_owned(),
        until_ms: 9_000,
        by: "root at atm1".to_owned(),
        at_ms: 4_000,
    };
    let id = id.to_owned();
    Control::AddToken { id, token }
}
