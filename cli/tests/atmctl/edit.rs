//! `config edit`, `server add` and the completion of names.

use std::fs;

use proto::admin::v1;

use crate::double::{Call, Double, Script};
use crate::run::{Outcome, atmctl, atmctl_against, command, outcome};

const FILE: &str = "\
Services
  Service web tcp:80 none
EndServices
Servers
  Server serv1 10.0.0.11 tunnel
EndServers
ServerPool p
  AddServer serv1 web/1
EndServerPool
AtmPool atms
  AddAtm 10.0.0.1
EndAtmPool
VirtualHost 10.0.0.100
  AddAtmPool atms
  AddServerPool p
EndVirtualHost
";

fn version(version: u64, source: &str) -> v1::GetConfigResponse {
    v1::GetConfigResponse {
        version,
        source: source.to_owned(),
        ..Default::default()
    }
}

fn double(newer: Option<&str>) -> Double {
    Double::start(Script {
        shown: version(3, FILE),
        newer: newer.map(|source| version(4, source)),
        ..Script::default()
    })
}

/// Returns the expected version and the text of each attempt to change the configuration.
fn applied(double: &Double) -> Vec<(u64, String)> {
    let attempt = |call| {
        let Call::Apply(request) = call else {
            return None;
        };
        (!request.dry_run).then_some((request.expected_version, request.source))
    };
    double.calls().into_iter().filter_map(attempt).collect()
}

/// Runs `config edit` with a fake editor, which runs one command from `rounds` per invocation. Also
/// returns the contents of any leftover files.
fn edit(double: &Double, rounds: &[&str]) -> (Outcome, Vec<String>) {
    let [home, temporary] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let cases = (1..)
        .zip(rounds)
        .map(|(at, round)| format!("{at}) {round};;\n"));
    let script = format!(
        "echo >> rounds\ncase $(wc -l < rounds) in\n{}*) exit 9;;\nesac\n",
        String::from_iter(cases)
    );
    fs::write(home.path().join("editor"), script).unwrap();
    let output = command(&["--endpoint", &double.address.to_string(), "config", "edit"])
        .current_dir(home.path())
        .env("TMPDIR", temporary.path())
        .env("VISUAL", "sh editor")
        .env("EDITOR", "false")
        .output();
    let files = fs::read_dir(temporary.path()).unwrap();
    let kept = files.map(|file| fs::read_to_string(file.unwrap().path()).unwrap());
    (outcome(output.unwrap()), kept.collect())
}

#[test]
fn a_change_of_only_a_comment_is_applied() {
    let double = double(None);
    let (outcome, kept) = edit(&double, &["echo '# why' >> $1"]);
    outcome.done();
    assert_eq!(applied(&double), [(3, format!("{FILE}# why\n"))]);
    assert_eq!(kept, [""; 0]);
}

#[test]
fn an_error_reopens_the_editor_with_a_note_that_is_never_applied() {
    let double = double(None);
    let correct = "grep -A1 ' tunel$' $1 | grep -q '^#atmctl: ^' && sed -i 's/ tunel$/ direct/' $1";
    edit(&double, &["sed -i s/tunnel/tunel/ $1", correct])
        .0
        .done();
    assert_eq!(applied(&double), [(3, FILE.replace("tunnel", "direct"))]);
}

/// kubernetes/kubernetes#20078 and #17631: after an error, the user could not abort the edit.
#[test]
fn every_way_out_applies_nothing_and_keeps_the_work() {
    let (typo, edited) = ("sed -i s/tunnel/tunel/ $1", FILE.replace("tunnel", "tunel"));
    for (rounds, message, is_kept) in [
        (&[":"][..], "not changed", false),
        (&[typo, ": > $1"], "empty", false),
        (&[typo, ":"], "invalid", true),
        (&["sed -i s/tunnel/tunel/ $1; exit 1"], "failed", true),
    ] {
        let double = double(None);
        let (outcome, kept) = edit(&double, rounds);
        let stderr = outcome.failed(1).stderr;
        assert!(stderr.contains(message), "{stderr}");
        assert_eq!(stderr.contains("is kept in"), is_kept, "{stderr}");
        assert_eq!(kept, Vec::from_iter(is_kept.then(|| edited.clone())));
        assert_eq!(applied(&double), []);
    }
}

#[test]
fn the_change_of_another_writer_is_merged_and_shown_first() {
    let newer = FILE.replace("tcp:80", "tcp:81");
    let double = double(Some(&newer));
    let rounds = [
        "sed -i s/tunnel/direct/ $1",
        "grep -q 'version 4 was applied' $1",
    ];
    edit(&double, &rounds).0.done();
    assert_eq!(applied(&double)[1], (4, newer.replace("tunnel", "direct")));
}

#[test]
fn a_conflict_with_another_writer_is_never_applied() {
    let double = double(Some(&FILE.replace("tcp:80", "tcp:81")));
    let (outcome, kept) = edit(&double, &["sed -i s/tcp:80/tcp:82/ $1", ":", ":"]);
    outcome.failed(1);
    assert_eq!(applied(&double).len(), 1);
    assert!(
        kept[0].contains("tcp:81") && kept[0].contains("tcp:82"),
        "{kept:?}"
    );
}

#[test]
fn a_server_is_added_to_the_version_of_a_faster_writer() {
    let double = double(Some(&format!("# theirs\n{FILE}")));
    atmctl_against(&double, &["server", "add", "serv2", "10.0.0.12"]).done();
    let (expected, source) = applied(&double).remove(1);
    assert_eq!(expected, 4);
    assert!(source.starts_with("# theirs\n") && source.contains("AddServer serv2 web/1"));
    atmctl_against(&double, &["server", "add", "a\nEndServers"]).failed(2);
}

#[test]
fn no_change_confirms_somebody_elses_trial() {
    let double = Double::start(Script {
        shown: version(3, FILE),
        status: v1::GetStatusResponse {
            pending_confirmation: Some(v1::PendingConfirmation::default()),
            ..Default::default()
        },
        ..Script::default()
    });
    let added = atmctl_against(&double, &["server", "add", "serv2"]);
    for outcome in [added, edit(&double, &[]).0] {
        assert!(outcome.failed(1).stderr.contains("awaits confirmation"));
    }
}

#[test]
fn bash_completes_names_from_the_cluster_and_commands_without_it() {
    let double = double(None);
    let script = atmctl(&["completions", "bash"]).done().stdout;
    for (line, word, expected) in [
        ("server drain se", "se", "serv1\n"),
        ("connections --service=w", "w", "web\n"),
        ("swi", "swi", "switchover\n"),
    ] {
        let (program, endpoint) = (env!("CARGO_BIN_EXE_atmctl"), double.address);
        let test = format!(
            "COMP_LINE='atmctl --endpoint {endpoint} {line}'; COMP_POINT=${{#COMP_LINE}}
             COMP_WORDS=({program} {word}); COMP_CWORD=1
             _atmctl {program} {word} atmctl; echo ${{COMPREPLY[@]}}"
        );
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, format!("{script}\n{test}\n")).unwrap();
        let output = std::process::Command::new("bash").arg(file.path()).output();
        assert_eq!(outcome(output.unwrap()).done().stdout, expected, "{line}");
    }
}
