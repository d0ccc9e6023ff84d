//! Tests of node leases and address ownership, including rules that no simulation covers.

use std::collections::BTreeSet;
use std::time::Duration;

use model::Instant;
use model::ha::node_leases::{LAG_MAX, LeaseChange};
use model::ids::{Epoch, NodeId};
use model::lease::Lease;
use model::state::State;
use model::testing::*;

use crate::lease::lease_wait;
use crate::node_leases::rules::{ForwardingRules, Grantor, Progress, Renewal};
use crate::node_leases::supervisor::{Cause, SELF_SUSPICION_MAX, Supervisor};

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
fn a_removed_address_that_returns_still_waits_for_its_last_owner() {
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

fn renewal(state: &State, node: u64) -> Renewal {
    Renewal {
        node: NodeId(node),
        start: "1".to_owned(),
        lease: Some(Epoch(node)),
        length: LENGTH,
        progress: Progress::from_state(state),
        recorded: Some(state.hashing_version()),
        ..Renewal::default()
    }
}
