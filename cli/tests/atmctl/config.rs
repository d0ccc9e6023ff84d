//! Tests of `atmctl config check`, `show`, `history` and `diff`.

use std::fs;
use std::io::Write;
use std::path::PathBuf;
use std::process::Stdio;

use proto::admin::v1;
use serde_json::json;
use tempfile::TempDir;
use tonic::Code;

use crate::double::{Call, Double, Script};
use crate::run::{atmctl, atmctl_against, command, json_from, outcome};

pub(crate) const GOOD: &str = "\
# our mail
Services
  Service smtp tcp:25 smtpAgent
EndServices
Servers
  Server serv1 10.0.0.11 tunnel
EndServers
ServerPool Mail
  AddServer serv1 smtp/1
EndServerPool
AtmPool ATMs
  AddAtm 10.0.0.1
EndAtmPool
VirtualHost 10.0.0.100
  AddAtmPool ATMs
  AddServerPool Mail
EndVirtualHost
";

/// A temporary directory for configuration files.
pub(crate) struct Files(TempDir);

impl Files {
    pub(crate) fn new() -> Self {
        Self(TempDir::new().unwrap())
    }

    pub(crate) fn write(&self, name: &str, content: impl AsRef<[u8]>) -> String {
        let path = self.path(name);
        fs::write(&path, content).unwrap();
        path.into_os_string().into_string().unwrap()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }
}

/// Returns the path of a file with [`GOOD`], after the directory that keeps it.
pub(crate) fn good_file() -> (Files, String) {
    let files = Files::new();
    let path = files.write("good.conf", GOOD);
    (files, path)
}

/// Returns a file with an unknown method at 6:26, an undefined service at 9:19, and a resulting
/// warning.
pub(crate) fn bad() -> String {
    GOOD.replace("tunnel", "tunel").replace("smtp/1", "smpt/1")
}

pub(crate) fn has_problem(problems: &serde_json::Value, code: &str) -> bool {
    let mut problems = problems.as_array().unwrap().iter();
    problems.any(|problem| problem["code"] == code)
}

#[test]
fn checking_a_good_file() {
    let (_files, file) = good_file();
    assert_eq!(
        atmctl(&["config", "check", &file]).done().stdout,
        format!("{file}: no problems\n")
    );
    assert_eq!(
        atmctl(&["config", "check", &file, "--output", "json"])
            .done()
            .json(),
        json!([])
    );
}

#[test]
fn checking_a_file_with_a_warning() {
    let files = Files::new();
    let unused = "EndServices\n".to_owned();
    let file = files.write(
        "warning.conf",
        GOOD.replace(
            &unused,
            &format!("  Service telnet tcp:23 connect\n{unused}"),
        ),
    );
    let outcome = atmctl(&["config", "check", &file]).done();
    outcome.assert_stdout_has("warning");
    outcome.assert_stdout_has("telnet");
    let json = atmctl(&["config", "check", &file, "--output", "json"])
        .done()
        .json();
    assert_eq!(json.as_array().unwrap().len(), 1);
    assert_eq!(
        (&json[0]["severity"], &json[0]["line"]),
        (&json!("warning"), &json!(4))
    );
    assert_eq!(json[0]["code"], json!("service-not-offered"));
}

#[test]
fn checking_a_bad_file_shows_every_problem_at_its_place() {
    let files = Files::new();
    let file = files.write("bad.conf", bad());
    let outcome = atmctl(&["config", "check", &file]);
    assert_eq!(outcome.code, 1);
    for part in [
        format!("{file}:6:26"),
        format!("{file}:9:19"),
        "^^^^^".to_owned(),
        "did you mean `tunnel`?".to_owned(),
        "did you mean `smtp`?".to_owned(),
    ] {
        outcome.assert_stdout_has(&part);
    }
    assert_eq!(
        outcome.stderr,
        format!("error: {file}: the configuration is invalid\n")
    );
    assert!(!outcome.stdout.contains('\x1b'));
    let coloured = atmctl(&["config", "check", &file, "--color", "always"]);
    assert!(coloured.stdout.contains('\x1b'));

    let outcome = atmctl(&["config", "check", &file, "--output", "json"]);
    assert_eq!(outcome.code, 1);
    let json = outcome.json();
    let errors: Vec<_> = json
        .as_array()
        .unwrap()
        .iter()
        .filter(|problem| problem["severity"] == "error")
        .collect();
    assert_eq!(errors.len(), 2, "{json}");
    assert_eq!(errors[0]["code"], "unknown-method");
    assert_eq!(errors[0]["file"], file.as_str());
    assert_eq!(
        (&errors[0]["line"], &errors[0]["column"]),
        (&json!(6), &json!(26))
    );
    assert_eq!(errors[0]["hint"], "did you mean `tunnel`?");
    assert!(errors[0]["message"].as_str().unwrap().contains("tunel"));
    assert_eq!(
        (&errors[1]["line"], &errors[1]["column"]),
        (&json!(9), &json!(19))
    );
}

#[test]
fn checking_what_is_no_text() {
    let files = Files::new();
    // In this order, the bytes that are not UTF-8 come before the `#` of their line.
    let bytes: Vec<u8> = (128..=255).chain(0..128).cycle().take(4096).collect();
    let file = files.write("binary.conf", bytes);
    let outcome = atmctl(&["config", "check", &file]);
    assert_eq!(outcome.code, 1);
    outcome.assert_stdout_has("not UTF-8");
    assert!(
        !outcome.stdout.contains('\x1b'),
        "no escape of the file reaches the terminal"
    );
    let outcome = atmctl(&["config", "check", &file, "--output", "json"]);
    assert_eq!(outcome.code, 1);
    assert!(has_problem(&outcome.json(), "invalid-utf8"));
}

#[test]
fn checking_a_file_without_end() {
    let outcome = atmctl(&["config", "check", "/dev/zero", "--output", "json"]);
    assert_eq!(outcome.code, 1);
    assert!(has_problem(&outcome.json(), "file-too-large"));
}

#[test]
fn files_that_cannot_be_read() {
    let files = Files::new();
    let directory = files.0.path().to_str().unwrap();
    let missing = format!("{directory}/missing.conf");
    for command in ["check", "apply"] {
        for file in [&*missing, directory] {
            let outcome = atmctl(&["config", command, file]).failed(2);
            let start = format!("error: cannot read {file}: ");
            outcome.assert_stderr_starts(&start);
        }
    }
}

#[test]
fn a_dash_is_stdin() {
    let mut child = command(&["config", "check", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child
        .stdin
        .take()
        .unwrap()
        .write_all(GOOD.as_bytes())
        .unwrap();
    let outcome = outcome(child.wait_with_output().unwrap()).done();
    assert_eq!(outcome.stdout, "stdin: no problems\n");
}

fn showing(source: &str) -> Double {
    Double::start(Script {
        shown: v1::GetConfigResponse {
            version: 3,
            source: source.into(),
            applied_by: "atm1".into(),
            hosts: vec![v1::HostAddress {
                name: "mail.example".into(),
                address: "10.0.0.11".into(),
            }],
            versions: vec![1, 2, 3],
            ..Default::default()
        },
        ..Script::default()
    })
}

#[test]
fn showing_prints_the_source_as_it_was_applied() {
    let source = "# ours\n\tServices   # two blanks  \nEndServices";
    let double = showing(source);
    let outcome = atmctl_against(&double, &["config", "show"]).done();
    assert_eq!(outcome.stdout, source);
    assert_eq!(
        outcome.stderr,
        "version 3, applied by atm1; available versions: 1 2 3\n"
    );

    let outcome =
        atmctl_against(&double, &["config", "show", "--version", "3", "--resolved"]).done();
    let addresses = "\n# addresses in version 3:\n#   mail.example 10.0.0.11\n";
    assert_eq!(outcome.stdout, format!("{source}{addresses}"));
    atmctl_against(&double, &["config", "show", "--local"]).done();
    let shown = |version, local| Call::Show(v1::GetConfigRequest { version, local });
    assert_eq!(
        double.calls(),
        [shown(0, false), shown(3, false), shown(0, true)]
    );
}

#[test]
fn what_is_shown_can_be_checked() {
    let files = Files::new();
    let shown = atmctl_against(&showing(GOOD), &["config", "show", "--resolved"]).done();
    let file = files.write("shown.conf", shown.stdout);
    atmctl(&["config", "check", &file]).done();
}

#[test]
fn showing_as_json() {
    assert_eq!(
        json_from(&showing(GOOD), &["config", "show"]),
        json!({
            "version": 3,
            "applied_by": "atm1",
            "versions": [1, 2, 3],
            "hosts": [{"name": "mail.example", "address": "10.0.0.11"}],
            "source": GOOD,
            "history": [],
            "may_be_stale": false,
            "parts": [],
        })
    );
}

#[test]
fn showing_a_version_that_is_not_there() {
    let double = Double::start(Script::refusing(Code::NotFound, "no version 9"));
    let outcome = atmctl_against(&double, &["config", "show", "--version", "9"]).failed(1);
    assert_eq!(outcome.stderr, "error: refused: no version 9\n");
}

#[test]
fn versions_have_their_time_and_who_applied_them() {
    let applied = |version, at| v1::AppliedVersion {
        version,
        applied_by: "atm1 (a new disk)".into(),
        applied_at_unix_ms: at,
    };
    let double = Double::start(Script {
        shown: v1::GetConfigResponse {
            history: vec![applied(1, 0), applied(2, 1_700_000_000_000)],
            ..Default::default()
        },
        ..Script::default()
    });
    let outcome = atmctl_against(&double, &["config", "history"]).done();
    assert_eq!(
        outcome.stdout,
        "\
VERSION  APPLIED                   BY
      1  -                         atm1 (a new disk)
      2  2023-11-14T22:13:20.000Z  atm1 (a new disk)
"
    );
}

#[test]
fn a_file_is_compared_with_the_version_in_force() {
    let files = Files::new();
    let double = showing(GOOD);
    let file = files.write("new.conf", format!("{GOOD}# more\n"));
    for arguments in [
        &["config", "diff", &file][..],
        &["config", "diff", "3", &file],
    ] {
        let outcome = atmctl_against(&double, arguments).done();
        assert!(
            outcome.stdout.starts_with("--- version 3\n+++ "),
            "{outcome:?}"
        );
        outcome.assert_stdout_has("\n+# more\n");
    }
    // The test double returns the same text for every version.
    assert_eq!(
        atmctl_against(&double, &["config", "diff"]).done().stdout,
        ""
    );
    atmctl_against(&double, &["config", "diff", &file, "3"]).failed(2);
    let code = |double, what: &[&str]| {
        atmctl_against(double, &[&["config", "diff", "--exit-code"], what].concat()).code
    };
    assert_eq!(
        (code(&double, &[&file]), code(&double, &["3", "3"])),
        (1, 0)
    );
    let refusing = Double::start(Script::refusing(Code::NotFound, "no such version"));
    assert_eq!(code(&refusing, &["9"]), 2);
}
