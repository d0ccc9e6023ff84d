use proto::admin::v1;
use serde_json::json;
use tonic::Code;

use crate::double::{Call, Double, Script};
use crate::run::{atmctl_against, json_from, words};

fn double(changed: bool, until_unix_ms: u64) -> Double {
    Double::start(Script {
        blocked: v1::BlockClientsResponse {
            changed,
            clients: "203.0.113.0/24".into(),
            until_unix_ms,
            index: 77,
        },
        status: v1::GetStatusResponse {
            blocked: vec![v1::BlockedClients {
                clients: "203.0.113.0/24".into(),
                until_unix_ms: 1_700_000_000_000,
                by: "atm2".into(),
                at_unix_ms: 1_699_999_999_000,
            }],
            ..v1::GetStatusResponse::default()
        },
        ..Script::default()
    })
}

#[test]
fn clients_are_blocked_and_let_in() {
    const UNTIL: u64 = 1_700_000_000_000;
    let blocked = "203.0.113.0/24 is blocked until 2023-11-14T22:13:20.000Z\n";
    let send = |line, for_ms, wide, double: Double| {
        let outcome = atmctl_against(&double, &words(line)).done();
        let request = v1::BlockClientsRequest {
            clients: "203.0.113.0/24".into(),
            for_ms,
            wide,
            ..Default::default()
        };
        assert_eq!(double.calls(), [Call::Block(request)]);
        outcome.stdout
    };
    let line = "client block 203.0.113.9/24";
    assert_eq!(send(line, 3_600_000, false, double(true, UNTIL)), blocked);
    let line = "client block 203.0.113.0/24 --for 90s --wide";
    assert_eq!(send(line, 90_000, true, double(false, UNTIL)), blocked);
    let line = "client unblock 203.0.113.0/24";
    let unblock = |changed| send(line, 0, false, double(changed, 0));
    assert_eq!(unblock(true), "203.0.113.0/24 is no longer blocked\n");
    assert_eq!(unblock(false), "203.0.113.0/24 was not blocked\n");
}

#[test]
fn a_ban_has_a_name_and_may_be_permanent() {
    let (double, clients) = (double(true, 1), String::from("203.0.113.0/24"));
    for line in ["block --for forever", "unblock"] {
        let line = format!("client {line} {clients} --ban sshd");
        atmctl_against(&double, &words(&line)).done();
    }
    let block = v1::BlockClientsRequest {
        clients: clients.clone(),
        for_ms: 30 * 86_400_000,
        permanent: true,
        ban: "sshd".into(),
        ..Default::default()
    };
    let lift = v1::LiftBanRequest {
        clients,
        ban: "sshd".into(),
        ..Default::default()
    };
    assert_eq!(double.calls(), [Call::Block(block), Call::LiftBan(lift)]);
}

#[test]
fn prints_the_json() {
    let double = double(true, 0);
    assert_eq!(
        json_from(&double, &["client", "unblock", "203.0.113.0/24"]),
        json!({"clients": "203.0.113.0/24", "changed": true, "until_unix_ms": 0, "index": 77})
    );
    assert_eq!(
        json_from(&double, &["client", "blocked"]),
        json!([{
            "clients": "203.0.113.0/24", "until_unix_ms": 1_700_000_000_000_u64, "by": "atm2",
            "at_unix_ms": 1_699_999_999_000_u64,
        }])
    );
}

#[test]
fn lists_blocked_clients() {
    let outcome = atmctl_against(&double(true, 0), &["client", "blocked"]).done();
    assert_eq!(
        outcome.stdout,
        "\
BLOCKED         UNTIL                     SINCE                     BY
203.0.113.0/24  2023-11-14T22:13:20.000Z  2023-11-14T22:13:19.000Z  atm2
"
    );
    let closed_port = Double::start(Script::default());
    let outcome = atmctl_against(&closed_port, &["client", "blocked"]).done();
    assert_eq!(outcome.stdout, "no clients are blocked\n");
}

#[test]
fn sticky_clients_are_forgotten() {
    for (forgotten, arguments, service, output) in [
        (0, &[][..], "", "no sticky client in 203.0.113.0/24\n"),
        (1, &[], "", "1 sticky client forgotten\n"),
        (
            7,
            &["--service", "imap4"],
            "imap4",
            "7 sticky clients forgotten\n",
        ),
    ] {
        let double = Double::start(Script {
            forgotten_clients: v1::ForgetClientsResponse { forgotten },
            ..Script::default()
        });
        let arguments = [&["client", "forget", "203.0.113.9/24"], arguments].concat();
        assert_eq!(atmctl_against(&double, &arguments).done().stdout, output);
        let request = v1::ForgetClientsRequest {
            expected_revision: 0,
            clients: "203.0.113.0/24".into(),
            service: service.into(),
        };
        assert_eq!(double.calls(), [Call::ForgetClients(request)]);
        let json = json_from(&double, &arguments);
        assert_eq!(json, json!({"forgotten": forgotten}));
    }
}

#[test]
fn rejects_bad_arguments() {
    for (arguments, part) in [
        (&["client", "block", "www"][..], "is not an IP address"),
        (&["client", "block", "10.0.0.1/33"], "prefix length"),
        (&["client", "block", "10.0.0.1", "--for", "soon"], "--for"),
        (&["client", "unblock"], "<ADDRESS"),
    ] {
        let outcome = atmctl_against(&double(true, 0), arguments);
        assert_eq!(outcome.code, 2, "{arguments:?}");
        outcome.assert_stderr_has(part);
    }
    let refused = Double::start(Script::refusing(Code::FailedPrecondition, "say so"));
    let outcome = atmctl_against(&refused, &["client", "block", "0.0.0.0/0"]);
    assert_eq!(outcome.code, 1);
    outcome.assert_stderr_has("say so");
}
