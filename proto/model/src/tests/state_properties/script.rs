//! Generates random cluster histories with configurations, epochs, connections and stale commands.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroU16;
use std::time::Duration;

use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;

use crate::Prefix;
use crate::access::blocks::Block;
use crate::access::revoked::RevokedKey;
use crate::command::{Command, Control};
use crate::connections::phase::Phase;
use crate::connections::sticky::StickyKey;
use crate::connections::{Binding, ConnectionChange, ConnectionKey};
use crate::health::{
    AdminState, CheckTarget, EventKind, HOST, HealthVerdict, OverrideKey, ScriptStep,
};
use crate::ids::{ConfigNumber, Epoch, NodeId, ServerId, VirtualServiceId};
use crate::level::Level;
use crate::state::{MemberEntry, State};

/// One step of a history. Its references are resolved against the current state, so that most of
/// them are valid.
#[derive(Clone, Debug)]
pub(crate) enum Step {
    Config {
        shape: Shape,
        expected: Option<u64>,
    },
    /// Reapplies the current version with a different `mask=` on every service that has one.
    Remask,
    Restore {
        version: prop::sample::Index,
    },
    Begin {
        node: u64,
        term: u64,
        lease_ms: u64,
    },
    End {
        behind: u64,
        recorded: Vec<u16>,
    },
    CommitHashTable {
        behind: u64,
        /// Pairs of a service ID and the amount to subtract from the current version of its hash
        /// table.
        services: Vec<(u16, u32)>,
    },
    MarkHashed {
        behind: u64,
        services: Vec<u16>,
    },
    Register {
        node: u64,
        starts: u8,
        reads: u8,
    },
    Verdict {
        behind: u64,
        server: u16,
        /// An index into `SERVICES`. An index past the end selects the server itself.
        service: usize,
        /// An index into the service's VIPs.
        vip: usize,
        healthy: bool,
    },
    AdminState {
        server: usize,
        service: usize,
        order: AdminState,
    },
    Script {
        behind: u64,
        run: u64,
        step: ScriptStep,
    },
    Note(EventKind),
    /// A command that blocks or unblocks clients, or expires blocks.
    Block(Control),
    Connections {
        behind: u64,
        changes: Vec<ConnectionChange>,
    },
}

/// The outline of a random configuration. Each server is described by the last byte of its address
/// and its forwarding method.
#[derive(Clone, Debug)]
pub(crate) struct Shape {
    servers: Vec<(u8, usize, bool)>,
    /// The `mask=` of each service: `None` if it is not sticky, or 0 if it is sticky without a
    /// mask.
    services: Vec<Option<u8>>,
    /// An index into [`PORTS`].
    ports: usize,
    vip: u8,
    num_connections: u32,
    other_member: bool,
    /// The number of servers that may open outbound connections.
    outbound: usize,
}

/// The forwarding methods to choose from. Full-NAT servers share their source addresses.
const METHODS: [&str; 4] = [
    "tunnel",
    "direct",
    "nat source=10.9.0.1",
    "nat source=10.9.0.2",
];

const SERVICES: [&str; 3] = ["smtp", "imap", "dns"];

/// Alternative port assignments, so that services gain, lose and swap ports between versions.
const PORTS: [[&str; 3]; 4] = [
    ["tcp:25", "tcp:143", "udp:53"],
    ["tcp:25,587", "tcp:143", "udp:50-60"],
    ["tcp:143", "tcp:25", "udp:53"],
    ["tcp:587", "tcp:25,143,1000-2000", "udp:54"],
];

impl Shape {
    pub(crate) fn text(&self) -> String {
        let mut text = String::new();
        let calling = (0..self.servers.len().min(self.outbound)).map(|at| format!("serv{at} "));
        let calling: String = calling.collect();
        if !calling.is_empty() {
            let vip = 100 + self.vip;
            text += &format!(
                "NAT\n  Gateway 10.0.0.99\n  Outbound {calling}from 10.0.0.{vip}\nEndNAT\n"
            );
        }
        text.push_str("Services\n");
        let ports = PORTS[self.ports].iter();
        for ((name, ports), sticky) in SERVICES.iter().zip(ports).zip(&self.services) {
            let sticky = match sticky {
                None => String::new(),
                Some(0) => " sticky".to_owned(),
                Some(mask) => format!(" sticky mask={mask}"),
            };
            text += &format!("  Service {name} {ports} connect{sticky}\n");
        }
        text.push_str("EndServices\nServers\n");
        for (at, (address, method, _)) in self.servers.iter().enumerate() {
            let method = METHODS[*method];
            text += &format!("  Server serv{at} 10.1.{at}.{address} {method}\n");
        }
        text.push_str("EndServers\nServerPool Pool\n");
        for (at, (_, _, everything)) in self.servers.iter().enumerate() {
            let offered = if *everything { self.services.len() } else { 1 };
            let offers: Vec<_> = SERVICES[..offered]
                .iter()
                .map(|name| format!("{name}/{at}"))
                .collect();
            text += &format!("  AddServer serv{at} {}\n", offers.join(" "));
        }
        let member = if self.other_member { 9 } else { 1 };
        text += &format!(
            "EndServerPool\nAtmPool ATMs\n  AddAtm 10.0.0.{member}\n  NumConnections {}\nEndAtmPool\n\
             VirtualHost vip.my.org\n  AddAtmPool ATMs\n  AddServerPool Pool\nEndVirtualHost\n",
            self.num_connections
        );
        text
    }

    fn hosts(&self) -> BTreeMap<String, IpAddr> {
        BTreeMap::from([(
            "vip.my.org".into(),
            Ipv4Addr::new(10, 0, 0, 100 + self.vip).into(),
        )])
    }
}

impl Step {
    /// Converts this step to a command for the given state.
    pub(crate) fn command(&self, state: &State) -> Command {
        let epoch = |behind: u64| {
            Epoch(
                state
                    .leader_epoch()
                    .map_or(0, |leader_epoch| leader_epoch.epoch.0)
                    .saturating_sub(behind),
            )
        };
        Command::Control(match self {
            Self::Connections { behind, changes } => {
                return Command::connections(epoch(*behind), changes.clone());
            }
            Self::Config { shape, expected } => {
                let expected = expected
                    .map(|behind| ConfigNumber(state.config_number().0.saturating_sub(behind)));
                Control::apply_text(shape.text(), shape.hosts(), expected, "atm1")
                    .expect("a sound file")
            }
            Self::Remask => {
                let current = state.versions().last_key_value();
                let Some((_, version)) = current else {
                    return Command::Control(Control::EndEpoch {
                        epoch: epoch(0),
                        handover: Default::default(),
                    });
                };
                let source = version.source.replace("mask=24", "mask=25");
                let source = source.replace("mask=31", "mask=24");
                Control::apply_text(source, version.hosts.clone(), None, "atm1")
                    .expect("a version that was applied")
            }
            Self::Restore { version } => {
                let kept: Vec<_> = state.versions().values().collect();
                match kept.is_empty() {
                    true => Control::EndEpoch {
                        epoch: epoch(0),
                        handover: Default::default(),
                    },
                    false => {
                        let version = version.get(&kept);
                        Control::apply_text(
                            version.source.clone(),
                            version.hosts.clone(),
                            Some(state.config_number()),
                            "atm3",
                        )
                        .expect("a version that was applied")
                    }
                }
            }
            Self::Begin {
                node,
                term,
                lease_ms,
            } => Control::BeginEpoch {
                node: NodeId(*node),
                name: format!("atm{node}"),
                // Sometimes use a term below the current owner's.
                term: (state
                    .leader_epoch()
                    .map_or(1, |leader_epoch| leader_epoch.term)
                    + term)
                    .saturating_sub(1),
                lease: Duration::from_millis(*lease_ms),
                above: Default::default(),
            },
            Self::End { behind, recorded } => Control::EndEpoch {
                epoch: epoch(*behind),
                handover: crate::connections::handover::Handover {
                    recorded: recorded.iter().copied().map(VirtualServiceId).collect(),
                    ..Default::default()
                },
            },
            Self::CommitHashTable { behind, services } => {
                let services = services.iter().map(|(id, older)| {
                    let id = VirtualServiceId(*id);
                    let version = state.hashing(id).map_or(0, |hashing| hashing.version);
                    (id, version.saturating_sub(*older))
                });
                Control::CommitHashTable {
                    epoch: epoch(*behind),
                    services: services.collect(),
                }
            }
            Self::MarkHashed { behind, services } => Control::MarkHashed {
                epoch: epoch(*behind),
                services: services.iter().copied().map(VirtualServiceId).collect(),
            },
            Self::Verdict {
                behind,
                server,
                service,
                vip,
                healthy,
            } => Control::Verdicts {
                epoch: epoch(*behind),
                verdicts: vec![HealthVerdict {
                    target: target(state, ServerId(*server), &service_name(*service), *vip),
                    healthy: *healthy,
                    is_kept: false,
                    reason: "refused".into(),
                }],
                at_ms: 7,
            },
            Self::AdminState {
                server,
                service,
                order,
            } => {
                let names: Vec<_> = state.servers().values().map(|known| &known.name).collect();
                let name = names.get(*server).map_or("banana", |name| name.as_str());
                Control::SetAdminState {
                    key: OverrideKey {
                        server: name.into(),
                        service: service_name(*service),
                    },
                    action: *order,
                    by: "atm1".into(),
                    at_ms: 8,
                }
            }
            Self::Script { behind, run, step } => Control::Script {
                epoch: epoch(*behind),
                run: *run,
                step: step.clone(),
                at_ms: 9,
            },
            Self::Note(kind) => Control::Note {
                at_ms: 10,
                kind: *kind,
                text: "for people".to_owned(),
            },
            Self::Block(order) => order.clone(),
            Self::Register {
                node,
                starts,
                reads,
            } => Control::Register {
                node: NodeId(*node),
                member: MemberEntry {
                    starts: (*starts).into(),
                    start: String::new(),
                    software: "0.1.0".to_owned(),
                    reads: Level(*reads),
                    ..MemberEntry::default()
                },
            },
        })
    }
}

fn service_name(service: usize) -> String {
    let known = SERVICES.get(service);
    known.map_or(HOST, |name| name).to_owned()
}

/// Picks a check target for the service. Some targets are deliberately not configured.
fn target(state: &State, server: ServerId, service: &str, vip: usize) -> CheckTarget {
    let all = state.catalog().targets().into_keys();
    let mut found: Vec<_> = all
        .filter(|target| target.server == server && target.service == service)
        .collect();
    match found.len() {
        0 => CheckTarget::new(server, service),
        count => found.swap_remove(vip % count),
    }
}

fn order() -> impl Strategy<Value = AdminState> {
    prop_oneof![
        Just(AdminState::Enable),
        any::<bool>().prop_map(|sticky| AdminState::Drain { sticky }),
        (any::<bool>(), 0..2_u64)
            .prop_map(|(sticky, until_ms)| AdminState::DrainUntil { sticky, until_ms }),
        Just(AdminState::EndDrain),
        (1..100_u16).prop_map(AdminState::Percent),
        Just(AdminState::Disable),
        option::of(0..3_u16).prop_map(AdminState::Weight),
    ]
}

fn script_step() -> impl Strategy<Value = ScriptStep> {
    prop_oneof![
        Just(ScriptStep::Begin),
        Just(ScriptStep::End("exit status 0".to_owned())),
    ]
}

/// Generates commands that block and unblock networks, which often overlap.
fn block() -> impl Strategy<Value = Control> {
    let clients = || {
        (0..4_u8, 24..=32_u8)
            .prop_map(|(last, length)| Prefix::new([192, 0, 2, last].into(), length))
    };
    let by = || "atm1".to_owned();
    prop_oneof![
        3 => (clients(), 8..20_u64).prop_map(move |(clients, until_ms)| {
            let block = Block { until_ms, by: by(), at_ms: 8 };
            Control::Block { clients, block }
        }),
        1 => clients().prop_map(move |clients| Control::Unblock { clients, by: by(), at_ms: 9 }),
        1 => (8..20_u64).prop_map(|at_ms| Control::EndBlocks { at_ms }),
        1 => ("[0-9a-f]{1,2}", 8..20_u64, 8..20_u64).prop_map(move |(serial, until_ms, at_ms)| {
            let key = RevokedKey { holder: "eve".to_owned(), until_ms, by: by(), at_ms };
            Control::Revoke { serial, key }
        }),
    ]
}

pub(crate) fn shape() -> impl Strategy<Value = Shape> {
    (
        vec((1..4_u8, 0..METHODS.len(), any::<bool>()), 1..5),
        vec(
            option::weighted(0.5, prop::sample::select(vec![0, 24, 31, 64])),
            1..=SERVICES.len(),
        ),
        0..PORTS.len(),
        0..2_u8,
        prop_oneof![Just(3_u32), Just(8), Just(100)],
        prop::bool::weighted(0.05),
        0..3_usize,
    )
        .prop_map(
            |(servers, services, ports, vip, num_connections, other_member, outbound)| Shape {
                servers,
                services,
                ports,
                vip,
                num_connections,
                other_member,
                outbound,
            },
        )
}

/// Generates connection changes from a small set of clients, so that keys often repeat.
pub(crate) fn change() -> impl Strategy<Value = ConnectionChange> {
    let client = || {
        prop_oneof![
            8 => (0..4_u8).prop_map(|last| IpAddr::from([192, 0, 2, last])),
            1 => Just(IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, 1])),
            1 => Just(IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, 0])),
        ]
    };
    let service = || (1..8_u16).prop_map(VirtualServiceId);
    let vip_port = prop::sample::select(vec![25, 25, 143, 53, 587, 1500, 5000]);
    let key =
        (client(), 1..6_u16, service(), vip_port).prop_map(|(client, port, service, vip_port)| {
            ConnectionKey {
                client,
                port,
                service,
                vip_port,
            }
        });
    let binding = (1..6_u16, option::of(1..4_u16)).prop_map(|(server, port)| Binding {
        server: ServerId(server),
        source_port: port.and_then(NonZeroU16::new),
    });
    let unstuck = (service(), client()).prop_map(|(service, client)| StickyKey { service, client });
    prop_oneof![
        12 => (key.clone(), binding).prop_map(|(key, binding)| ConnectionChange::Open(key, binding)),
        4 => (key.clone(), prop::sample::select(Phase::ALL.to_vec()))
            .prop_map(|(key, phase)| ConnectionChange::Update(key, phase.into())),
        4 => key.prop_map(ConnectionChange::Close),
        1 => unstuck.prop_map(ConnectionChange::Unstick),
    ]
}

pub(crate) fn step() -> impl Strategy<Value = Step> {
    let late = || prop_oneof![4 => Just(0_u64), 1 => 1..3_u64];
    prop_oneof![
        5 => (shape(), option::weighted(0.5, late())).prop_map(|(shape, expected)| Step::Config { shape, expected }),
        2 => Just(Step::Remask),
        2 => any::<prop::sample::Index>().prop_map(|version| Step::Restore { version }),
        4 => (1..4_u64, 0..4_u64, 50..200_u64)
            .prop_map(|(node, term, lease_ms)| Step::Begin { node, term, lease_ms }),
        2 => (late(), vec(1..8_u16, 0..8))
            .prop_map(|(behind, recorded)| Step::End { behind, recorded }),
        3 => (late(), vec((1..8_u16, prop::sample::select(vec![0, 0, 0, 1])), 0..8))
            .prop_map(|(behind, services)| Step::CommitHashTable { behind, services }),
        2 => (late(), vec(1..8_u16, 0..8))
            .prop_map(|(behind, services)| Step::MarkHashed { behind, services }),
        1 => (1..3_u64, 0..2_u8, 1..=Level::newest().0)
            .prop_map(|(node, starts, reads)| Step::Register { node, starts, reads }),
        4 => (late(), 1..6_u16, 0..=SERVICES.len(), 0..2_usize, any::<bool>())
            .prop_map(|(behind, server, service, vip, healthy)| Step::Verdict { behind, server, service, vip, healthy }),
        3 => (0..5_usize, 0..=SERVICES.len(), order())
            .prop_map(|(server, service, order)| Step::AdminState { server, service, order }),
        2 => (late(), 1..6_u64, script_step())
            .prop_map(|(behind, run, step)| Step::Script { behind, run, step }),
        1 => prop::sample::select(EventKind::ALL.to_vec()).prop_map(Step::Note),
        1 => block().prop_map(Step::Block),
        9 => (late(), vec(change(), 0..8))
            .prop_map(|(behind, changes)| Step::Connections { behind, changes }),
    ]
}

/// Generates a history that starts with a configuration and an epoch.
pub(crate) fn history(most: usize) -> impl Strategy<Value = Vec<Step>> {
    let first = (shape(), 50..200_u64).prop_map(|(mut shape, lease_ms)| {
        shape.other_member = false;
        vec![
            Step::Config {
                shape,
                expected: None,
            },
            Step::Begin {
                node: 1,
                term: 1,
                lease_ms,
            },
        ]
    });
    (first, vec(step(), 0..most)).prop_map(|(mut steps, rest)| {
        steps.extend(rest);
        steps
    })
}
