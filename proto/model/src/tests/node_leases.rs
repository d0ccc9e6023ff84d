//! The replicated table of node leases, and the moves of addresses.

use std::collections::BTreeMap;

use crate::command::{Command, Control, Refusal, Response};
use crate::connections::ConnectionKey;
use crate::connections::handover::Handover;
use crate::ha::node_leases::LeaseChange;
use crate::ha::ownership::AddressRole;
use crate::ids::{Epoch, NodeId, ServerId, VirtualServiceId};
use crate::state::State;
use crate::state::fork::Fork;
use crate::testing::*;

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
fn an_address_has_no_owner_until_the_last_one_has_reported_or_is_closed() {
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

#[test]
fn the_end_of_the_leases_leaves_unsynced_connections_unless_the_active_atm_goes_on_serving() {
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
    for (what, prepare, above, has_unsynced) in cases {
        let (mut state, above) = (three_leases_with_hashing(), Epoch(above));
        prepare(&mut state);
        change(&mut state, LeaseChange::End { above });
        let hashing = state.hashing(VirtualServiceId(1)).unwrap();
        assert_eq!(hashing.has_unsynced, has_unsynced, "{what}");
    }
}

#[test]
fn a_move_leaves_unsynced_connections_unless_the_last_owner_hands_its_connections_over() {
    let (owner, known, unknown) = (LEASES[0], ServerId(1), ServerId(9));
    for (what, command, has_unsynced) in [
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
        let mut state = three_leases_with_hashing();
        move_vip(&mut state, 1, false);
        assert!(state.leases().awaits_handover(owner));
        command.map(|it| apply(&mut state, it));
        let since = move_vip(&mut state, 2, false);
        reached(&mut state, 0, since);
        let hashing = state.hashing(VirtualServiceId(1)).unwrap();
        let found = (hashing.has_unsynced, state.connections().len());
        assert_eq!(found, (has_unsynced, usize::from(!has_unsynced)), "{what}");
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
    commands.push(Control::HashingRecorded { epoch, version: 6 });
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
        updates: Vec::new(),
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

/// Returns [`three_leases`] with servers that need no check, so that the services have hash tables.
fn three_leases_with_hashing() -> State {
    let mut state = three_leases();
    let text = conf::print(&state.current().unwrap().file);
    let text = text
        .replace("connect", "none")
        .replace("tunnel", "tunnel noping");
    let control = Control::apply_text(text, BTreeMap::new(), None, "root").unwrap();
    apply(&mut state, control);
    state
}
