//! Tests of the replicated health state: verdicts, admin states, fallback servers, events and
//! scripts.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use Response::{Applied, Changed, EpochBegun, Noted, Refused};

use crate::command::{Command, Control, Refusal, Response};
use crate::health::{
    AdminState, CheckTarget, EventKind, HOST, HealthVerdict, Mode, RUNS_MAX, ScriptStep,
};
use crate::ids::{Epoch, NodeId, ServerId, VirtualServiceId};
use crate::state::State;
use crate::testing::begin_epoch;
use crate::tests::set_admin_state;

const FILE: &str = "\
UserCheck mail\n  Check /usr/bin/smtpAgent\n  Up /etc/up\n  Down /etc/down\nEndUserCheck\n\
Services\n  Service smtp tcp:25 mail fallback=sorry on-down=reset\n  Service imap tcp:143 connect\nEndServices\n\
Servers\n  Server s1 10.0.0.11 tunnel\n  Server s2 10.0.0.12 tunnel noping\n  Server sorry 10.0.0.13 tunnel\nEndServers\n\
ServerPool p rise=2 fall=3\n  AddServer s1 smtp/2 imap/1\n  AddServer s2 smtp/1\n  CheckPortFrequency 7\n  CheckPortTimeout 3\nEndServerPool\n\
AtmPool a\n  AddAtm 10.0.0.1\n  AddAtm 10.0.0.2\nEndAtmPool\n\
VirtualHost 10.0.0.100\n  AddAtmPool a\n  AddServerPool p\nEndVirtualHost\n";

const SMTP: VirtualServiceId = VirtualServiceId(1);
const IMAP: VirtualServiceId = VirtualServiceId(2);
const S1: ServerId = ServerId(1);
const S2: ServerId = ServerId(2);
const SORRY: ServerId = ServerId(3);

fn apply(state: &mut State, control: Control) -> Response {
    let response = state.apply(Command::Control(control));
    assert_eq!(State::decode(&state.encode()).unwrap(), *state, "stored");
    response
}

fn config(state: &mut State, source: &str) {
    let applied = apply(
        state,
        Control::apply_text(source, BTreeMap::new(), None, "10.0.0.1").unwrap(),
    );
    assert!(matches!(applied, Applied(_)), "{applied:?}");
}

/// Applies [`FILE`] with `from` replaced by `to`.
fn edit(state: &mut State, from: &str, to: &str) {
    config(state, &FILE.replace(from, to));
}

fn begin(state: &mut State, node: u64, term: u64) {
    let begun = apply(
        state,
        begin_epoch(
            node,
            &format!("10.0.0.{node}"),
            term,
            Duration::from_millis(100),
        ),
    );
    assert!(matches!(begun, EpochBegun { .. }), "{begun:?}");
}

fn example() -> State {
    let mut state = State::default();
    config(&mut state, FILE);
    begin(&mut state, 1, 1);
    state
}

/// Applies a verdict for the service at its first VIP.
fn verdict(state: &mut State, server: ServerId, service: &str, healthy: bool) -> Response {
    let targets = state.catalog().targets().into_keys();
    let mut targets = targets.filter(|target| target.server == server);
    let target = targets.find(|target| target.service == service);
    let target = target.unwrap_or_else(|| CheckTarget::new(server, service));
    verdict_of(state, target, healthy)
}

fn verdict_of(state: &mut State, target: CheckTarget, healthy: bool) -> Response {
    let epoch = state.leader_epoch().unwrap().epoch;
    apply(state, verdicts(epoch, vec![target], healthy))
}

fn verdicts(epoch: Epoch, targets: Vec<CheckTarget>, healthy: bool) -> Control {
    let verdict = |target| HealthVerdict {
        target,
        healthy,
        is_kept: false,
        reason: "said so".to_owned(),
    };
    Control::Verdicts {
        epoch,
        verdicts: targets.into_iter().map(verdict).collect(),
        at_ms: 1_000,
    }
}

fn order(state: &mut State, server: &str, service: &str, order: AdminState) -> Response {
    apply(state, set_admin_state(server, service, order))
}

fn script(state: &mut State, run: u64, step: ScriptStep) -> Response {
    let epoch = state.leader_epoch().unwrap().epoch;
    let at_ms = 3_000;
    apply(
        state,
        Control::Script {
            epoch,
            run,
            step,
            at_ms,
        },
    )
}

fn kinds(state: &State) -> Vec<EventKind> {
    let since_the_file = state.events().since(1);
    since_the_file.map(|event| event.kind).collect()
}

#[test]
fn a_verdict_takes_out_of_rotation_and_back() {
    let mut state = example();
    assert_eq!(state.share(SMTP), [(S1, 2), (S2, 1)]);
    assert_eq!(verdict(&mut state, S1, "smtp", false), Changed(true));
    assert_eq!(verdict(&mut state, S1, "smtp", false), Changed(false));
    assert_eq!(state.share(SMTP), [(S2, 1)]);
    assert_eq!(state.share(IMAP), [(S1, 1)], "another service of it");
    let (_, found) = state.health().outage(S1, "smtp").unwrap();
    assert_eq!((found.since_ms, found.reason.as_str()), (1_000, "said so"));
    assert_eq!(verdict(&mut state, S1, "smtp", true), Changed(true));
    assert_eq!(state.share(SMTP), [(S1, 2), (S2, 1)]);
    assert_eq!(
        kinds(&state),
        [EventKind::ServiceDown, EventKind::ServiceUp]
    );
}

#[test]
fn a_server_that_answers_no_ping_is_down_with_all_its_services() {
    let mut state = example();
    assert_eq!(verdict(&mut state, S1, HOST, false), Changed(true));
    assert_eq!(state.share(SMTP), [(S2, 1)]);
    assert_eq!(state.share(IMAP), []);
    assert_eq!(
        state.availability().reset(SMTP),
        [S1, SORRY],
        "on-down=reset"
    );
    assert_eq!(state.availability().reset(IMAP), [], "on-down=keep");
    verdict(&mut state, S1, "smtp", false);
    verdict(&mut state, S1, HOST, true);
    assert_eq!(
        state.share(SMTP),
        [(S2, 1)],
        "its service is down by itself"
    );
    assert_eq!(state.share(IMAP), [(S1, 1)]);
}

#[test]
fn a_server_serves_the_vips_at_which_it_answers() {
    let mut state = State::default();
    let (vip4, vip6) = ("10.0.0.100", "fd00::100");
    let both = format!("VirtualHost www.my.org\n  Address {vip4}\n  Address {vip6}\n");
    edit(&mut state, "VirtualHost 10.0.0.100\n", &both);
    begin(&mut state, 1, 1);
    let lookup = |vip: &str, name: &str| {
        let mut services = state.services().iter();
        let found = services
            .find(|(_, entry)| entry.vip == vip.parse::<IpAddr>().unwrap() && entry.name == name);
        *found.unwrap().0
    };
    let (smtp4, smtp6) = (lookup(vip4, "smtp"), lookup(vip6, "smtp"));
    let at = |vip: &str| CheckTarget {
        vip: Some(vip.parse().unwrap()),
        ..CheckTarget::new(S1, "smtp")
    };

    verdict_of(&mut state, at(vip6), false);
    assert_eq!(state.share(smtp4), [(S1, 2), (S2, 1)]);
    assert_eq!(state.share(smtp6), [(S2, 1)]);
    assert_eq!(state.availability().reset(smtp4), [SORRY]);
    assert_eq!(state.availability().reset(smtp6), [S1, SORRY]);
    assert!(
        state.availability().is_healthy(S1, "smtp") && state.health().outage(S1, "smtp").is_some()
    );
    assert_eq!(state.script_runs().len(), 0, "it still works");
    let event = state.events().since(0).last().unwrap();
    assert_eq!(event.text, "at fd00::100: said so");

    verdict_of(&mut state, at(vip4), false);
    assert!(!state.availability().is_healthy(S1, "smtp"));
    assert_eq!(state.script_runs().len(), 1);

    // A service that is down at all of its VIPs also starts as down at a new VIP.
    let three = format!("{both}  Address 10.0.0.101\n");
    edit(&mut state, "VirtualHost 10.0.0.100\n", &three);
    assert!(!state.availability().is_healthy(S1, "smtp"));
    assert!(state.health().is_down(&at("10.0.0.101")));
    let own = FILE.replace("tcp:25 mail", "tcp:25 mail check=server");
    config(&mut state, &own);
    assert!(state.health().is_down(&CheckTarget::new(S1, "smtp")));
}

#[test]
fn what_is_not_checked_gets_no_verdict() {
    let mut state = example();
    for (server, service) in [(S2, HOST), (S2, "imap"), (S1, "pop"), (ServerId(9), "smtp")] {
        let response = verdict(&mut state, server, service, false);
        assert_eq!(response, Refused(Refusal::Unknown), "{server} {service}");
    }
    let late = verdicts(Epoch(9), vec![CheckTarget::new(S1, "smtp")], false);
    let response = apply(&mut state, late);
    assert!(matches!(response, Refused(Refusal::StaleEpoch { .. })));
}

#[test]
fn verdicts_in_one_entry_have_the_effect_of_one_entry_each() {
    let (mut apart, mut together) = (example(), example());
    let unknown = CheckTarget::new(ServerId(9), "smtp");
    let targets: Vec<_> = [unknown]
        .into_iter()
        .chain(apart.catalog().targets().into_keys())
        .collect();
    for target in &targets {
        verdict_of(&mut apart, target.clone(), false);
    }
    let all = verdicts(together.leader_epoch().unwrap().epoch, targets, false);
    assert_eq!(apply(&mut together, all.clone()), Changed(true));
    assert!(!together.availability().is_healthy(S1, "smtp"));
    assert_eq!(together.health, apart.health);
    assert_eq!(apply(&mut together, all), Changed(false));
}

#[test]
fn verdicts_end_with_what_is_checked() {
    let mut state = example();
    verdict(&mut state, S1, HOST, false);
    verdict(&mut state, S1, "imap", false);
    verdict(&mut state, S2, "smtp", false);
    edit(&mut state, "10.0.0.11 tunnel", "10.0.0.11 tunnel noping");
    assert_eq!(state.share(SMTP), [(S1, 2)], "nobody pings it any more");
    assert_eq!(state.share(IMAP), []);
    edit(&mut state, "tcp:143 connect", "tcp:143 none");
    assert_eq!(state.share(IMAP), [(S1, 1)], "nobody checks it any more");
}

#[test]
fn the_fallback_serves_when_no_other_server_does() {
    let mut state = example();
    verdict(&mut state, S1, "smtp", false);
    assert_eq!(state.share(SMTP), [(S2, 1)]);
    order(&mut state, "s2", HOST, AdminState::Drain { sticky: true });
    assert_eq!(state.share(SMTP), [(S2, 0), (SORRY, 1)]);
    order(&mut state, "s2", HOST, AdminState::Disable);
    assert_eq!(state.share(SMTP), [(SORRY, 1)]);
    assert_eq!(verdict(&mut state, SORRY, "smtp", false), Changed(true));
    assert_eq!(state.share(SMTP), []);
    verdict(&mut state, S1, "smtp", true);
    assert_eq!(state.share(SMTP), [(S1, 2)]);
}

/// A healthy server keeps its connections even if it takes no new ones.
#[test]
fn a_draining_server_keeps_its_connections() {
    let mut state = example();
    order(&mut state, "s1", HOST, AdminState::Disable);
    assert_eq!(state.share(SMTP), [(S2, 1)]);
    assert_eq!(state.availability().serving(SMTP), [S1, S2, SORRY]);
    verdict(&mut state, S1, "smtp", false);
    assert_eq!(state.availability().serving(SMTP), [S2, SORRY]);
    assert_eq!(state.catalog().offering(SMTP), [S1, S2, SORRY]);
    edit(
        &mut state,
        "AddServer s1 smtp/2 imap/1",
        "AddServer s1 imap/1",
    );
    assert_eq!(state.catalog().offering(SMTP), [S2, SORRY]);
}

#[test]
fn a_command_for_a_whole_server_undoes_the_contrary_ones_for_its_services() {
    let (mut state, drain) = (example(), AdminState::Drain { sticky: true });
    order(&mut state, "s1", "smtp", AdminState::Weight(Some(95)));
    assert_eq!(
        order(&mut state, "s1", HOST, AdminState::Weight(None)),
        Changed(true)
    );
    assert_eq!(state.share(SMTP), [(S1, 2), (S2, 1)]);
    order(&mut state, "s1", HOST, drain);
    order(&mut state, "s1", "imap", AdminState::Enable);
    order(&mut state, "s1", "smtp", AdminState::Disable);
    order(&mut state, "s1", HOST, drain);
    let modes = ["imap", "smtp"].map(|it| state.health().admin_state("s1", it).0);
    assert_eq!(modes, [Mode::Draining { sticky: true }, Mode::Disabled]);
}

#[test]
fn the_admin_state_of_a_service_overrides_that_of_its_server() {
    let mut state = example();
    let drain = AdminState::Drain { sticky: true };
    assert_eq!(order(&mut state, "s1", HOST, drain), Changed(true));
    assert_eq!(order(&mut state, "s1", HOST, drain), Changed(false));
    assert_eq!(state.share(SMTP), [(S1, 0), (S2, 1)]);
    order(&mut state, "s1", "imap", AdminState::Enable);
    assert_eq!(state.share(IMAP), [(S1, 1)]);
    assert_eq!(
        state.health().admin_state("s1", "smtp").0,
        Mode::Draining { sticky: true }
    );
    order(&mut state, "s1", "smtp", AdminState::Weight(Some(7)));
    assert_eq!(state.share(SMTP), [(S1, 0), (S2, 1)], "drained is drained");
    order(&mut state, "s1", HOST, AdminState::Enable);
    assert_eq!(state.share(SMTP), [(S1, 7), (S2, 1)]);
    order(&mut state, "s1", "smtp", AdminState::Weight(None));
    assert_eq!(state.share(SMTP), [(S1, 2), (S2, 1)]);
    assert!(state.overrides().is_empty());
    order(&mut state, "s2", HOST, AdminState::Drain { sticky: false });
    assert_eq!(state.share(SMTP), [(S1, 2)], "sticky clients go, too");
}

#[test]
fn the_admin_state_of_an_unknown_server_is_refused() {
    let mut state = example();
    for (server, service, name) in [
        ("s9", HOST, "s9"),
        ("s2", "imap", "s2 with service imap"),
        ("sorry", "imap", "sorry with service imap"),
    ] {
        let response = order(&mut state, server, service, AdminState::Disable);
        let refusal = Refusal::UnknownServer(name.to_owned());
        assert_eq!(response, Refused(refusal));
    }
    assert_eq!(
        order(&mut state, "sorry", "smtp", AdminState::Disable),
        Changed(true)
    );
    assert_eq!(
        order(&mut state, "s2", "smtp", AdminState::Disable),
        Changed(true)
    );
    edit(&mut state, " fallback=sorry", "");
    assert_eq!(state.overrides().len(), 1);
    let last = state.events().since(0).last().unwrap();
    assert_eq!(
        (last.kind, last.server.as_str()),
        (EventKind::AdminStateCleared, "sorry")
    );
}

#[test]
fn each_change_of_a_service_runs_its_script_once() {
    let mut state = example();
    verdict(&mut state, S1, HOST, false);
    verdict(&mut state, S1, "smtp", false);
    verdict(&mut state, S1, HOST, true);
    assert_eq!(
        state.script_runs().len(),
        1,
        "smtp of s1 went down once, and imap has no script"
    );
    verdict(&mut state, S1, "smtp", true);
    let runs: Vec<_> = state.script_runs().values().cloned().collect();
    let reported: Vec<_> = runs
        .iter()
        .map(|run| {
            (
                run.program.path.as_str(),
                run.up,
                run.address.to_string(),
                run.port,
            )
        })
        .collect();
    let address = || "10.0.0.11".to_owned();
    assert_eq!(
        reported,
        [
            ("/etc/down", false, address(), 25),
            ("/etc/up", true, address(), 25)
        ]
    );
    assert_eq!(script(&mut state, 1, ScriptStep::Begin), Noted(true));
    assert_eq!(script(&mut state, 1, ScriptStep::Begin), Noted(false));
    let end = ScriptStep::End("exit status 0".to_owned());
    assert_eq!(script(&mut state, 1, end.clone()), Noted(true));
    assert_eq!(script(&mut state, 1, end), Noted(false));
    assert_eq!(state.script_runs().keys().collect::<Vec<_>>(), [&2]);
}

#[test]
fn a_script_that_may_have_run_runs_again_and_says_so() {
    let mut state = example();
    verdict(&mut state, S1, "smtp", false);
    verdict(&mut state, S2, "smtp", false);
    script(&mut state, 1, ScriptStep::Begin);
    begin(&mut state, 2, 2);
    assert_eq!(script(&mut state, 1, ScriptStep::Begin), Noted(true));
    assert_eq!(script(&mut state, 2, ScriptStep::Begin), Noted(true));
    let events: Vec<_> = state.events().since(3).collect();
    let kinds: Vec<_> = events.iter().map(|event| event.kind).collect();
    let expected = [
        EventKind::ScriptStarted,
        EventKind::ScriptRestarted,
        EventKind::ScriptStarted,
    ];
    assert_eq!(kinds, expected);
    assert!(
        events[1].text.contains("nobody can know"),
        "{}",
        events[1].text
    );
    let begun = state.script_runs()[&1].begun.unwrap();
    assert_eq!((begun.epoch, begun.node), (Epoch(2), NodeId(2)));
}

#[test]
fn scripts_that_wait_are_bounded() {
    let mut state = example();
    for n in 0..=RUNS_MAX {
        verdict(&mut state, S1, "smtp", n % 2 == 1);
    }
    assert_eq!(state.script_runs().len(), RUNS_MAX);
    assert_eq!(kinds(&state).last(), Some(&EventKind::ScriptRefused));
}

#[test]
fn everything_is_checked_as_its_pool_says() {
    let state = example();
    let targets = state.catalog().targets();
    let checked: Vec<_> = targets
        .keys()
        .map(|target| (target.server.0, target.service.as_str()))
        .collect();
    assert_eq!(
        checked,
        [
            (1, ""),
            (1, "imap"),
            (1, "smtp"),
            (2, "smtp"),
            (3, ""),
            (3, "smtp")
        ]
    );
    let vip = Some([10, 0, 0, 100].into());
    let smtp = &targets[&CheckTarget {
        vip,
        ..CheckTarget::new(S1, "smtp")
    }];
    assert_eq!(
        (
            smtp.frequency.as_secs(),
            smtp.timeout.as_secs(),
            smtp.rise,
            smtp.fall
        ),
        (7, 3, 2, 3)
    );
    assert_eq!(smtp.fresh_for().as_secs(), 17);
}

/// Returns [`FILE`] with another server for smtp, which gets the ID [`NEW`].
fn with_new_server() -> String {
    FILE.replace("EndServers", "  Server new 10.0.0.14 tunnel\nEndServers")
        .replace("EndServerPool", "  AddServer new smtp/1\nEndServerPool")
}

const NEW: ServerId = ServerId(4);

#[test]
fn a_new_server_gets_clients_after_its_first_good_checks() {
    let mut state = example();
    assert!(state.pending().is_empty(), "the first version");
    for _ in 0..2 {
        config(&mut state, &with_new_server());
        assert_eq!(state.share(SMTP), [(S1, 2), (S2, 1)]);
        assert_eq!(state.for_forwarding().share(SMTP), [(S1, 2), (S2, 1)]);
    }
    assert_eq!(verdict(&mut state, NEW, HOST, true), Changed(true));
    assert_eq!(state.share(SMTP), [(S1, 2), (S2, 1)]);
    verdict(&mut state, NEW, "smtp", true);
    assert_eq!(state.share(SMTP), [(S1, 2), (S2, 1), (NEW, 1)]);
    assert_eq!(state.script_runs().len(), 0, "it was never down");

    // When an existing server gains a service, only that service is pending.
    config(
        &mut state,
        &with_new_server().replace("new smtp/1", "new smtp/1 imap/1"),
    );
    assert_eq!(state.share(SMTP), [(S1, 2), (S2, 1), (NEW, 1)]);
    assert_eq!(state.share(IMAP), [(S1, 1)]);
    verdict(&mut state, NEW, "imap", false);
    assert!(state.pending().is_empty());
    assert_eq!(state.share(IMAP), [(S1, 1)]);
}

#[test]
fn a_reused_port_leads_to_a_new_server_only_once_that_takes_clients() {
    let is_reused = |state: &State| {
        let mut rotations = state.availability().rotations();
        let (.., rotation) = rotations.find(|(id, ..)| *id == SMTP).unwrap();
        rotation.serving.contains(&NEW)
    };
    let mut state = example();
    config(&mut state, &with_new_server());
    assert!(!is_reused(&state));
    verdict(&mut state, NEW, HOST, true);
    verdict(&mut state, NEW, "smtp", true);
    assert!(is_reused(&state));
}

#[test]
fn an_unchecked_server_is_the_last_resort() {
    let mut state = example();
    config(&mut state, &with_new_server());
    verdict(&mut state, S1, "smtp", false);
    verdict(&mut state, S2, "smtp", false);
    assert_eq!(state.share(SMTP), [(SORRY, 1)]);
    verdict(&mut state, SORRY, "smtp", false);
    assert_eq!(state.share(SMTP), [(NEW, 1)]);
    config(&mut state, FILE);
    assert!(state.pending().is_empty());
}
