//! An ATM resumes with a valid lease, because its clock stood still (ADR-0057). All times are those
//! of that clock, so the pause itself does not show.

use model::ha::node_leases::LeaseChange;
use model::ids::{Epoch, NodeId};
use model::state::State;
use model::testing::*;

use crate::lease::{StandaloneReport, Voters};
use crate::leases::Leases;
use crate::node_leases::rules::{Renewal, Reply};

const TERM: u64 = 5;
/// The log index up to which the paused ATM has applied the log.
const APPLIED: u64 = 20;

#[test]
fn a_leader_stops_for_good_once_a_later_term_has_served() {
    let mut leases = leader(&plain());
    let unread = leases.leader.start_round(TERM, ms(1005));
    leases.leader.served_term_heard(TERM + 1, ms(1010));
    assert!(!forwards(&mut leases, 1010));
    assert!(leases.take_cut_short() && !leases.take_cut_short());
    leases.leader.round_acknowledged(unread, NodeId(3));
    assert!(!forwards(&mut leases, 1011));
}

#[test]
fn an_unread_acknowledgement_revives_no_lease_that_had_expired_before_the_pause() {
    let mut leases = leader(&plain());
    let unread = leases.leader.start_round(TERM, ms(1090));
    leases.leader.served_term_heard(TERM + 1, ms(1110));
    leases.leader.round_acknowledged(unread, NodeId(3));
    assert!(!forwards(&mut leases, 1111));
    assert!(!leases.take_cut_short());
}

#[test]
fn a_leader_forwards_while_its_successor_still_waits() {
    let (mut old, mut new) = (leader(&plain()), start(2, &plain()));
    new.leader
        .served_term_heard(old.leader.served_term(), ms(1000));
    old.leader.vote_granted(TERM + 1, ms(1010));
    old.leader.deposed();
    new.leader.elected(TERM + 1, ms(1010));
    let round = new.leader.start_round(TERM + 1, ms(1010));
    new.leader.round_acknowledged(round, NodeId(1));
    assert!(!forwards(&mut new, 1010));
    old.leader
        .served_term_heard(new.leader.served_term(), ms(1020));
    assert!(forwards(&mut old, 1020) && !old.take_cut_short());

    new.leader.ownership_begun(TERM + 1, Epoch(2), LENGTH);
    assert!(forwards(&mut new, 1030));
    old.leader
        .served_term_heard(new.leader.served_term(), ms(1030));
    assert!(!forwards(&mut old, 1030));
}

#[test]
fn a_deposed_leader_stops_if_the_winner_already_serves_alone() {
    let (mut old, mut new) = (leader(&plain()), start(2, &plain()));
    new.leader.renewed(Epoch(3), ms(1000), LENGTH);
    old.leader.vote_granted(TERM + 1, ms(1010));
    old.leader.deposed();
    new.leader.elected(TERM + 1, ms(1010));
    assert!(forwards(&mut new, 1010));
    old.leader
        .served_term_heard(new.leader.served_term(), ms(1010));
    assert!(!forwards(&mut old, 1010) && old.take_cut_short());
}

#[test]
fn no_term_ends_the_lease_of_a_lone_takeover() {
    let mut leases = leader(&plain());
    leases.leader.renewed(Epoch(7), ms(2000), LENGTH);
    leases.leader.served_term_heard(TERM + 1, ms(2010));
    assert!(forwards(&mut leases, 2010));
}

#[test]
fn a_superseded_leader_loses_its_node_lease_too() {
    let by_term = |it: &mut Leases| it.leader.served_term_heard(TERM + 1, ms(1010));
    let by_lone_epoch = |it: &mut Leases| {
        let (serving, begun) = (Some(Epoch(9)), Epoch(9));
        let round = it.leader.start_round(TERM, ms(1010));
        let report = StandaloneReport { serving, begun };
        it.leader
            .response_received(round, NodeId(2), report, ms(1010));
    };
    for supersede in [by_term as fn(&mut Leases), by_lone_epoch] {
        let mut leases = leader(&three_leases());
        grant(&mut leases, 1, 1000);
        supersede(&mut leases);
        assert!(!forwards(&mut leases, 1010) && leases.take_cut_short());
        grant(&mut leases, 1, 1005);
        assert!(!forwards(&mut leases, 1011), "granted before the pause");
        grant(&mut leases, 1, 1020);
        assert!(forwards(&mut leases, 1020), "the lease was still open");
    }
}

#[test]
fn a_node_lease_ends_at_the_first_reply_that_knows_it_closed() {
    let (open, closed) = (three_leases(), closed());
    for (name, state, applied, is_alone, ends) in [
        ("closed", &closed, APPLIED + 2, false, true),
        ("the member serves alone", &open, APPLIED, true, true),
        ("open", &open, APPLIED + 2, false, false),
        ("the member lags", &plain(), APPLIED - 1, false, false),
    ] {
        let (mut owner, mut member) = (start(2, &open), start(3, state));
        if is_alone {
            member.state_changed(&plain());
            member.leader.renewed(Epoch(9), ms(1000), LENGTH);
        }
        grant(&mut owner, 2, 1000);
        assert!(forwards(&mut owner, 1000));
        let renewal = Renewal {
            node: NodeId(2),
            lease: Some(LEASES[1]),
            applied: APPLIED,
            ..Renewal::default()
        };
        let (reply, _) = member.reply(renewal, (state, applied), None, ms(1010));
        owner.reply_received((Some(LEASES[1]), ms(1010)), NodeId(3), reply, ms(1010));
        assert_eq!(forwards(&mut owner, 1010), !ends, "{name}");
        assert_eq!(owner.take_cut_short(), ends, "{name}");
    }
}

#[test]
fn a_node_lease_that_the_log_ends_is_cut_short_unless_it_has_expired() {
    for (now, is_cut_short) in [(1010, true), (1100, false)] {
        let mut owner = start(2, &three_leases());
        grant(&mut owner, 2, 1000);
        assert!(forwards(&mut owner, 1000));
        owner.state_changed(&closed());
        assert!(!forwards(&mut owner, now));
        assert_eq!(owner.take_cut_short(), is_cut_short);
    }
}

fn voters() -> Voters {
    vec![[1, 2, 3].map(NodeId).into()]
}

/// Returns the leases of `node`, whose engine has the table of `state`.
fn start(node: u64, state: &State) -> Leases {
    let mut leases = Leases::new(NodeId(node), "1".to_owned(), LENGTH, LENGTH, ms(0));
    leases.set_voters(0, 0, voters(), ms(0));
    leases.state_changed(state);
    leases.forwarding.table_installed(leases.own_lease(state));
    leases
}

/// Returns the leases of the first ATM, whose leader lease lasts until 1100 ms.
fn leader(state: &State) -> Leases {
    let mut leases = start(1, state);
    leases.leader.elected(TERM, ms(1000));
    leases.leader.ownership_begun(TERM, OWNED, LENGTH);
    let round = leases.leader.start_round(TERM, ms(1000));
    leases.leader.round_acknowledged(round, NodeId(2));
    assert!(forwards(&mut leases, 1000));
    leases
}

/// Lets all members grant the renewal that `node` sent at `sent`.
fn grant(leases: &mut Leases, node: usize, sent: u64) {
    for from in [1, 2, 3].map(NodeId) {
        let reply = Reply {
            voters: voters(),
            ..Reply::default()
        };
        leases.reply_received((Some(LEASES[node - 1]), ms(sent)), from, reply, ms(sent));
    }
}

/// Returns the state after the second ATM's node lease was closed.
fn closed() -> State {
    let mut state = three_leases();
    change(&mut state, LeaseChange::Revoke(LEASES[1]));
    change(&mut state, LeaseChange::Close(LEASES[1]));
    assert!(state.leases().node_lease(LEASES[1]).is_none());
    state
}

fn forwards(leases: &mut Leases, now: u64) -> bool {
    leases.refresh(ms(now)).is_some_and(|it| ms(now) < it.until)
}
