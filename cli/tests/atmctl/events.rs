use std::time::{Duration, Instant};

use proto::admin::v1;
use serde_json::{Value, json};

use crate::double::{Call, Double, Script};
use crate::run::atmctl_against;

fn event(number: u64, kind: &str, server: &str, service: &str, text: &str) -> v1::Event {
    v1::Event {
        number,
        at_unix_ms: 1_700_000_000_000 + number,
        kind: kind.into(),
        server: server.into(),
        service: service.into(),
        text: text.into(),
    }
}

fn double() -> Double {
    Double::start(script())
}

fn script() -> Script {
    let page = |missed, events| v1::ListEventsResponse { events, missed };
    Script {
        events: vec![
            page(
                2,
                vec![event(4, "service-down", "serv1", "smtp", "421 \x1b[2Jno")],
            ),
            page(0, vec![event(5, "active", "", "", "atm2")]),
        ],
        ..Script::default()
    }
}

#[test]
fn prints_the_lines() {
    let double = double();
    let outcome = atmctl_against(&double, &["events", "--after", "1"]).done();
    assert_eq!(
        outcome.stdout,
        "\
-  2 events are no longer kept
NUMBER  TIME                      EVENT                SERVER      SERVICE     TEXT
     4  2023-11-14T22:13:20.004Z  service-down         serv1       smtp        421 \u{fffd}[2Jno
     5  2023-11-14T22:13:20.005Z  active               -           -           atm2
"
    );
    let request = v1::ListEventsRequest {
        after: 1,
        follow: false,
    };
    assert_eq!(double.calls(), [Call::Events(request)]);
}

#[test]
fn a_json_object_for_each() {
    let double = double();
    let outcome = atmctl_against(&double, &["events", "--output", "json"]).done();
    let lines: Vec<Value> = outcome.json_lines();
    assert_eq!(lines[0], json!({"missed": 2}));
    assert_eq!(
        lines[2],
        json!({"number": 5, "at_unix_ms": 1_700_000_000_005_u64, "kind": "active", "server": "",
               "service": "", "text": "atm2"})
    );
}

#[test]
fn follow_fails_when_the_stream_ends() {
    let outcome = atmctl_against(&double(), &["events", "--follow"]);
    assert_eq!(outcome.code, 69);
    outcome.assert_stderr_has("shutting down");
}

#[test]
fn events_that_never_end_meet_the_deadline() {
    let double = Double::start(Script {
        endless: true,
        ..script()
    });
    let start = Instant::now();
    let outcome = atmctl_against(&double, &["events", "--timeout", "2"]).failed(69);
    assert!(start.elapsed() < Duration::from_secs(10));
    outcome.assert_stderr_has("no answer within 2s");
}

#[test]
fn since_hides_older_events() {
    for (since, is_shown) in [
        ("2023-11-14", true),
        ("2023-11-14 22:14", false),
        ("1h", false),
    ] {
        let outcome = atmctl_against(&double(), &["events", "--since", since]).done();
        assert_eq!(outcome.stdout.contains("service-down"), is_shown, "{since}");
    }
    atmctl_against(&double(), &["events", "--since", "lately"]).failed(2);
}
