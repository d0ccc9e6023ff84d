//! Tests the controller's choice of successor. The lease simulation tests that every choice is
//! safe.

use std::collections::BTreeMap;

use model::command::Command;
use model::ha::beacon::Role;
use model::ha::node_leases::LeaseChange;
use model::state::MemberEntry;

use super::*;
use crate::condition::Kind;

const LEASE: Duration = Duration::from_millis(900);
const TICK: Duration = Duration::from_millis(10);

fn name(id: u64) -> String {
    format!("10.0.0.{id}")
}

fn ready_beacon(sender: u64, epoch: u64) -> Event {
    Event::Beacon(Beacon {
        node: NodeId(sender),
        role: Role::Standby,
        epoch: Epoch(epoch),
        lease: LEASE,
        is_ready: true,
        sent: Instant::BOOT,
        acknowledges: None,
    })
}

/// The first of three ATMs, which has won an election. Its actions succeed by default.
struct Rig {
    controller: Controller,
    leases: Leases,
    state: State,
    term: Term,
    /// The number of test commits and proposals that will still fail.
    lost_commits: u32,
    link: Link,
    fork: Option<State>,
    /// The number of entries that wait for their commit.
    waiting: u64,
    is_log_full: bool,
    is_migrating: bool,
    now: Instant,
}

impl Rig {
    fn new() -> Self {
        Self::with_file(
            "AtmPool a\nAddAtm 10.0.0.1\nAddAtm 10.0.0.2\nAddAtm 10.0.0.3\nEndAtmPool\n",
        )
    }

    fn with_file(file: &str) -> Self {
        let (me, now, mut state) = (NodeId(1), Instant::BOOT + LEASE * 9, State::default());
        let version = Control::apply_text(file, BTreeMap::new(), None, "test");
        state.apply(Command::Control(version.unwrap()));
        let mut leases = Leases::new(me, String::new(), LEASE, LEASE, now);
        leases.set_voters(0, 0, vec![[1, 2, 3].map(NodeId).into()], now);
        let settings = Settings {
            me,
            name: name(1),
            heartbeat: LEASE / 4,
            lease: LEASE,
            detection: LEASE,
        };
        let controller = Controller::new(settings, now);
        Self {
            controller,
            leases,
            state,
            term: 1,
            lost_commits: 0,
            link: Link::default(),
            fork: None,
            waiting: 0,
            is_log_full: false,
            is_migrating: false,
            now,
        }
    }

    /// Advances by one tick. In `atms`, `+` is fit, `f` is faulty, `x` is degraded, `?` has not
    /// reported its fitness, `l` is a learner, and `d` is dead but listed as fit in the peer table.
    /// `L` is a dead learner, `h` waits for its disk, `s` reports a slow one, and `k` runs
    /// keepalived. `p` has a closed port at 10.0.0.100.
    fn step(&mut self, atms: &str, events: Vec<Event>) -> Step {
        let fault = |atm| match atm {
            'f' => Some((Kind::NoCarrier, String::new())),
            's' => Some((Kind::DiskSlow, String::new())),
            'p' => Some((Kind::PortDown, String::new())),
            'x' => Some((Kind::Loss, String::new())),
            _ => None,
        };
        let members = Vec::from_iter((1..).zip(atms.chars()).map(|(id, atm)| Member {
            id: NodeId(id),
            name: name(id),
            is_voter: !"lL".contains(atm),
            is_stopping: false,
            matched: Some(0),
            migration: self.is_migrating.then(|| MigrationHost {
                runs_keepalived: atm == 'k',
                macs: vec![name(id)],
                address: None,
            }),
            fitness: (atm != '?').then(|| Fitness {
                faults: BTreeMap::from_iter(fault(atm)),
                impaired: [[10, 0, 0, 100].into()].into(),
                ..Fitness::default()
            }),
        }));
        self.now = self.now + TICK;
        for (id, atm) in (1..)
            .zip(atms.chars())
            .filter(|(_, it)| !"dL".contains(*it))
        {
            let round = self.leases.leader.start_round(self.term, self.now);
            if id != 1 {
                self.leases.leader.response_received(
                    round,
                    NodeId(id),
                    Default::default(),
                    self.now,
                );
            }
            if atm != 'h' {
                self.leases.round_synced(NodeId(id), self.now);
            }
        }
        let seen = Observation {
            replicated: &self.state,
            applied: 0,
            fork: self.fork.as_ref(),
            last_index: self.waiting,
            leading: Some(self.term),
            members: &members,
            fitness: members[0].fitness.as_ref().unwrap(),
            is_registered: true,
            is_stopping: false,
            is_enabling: false,
            is_migrating: self.is_migrating,
            is_disk_stalled: false,
            is_log_full: self.is_log_full,
            link: Some(self.link),
        };
        self.controller
            .step(events, &mut self.leases, seen, self.now)
    }

    fn open_node_lease(&mut self, node: NodeId) {
        let member = MemberEntry {
            name: name(node.0),
            starts: 1,
            ..MemberEntry::default()
        };
        let (epoch, start, length) = (Epoch(1), String::new(), 10 * LEASE);
        let change = LeaseChange::Open {
            node,
            start,
            length,
        };
        for control in [
            Control::Register { node, member },
            Control::Lease { epoch, change },
        ] {
            self.state.apply(Command::Control(control));
        }
    }

    /// Runs for two seconds, or until a transfer or a refusal.
    fn run(&mut self, atms: &str, event: Option<Event>) -> Result<u64, SwitchoverError> {
        self.run_for(200, atms, event)
    }

    fn run_for(
        &mut self,
        ticks: u32,
        atms: &str,
        event: Option<Event>,
    ) -> Result<u64, SwitchoverError> {
        let mut events = Vec::from_iter(event);
        for _ in 0..ticks {
            let step = self.step(atms, events.split_off(0));
            if let Some(Report::Response(Err(error))) = step.reports.last() {
                return Err(error.clone());
            }
            for (task, action) in step.actions {
                let mut outcome = Outcome::Done;
                if matches!(action, Action::TestCommit | Action::Propose(_))
                    && self.lost_commits > 0
                {
                    self.lost_commits -= 1;
                    events.push(Event::Done(task, Err(String::new())));
                    continue;
                } else if let Action::Merge(..) = action {
                    assert!(self.controller.serving().leader_token.is_some());
                    self.fork = None;
                } else if let Action::Transfer(to) = action {
                    return Ok(to.0);
                } else if let Action::Propose(control) = action {
                    outcome = Outcome::Response(self.state.apply(Command::Control(control)));
                }
                events.push(Event::Done(task, Ok(outcome)));
            }
        }
        assert!(self.controller.serving().leader_token.is_some());
        Ok(1)
    }
}

#[test]
fn a_requested_switchover_goes_to_the_fittest_atm_or_changes_nothing() {
    use SwitchoverError::*;
    let refused = |why: &str| Err(WouldReturn(why.to_owned(), name(1)));
    for (atms, to, expected) in [
        ("+++", None, Ok(2)),
        ("+f+", None, Ok(3)),
        ("+df", None, Ok(3)),
        ("+f+", Some(2), Ok(2)),
        ("+p+", None, Ok(3)),
        ("+p+", Some(3), Ok(3)),
        ("+p+", Some(2), refused("10.0.0.2 cannot serve clients: ")),
        ("+pl", None, refused("10.0.0.2 cannot serve clients: ")),
        ("+dl", None, Err(NoSuccessor)),
        ("+d+", Some(2), Err(Unreachable(name(2)))),
        ("+++", Some(1), Err(AlreadyActive(name(1)))),
        (
            "+++",
            Some(9),
            Err(Unknown(name(9), [1, 2, 3].map(name).join(", "))),
        ),
    ] {
        let (mut rig, to, why) = (Rig::new(), to.map(name), String::new());
        assert_eq!(rig.run("+++", None), Ok(1));
        let request = Event::Switchover(SwitchoverRequest { to, why });
        assert_eq!(rig.run(atms, Some(request)), expected, "{atms}");
        assert_eq!(rig.controller.active().is_some(), expected.is_err());
    }
}

#[test]
fn an_atm_that_is_elected_again_during_a_switchover_serves_again() {
    let mut rig = Rig::new();
    assert_eq!(rig.run("+++", None), Ok(1));
    let (to, why) = (None, String::new());
    let request = Event::Switchover(SwitchoverRequest { to, why });
    assert_eq!(rig.run("+++", Some(request)), Ok(2));
    rig.term = 3;
    let transferred = Event::Done(Task::Leadership, Ok(Outcome::Done));
    assert_eq!(rig.run("+d+", Some(transferred)), Ok(1));
}

/// Over a lossy link, the old ATM of a pair may begin to take over alone before it hears the new.
#[test]
fn an_epoch_of_its_own_fork_is_not_the_success_of_a_switchover() {
    let mut rig = Rig::new();
    assert_eq!(rig.run("+++", None), Ok(1));
    let (to, why) = (None, String::new());
    let request = Event::Switchover(SwitchoverRequest { to, why });
    assert_eq!(rig.run("+++", Some(request)), Ok(2));
    let mut fork = rig.state.clone();
    fork.apply(Command::Control(Control::BeginEpoch {
        node: NodeId(1),
        name: name(1),
        term: 1,
        lease: LEASE,
        above: Epoch(1),
    }));
    rig.fork = Some(fork);
    let transferred = Event::Done(Task::Leadership, Ok(Outcome::Done));
    let reports = rig.step("+++", vec![transferred]).reports;
    let is_lost = |it: &Report| matches!(it, Report::Response(Err(SwitchoverError::Lost(_))));
    assert!(reports.iter().any(is_lost));
}

/// A pair has no node leases just after one ATM has served alone.
#[test]
fn preemption_waits_for_the_node_leases_that_keep_other_addresses_in_place() {
    let mut rig = Rig::with_file(
        "AtmPool a\nAddAtm 10.0.0.2\nAddAtm 10.0.0.1\nAddAtm 10.0.0.3\nPreempt\nEndAtmPool\n\
         VirtualHost 10.0.0.100/24 prefer=10.0.0.1\nEndVirtualHost\n",
    );
    for node in [1, 2].map(NodeId) {
        assert_eq!(rig.run("+++", None), Ok(1), "before {node} has a lease");
        rig.open_node_lease(node);
    }
    assert_eq!(rig.run("+++", None), Ok(2));
}

#[test]
fn a_failback_waits_for_the_hold_down_after_a_move_but_a_failover_does_not() {
    let mut rig = Rig::with_file(
        "AtmPool a\nAddAtm 10.0.0.1\nAddAtm 10.0.0.2\nAddAtm 10.0.0.3\nEndAtmPool\n\
         VirtualHost 10.0.0.100/24 prefer=10.0.0.2,10.0.0.3\nEndVirtualHost\n",
    );
    assert_eq!(rig.run("+++", None), Ok(1));
    (1..=3).for_each(|id| rig.open_node_lease(NodeId(id)));
    for (case, ticks, atms, target, is_released) in [
        ("the first move", 10, "+++", 2, true),
        ("a failover", 10, "+f+", 3, false),
        ("a slow release", 150, "+++", 3, true),
        ("the hold-down", 90, "+++", 3, false),
        ("the failback", 20, "+++", 2, false),
    ] {
        assert_eq!(rig.run_for(ticks, atms, None), Ok(1));
        let ownership = rig.state.ownership([10, 0, 0, 100].into()).unwrap().clone();
        let lease = rig.state.leases().node_lease(ownership.target().0.unwrap());
        assert_eq!(lease.unwrap().node, NodeId(target), "{case}");
        if let Some(moving) = ownership.moving.filter(|_| is_released) {
            let (epoch, last_epoch) = (Epoch(1), moving.since);
            for lease in moving.waits_for {
                let change = LeaseChange::Reached { lease, last_epoch };
                rig.state
                    .apply(Command::Control(Control::Lease { epoch, change }));
            }
        }
    }
}

#[test]
fn a_closed_port_moves_the_active_role_only_if_its_address_follows_that_role() {
    for (options, expected) in [("", 2), ("prefer=10.0.0.2", 1)] {
        let file = format!(
            "AtmPool a\nAddAtm 10.0.0.1\nAddAtm 10.0.0.2\nAddAtm 10.0.0.3\nEndAtmPool\n\
             VirtualHost 10.0.0.100/24 {options}\nEndVirtualHost\n"
        );
        assert_eq!(Rig::with_file(&file).run("p++", None), Ok(expected), "new");
        let mut rig = Rig::with_file(&file);
        assert_eq!(rig.run("+++", None), Ok(1));
        assert_eq!(rig.run("p++", None), Ok(expected), "active");
    }
}

#[test]
fn a_lossy_atm_soon_repeats_a_switchover_that_changed_nothing() {
    let mut rig = Rig::new();
    assert_eq!(rig.run("+++", None), Ok(1));
    rig.lost_commits = 2;
    assert_eq!(rig.run("x++", None), Ok(2));
}

#[test]
fn a_new_leader_and_an_active_atm_with_a_fault_choose_the_same_successor() {
    for (atms, expected) in [
        ("+ff", 1),
        ("ff+", 3),
        ("fd+", 3),
        ("fdf", 1),
        ("flf", 1),
        ("xx+", 3),
        ("xxx", 1),
        ("ffx", 3),
        ("s++", 1),
    ] {
        assert_eq!(Rig::new().run(atms, None), Ok(expected), "new: {atms}");
        let mut rig = Rig::new();
        assert_eq!(rig.run("+++", None), Ok(1));
        assert_eq!(rig.run(atms, None), Ok(expected), "active: {atms}");
    }
}

#[test]
fn without_a_tie_breaker_only_the_beacons_of_learners_count() {
    for (sender, used) in [(2, 0), (3, 7), (9, 0)] {
        let mut rig = Rig::new();
        assert_eq!(rig.run("++l", Some(ready_beacon(sender, 7))), Ok(1));
        assert_eq!(rig.leases.leader.used_epoch(), Epoch(used));
    }
}

#[test]
fn a_ready_beacon_stands_in_for_an_unanswered_status_query() {
    for (beacon, expected) in [(None, 1), (Some(ready_beacon(3, 0)), 3)] {
        let (mut new, mut active) = (Rig::new(), Rig::new());
        (new.link.is_configured, active.link.is_configured) = (true, true);
        assert_eq!(new.run("x??", beacon.clone()), Ok(expected), "new");
        assert_eq!(active.run("+++", None), Ok(1));
        assert_eq!(active.run("x??", beacon), Ok(expected), "active");
    }
}

/// A sole voter without a lease claims one by both routes. Its fork is older than the proposal,
/// which is either applied or still in flight.
#[test]
fn a_proposal_and_a_takeover_without_a_quorum_never_share_an_epoch() {
    for is_applied in [false, true] {
        let mut rig = Rig::new();
        rig.leases
            .set_voters(0, 1, vec![[NodeId(1)].into()], rig.now);
        let before = rig.state.clone();
        rig.link = Link {
            is_configured: true,
            tie_breaker: Some([10, 0, 0, 254].into()),
            has_peer: true,
            has_carrier: true,
            is_deaf: false,
        };
        let (mut events, mut proposed, mut saved) = (Vec::new(), None, None);
        for _ in 0..1000 {
            let step = rig.step("+L", events.split_off(0));
            events.extend(step.request.map(|_| Event::TieBreakerReply(rig.now + TICK)));
            for (task, action) in step.actions {
                if let Action::Propose(control @ Control::BeginEpoch { above, .. }) = action {
                    (proposed, rig.fork) = (Some(Epoch(above.0 + 1)), Some(before.clone()));
                    if is_applied {
                        rig.state.apply(Command::Control(control));
                    }
                } else if let Action::SaveEpoch(epoch) = action {
                    saved = Some(epoch);
                } else {
                    events.push(Event::Done(task, Ok(Outcome::Done)));
                }
            }
        }
        assert!(
            saved.unwrap() > proposed.unwrap(),
            "{saved:?}, {proposed:?}"
        );
    }
}

/// The other ATM may take over alone just before it acknowledges the proposal.
#[test]
fn the_leader_of_a_pair_leaves_the_epochs_of_the_other_atm_alone() {
    let mut rig = Rig::new();
    rig.link.has_peer = true;
    assert_eq!(rig.run("++", None), Ok(1));
    let others = crate::tie_breaker::next_epoch(Epoch(0), 1, 2);
    assert_ne!(rig.controller.active().unwrap().0 % 2, others.0 % 2);
}

#[test]
fn failed_proposals_use_up_no_epochs() {
    let mut rig = Rig::new();
    rig.lost_commits = 3;
    assert_eq!(rig.run("+++", None), Ok(1));
    assert_eq!(rig.controller.active(), Some(Epoch(1)));
}

#[test]
fn only_a_disk_makes_a_leader_stop_waiting_for_its_log() {
    for (atms, forks) in [("+hh", true), ("+dh", true), ("+dd", false), ("+++", false)] {
        let mut rig = Rig::new();
        assert_eq!(rig.run("+++", None), Ok(1));
        rig.waiting = 1;
        let mut actions = (0..300).flat_map(|_| rig.step(atms, Vec::new()).actions);
        assert_eq!(actions.any(|it| it.1 == Action::Fork), forks, "{atms}");
    }
}

#[test]
fn only_a_needed_switchover_goes_through_slow_disks() {
    for (atms, expected) in [("xss", 1), ("xs+", 3), ("fss", 2)] {
        let mut rig = Rig::new();
        assert_eq!(rig.run("+++", None), Ok(1));
        assert_eq!(rig.run(atms, None), Ok(expected), "{atms}");
    }
}

#[test]
fn a_leader_whose_log_is_full_merges_its_fork_and_then_switches_over() {
    let mut rig = Rig::new();
    assert_eq!(rig.run("+++", None), Ok(1));
    (rig.is_log_full, rig.fork) = (true, Some(rig.state.clone()));
    assert_eq!(rig.run("+++", None), Ok(2));
    assert!(rig.fork.is_none());
}

#[test]
fn a_needed_switchover_gives_slow_disks_more_time() {
    for (atms, is_patient) in [("f++", false), ("fss", true)] {
        let mut rig = Rig::new();
        rig.run("+++", None).unwrap();
        let mut steps = std::iter::repeat_with(|| rig.step(atms, Vec::new())).take(200);
        let step = steps.find(|it| it.actions == [(Task::Leadership, Action::TestCommit)]);
        assert_eq!(!step.unwrap().patience.is_zero(), is_patient);
    }
}

#[test]
fn migration_mode_outlasts_keepalived_and_a_foreign_host_but_not_a_cached_reply() {
    // The host with this MAC address answers for the first second.
    for (atms, mac, seconds) in [
        ("+++", name(2), Some(0)),
        ("+++", "foreign".to_owned(), Some(5)),
        ("++k", name(2), None),
    ] {
        let mut rig = Rig::new();
        rig.run("+++", None).unwrap();
        rig.is_migrating = true;
        let mut events = Vec::new();
        let ended = (0..1000).find(|tick| {
            let actions = rig.step(atms, events.split_off(0)).actions;
            if matches!(actions[..], [(_, Action::ProbeAddresses(_))]) {
                let answers =
                    Vec::from_iter((*tick < 100).then(|| ([10, 0, 0, 100].into(), mac.clone())));
                events.push(Event::Done(Task::Migration, Ok(Outcome::Answers(answers))));
            }
            actions == [(Task::Migration, Action::EndMigration)]
        });
        assert_eq!(ended.map(|tick| tick / 100), seconds, "{atms} {mac}");
    }
}

#[test]
fn a_slow_switchover_is_cancelled_if_its_fault_passes() {
    for (later, active) in [("fss", 2), ("sss", 1)] {
        let mut rig = Rig::new();
        rig.run("+++", None).unwrap();
        assert!((0..200).any(|_| !rig.step("fss", Vec::new()).actions.is_empty()));
        let committed = Event::Done(Task::Leadership, Ok(Outcome::Done));
        assert_eq!(rig.run(later, Some(committed)), Ok(active));
    }
}
