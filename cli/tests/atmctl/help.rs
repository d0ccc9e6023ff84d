//! Tests of the help, and of the wording of errors.

use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use crate::double::{Double, Script};
use crate::run::{atmctl, atmctl_against, words};

/// Returns the lines below a heading.
fn section<'a>(help: &'a str, heading: &str) -> &'a str {
    let (_, rest) = help.split_once(&format!("\n{heading}:\n")).expect(help);
    rest.split("\n\n").next().unwrap()
}

#[test]
fn the_help_groups_the_commands_and_keeps_global_options_apart() {
    let help = atmctl(&["--help"]).done().stdout;
    assert!(section(&help, "Fail over").starts_with("  switchover "));
    assert!(section(&help, "Global options").contains("--endpoint"));
    let help = atmctl(&words("server drain -h")).done().stdout;
    let [own, global] = ["Options", "Global options"].map(|it| section(&help, it));
    assert!(own.contains("--force") && !own.contains("--key"), "{help}");
    assert!(global.contains("--key") && !global.contains("--force"));
}

#[test]
fn a_misplaced_command_is_pointed_to_its_parent_and_never_to_drill() {
    for (line, tip) in [
        ("drain serv1", Some("'atmctl server drain'")),
        ("apply a.conf", Some("'atmctl config apply'")),
        (
            "enable x",
            Some("'atmctl atm enable', 'atmctl server enable'"),
        ),
        ("stats", Some("'status'")),
        ("drian serv1", None),
    ] {
        let outcome = atmctl(&words(line)).failed(2);
        outcome.assert_stderr_has(tip.unwrap_or("unrecognized subcommand"));
        assert!(!outcome.stderr.contains("drill"), "{outcome:?}");
    }
}

#[test]
fn an_error_names_neither_a_field_of_the_api_nor_an_errno() {
    for (field, shown) in [
        ("for_ms", "--for: too long"),
        ("confirm_within_ms", "--confirm-within: too long"),
        ("followed_by", "too long"),
        ("comment", "comment: too long"),
    ] {
        let details = ErrorDetails::with_bad_request_violation(field, "too long");
        let message = format!("{field}: too long");
        let refusal = Status::with_error_details(Code::InvalidArgument, message, details);
        let double = Double::start(Script {
            refusal: Some(refusal),
            ..Script::default()
        });
        let outcome = atmctl_against(&double, &words("client block 192.0.2.1")).failed(1);
        assert_eq!(outcome.stderr, format!("error: refused: {shown}\n"));
    }
    let outcome = atmctl(&words("config check /nowhere")).failed(2);
    let line = "error: cannot read /nowhere: No such file or directory\n";
    assert_eq!(outcome.stderr, line);
}
