use proto::admin::v1;
use proto::admin::v1::set_server_state_request::Action;
use serde_json::json;
use tonic::Code;

use crate::double::{Call, Double, Script};
use crate::run::atmctl_against;

fn double(changed: bool) -> Double {
    Double::start(Script {
        server_state: v1::SetServerStateResponse {
            changed,
            silent_atms: Vec::new(),
            connections: 3,
            index: 77,
            idle_connections: 2,
            orphans: false,
        },
        ..Script::default()
    })
}

#[test]
fn sends_and_reports_each_admin_state() {
    for (arguments, action, service, weight, output) in [
        (
            &["drain", "serv1"][..],
            Action::Drain,
            "",
            None,
            "serv1 gets no new connections except those of its sticky clients; 3 connections left, and 2 idle\n",
        ),
        (
            &["drain", "serv1", "--all", "--service", "smtp"],
            Action::DrainAll,
            "smtp",
            None,
            "smtp of serv1 gets no new connections; 3 connections left, and 2 idle\n",
        ),
        (
            &["disable", "serv1"],
            Action::Disable,
            "",
            None,
            "serv1 gets no new connections; 3 connections left, and 2 idle\n",
        ),
        (
            &["enable", "serv1"],
            Action::Enable,
            "",
            None,
            "serv1 gets new connections again, if it is healthy; 3 connections left, and 2 idle\n",
        ),
        (
            &["weight", "serv1", "65535"],
            Action::Weight,
            "",
            Some(65_535),
            "serv1 has weight 65535; 3 connections left, and 2 idle\n",
        ),
        (
            &["weight", "serv1", "default"],
            Action::Weight,
            "",
            None,
            "serv1 has its configured weight again; 3 connections left, and 2 idle\n",
        ),
    ] {
        let double = double(true);
        let arguments = [&["server"], arguments].concat();
        let outcome = atmctl_against(&double, &arguments).done();
        assert_eq!(outcome.stdout, output);
        let request = v1::SetServerStateRequest {
            server: "serv1".into(),
            service: service.into(),
            action: action.into(),
            weight,
            ..Default::default()
        };
        assert_eq!(double.calls(), [Call::AdminState(request)]);
    }
}

#[test]
fn a_drain_says_when_its_count_may_lack_orphans() {
    let double = Double::start(Script {
        server_state: v1::SetServerStateResponse {
            changed: true,
            orphans: true,
            ..Default::default()
        },
        ..Script::default()
    });
    let outcome = atmctl_against(&double, &["server", "drain", "serv1", "--all"]).done();
    assert_eq!(
        outcome.stdout,
        "serv1 gets no new connections; 0 connections left\n\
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
    assert!(
        outcome.stdout.contains(" (unchanged);"),
        "{}",
        outcome.stdout
    );
    let json = atmctl_against(&double, &["server", "drain", "serv1", "--output", "json"]).done();
    assert_eq!(
        json.json(),
        json!({"changed": false, "connections": 3, "idle_connections": 2, "index": 77, "orphans": false})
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
        assert!(outcome.stderr.contains(part), "{}", outcome.stderr);
    }
    let refused = Double::start(Script::refusing(Code::NotFound, "no server banana"));
    let outcome = atmctl_against(&refused, &["server", "drain", "banana"]);
    assert_eq!(outcome.code, 1);
    assert!(
        outcome.stderr.contains("no server banana"),
        "{}",
        outcome.stderr
    );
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
