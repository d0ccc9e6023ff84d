//! Tests the FTP, NNTP and `connect` checks.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use checks::{BuiltInCheck, Options, Transport, check_within};
use tokio::net::TcpSocket;

use super::server::{
    Act, SILENCE, Scripted, check_error, failing, healthy, play_all, target, transcript,
};
use BuiltInCheck::{Connect, Ftp, Grpc, Http, Imap, Ldap, Mysql, Nntp, Pop, Postgresql, Smtp};

#[tokio::test]
async fn ftp() {
    let cases = [
        healthy(
            "features, and a greeting with free lines",
            "S: 220-Welcome\r\n230 is not the end\r\n  nor is this\r\n220 ready | C: FEAT | \
             S: 211-Features:\r\n MDTM\r\n211 End | C: QUIT | S: 221 bye",
        ),
        healthy(
            "no FEAT",
            "S: 220 | C: FEAT | S: 500 what? | C: NOOP | S: 200 zzz | C: QUIT | S: 221",
        ),
        healthy(
            "nothing without a login",
            "S: 220 | C: FEAT | S: 530 log in | C: NOOP | S: 530 log in | C: QUIT | S: 221",
        ),
        failing(
            "not yet",
            "S: 120 ready in 5 minutes",
            r#"greeting: expected 220: the answer was "120 ready in 5 minutes""#,
        ),
        failing(
            "full",
            "S: 421 too many users",
            r#"the answer was "421 too many users""#,
        ),
        failing(
            "neither of both",
            "S: 220 | C: FEAT | S: 502 no | C: NOOP | S: 421 shutting down",
            r#"NOOP: expected 200 or 530: the answer was "421 shutting down""#,
        ),
        failing(
            "features without an end",
            "S: 220 | C: FEAT | S: 211-Features:\r\n MDTM",
            SILENCE,
        )
        .last("FEAT"),
        failing(
            "closed within the features",
            "S: 220 | C: FEAT | S: 211-Features: | close",
            "FEAT: expected 211: the server closed the connection",
        )
        .last("FEAT"),
        failing(
            "endless features",
            "S: 220 | C: FEAT | S: 211- | flood:  A\r\n",
            "more than 512 lines",
        )
        .flooded(),
        failing("silence", [], SILENCE).last(""),
    ];
    play_all(Ftp, "QUIT", cases).await;
}

#[tokio::test]
async fn nntp() {
    let cases = [
        healthy(
            "capabilities",
            "S: 200 posting allowed | C: CAPABILITIES | \
             S: 101 list:\r\nVERSION 2\r\nREADER\r\n. | C: QUIT | S: 205 bye",
        ),
        healthy(
            "no posting, no capabilities",
            "S: 201 no posting | C: CAPABILITIES | S: 500 what? | C: QUIT | S: 205 bye",
        ),
        failing(
            "no capabilities and no goodbye",
            "S: 200 | C: CAPABILITIES | S: 500 | C: QUIT | S: 503 broken",
            r#"QUIT: expected 205: the answer was "503 broken""#,
        ),
        failing(
            "not now",
            "S: 400 out of space",
            r#"greeting: expected 200 or 201: the answer was "400 out of space""#,
        ),
        failing(
            "not you",
            "S: 502 no permission",
            r#"the answer was "502 no permission""#,
        ),
        failing(
            "a list without an end",
            "S: 200 | C: CAPABILITIES | S: 101\r\nVERSION 2",
            SILENCE,
        )
        .last("CAPABILITIES"),
        failing(
            "closed",
            "S: 200 | C: CAPABILITIES | close",
            "the server closed the connection",
        )
        .last("CAPABILITIES"),
        failing(
            "an endless line",
            [Act::Flood(b"200 ")],
            "a line of more than 8192 bytes",
        )
        .flooded(),
    ];
    play_all(Nntp, "QUIT", cases).await;
}

#[tokio::test]
async fn nobody_there() {
    let address = Ipv4Addr::new(127, 0, 0, 2);
    // Bind without listening to get a closed port. A dropped listener could stay open in a child
    // process that another test has forked.
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind((address, 0).into()).unwrap();
    let target = target(socket.local_addr().unwrap(), Transport::Tcp);
    for built_in in [Connect, Smtp, Ldap, Http] {
        let failure = check_within(
            built_in,
            &target,
            &Options::default(),
            Duration::from_secs(10),
        )
        .await
        .unwrap_err();
        assert_eq!(failure.to_string(), "connection refused");
    }
}

#[tokio::test]
async fn ipv6() {
    let acts =
        transcript("S: 220 | C: EHLO [IPv6:::1] | S: 250 | C: MAIL | S: 250 | C: QUIT | S: 221");
    let server = Scripted::start_at(IpAddr::V6(Ipv6Addr::LOCALHOST), acts).await;
    check_within(Smtp, &server.target, &Options::default(), Duration::MAX)
        .await
        .unwrap();
    assert_eq!(
        server.received().await,
        ["EHLO [IPv6:::1]", "MAIL FROM:<>", "QUIT"]
    );
}

#[tokio::test]
async fn protocols_of_tcp_say_so() {
    for built_in in [
        Http, Smtp, Pop, Imap, Ftp, Nntp, Ldap, Postgresql, Mysql, Grpc,
    ] {
        let target = target((Ipv6Addr::LOCALHOST, 9), Transport::Udp);
        let failure = check_error(built_in, &target, &Options::default()).await;
        assert_eq!(
            failure,
            "transport: expected one that the check speaks: this check supports only TCP, but the service uses UDP"
        );
    }
}

/// A caller's timeout drops the future, and that must not leak the socket.
#[tokio::test]
async fn a_transaction_that_is_dropped_closes_its_connection() {
    let server = Scripted::start(transcript("S: 220 | C: EHLO")).await;
    let options = Options::default();
    let transaction = check_within(Smtp, &server.target, &options, Duration::MAX);
    let dropped = tokio::time::timeout(Duration::from_secs(1), transaction).await;
    assert!(dropped.is_err(), "{dropped:?}");
    assert_eq!(server.received().await, ["EHLO [127.0.0.1]"]);
}
