use proto::admin::v1;
use serde_json::json;
use tonic::Code;

use crate::double::{Call, Double, Script};
use crate::run::atmctl_against;

fn example() -> Double {
    Double::start(Script {
        switchover: v1::SwitchoverResponse {
            from: "atm1".into(),
            to: "atm2".into(),
            epoch: 8,
            elapsed_ms: 123,
            unrouted: Vec::new(),
        },
        ..Script::default()
    })
}

#[test]
fn prints_a_summary() {
    let double = example();
    let outcome = atmctl_against(&double, &["switchover"]).done();
    assert_eq!(outcome.stdout, "atm1 switched over to atm2 in 123 ms\n");
    assert_eq!(
        double.calls(),
        [Call::Switchover(v1::SwitchoverRequest::default())]
    );
}

#[test]
fn prints_the_json() {
    let double = example();
    let outcome = atmctl_against(
        &double,
        &[
            "switchover",
            "--to=atm2",
            "--epoch=7",
            "--comment=a new disk",
            "-ojson",
        ],
    )
    .done();
    let expected =
        json!({"from": "atm1", "to": "atm2", "epoch": 8, "elapsed_ms": 123, "unrouted": []});
    assert_eq!(outcome.json(), expected);
    assert_eq!(
        double.calls(),
        [Call::Switchover(v1::SwitchoverRequest {
            to: "atm2".into(),
            epoch: 7,
            comment: "a new disk".into(),
        })]
    );
}

#[test]
fn reports_a_refusal() {
    let message = "no ATM named atm9 in version 3 (did you mean atm2?)";
    for code in [
        Code::FailedPrecondition,
        Code::NotFound,
        Code::InvalidArgument,
        Code::Aborted,
        Code::PermissionDenied,
        Code::Unauthenticated,
        Code::ResourceExhausted,
        Code::Internal,
    ] {
        let double = Double::start(Script::refusing(code, message));
        let outcome = atmctl_against(&double, &["switchover", "--to", "atm9"]).failed(1);
        assert_eq!(
            outcome.stderr,
            format!("error: refused: {message}\n"),
            "{code:?}"
        );
    }
}

#[test]
fn without_a_leader_nothing_is_asked_again() {
    let other = example();
    let double = Double::start(Script::refusing(Code::Unavailable, "no leader"));
    let endpoints = format!("{},{}", double.address, other.address);
    let outcome = crate::run::atmctl(&["--endpoint", &endpoints, "switchover"]).failed(69);
    assert_eq!(
        outcome.stderr,
        format!(
            "error: no leader (endpoint: {}); the change may still have been made: see `atmctl status` and \
             `atmctl config show`\n",
            double.address
        )
    );
    assert_eq!(other.calls(), []);
}
