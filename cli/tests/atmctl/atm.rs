use proto::admin::v1;
use serde_json::json;
use tonic::Code;

use crate::double::{Call, Double, Script};
use crate::run::atmctl_against;

fn example(incarnation: &str) -> Double {
    Double::start(Script {
        forgotten: v1::ForgetAtmResponse {
            name: "atm2".into(),
            incarnation: incarnation.into(),
        },
        ..Script::default()
    })
}

#[test]
fn prints_a_summary() {
    let double = example("f00");
    let outcome = atmctl_against(&double, &["atm", "forget", "atm2"]).done();
    assert_eq!(
        outcome.stdout,
        "data directory f00 of atm2 is forgotten; start atm2 with an empty one\n"
    );
    let name = "atm2".into();
    assert_eq!(
        double.calls(),
        [Call::Forget(v1::ForgetAtmRequest {
            expected_revision: 0,
            name,
            comment: String::new(),
        })]
    );
}

#[test]
fn prints_the_json() {
    let outcome =
        atmctl_against(&example(""), &["atm", "forget", "atm2", "--output", "json"]).done();
    assert_eq!(outcome.json(), json!({"name": "atm2", "incarnation": ""}));
}

#[test]
fn reports_a_refusal() {
    let double = Double::start(Script::refusing(
        Code::FailedPrecondition,
        "atm2 takes part",
    ));
    let outcome = atmctl_against(&double, &["atm", "forget", "atm2"]).failed(1);
    assert!(
        outcome.stderr.contains("refused: atm2 takes part"),
        "{}",
        outcome.stderr
    );
}

#[test]
fn an_atm_is_disabled_and_enabled() {
    for (order, enabled, sentence) in [
        (
            "disable",
            false,
            "atm2 will not become active; if it is active now, it switches over\n",
        ),
        ("enable", true, "atm2 may become active\n"),
    ] {
        let double = Double::start(Script {
            atm_state: v1::SetAtmStateResponse {
                name: "atm2".into(),
                unchanged: false,
            },
            ..Script::default()
        });
        let outcome =
            atmctl_against(&double, &["atm", order, "atm2", "--comment", "kernel"]).done();
        assert_eq!(outcome.stdout, sentence);
        let call = Call::SetAtmState(v1::SetAtmStateRequest {
            expected_revision: 0,
            name: "atm2".into(),
            enabled,
            comment: "kernel".into(),
        });
        assert_eq!(double.calls(), [call]);
        let outcome = atmctl_against(&double, &["atm", order, "atm2", "--output", "json"]).done();
        let expected = json!({"name": "atm2", "unchanged": false});
        assert_eq!(outcome.json(), expected);
    }
}
