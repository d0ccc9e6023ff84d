//! Tests of `atmctl pki`.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use proto::admin::v1;
use serde_json::Value;

use crate::double::{Call, Double, Script};
use crate::run::{atmctl, atmctl_against};

#[test]
fn keys_are_made_shown_and_revoked() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let (authority, alice) = (path("cluster.key"), path("alice.key"));
    atmctl(&["pki", "init", &authority]).done();
    let again = atmctl(&["pki", "init", &authority]).failed(2);
    again.assert_stderr_has("already exists");
    let issue = ["pki", "issue", "alice", "--role", "operator"];
    let files = ["--authority", &authority, "--out", &alice];
    atmctl(&[&issue[..], &files].concat()).done();
    for (arguments, named) in [
        (
            vec!["pki", "issue", "a b", "--role", "viewer"],
            "\"a b\" is not a valid name",
        ),
        (vec!["pki", "issue", "bob", "--role", "root"], "not a role"),
    ] {
        let out = path("other.key");
        let files = ["--authority", &authority, "--out", &out];
        let refused = atmctl(&[arguments, files.to_vec()].concat()).failed(2);
        refused.assert_stderr_has(named);
    }

    let shown = atmctl(&["pki", "show", &alice, "--output", "json"]).done();
    let shown: Value = serde_json::from_str(&shown.stdout).unwrap();
    let roles: Vec<&str> = [0, 1]
        .map(|at| shown[at]["role"].as_str().unwrap())
        .to_vec();
    assert_eq!(roles, ["operator", "authority"]);
    let serial = shown[0]["serial"].as_str().unwrap().to_owned();

    let double = Double::start(Script {
        revoked: v1::RevokeKeyResponse {
            changed: true,
            index: 7,
        },
        ..Script::default()
    });
    let revoked = atmctl_against(&double, &["pki", "revoke", &alice]).done();
    let expected = format!("the certificate {serial} of alice (operator) is revoked\n");
    assert_eq!(revoked.stdout, expected);
    atmctl_against(&double, &["pki", "revoke", &serial]).done();
    let calls = double.calls().into_iter().map(|call| {
        let Call::Revoke(request) = call else {
            panic!("{call:?}");
        };
        request.serial
    });
    assert_eq!(calls.collect::<Vec<_>>(), [serial.clone(), serial]);
    let whole = atmctl_against(&double, &["pki", "revoke", &authority]).failed(2);
    whole.assert_stderr_has("is a certificate authority");

    fs::set_permissions(&alice, PermissionsExt::from_mode(0o644)).unwrap();
    let open = atmctl_against(&double, &["status", "--key", &alice]).failed(2);
    open.assert_stderr_has("chmod 600");
}

#[test]
fn only_the_authority_of_a_key_renews_it() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let [ours, theirs, key] = ["ours", "theirs", "serv1"].map(path);
    atmctl(&["pki", "init", &ours]).done();
    atmctl(&["pki", "init", &theirs]).done();
    let issue = ["pki", "issue", "serv1", "--role", "server", "--days", "1"];
    atmctl(&[&issue[..], &["--authority", &ours, "--out", &key]].concat()).done();
    let show = || {
        let shown = atmctl(&["pki", "show", &key, "--output", "json"]).done();
        serde_json::from_str::<Value>(&shown.stdout).unwrap()[0].take()
    };
    let old = show();

    let refused = atmctl(&["pki", "renew", &key, "--authority", &theirs]).failed(2);
    refused.assert_stderr_has("another authority");
    atmctl(&["pki", "renew", &ours, "--authority", &ours]).failed(2);
    assert_eq!(show(), old);

    atmctl(&["pki", "renew", &key, "--authority", &ours]).done();
    let new = show();
    assert_eq!((&new["name"], &new["role"]), (&old["name"], &old["role"]));
    assert_ne!(new["serial"], old["serial"]);
    assert!(new["valid_until"].as_str() > old["valid_until"].as_str());
    assert_eq!(
        fs::metadata(&key).unwrap().permissions().mode() & 0o777,
        0o600
    );
}
