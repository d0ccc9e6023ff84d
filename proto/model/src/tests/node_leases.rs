//! Tests of node leases and address ownership, including rules that no simulation covers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use crate::Instant;
use crate::command::{Command, Control, Refusal, Response};
use crate::connections::ConnectionKey;
use crate::connections::handover::Handover;
use crate::ha::lease::{Lease, lease_wait};
use crate::ha::node_leases::LeaseChange;
use crate::ha::node_leases::rules::{ForwardingRules, Grantor, Progress, Renewal};
use crate::ha::node_leases::supervisor::{Cause, LAG_MAX, SELF_SUSPICION_MAX, Supervisor};
use crate::ha::ownership::AddressRole;
use crate::ids::{Epoch, NodeId, ServerId, VirtualServiceId};
use crate::state::fork::Fork;
use crate::state::level::Level;
use crate::state::{MemberEntry, State};
use crate::tests::{begin_epoch, ms};

pub(super) const ADDRESSES: [Ipv4Addr; 2] =
    [Ipv4Addr::new(10, 0, 0, 100), Ipv4Addr::new(10, 0, 0, 101)];
const VIP: IpAddr = IpAddr::V4(ADDRESSES[0]);
const LENGTH: Duration = Duration::from_millis(100);
const OWNED: Epoch = Epoch(1);
/// The leases of nodes 1 to 3 in [`three_leases`].
const LEASES: [Epoch; 3] = [Epoch(1), Epoch(2), Epoch(3)];

fn configuration(needs_leases: bool) -> Control {
    let prefer = if needs_leases { " prefer=10.0.0.2" } else { "" };
    with_hosts(3, ADDRESSES.map(|address| format!("{address}{prefer}")))
}

pub(super) fn register(node: NodeId, starts: u64) -> Control {
    let member = MemberEntry {
        starts,
        start: starts.to_string(),
        name: format!("10.0.0.{node}"),
        reads: Level::FIRST,
        ..MemberEntry::default()
    };
    Control::Register { node, member }
}

/// Returns one command of each kind, and a state with a revoked lease and a move under way.
pub(super) fn stored_examples() -> (Vec<Control>, State) {
    let (epoch, lease) = (OWNED, LEASES[1]);
    let changes = [
        open(2),
        LeaseChange::Revoke(lease),
        LeaseChange::Close(lease),
        LeaseChange::Reached {
            lease,
            last_epoch: Epoch(4),
        },
        LeaseChange::Release(vec![VIP]),
        LeaseChange::End { above: Epoch(5) },
    ];
    let mut commands = Vec::from(changes.map(|change| Control::Lease { epoch, change }));
    commands.push(Control::HomesRecorded { epoch, version: 6 });
    commands.push(Control::Move {
        epoch,
        addresses: vec![VIP],
        to: lease,
        is_ecmp: true,
    });
    commands.push(hand_over(lease, Epoch(1), ServerId(1)));
    let mut state = three_leases();
    move_vip(&mut state, 1, true);
    change(&mut state, LeaseChange::Revoke(LEASES[2]));
    (commands, state)
}

#[test]
fn the_first_lease_is_the_active_atms_and_keeps_its_epoch_and_addresses() {
    let mut state = plain();
    let refused = Response::Refused(Refusal::LeaseNotOpened(NodeId(2)));
    assert_eq!(change(&mut state, open(2)), refused);
    change(&mut state, open(1));
    let since = Some(OWNED);
    assert_eq!(roles(&state), [AddressRole::Owner { since }, NONE, NONE]);
    change(&mut state, open(2));
    assert_eq!(change(&mut state, open(2)), refused);
}

#[test]
fn after_a_fork_no_grant_counts_before_the_engine_has_the_table_of_the_cluster() {
    let (now, until) = (Instant::BOOT + LENGTH, Instant::BOOT + 2 * LENGTH);
    let (group, active) = (
        three_leases(),
        Some(Lease {
            epoch: OWNED,
            until,
        }),
    );
    let start = group.leases().lease_of(NodeId(1)).unwrap().start.clone();
    let mut rules = ForwardingRules::new(NodeId(1), start);
    rules.state_changed(&plain());
    assert_eq!(rules.lease(active, now), active);
    rules.state_changed(&group);
    for is_installed in [false, true] {
        let voters = [NodeId(1), NodeId(2)];
        for from in voters {
            rules.reply_received(OWNED, until, from, vec![voters.into()]);
        }
        let lease = rules.lease(active, until).unwrap();
        assert_eq!(lease.until > until, is_installed);
        rules.table_installed(Some(OWNED));
    }
}

#[test]
fn an_address_has_no_holder_until_the_last_one_has_reported_or_is_closed() {
    for is_closed in [false, true] {
        let mut state = three_leases();
        let since = move_vip(&mut state, 1, false);
        reached(&mut state, 0, Epoch(since.0 - 1));
        reached(&mut state, 2, since);
        assert_eq!(roles(&state), [NONE; 3]);
        // A second move must still wait for the original owner.
        let since = move_vip(&mut state, 2, false);
        change(&mut state, LeaseChange::Revoke(LEASES[0]));
        assert_eq!(roles(&state), [NONE; 3]);
        if is_closed {
            change(&mut state, LeaseChange::Close(LEASES[0]));
        } else {
            reached(&mut state, 0, since);
        }
        let since = Some(Epoch(since.0 + 1));
        assert_eq!(roles(&state), [NONE, NONE, AddressRole::Owner { since }]);
    }
}

/// Returns the handover of the service at [`VIP`], with one connection to `server`.
fn hand_over(epoch: Epoch, since: Epoch, server: ServerId) -> Control {
    let service = VirtualServiceId(1);
    let key = ConnectionKey {
        client: [192, 0, 2, 1].into(),
        port: 9,
        service,
        vip_port: 80,
    };
    let handover = Handover {
        recorded: vec![service],
        finished: Vec::new(),
        records: vec![(key, server.into())],
    };
    Control::HandOver {
        epoch,
        since,
        handover,
    }
}

/// Returns [`three_leases`] with servers that need no check, so that the services have homes.
fn three_leases_with_homes() -> State {
    let mut state = three_leases();
    let text = conf::print(&state.current().unwrap().file);
    let text = text
        .replace("connect", "none")
        .replace("tunnel", "tunnel noping");
    let control = Control::apply_text(text, BTreeMap::new(), None, "root").unwrap();
    apply(&mut state, control);
    state
}

#[test]
fn the_end_of_the_leases_leaves_orphans_unless_the_active_atm_goes_on_serving() {
    type Prepare = fn(&mut State);
    let cases: [(&str, Prepare, u64, bool); 5] = [
        ("its own address", |_| (), 0, false),
        ("the merge of a fork", |_| (), 9, true),
        ("a move", |it| _ = move_vip(it, 1, false), 0, true),
        ("ECMP", |it| _ = move_vip(it, 0, true), 0, true),
        (
            "a revoked lease",
            |it| _ = change(it, LeaseChange::Revoke(LEASES[0])),
            0,
            true,
        ),
    ];
    for (what, prepare, above, has_orphans) in cases {
        let (mut state, above) = (three_leases_with_homes(), Epoch(above));
        prepare(&mut state);
        change(&mut state, LeaseChange::End { above });
        let homes = state.homes(VirtualServiceId(1)).unwrap();
        assert_eq!(homes.has_orphans, has_orphans, "{what}");
    }
}

#[test]
fn a_move_leaves_orphans_unless_the_last_owner_hands_its_connections_over() {
    let (owner, known, unknown) = (LEASES[0], ServerId(1), ServerId(9));
    for (what, command, has_orphans) in [
        ("a handover", Some(hand_over(owner, OWNED, known)), false),
        ("none", None, true),
        (
            "another ATM's",
            Some(hand_over(LEASES[1], OWNED, known)),
            true,
        ),
        (
            "an earlier one",
            Some(hand_over(owner, Epoch(0), known)),
            true,
        ),
        (
            "a refused record",
            Some(hand_over(owner, OWNED, unknown)),
            true,
        ),
    ] {
        let mut state = three_leases_with_homes();
        move_vip(&mut state, 1, false);
        assert!(state.leases().awaits_handover(owner));
        command.map(|it| apply(&mut state, it));
        let since = move_vip(&mut state, 2, false);
        reached(&mut state, 0, since);
        let homes = state.homes(VirtualServiceId(1)).unwrap();
        let found = (homes.has_orphans, state.connections().len());
        assert_eq!(found, (has_orphans, usize::from(!has_orphans)), "{what}");
    }
}

#[test]
fn sharing_begins_and_ends_without_interrupting_the_atm_that_stays() {
    let shared = |slot, is_owner| AddressRole::Ecmp { slot, is_owner };
    let mut state = three_leases();
    let since = move_vip(&mut state, 0, true);
    assert_eq!(roles(&state), [shared(0, true), NONE, NONE]);
    reached(&mut state, 0, since);
    let all = [shared(0, true), shared(1, false), shared(2, false)];
    assert_eq!(roles(&state), all);

    let since = move_vip(&mut state, 1, false);
    reached(&mut state, 0, since);
    assert_eq!(roles(&state), [NONE, shared(1, true), NONE]);
    reached(&mut state, 2, since);
    let since = Some(since);
    assert_eq!(roles(&state), [NONE, AddressRole::Owner { since }, NONE]);
}

#[test]
fn a_removed_address_that_returns_still_waits_for_its_last_holder() {
    let mut state = three_leases();
    apply(
        &mut state,
        with_hosts(3, [format!("{} prefer=10.0.0.2", ADDRESSES[1])]),
    );
    // The removed VIP's service is kept while it may have connections.
    assert_eq!(Supervisor::leftovers(&state), None);
    change(&mut state, LeaseChange::Release(vec![VIP]));
    apply(&mut state, configuration(true));
    move_vip(&mut state, 1, false);
    assert_eq!(roles(&state), [NONE; 3]);
}

#[test]
fn batches_are_fenced_by_their_lease_and_their_number() {
    let mut state = three_leases();
    let service = *state.services().keys().next().unwrap();
    assert_eq!(state.leases.take_batch(LEASES[1], 5), Ok(()));
    assert_eq!(
        state.leases.take_batch(LEASES[1], 5),
        Err(Refusal::StaleBatch(5))
    );
    assert_eq!(
        state.leases.writer_role(&state.catalog, LEASES[1], service),
        Err(Refusal::NotOwner(VIP))
    );
    change(&mut state, LeaseChange::Revoke(LEASES[1]));
    assert_eq!(
        state.leases.take_batch(LEASES[1], 6),
        Err(Refusal::NoLease(LEASES[1]))
    );
}

#[test]
fn a_fork_can_only_end_the_leases_and_raises_the_fencing_token() {
    let group = three_leases();
    let lease = |change| {
        Command::Control(Control::Lease {
            epoch: OWNED,
            change,
        })
    };
    assert!(!Fork::accepts(&lease(LeaseChange::Close(LEASES[1]))));
    let mut fork = Fork::new(group.clone());
    fork.apply(lease(LeaseChange::End { above: Epoch(0) }), &group);
    assert_eq!(roles(fork.state()), [AddressRole::Owner { since: None }; 3]);
    assert!(fork.state().last_epoch() > group.last_epoch());
}

#[test]
fn a_sole_voter_needs_a_second_grant_and_takes_over_after_its_own() {
    let state = three_leases();
    let sole = || vec![BTreeSet::from([NodeId(1)])];
    let mut rules = ForwardingRules::new(NodeId(1), "1".to_owned());
    rules.state_changed(&state);
    rules.table_installed(Some(OWNED));
    rules.reply_received(OWNED, ms(1000), NodeId(1), sole());
    assert_eq!(rules.lease(None, ms(1001)), None);
    rules.reply_received(OWNED, ms(1000), NodeId(2), sole());
    let (epoch, until) = (OWNED, ms(1100));
    assert_eq!(rules.lease(None, ms(1001)), Some(Lease { epoch, until }));

    let mut grantor = Grantor::new(ms(0));
    grantor.reply(&state, &renewal(&state, 2), sole(), ms(1000));
    grantor.reply(&state, &renewal(&state, 1), sole(), ms(1050));
    assert_eq!(
        grantor.expiry(NodeId(1), &state),
        ms(1000) + lease_wait(LENGTH)
    );
    let refused = grantor.reply(&plain(), &renewal(&state, 2), sole(), ms(1060));
    assert!(
        refused.voters.is_empty(),
        "a plain cluster waits for no grant"
    );
}

#[test]
fn the_end_of_the_active_lease_shortens_the_node_lease_to_its_grants() {
    let mut rules = ForwardingRules::new(NodeId(1), "1".to_owned());
    let (epoch, until) = (OWNED, ms(1100));
    let active = Some(Lease { epoch, until });
    assert_eq!(rules.lease(active, ms(1000)), active);
    rules.state_changed(&three_leases());
    assert_eq!(rules.lease(active, ms(1001)), active);
    assert!(rules.lease(None, ms(1002)).unwrap().until < ms(1002));
}

#[test]
fn a_lagging_atm_is_revoked_but_none_for_the_supervisors_own_pause() {
    let state = three_leases();
    let stale = renewal(&state, 2);
    let mut supervisor = Supervisor::new(NodeId(1), 2 * LENGTH, ms(0));
    let lease = state.leases().node_lease(LEASES[1]).unwrap();
    let mut cause = |now, renews: bool| {
        if renews {
            supervisor.renewal_received(stale.clone(), now);
        }
        supervisor.observe(&state, stale.applied + 1, now);
        supervisor.cause(&state, lease, now)
    };
    assert_eq!(cause(ms(10), true), None);
    assert_eq!(cause(ms(5000), false), None);
    let first = (5000..9000)
        .step_by(50)
        .find(|at| cause(ms(*at), true).is_some());
    assert_eq!(first.map(ms), Some(ms(5000) + LAG_MAX));
    assert_eq!(cause(ms(8050), true), Some(Cause::Lagging));
}

#[test]
fn a_supervisor_that_hears_no_quorum_suspects_itself_for_a_while() {
    let (state, detection) = (three_leases(), 2 * LENGTH);
    let lease = state.leases().node_lease(LEASES[1]).unwrap();
    for (renewing, delay) in [(&[1, 3][..], Duration::ZERO), (&[1], SELF_SUSPICION_MAX)] {
        let mut supervisor = Supervisor::new(NodeId(1), detection, ms(0));
        supervisor.set_voters(&vec![[1, 2, 3].map(NodeId).into()], ms(0));
        let revoked = (0..20_000).step_by(50).map(ms).find(|now| {
            for node in renewing {
                supervisor.renewal_received(renewal(&state, *node), *now);
            }
            supervisor.observe(&state, 0, *now);
            supervisor.cause(&state, lease, *now).is_some()
        });
        assert_eq!(revoked, Some(ms(0) + detection + delay));
    }
}

const NONE: AddressRole = AddressRole::None;

pub(super) fn with_hosts(atms: usize, hosts: impl IntoIterator<Item = String>) -> Control {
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
fn apply(state: &mut State, control: Control) -> Response {
    let command = Command::Control(control);
    assert_eq!(
        Command::decode(&command.encode(Level::FIRST)).unwrap(),
        command
    );
    let response = state.apply(command);
    assert_eq!(State::decode(&state.encode()).unwrap(), *state);
    response
}

fn change(state: &mut State, change: LeaseChange) -> Response {
    apply(
        state,
        Control::Lease {
            epoch: OWNED,
            change,
        },
    )
}

fn open(node: u64) -> LeaseChange {
    LeaseChange::Open {
        node: NodeId(node),
        start: "1".to_owned(),
        length: LENGTH,
    }
}

fn plain() -> State {
    let mut state = State::default();
    apply(&mut state, configuration(true));
    for node in 1..=3 {
        apply(&mut state, register(NodeId(node), 1));
    }
    let begin = begin_epoch(1, "10.0.0.1", 1, LENGTH);
    apply(&mut state, begin);
    state
}

fn three_leases() -> State {
    let mut state = plain();
    for node in 1..=3 {
        assert_eq!(change(&mut state, open(node)), Response::Changed(true));
    }
    state
}

/// Moves the first address to one of [`LEASES`], and returns the epoch that the ATMs must reach for
/// the move to complete.
fn move_vip(state: &mut State, to: usize, is_ecmp: bool) -> Epoch {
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

fn reached(state: &mut State, lease: usize, last_epoch: Epoch) {
    let lease = LEASES[lease];
    change(state, LeaseChange::Reached { lease, last_epoch });
}

fn roles(state: &State) -> [AddressRole; 3] {
    LEASES.map(|lease| state.leases().address_role(VIP, Some(lease)))
}

fn renewal(state: &State, node: u64) -> Renewal {
    Renewal {
        node: NodeId(node),
        start: "1".to_owned(),
        lease: Some(Epoch(node)),
        length: LENGTH,
        progress: Progress::from_state(state),
        recorded: Some(state.homes_version()),
        ..Renewal::default()
    }
}
