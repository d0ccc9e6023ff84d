use proto::admin::v1;
use proto::admin::v1::set_server_state_request::Action;
use serde_json::json;
use tonic::Code;

use crate::double::{Call, Double, Script};
use crate::run::{atmctl_against, json_from, words};

fn double(changed: bool) -> Double {
    Double::start(Script {
        server_state: v1::SetServerStateResponse {
            changed,
            connections: 3,
            index: 77,
            idle_connections: 2,
            server: "serv1".into(),
            ..Default::default()
        },
        ..Script::default()
    })
}

#[test]
fn sends_and_reports_each_admin_state() {
    let send = |line: &str, action: Action, service: &str, weight| {
        let double = double(true);
        let outcome = atmctl_against(&double, &words(&format!("server {line}"))).done();
        let request = v1::SetServerStateRequest {
            server: "serv1".into(),
            service: service.into(),
            action: action.into(),
            weight,
            ..Default::default()
        };
        assert_eq!(double.calls(), [Call::AdminState(request)]);
        let rest = "; 3 connections left, and 2 idle\n";
        let output = outcome.stdout.strip_suffix(rest).expect(&outcome.stdout);
        output.to_owned()
    };
    assert_eq!(
        send("drain serv1", Action::Drain, "", None),
        "serv1 gets no new connections except those of its sticky clients"
    );
    let one_service = "drain serv1 --all --service smtp";
    assert_eq!(
        send(one_service, Action::DrainAll, "smtp", None),
        "smtp of serv1 gets no new connections"
    );
    assert_eq!(
        send("disable serv1", Action::Disable, "", None),
        "serv1 gets no new connections"
    );
    assert_eq!(
        send("enable serv1", Action::Enable, "", None),
        "serv1 gets new connections again, if it is healthy"
    );
    assert_eq!(
        send("weight serv1 65535", Action::Weight, "", Some(65_535)),
        "serv1 has weight 65535"
    );
    assert_eq!(
        send("weight serv1 default", Action::Weight, "", None),
        "serv1 has its configured weight again"
    );
}

#[test]
fn a_drain_says_when_its_count_may_lack_unsynced_connections() {
    let double = Double::start(Script {
        server_state: v1::SetServerStateResponse {
            changed: true,
            orphans: true,
            connections: 1,
            server: "serv1".into(),
            ..Default::default()
        },
        ..Script::default()
    });
    let outcome = atmctl_against(&double, &["server", "drain", "serv1", "--all"]).done();
    assert_eq!(
        outcome.stdout,
        "serv1 gets no new connections; 1 connection left\n\
         it may also have silent connections from before a failover, which are not counted\n"
    );
}

#[test]
fn force_is_sent_along() {
    for arguments in [
        &["drain", "a"][..],
        &["disable", "a"],
        &["weight", "a", "0"],
    ] {
        let double = double(true);
        atmctl_against(&double, &[&["server"], arguments, &["--force"]].concat()).done();
        let calls = double.calls();
        assert!(matches!(&calls[..], [Call::AdminState(request)] if request.force));
    }
}

#[test]
fn reports_an_unchanged_state() {
    let double = double(false);
    let outcome = atmctl_against(&double, &["server", "drain", "serv1"]).done();
    outcome.assert_stdout_has(" (unchanged);");
    assert_eq!(
        json_from(&double, &["server", "drain", "serv1"]),
        json!({"changed": false, "connections": 3, "idle_connections": 2, "index": 77,
               "orphans": false, "server": "serv1", "silent_atms": [], "also": ""})
    );
}

#[test]
fn rejects_bad_arguments() {
    for (arguments, part) in [
        (
            &["server", "weight", "serv1", "70000"][..],
            "from 0 to 65535",
        ),
        (&["server", "weight", "serv1", "-1"], "from 0 to 65535"),
        (&["server", "drain"], "<SERVER>"),
    ] {
        let outcome = atmctl_against(&double(true), arguments);
        assert_eq!(outcome.code, 2, "{arguments:?}");
        outcome.assert_stderr_has(part);
    }
    let refused = Double::start(Script::refusing(Code::NotFound, "no server banana"));
    let outcome = atmctl_against(&refused, &["server", "drain", "banana"]);
    assert_eq!(outcome.code, 1);
    outcome.assert_stderr_has("no server banana");
}

#[test]
fn explain_prints_facts_and_conclusions() {
    use v1::server_fact::Effect;
    let fact = |service: &str, what: &str, effect: Effect, text: &str| v1::ServerFact {
        service: service.into(),
        topic: what.into(),
        effect: effect.into(),
        text: text.into(),
    };
    let double = Double::start(Script {
        explained: v1::ExplainServerResponse {
            server: "serv1".into(),
            atm: "atm2".into(),
            facts: vec![
                fact("", "ping", Effect::None, "10.1.0.11 answers"),
                fact("web", "check", Effect::Blocks, "refused"),
            ],
            conclusions: vec!["serv1 gets no new connections of web: check: refused".into()],
        },
        ..Script::default()
    });
    let outcome = atmctl_against(&double, &["server", "explain", "serv1", "--service=web"]).done();
    assert_eq!(
        outcome.stdout,
        "\
SERVICE  TOPIC  EFFECT  REASON
-        ping   -       10.1.0.11 answers
web      check  blocks  refused

serv1 gets no new connections of web: check: refused
"
    );
    assert_eq!(
        outcome.stderr,
        "as seen by atm2
"
    );
    assert_eq!(
        double.calls(),
        [Call::Explain(v1::ExplainServerRequest {
            server: "serv1".into(),
            service: "web".into(),
            local: false,
        })]
    );
    let json = atmctl_against(&double, &["server", "explain", "serv1", "-ojson"]).done();
    assert_eq!(
        json.json()["facts"][0],
        json!({"service": "", "topic": "ping", "effect": "none", "text": "10.1.0.11 answers"})
    );
}

#[test]
fn the_first_call_names_the_servers_that_follow() {
    let double = double(true);
    atmctl_against(&double, &["server", "weight", "a", "b", "c", "5"]).done();
    let calls = double.calls().into_iter().map(|call| {
        let Call::AdminState(request) = call else {
            panic!("{call:?}");
        };
        format!(
            "{} {:?} {:?}",
            request.server, request.followed_by, request.weight
        )
    });
    let expected = [r#"a ["b", "c"] Some(5)"#, "b [] Some(5)", "c [] Some(5)"];
    assert_eq!(Vec::from_iter(calls), expected);
}

/// If `--wait` returned too early, a script could stop a server that still has clients.
#[test]
fn a_wait_ends_only_when_the_count_of_zero_can_be_trusted() {
    // Closed connections and UDP exchanges are idle, and delay nothing even just after a failover.
    let (closed, download, silent) = (("closing", 9000), ("closing", 500), ("silent", 9000));
    for (mode, connections, quiet, (state, idle_ms), code, message) in [
        ("draining", 0, Some(0), closed, 0, ""),
        ("draining", 0, Some(0), silent, 0, "1 silent connection may"),
        ("draining", 0, Some(0), silent, 0, "--state silent,"),
        ("draining", 0, Some(0), download, 1, "with recent packets"),
        ("draining", 1, Some(0), closed, 1, "serv1 has 1 connection;"),
        ("draining", 2, Some(1), closed, 1, "1 silent (see `atmctl"),
        ("draining", 1, Some(1), silent, 1, "--ignore-silent"),
        ("draining", 0, None, closed, 1, "no ATM is active"),
        ("enabled", 0, Some(0), closed, 1, "is enabled"),
    ] {
        let page = v1::ListConnectionsResponse {
            connections: vec![v1::Connection {
                state: state.into(),
                idle_ms,
                ..Default::default()
            }],
            ..Default::default()
        };
        let service = v1::ServerServiceStatus {
            mode: mode.into(),
            weight: 1,
            connections,
            idle_connections: 2,
            silent_connections: quiet.unwrap_or(0),
            ..Default::default()
        };
        let status = v1::GetStatusResponse {
            active: quiet.map(|_| "atm1".into()),
            last_failover: quiet.map(|_| v1::FailoverTimeline::default()),
            servers: vec![v1::ServerStatus {
                name: "serv1".into(),
                services: vec![service],
                ..Default::default()
            }],
            ..Default::default()
        };
        let double = Double::start(Script {
            status,
            connections: vec![page],
            server_state: v1::SetServerStateResponse {
                server: "serv1".into(),
                ..Default::default()
            },
            ..Script::default()
        });
        let arguments = ["server", "drain", "10.0.0.11", "--wait", "--for", "0s"];
        let outcome = atmctl_against(&double, &arguments);
        assert_eq!(outcome.code, code, "{outcome:?}");
        outcome.assert_stderr_has(message);
        assert_eq!(outcome.stdout.ends_with("drained: serv1\n"), code == 0);
        if quiet == Some(1) {
            let outcome = atmctl_against(&double, &[&arguments[..], &["--ignore-silent"]].concat());
            assert_eq!(outcome.code == 0, connections == 1, "{outcome:?}");
        }
    }
}
