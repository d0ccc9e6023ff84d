//! Tests the FTP, NNTP and `connect` agents.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use agents::{BuiltInAgent, Options, Transport, check_within};
use tokio::net::TcpSocket;

use super::server::{Act, SILENCE, Scripted, failing, healthy, play_all, recv, send, target};

#[tokio::test]
async fn ftp() {
    play_all(
        BuiltInAgent::Ftp,
        "QUIT",
        [
            healthy(
                "features, and a greeting with free lines",
                [
                    send("220-Welcome\r\n230 is not the end\r\n  nor is this\r\n220 ready\r\n"),
                    recv("FEAT"),
                    send("211-Features:\r\n MDTM\r\n211 End\r\n"),
                    recv("QUIT"),
                    send("221 bye\r\n"),
                ],
            ),
            healthy(
                "no FEAT",
                [
                    send("220\r\n"),
                    recv("FEAT"),
                    send("500 what?\r\n"),
                    recv("NOOP"),
                    send("200 zzz\r\n"),
                    recv("QUIT"),
                    send("221\r\n"),
                ],
            ),
            healthy(
                "nothing without a login",
                [
                    send("220\r\n"),
                    recv("FEAT"),
                    send("530 log in\r\n"),
                    recv("NOOP"),
                    send("530 log in\r\n"),
                    recv("QUIT"),
                    send("221\r\n"),
                ],
            ),
            failing(
                "not yet",
                [send("120 ready in 5 minutes\r\n")],
                r#"greeting: expected 220: the answer was "120 ready in 5 minutes""#,
            ),
            failing(
                "full",
                [send("421 too many users\r\n")],
                r#"the answer was "421 too many users""#,
            ),
            failing(
                "neither of both",
                [
                    send("220\r\n"),
                    recv("FEAT"),
                    send("502 no\r\n"),
                    recv("NOOP"),
                    send("421 shutting down\r\n"),
                ],
                r#"NOOP: expected 200 or 530: the answer was "421 shutting down""#,
            ),
            failing(
                "features without an end",
                [
                    send("220\r\n"),
                    recv("FEAT"),
                    send("211-Features:\r\n MDTM\r\n"),
                ],
                SILENCE,
            )
            .last("FEAT"),
            failing(
                "closed within the features",
                [
                    send("220\r\n"),
                    recv("FEAT"),
                    send("211-Features:\r\n"),
                    Act::Close,
                ],
                "FEAT: expected 211: the server closed the connection",
            )
            .last("FEAT"),
            failing(
                "endless features",
                [
                    send("220\r\n"),
                    recv("FEAT"),
                    send("211-\r\n"),
                    Act::Flood(b" A\r\n"),
                ],
                "more than 512 lines",
            )
            .flooded(),
            failing("silence", [], SILENCE).last(""),
        ],
    )
    .await;
}

#[tokio::test]
async fn nntp() {
    play_all(
        BuiltInAgent::Nntp,
        "QUIT",
        [
            healthy(
                "capabilities",
                [
                    send("200 posting allowed\r\n"),
                    recv("CAPABILITIES"),
                    send("101 list:\r\nVERSION 2\r\nREADER\r\n.\r\n"),
                    recv("QUIT"),
                    send("205 bye\r\n"),
                ],
            ),
            healthy(
                "no posting, no capabilities",
                [
                    send("201 no posting\r\n"),
                    recv("CAPABILITIES"),
                    send("500 what?\r\n"),
                    recv("QUIT"),
                    send("205 bye\r\n"),
                ],
            ),
            failing(
                "no capabilities and no goodbye",
                [
                    send("200\r\n"),
                    recv("CAPABILITIES"),
                    send("500\r\n"),
                    recv("QUIT"),
                    send("503 broken\r\n"),
                ],
                r#"QUIT: expected 205: the answer was "503 broken""#,
            ),
            failing(
                "not now",
                [send("400 out of space\r\n")],
                r#"greeting: expected 200 or 201: the answer was "400 out of space""#,
            ),
            failing(
                "not you",
                [send("502 no permission\r\n")],
                r#"the answer was "502 no permission""#,
            ),
            failing(
                "a list without an end",
                [
                    send("200\r\n"),
                    recv("CAPABILITIES"),
                    send("101\r\nVERSION 2\r\n"),
                ],
                SILENCE,
            )
            .last("CAPABILITIES"),
            failing(
                "closed",
                [send("200\r\n"), recv("CAPABILITIES"), Act::Close],
                "the server closed the connection",
            )
            .last("CAPABILITIES"),
            failing(
                "an endless line",
                [Act::Flood(b"200 ")],
                "a line of more than 8192 bytes",
            )
            .flooded(),
        ],
    )
    .await;
}

#[tokio::test]
async fn a_connection_is_enough_for_connect() {
    play_all(
        BuiltInAgent::Connect,
        "",
        [
            healthy("silence", []),
            healthy("anything", [send("554 no\r\n")]).flooded(),
        ],
    )
    .await;
}

#[tokio::test]
async fn nobody_there() {
    let address = Ipv4Addr::new(127, 0, 0, 2);
    // Bind without listening to get a closed port. A dropped listener could stay open in a child
    // process that another test has forked.
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind((address, 0).into()).unwrap();
    let target = target(socket.local_addr().unwrap(), Transport::Tcp);
    for agent in [
        BuiltInAgent::Connect,
        BuiltInAgent::Smtp,
        BuiltInAgent::Ldap,
        BuiltInAgent::Http,
    ] {
        let failure = check_within(agent, &target, &Options::default(), Duration::from_secs(10))
            .await
            .unwrap_err();
        assert_eq!(
            failure.to_string(),
            "connect: expected a TCP connection: Connection refused (os error 111)"
        );
    }
}

#[tokio::test]
async fn ipv6() {
    let acts = vec![
        send("220\r\n"),
        recv("EHLO [IPv6:::1]"),
        send("250\r\n"),
        recv("QUIT"),
        send("221\r\n"),
    ];
    let server = Scripted::start_at(IpAddr::V6(Ipv6Addr::LOCALHOST), acts).await;
    agents::check(BuiltInAgent::Smtp, &server.target, &Options::default())
        .await
        .unwrap();
    assert_eq!(server.received().await, ["EHLO [IPv6:::1]", "QUIT"]);
}

#[tokio::test]
async fn protocols_of_tcp_say_so() {
    for agent in [
        BuiltInAgent::Http,
        BuiltInAgent::Connect,
        BuiltInAgent::Smtp,
        BuiltInAgent::Pop,
        BuiltInAgent::Imap,
        BuiltInAgent::Ftp,
        BuiltInAgent::Nntp,
        BuiltInAgent::Ldap,
    ] {
        let target = target((Ipv6Addr::LOCALHOST, 9), Transport::Udp);
        let failure = agents::check(agent, &target, &Options::default())
            .await
            .unwrap_err();
        assert_eq!(
            failure.to_string(),
            "transport: expected one that the agent speaks: this agent supports only TCP, but the service uses UDP"
        );
    }
}

/// A caller's timeout drops the future, and that must not leak the socket.
#[tokio::test]
async fn a_transaction_that_is_dropped_closes_its_connection() {
    let server = Scripted::start(vec![send("220\r\n"), recv("EHLO")]).await;
    let options = Options::default();
    let transaction = agents::check(BuiltInAgent::Smtp, &server.target, &options);
    let dropped = tokio::time::timeout(Duration::from_secs(1), transaction).await;
    assert!(dropped.is_err(), "{dropped:?}");
    assert_eq!(server.received().await, ["EHLO [127.0.0.1]"]);
}
