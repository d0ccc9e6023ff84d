//! Tests the order of the failover state machine's actions, from election to lease and back (P1,
//! P3).

use std::time::Duration;

use Action::{
    AwaitSuccessor, Barrier, Begin, CatchUp, Deposed, Elected, Idle, Propose, ProposeConfig,
    QueryLeaseWait, Respond, StopForwarding, TestCommit, Transfer, Wait,
};
use ActionResult::{
    BarrierPassed, CaughtUp, Committed, LeaseWait, Proposed, Stopped, Successor, Transferred,
};
use model::command::{Control, Refusal, Response};
use model::ids::{Epoch, NodeId};
use model::testing::{begin_epoch, ms};

use crate::takeover::{Action, ActionResult, Failover, Observation, SwitchoverError};

const LEASE: Duration = Duration::from_millis(270);
const TERM: u64 = 7;

fn leading(term: u64) -> Observation {
    Observation {
        leading: Some(term),

        configured: true,
        latest: Epoch(0),
    }
}

fn following() -> Observation {
    Observation {
        leading: None,
        ..leading(0)
    }
}

fn begun(epoch: u64, longest: Duration) -> ActionResult {
    Proposed(Ok(Response::EpochBegun {
        epoch: Epoch(epoch),
        longest_older_lease: longest,
    }))
}

fn failover() -> Failover {
    Failover::new(NodeId(1), "atm1".to_owned(), LEASE)
}

fn begin() -> Action {
    Propose(begin_epoch(1, "atm1", TERM, LEASE))
}

/// Returns a state machine that was elected and proposed its epoch, at 1 ms.
fn claiming() -> Failover {
    let mut failover = failover();
    assert_eq!(failover.step(leading(TERM), ms(1)), Elected(TERM));
    assert_eq!(failover.step(leading(TERM), ms(1)), begin());
    failover
}

/// Returns a state machine that became active in epoch 3, at 10 ms.
fn active() -> Failover {
    let mut failover = claiming();
    failover.complete(begun(3, Duration::ZERO), ms(5));
    assert_eq!(failover.step(leading(TERM), ms(5)), Barrier);
    failover.complete(BarrierPassed(true), ms(6));
    assert!(matches!(
        failover.step(leading(TERM), ms(6)),
        QueryLeaseWait { .. }
    ));
    failover.complete(LeaseWait(Some(ms(10))), ms(6));
    assert!(matches!(failover.step(leading(TERM), ms(10)), Begin { .. }));
    failover
}

fn switch_to(failover: &mut Failover, atm: u64, at: u64) {
    let begun = failover.switchover(NodeId(atm), format!("atm{atm}"), ms(at));
    assert_eq!(begun, Ok(()));
}

/// Completes the first step of a switchover that was requested at 1000 ms.
fn pass_test_commit(failover: &mut Failover, see: Observation) {
    assert_eq!(failover.step(see, ms(1000)), TestCommit);
    failover.complete(Committed(true), ms(1000));
}

#[test]
fn from_election_to_forwarding() {
    let mut failover = failover();
    assert_eq!(failover.step(following(), ms(0)), Idle);
    let bare = Observation {
        configured: false,
        ..leading(TERM)
    };
    assert_eq!(failover.step(bare, ms(1)), Elected(TERM));
    assert_eq!(failover.step(bare, ms(1)), ProposeConfig);
    assert_eq!(failover.step(bare, ms(2)), Idle, "one thing at a time");
    failover.complete(
        Proposed(Ok(Response::Applied(model::ids::ConfigNumber(1)))),
        ms(3),
    );
    assert_eq!(failover.step(leading(TERM), ms(3)), Wait(ms(5)));
    assert_eq!(failover.step(leading(TERM), ms(5)), begin());
    failover.complete(begun(1, LEASE), ms(8));
    assert_eq!(failover.step(leading(TERM), ms(8)), Barrier);
    failover.complete(BarrierPassed(true), ms(9));
    let ask = QueryLeaseWait {
        term: TERM,
        longest: LEASE,
    };
    assert_eq!(failover.step(leading(TERM), ms(9)), ask);
    failover.complete(LeaseWait(Some(ms(100))), ms(9));
    assert_eq!(failover.step(leading(TERM), ms(10)), Wait(ms(100)));
    assert_eq!(failover.step(leading(TERM), ms(99)), Wait(ms(100)));
    assert_eq!(failover.active(), None);
    let begins = Begin {
        term: TERM,
        epoch: Epoch(1),
        length: LEASE,
    };
    assert_eq!(failover.step(leading(TERM), ms(100)), begins);
    assert_eq!(failover.active(), Some(Epoch(1)));
    assert_eq!(failover.step(leading(TERM), ms(101)), Idle);
    let timeline = failover.timeline();
    assert_eq!(
        [
            timeline.leader,
            timeline.begun,
            timeline.table,
            timeline.wait_until,
            timeline.claimed
        ],
        [1, 8, 9, 100, 100].map(ms)
    );
}

#[test]
fn a_term_lost_during_the_claim_never_forwards() {
    let mut failover = claiming();
    failover.complete(begun(1, LEASE), ms(2));
    assert_eq!(failover.step(following(), ms(3)), Idle);
    assert_eq!(failover.step(leading(TERM + 2), ms(4)), Elected(TERM + 2));
}

#[test]
fn a_lost_ownership_is_reported_once() {
    let mut failover = active();
    assert_eq!(failover.step(following(), ms(20)), Deposed(Epoch(3)));
    assert_eq!(failover.step(following(), ms(20)), Idle);
    let mut failover = active();
    let next = leading(TERM + 1);
    assert_eq!(failover.step(next, ms(20)), Deposed(Epoch(3)));
    assert_eq!(failover.step(next, ms(20)), Elected(TERM + 1));
}

#[test]
fn what_is_refused_is_tried_again_after_a_second_and_what_was_not_committed_at_once() {
    let mut failover = claiming();
    failover.complete(Proposed(Err("no quorum".to_owned())), ms(10));
    assert_eq!(failover.step(leading(TERM), ms(10)), Wait(ms(12)));
    assert_eq!(failover.step(leading(TERM), ms(12)), begin());
    let refused = Response::Refused(Refusal::Unknown);
    failover.complete(Proposed(Ok(refused)), ms(20));
    assert_eq!(failover.step(leading(TERM), ms(20)), Wait(ms(1020)));
    assert_eq!(failover.step(leading(TERM), ms(1020)), begin());
}

#[test]
fn an_engine_that_ended_gives_the_claim_up_without_a_spin() {
    let mut failover = claiming();
    failover.complete(begun(1, LEASE), ms(2));
    assert_eq!(failover.step(leading(TERM), ms(2)), Barrier);
    failover.complete(BarrierPassed(false), ms(3));
    assert_eq!(failover.step(leading(TERM), ms(3)), Idle);
    assert_eq!(failover.step(leading(TERM), ms(4)), Elected(TERM));
}

#[test]
fn a_switchover_stops_forwarding_then_ends_the_epoch_then_transfers() {
    let mut failover = active();
    switch_to(&mut failover, 3, 1000);
    let see = leading(TERM);
    let catch_up = |deadline| CatchUp(NodeId(3), ms(deadline));
    pass_test_commit(&mut failover, see);
    let first = failover.step(see, ms(1000));
    assert_eq!(first, catch_up(6000), "most of the log");
    assert_eq!(failover.step(see, ms(1001)), Idle);
    failover.complete(CaughtUp(true), ms(1002));
    assert_eq!(failover.step(see, ms(1002)), StopForwarding);
    failover.complete(Stopped, ms(1003));
    let end = Control::EndEpoch {
        epoch: Epoch(3),
        handover: Default::default(),
    };
    assert_eq!(failover.step(see, ms(1003)), Propose(end));
    failover.complete(Proposed(Ok(Response::HandedOver(Vec::new()))), ms(1004));
    assert_eq!(failover.step(see, ms(1004)), catch_up(2003));
    failover.complete(CaughtUp(true), ms(1005));
    assert_eq!(failover.step(see, ms(1005)), Transfer(NodeId(3)));
    failover.complete(Transferred(Ok(())), ms(1005));
    assert_eq!(
        failover.step(see, ms(1005)),
        AwaitSuccessor(Epoch(3), ms(6003))
    );
    // Losing Raft leadership does not complete the switchover; only the successor's epoch does.
    assert_eq!(failover.step(following(), ms(1006)), Idle);
    let taken = Some((Epoch(4), "atm3".to_owned()));
    failover.complete(Successor(taken), ms(1010));
    let Respond(Ok(done)) = failover.step(following(), ms(1010)) else {
        panic!("no answer");
    };
    assert_eq!((done.from.as_str(), done.to.as_str()), ("atm1", "atm3"));
    assert_eq!(done.elapsed, Duration::from_millis(10));
    assert_eq!(failover.step(following(), ms(1011)), Idle);
}

#[test]
fn a_successor_that_is_lost_on_the_way_leaves_the_lead_here() {
    let ended = || Proposed(Ok(Response::HandedOver(Vec::new())));
    let until_the_transfer = vec![CaughtUp(true), Stopped, ended()];
    let mut until_its_ownership = until_the_transfer.clone();
    until_its_ownership.extend([CaughtUp(true), Transferred(Ok(()))]);
    for (before, lost) in [
        (until_the_transfer, CaughtUp(false)),
        (until_its_ownership, Successor(None)),
    ] {
        let mut failover = active();
        switch_to(&mut failover, 2, 1000);
        let see = leading(TERM);
        pass_test_commit(&mut failover, see);
        for done in before.into_iter().chain([lost]) {
            assert_ne!(failover.step(see, ms(1000)), Idle);
            failover.complete(done, ms(1000));
        }
        let lost = SwitchoverError::Lost("atm2".to_owned());
        assert_eq!(failover.step(see, ms(6000)), Respond(Err(lost)));
        assert_eq!(failover.step(see, ms(6000)), Elected(TERM));
    }
}

#[test]
fn a_successor_that_does_not_catch_up_changes_nothing() {
    let mut failover = active();
    switch_to(&mut failover, 3, 1000);
    let see = leading(TERM);
    pass_test_commit(&mut failover, see);
    assert!(matches!(
        failover.step(see, ms(1000)),
        CatchUp(NodeId(3), _)
    ));
    failover.complete(CaughtUp(false), ms(6000));
    assert!(matches!(
        failover.step(see, ms(6000)),
        Respond(Err(SwitchoverError::Behind(name, _))) if name == "atm3"
    ));
    assert_eq!(failover.active(), Some(Epoch(3)));
    assert_eq!(failover.step(see, ms(6000)), Idle);
    assert_eq!(
        failover.step(following(), ms(6001)),
        Deposed(Epoch(3)),
        "what happened meanwhile is seen then"
    );
}

#[test]
fn a_switchover_whose_test_commit_fails_stops_nothing() {
    let mut failover = active();
    switch_to(&mut failover, 3, 120);
    assert_eq!(failover.step(leading(TERM), ms(120)), TestCommit);
    failover.complete(Committed(false), ms(900));
    let failed = Respond(Err(SwitchoverError::NoQuorum));
    assert_eq!(failover.step(leading(TERM), ms(900)), failed);
    assert_eq!(failover.active(), Some(Epoch(3)));
}
