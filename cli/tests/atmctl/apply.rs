//! Tests of `atmctl config apply`.

use proto::admin::v1;
use serde_json::json;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, FieldViolation, StatusExt};

use crate::config::{Files, GOOD, bad, good_file, has_problem};
use crate::double::{Call, Double, Script};
use crate::run::{atmctl, atmctl_against, json_from};

fn applying(applied: v1::ApplyConfigResponse) -> Double {
    Double::start(Script {
        applied,
        ..Script::default()
    })
}

/// Starts a fake ATM that rejects every file with these errors (field, reason, description).
fn refusing(errors: &[[&str; 3]]) -> Double {
    let errors = errors.iter().map(|[field, reason, description]| {
        let mut violation = FieldViolation::new(*field, *description);
        violation.reason = (*reason).to_owned();
        violation
    });
    let details = ErrorDetails::with_bad_request(errors.collect::<Vec<_>>());
    let refusal = Status::with_error_details(Code::InvalidArgument, "errors", details);
    Double::start(Script {
        refusal: Some(refusal),
        ..Script::default()
    })
}

#[test]
fn applying_a_good_file() {
    let (_files, file) = good_file();
    let double = applying(v1::ApplyConfigResponse {
        version: 4,
        index: 123,
        ..v1::ApplyConfigResponse::default()
    });
    let outcome = atmctl_against(&double, &["config", "apply", &file]).done();
    assert_eq!(outcome.stdout, "version 4 committed\n");
    assert_eq!(outcome.stderr, "");
    let arguments = ["config", "apply", &file, "--expect-version", "3"];
    assert_eq!(
        json_from(&double, &arguments),
        json!({"version": 4, "index": 123, "unchanged": false, "members": [], "problems": []})
    );
    let call = |expected_version| {
        Call::Apply(v1::ApplyConfigRequest {
            source: GOOD.into(),
            expected_version,
            ..Default::default()
        })
    };
    assert_eq!(double.calls(), [call(0), call(3)]);
    assert_eq!(
        double.deadlines(),
        [Some("15000000u".to_owned()), Some("15000000u".to_owned())]
    );
}

#[test]
fn applying_what_is_current() {
    let (_files, file) = good_file();
    let double = applying(v1::ApplyConfigResponse {
        version: 3,
        unchanged: true,
        ..v1::ApplyConfigResponse::default()
    });
    let outcome = atmctl_against(&double, &["config", "apply", &file]).done();
    assert_eq!(
        outcome.stdout,
        "unchanged: version 3 has the same content\n"
    );
    assert_eq!(
        json_from(&double, &["config", "apply", &file]),
        json!({"version": 3, "index": null, "unchanged": true, "members": [], "problems": []})
    );
}

#[test]
fn an_invalid_file_is_not_sent() {
    let files = Files::new();
    let file = files.write("bad.conf", bad());
    let double = applying(v1::ApplyConfigResponse::default());
    let outcome = atmctl_against(&double, &["config", "apply", &file]).failed(1);
    for part in [
        format!("{file}:6:26"),
        format!("{file}:9:19"),
        "the configuration is invalid".to_owned(),
    ] {
        outcome.assert_stderr_has(&part);
    }
    let outcome = atmctl_against(&double, &["config", "apply", &file, "--output", "json"]);
    assert_eq!(outcome.code, 1);
    let json = outcome.json();
    assert_eq!(
        (&json["version"], &json["index"]),
        (&json!(null), &json!(null))
    );
    assert!(has_problem(&json["problems"], "unknown-method"));
    assert_eq!(double.calls(), []);
}

#[test]
fn the_cluster_may_know_more_problems() {
    let (_files, file) = good_file();
    let double = refusing(&[
        [
            "source:6:16",
            "UNRESOLVED_HOST",
            "nobody knows it\ndo otherwise",
        ],
        ["source:3:3", "NEVER_HEARD_OF", "it is new\ndo otherwise"],
        ["source", "TOO_MANY_PROBLEMS", "3 more errors"],
    ]);
    let outcome = atmctl_against(&double, &["config", "apply", &file]).failed(1);
    for part in [
        format!("{file}:6:16"),
        "^^^^^^^^^".to_owned(),
        format!("{file}:3:3: error[never-heard-of]: it is new (do otherwise)\n"),
        format!("{file}: error[too-many-problems]: 3 more errors\n"),
        format!("error: refused: the cluster rejected {file}\n"),
    ] {
        outcome.assert_stderr_has(&part);
    }
    let outcome = atmctl_against(&double, &["config", "apply", &file, "--output", "json"]);
    assert_eq!(outcome.code, 1);
    let problems = &outcome.json()["problems"];
    assert_eq!(
        problems[0],
        json!({"severity": "error", "code": "unresolved-host", "file": file, "line": 6, "column": 16,
               "message": "nobody knows it", "hint": "do otherwise"})
    );
    assert_eq!(
        (&problems[2]["line"], &problems[2]["column"]),
        (&json!(null), &json!(null))
    );
}

#[test]
fn a_foreign_problem_cannot_steer_the_terminal() {
    let (_files, file) = good_file();
    let hostile = "\x1b[2Jgone\n\x1b[2Jdo";
    let double = refusing(&[
        ["source:6:16", "UNRESOLVED_HOST", hostile],
        ["source:6:16", "\x1b[2J", hostile],
    ]);
    let outcome = atmctl_against(&double, &["config", "apply", &file]).failed(1);
    outcome.assert_stderr_has("gone");
    assert!(!outcome.stderr.contains('\x1b'), "{outcome:?}");
}

#[test]
fn applying_shows_a_warning_once() {
    let files = Files::new();
    let unused = "EndServices\n";
    let file = files.write(
        "warning.conf",
        GOOD.replace(unused, "  Service telnet tcp:23 connect\nEndServices\n"),
    );
    let checked = atmctl(&["config", "check", &file, "--output", "json"]).json();
    let column = u32::try_from(checked[0]["column"].as_u64().unwrap()).unwrap();
    let double = applying(v1::ApplyConfigResponse {
        version: 4,
        index: 9,
        warnings: vec![v1::Warning {
            code: "service-not-offered".into(),
            line: 4,
            column,
            message: "nobody offers it".into(),
            hint: String::new(),
        }],
        ..v1::ApplyConfigResponse::default()
    });
    let outcome = atmctl_against(&double, &["config", "apply", &file]).done();
    assert_eq!(outcome.stdout, "version 4 committed\n");
    assert_eq!(
        outcome.stderr.matches("service-not-offered").count(),
        1,
        "{outcome:?}"
    );
}

#[test]
fn another_version_than_expected() {
    let (_files, file) = good_file();
    let message = "version 4 is current, not 3";
    let double = Double::start(Script::refusing(Code::Aborted, message));
    let outcome = atmctl_against(
        &double,
        &["config", "apply", &file, "--expect-version", "3"],
    )
    .failed(1);
    assert_eq!(outcome.stderr, format!("error: refused: {message}\n"));
}

#[test]
fn an_apply_without_an_answer_may_have_been_done() {
    let (_files, file) = good_file();
    let double = Double::start(Script::silent());
    let outcome = atmctl_against(&double, &["config", "apply", &file, "--timeout", "3"]).failed(69);
    outcome.assert_stderr_has("may still have been made");
}
