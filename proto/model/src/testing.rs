//! Commands and states for the tests of this crate and of `failover`.

#![expect(clippy::unwrap_used, reason = "only tests call this")]

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use crate::Instant;
use crate::command::{Command, Control, Response};
use crate::ha::node_leases::LeaseChange;
use crate::ha::ownership::AddressRole;
use crate::ids::{Epoch, NodeId};
use crate::level::Level;
use crate::state::{MemberEntry, State};

pub const ADDRESSES: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 0, 0, 100), Ipv4Addr::new(10, 0, 0, 101)];

pub const VIP: IpAddr = IpAddr::V4(ADDRESSES[0]);

pub const LENGTH: Duration = Duration::from_millis(100);

pub const OWNED: Epoch = Epoch(1);

/// The leases of nodes 1 to 3 in [`three_leases`].
pub const LEASES: [Epoch; 3] = [Epoch(1), Epoch(2), Epoch(3)];

pub fn configuration(needs_leases: bool) -> Control {
    let prefer = if needs_leases { " prefer=10.0.0.2" } else { "" };
    with_hosts(3, ADDRESSES.map(|address| format!("{address}{prefer}")))
}

pub fn register(node: NodeId, starts: u64) -> Control {
    let member = MemberEntry {
        starts,
        start: starts.to_string(),
        name: format!("10.0.0.{node}"),
        reads: Level::FIRST,
        ..MemberEntry::default()
    };
    Control::Register { node, member }
}

pub const NONE: AddressRole = AddressRole::None;

pub fn with_hosts(atms: usize, hosts: impl IntoIterator<Item = String>) -> Control {
    let mut text = "Services\n Service web tcp:80 connect\nEndServices\n\
        Servers\n Server a 10.0.0.11 tunnel\nEndServers\n\
        ServerPool p\n AddServer a web/1\nEndServerPool\n\
        AtmPool atms\n"
        .to_owned();
    text.extend((1..=atms).map(|atm| format!(" AddAtm 10.0.0.{atm}\n")));
    text += "EndAtmPool\n";
    for host in hosts {
        text +=
            &format!("VirtualHost {host}\n AddAtmPool atms\n AddServerPool p\nEndVirtualHost\n");
    }
    Control::apply_text(text, BTreeMap::new(), None, "root").unwrap()
}

/// Applies a command, and checks that it and the state round-trip through their stored forms.
pub fn apply(state: &mut State, control: Control) -> Response {
    let command = Command::Control(control);
    assert_eq!(
        Command::decode(&command.encode(Level::FIRST)).unwrap(),
        command
    );
    let response = state.apply(command);
    assert_eq!(State::decode(&state.encode()).unwrap(), *state);
    response
}

pub fn change(state: &mut State, change: LeaseChange) -> Response {
    apply(
        state,
        Control::Lease {
            epoch: OWNED,
            change,
        },
    )
}

pub fn open(node: u64) -> LeaseChange {
    LeaseChange::Open {
        node: NodeId(node),
        start: "1".to_owned(),
        length: LENGTH,
    }
}

pub fn plain() -> State {
    let mut state = State::default();
    apply(&mut state, configuration(true));
    for node in 1..=3 {
        apply(&mut state, register(NodeId(node), 1));
    }
    let begin = begin_epoch(1, "10.0.0.1", 1, LENGTH);
    apply(&mut state, begin);
    state
}

pub fn three_leases() -> State {
    let mut state = plain();
    for node in 1..=3 {
        assert_eq!(change(&mut state, open(node)), Response::Changed(true));
    }
    state
}

/// Moves the first address to one of [`LEASES`], and returns the epoch that the ATMs must reach for
/// the move to complete.
pub fn move_vip(state: &mut State, to: usize, is_ecmp: bool) -> Epoch {
    let control = Control::Move {
        epoch: OWNED,
        addresses: vec![VIP],
        to: LEASES[to],
        is_ecmp,
    };
    assert_eq!(apply(state, control.clone()), Response::Changed(true));
    assert_eq!(apply(state, control), Response::Changed(false));
    state.last_epoch()
}

pub fn reached(state: &mut State, lease: usize, last_epoch: Epoch) {
    let lease = LEASES[lease];
    change(state, LeaseChange::Reached { lease, last_epoch });
}

pub fn roles(state: &State) -> [AddressRole; 3] {
    LEASES.map(|lease| state.leases().address_role(VIP, Some(lease)))
}

pub fn ms(ms: u64) -> Instant {
    Instant::from_nanos(ms * 1_000_000)
}

pub fn begin_epoch(node: u64, name: &str, term: u64, lease: Duration) -> Control {
    Control::BeginEpoch {
        node: NodeId(node),
        name: name.into(),
        term,
        lease,
        above: Epoch(0),
    }
}
