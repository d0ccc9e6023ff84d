//! Tests of `atmctl digest`.

use proto::admin::v1;
use serde_json::json;

use crate::double::{Call, Double, Script};
use crate::run::{atmctl_against, json_from};

fn example() -> Double {
    Double::start(Script {
        digest: v1::GetDigestResponse {
            atm: "atm2".into(),
            applied_index: 17,
            sha256: vec![0x0a, 0xff].into(),
        },
        ..Script::default()
    })
}

#[test]
fn as_a_line() {
    let double = example();
    let outcome = atmctl_against(&double, &["digest"]).done();
    assert_eq!(outcome.stdout, "atm2 index 17 sha256 0aff\n");
    assert_eq!(double.calls(), [Call::Digest]);
}

#[test]
fn as_json() {
    assert_eq!(
        json_from(&example(), &["digest"]),
        json!({"atm": "atm2", "applied_index": 17, "sha256": "0aff"})
    );
}
