//! Tests of endpoints that respond, refuse, hang or speak another protocol.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::thread;
use std::time::{Duration, Instant};

use proto::admin::v1;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use crate::double::{Call, Double, Script};
use crate::run::{atmctl, atmctl_against, command, outcome};

/// Returns an address with no listener. A recently closed port is unsuitable, because a child
/// forked by another test keeps the listener open until it calls exec.
fn closed_port() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 2], 1))
}

const ASKING: &[&[&str]] = &[
    &["status"],
    &["connections"],
    &["switchover"],
    &["config", "show"],
    &["counters"],
];

#[test]
fn reports_a_refused_connection() {
    let endpoint = closed_port().to_string();
    for arguments in ASKING {
        let outcome = atmctl(&[&["--endpoint", &endpoint], *arguments].concat()).failed(69);
        assert_eq!(
            outcome.stderr,
            format!(
                "error: cannot reach {endpoint}: connection refused \
                 (is atmd running there? --endpoint names another ATM)\n"
            )
        );
    }
}

#[test]
fn a_host_that_does_not_exist() {
    let start = Instant::now();
    let outcome = atmctl(&["status", "--endpoint", "no-such-host.invalid:7411"]).failed(69);
    outcome.assert_stderr_starts("error: cannot reach no-such-host.invalid:7411: ");
    assert!(start.elapsed() < Duration::from_secs(4));
}

#[test]
fn an_atm_that_never_answers_meets_the_deadline() {
    let double = Double::start(Script::silent());
    for arguments in ASKING {
        let start = Instant::now();
        let outcome =
            atmctl_against(&double, &[*arguments, &["--timeout", "2"]].concat()).failed(69);
        let elapsed = start.elapsed();
        assert!(elapsed >= Duration::from_millis(1990), "{elapsed:?}");
        assert!(elapsed < Duration::from_secs(10), "{elapsed:?}");
        outcome.assert_stderr_has("no answer within 2s");
        let may_have_been_done = outcome.stderr.contains("may still have been made");
        assert_eq!(
            may_have_been_done,
            *arguments == ["switchover"],
            "{outcome:?}"
        );
    }
}

#[test]
fn a_port_that_accepts_and_says_nothing_meets_the_deadline() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = listener.local_addr().unwrap().to_string();
    let start = Instant::now();
    let outcome = atmctl(&["status", "--endpoint", &endpoint, "--timeout", "0.4"]).failed(69);
    assert!(start.elapsed() < Duration::from_secs(4));
    outcome.assert_stderr_has("cannot reach");
}

#[test]
fn a_port_that_speaks_something_else_is_no_atm() {
    let responses: [&[u8]; 3] = [
        b"HTTP/1.1 400 Bad Request\r\n\r\n",
        b"220 mail ESMTP\r\n",
        b"",
    ];
    for response in responses {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = listener.local_addr().unwrap().to_string();
        let thread = thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut received = [0; 24];
            stream.read_exact(&mut received).unwrap();
            stream.write_all(response).unwrap();
        });
        let outcome = atmctl(&["status", "--endpoint", &endpoint]).failed(69);
        outcome.assert_stderr_starts(&format!("error: cannot reach {endpoint}: "));
        thread.join().unwrap();
    }
}

#[test]
fn a_web_server_is_no_atm() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = listener.local_addr().unwrap().to_string();
    let thread = thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        stream.read_exact(&mut [0; 24]).unwrap();
        // RFC 9113 §4.1: length (3 bytes), type, flags, stream (4 bytes). The request is a HEADERS
        // frame, type 1.
        let mut header = [0; 9];
        while header[3] != 1 {
            stream.read_exact(&mut header).unwrap();
            let length = u32::from_be_bytes([0, header[0], header[1], header[2]]);
            stream.read_exact(&mut vec![0; length as usize]).unwrap();
        }
        let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
        // END_STREAM and END_HEADERS, stream 1, and the indexed field `:status: 404` (RFC 7541
        // appendix A).
        let not_found = [0, 0, 1, 1, 5, 0, 0, 0, 1, 0x8d];
        stream.write_all(&settings).unwrap();
        stream.write_all(&not_found).unwrap();
        stream.read_to_end(&mut Vec::new()).unwrap();
    });
    let outcome = atmctl(&["status", "--endpoint", &endpoint]).failed(69);
    outcome.assert_stderr_has("it does not speak gRPC");
    thread.join().unwrap();
}

#[test]
fn every_call_carries_its_deadline() {
    let double = Double::start(Script::default());
    for arguments in ASKING {
        atmctl_against(&double, arguments);
        atmctl_against(&double, &[*arguments, &["--timeout", "2"]].concat());
    }
    let seconds = |expected: u64| Some(format!("{}u", expected * 1_000_000));
    let expected: Vec<_> = [5, 5, 15, 5, 5]
        .into_iter()
        .flat_map(|default| [seconds(default), seconds(2)])
        .collect();
    assert_eq!(double.deadlines(), expected);
}

#[test]
fn endpoints_are_tried_in_order_until_one_answers() {
    let (gone, leaderless) = (
        closed_port(),
        Double::start(Script::refusing(Code::Unavailable, "no leader")),
    );
    let (answering, further) = (
        Double::start(Script::default()),
        Double::start(Script::default()),
    );
    let endpoints =
        [gone, leaderless.address, answering.address, further.address].map(|at| at.to_string());
    let [gone, no_leader, responses, _] = &endpoints;
    let expected = format!(
        "no answer from {gone}: connection refused; trying {no_leader}\n\
         no answer from {no_leader}: no leader; trying {responses}\n"
    );

    let mut arguments = vec!["status"];
    for endpoint in &endpoints {
        arguments.extend(["--endpoint", endpoint]);
    }
    assert_eq!(atmctl(&arguments).done().stderr, expected);

    let output = command(&["status"])
        .env("ATMCTL_ENDPOINT", endpoints.join(","))
        .output();
    assert_eq!(outcome(output.unwrap()).done().stderr, expected);

    assert_eq!(leaderless.calls(), [Call::Status, Call::Status]);
    assert_eq!(answering.calls(), [Call::Status, Call::Status]);
    assert_eq!(further.calls(), []);
}

#[test]
fn a_refusal_is_an_answer() {
    let refusing = Double::start(Script::refusing(Code::NotFound, "no service named x"));
    let further = Double::start(Script::default());
    let endpoints = format!("{},{}", refusing.address, further.address);
    let outcome = atmctl(&["connections", "--service", "x", "--endpoint", &endpoints]).failed(1);
    assert_eq!(outcome.stderr, "error: refused: no service named x\n");
    assert_eq!(further.calls(), []);
}

#[test]
fn a_change_tries_the_next_endpoint_only_if_it_was_not_sent() {
    let answering = Double::start(Script::default());
    let endpoints = format!("{},{}", closed_port(), answering.address);
    atmctl(&["switchover", "--endpoint", &endpoints]).done();
    assert_eq!(
        answering.calls(),
        [Call::Switchover(v1::SwitchoverRequest::default())]
    );

    let silent = Double::start(Script::silent());
    let endpoints = format!("{},{}", silent.address, answering.address);
    atmctl(&["switchover", "--timeout", "3", "--endpoint", &endpoints]).failed(69);
    assert_eq!(silent.calls().len(), 1);
    assert_eq!(answering.calls().len(), 1);
}

#[test]
fn a_change_goes_on_when_an_atm_says_that_it_did_nothing() {
    let details = ErrorDetails::with_retry_info(Some(Duration::from_secs(1)));
    let idle = Status::with_error_details(Code::Unavailable, "no leader", details);
    let idle = Double::start(Script {
        refusal: Some(idle),
        ..Script::default()
    });
    let lost = Double::start(Script::refusing(Code::Unavailable, "no answer"));
    let further = Double::start(Script::default());
    let [at_idle, at_lost, at_further] =
        [&idle, &lost, &further].map(|double| double.address.to_string());
    let endpoints = [at_idle.as_str(), &at_lost, &at_further].join(",");
    let outcome = atmctl(&["switchover", "--endpoint", &endpoints]).failed(69);
    assert_eq!(
        outcome.stderr,
        format!(
            "no answer from {at_idle}: no leader; trying {at_lost}\n\
             error: no answer (endpoint: {at_lost}); the change may still have been made: \
             see `atmctl status` and `atmctl config show`\n"
        )
    );
    assert_eq!(further.calls(), []);
}

#[test]
fn a_change_is_repeated_a_few_times_while_the_atm_asks_for_that() {
    let details = ErrorDetails::with_retry_info(Some(Duration::from_millis(10)));
    let refusal = Status::with_error_details(Code::Unavailable, "no leader", details);
    let double = Double::start(Script {
        refusal: Some(refusal),
        ..Script::default()
    });
    let outcome = atmctl_against(&double, &["switchover"]).failed(69);
    outcome.assert_stderr_starts("no leader; trying again in 10ms\n");
    assert_eq!(double.calls().len(), 4);
}

#[test]
fn no_leader_anywhere() {
    let double = Double::start(Script::refusing(Code::Unavailable, "no leader"));
    let outcome = atmctl_against(&double, &["status"]).failed(69);
    assert_eq!(
        outcome.stderr,
        format!(
            "error: the cluster is unavailable: no leader (endpoint: {})\n",
            double.address
        )
    );
}

#[test]
fn a_foreign_message_cannot_steer_the_terminal() {
    let double = Double::start(Script::refusing(Code::NotFound, "\x1b[2Jgone\nerror: fine"));
    let outcome = atmctl_against(&double, &["status"]).failed(1);
    assert_eq!(
        outcome.stderr,
        "error: refused: \u{fffd}[2Jgone\u{fffd}error: fine\n"
    );
}

#[test]
fn an_atm_that_does_not_know_the_command() {
    let double = Double::start(Script::refusing(Code::Unimplemented, ""));
    let outcome = atmctl_against(&double, &["status"]).failed(1);
    outcome.assert_stderr_starts("error: refused: that ATM does not support this command");
}
