use proto::admin::v1;
use serde_json::json;
use tonic::Code;

use crate::double::{Call, Double, Script};
use crate::run::{atmctl_against, json_from};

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
            force: false,
            expected_revision: 0,
            name,
            comment: String::new(),
        })]
    );
}

#[test]
fn prints_the_json() {
    assert_eq!(
        json_from(&example(""), &["atm", "forget", "atm2"]),
        json!({"name": "atm2", "incarnation": ""})
    );
}

#[test]
fn reports_a_refusal() {
    let double = Double::start(Script::refusing(
        Code::FailedPrecondition,
        "atm2 takes part",
    ));
    let outcome = atmctl_against(&double, &["atm", "forget", "atm2"]).failed(1);
    outcome.assert_stderr_has("refused: atm2 takes part");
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
                forwards: false,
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
        let expected = json!({"name": "atm2", "unchanged": false, "forwards": false});
        assert_eq!(outcome.json(), expected);
    }
}

/// Returns a cluster in which the disabled atm2 has a node lease, and may announce an ECMP VIP.
fn forwarding(announced_by: &[&str], error: &str) -> Double {
    Double::start(Script {
        atm_state: v1::SetAtmStateResponse {
            name: "atm2".into(),
            unchanged: false,
            forwards: true,
        },
        status: v1::GetStatusResponse {
            active: Some("atm1".into()),
            shares: vec![v1::AtmShare {
                atm: "atm2".into(),
                error: error.into(),
                ..Default::default()
            }],
            addresses: vec![v1::AddressStatus {
                address: "198.51.100.7".into(),
                shared: true,
                announced_by: announced_by.iter().map(|atm| (*atm).into()).collect(),
                ..Default::default()
            }],
            ..Default::default()
        },
        ..Script::default()
    })
}

#[test]
fn disabling_a_forwarding_atm_succeeds_only_once_it_is_known_to_be_quiet() {
    let outcome = atmctl_against(&forwarding(&["atm1"], ""), &["atm", "disable", "atm2"]).done();
    assert!(outcome.stderr.contains("atm2 forwards nothing"));
    for (double, why) in [
        (forwarding(&["atm2"], ""), "it still announces 198.51.100.7"),
        (forwarding(&[], "refused"), "it does not answer: refused"),
    ] {
        let outcome = atmctl_against(&double, &["atm", "disable", "atm2", "--wait", "0s"]);
        let last = outcome.stderr.lines().last().unwrap();
        assert!(last.starts_with("error") && last.contains(why), "{last}");
    }
}
