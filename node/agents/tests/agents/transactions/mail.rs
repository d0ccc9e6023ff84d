//! Tests the SMTP, POP3 and IMAP agents.

use std::time::Duration;

use agents::{BuiltInAgent, Options, Tls, check_within};

use super::server::{Act, Case, SILENCE, Scripted, failing, healthy, play_all, recv, send};

#[tokio::test]
async fn smtp() {
    let long = format!("220 {}", "x".repeat(9000));
    play_all(
        BuiltInAgent::Smtp,
        "QUIT",
        [
            healthy(
                "answers over several lines",
                [
                    send("220-mx.example ESMTP\r\n220 ready\r\n"),
                    recv("EHLO [127.0.0.1]"),
                    send("250-mx.example\r\n250-PIPELINING\r\n250 8BITMIME\r\n"),
                    recv("QUIT"),
                    send("221 bye\r\n"),
                ],
            ),
            healthy(
                "an answer that comes in pieces, with bare line feeds",
                [
                    send("22"),
                    send("0 ready\n"),
                    recv("EHLO"),
                    send("250-a"),
                    send("\n25"),
                    send("0\n"),
                    recv("QUIT"),
                    send("221\n"),
                ],
            ),
            healthy(
                "a server that knows no EHLO",
                [
                    send("220\r\n"),
                    recv("EHLO"),
                    send("500 unknown command\r\n"),
                    recv("HELO [127.0.0.1]"),
                    send("250\r\n"),
                    recv("QUIT"),
                    send("221\r\n"),
                ],
            ),
            healthy(
                "no answer to the goodbye decides nothing",
                [
                    send("220\r\n"),
                    recv("EHLO"),
                    send("250\r\n"),
                    recv("QUIT"),
                    Act::Close,
                ],
            ),
            failing(
                "too busy",
                [send("421 4.3.2 too busy\r\n")],
                r#"greeting: expected 220: the answer was "421 4.3.2 too busy""#,
            ),
            failing(
                "no service",
                [send("554-no\r\n554 SMTP service\r\n")],
                r#"greeting: expected 220: the answer was "554-no""#,
            ),
            failing(
                "another protocol",
                [send("+OK POP3 \x1b[2J\r\n")],
                r#"greeting: expected 220: the answer was "+OK POP3 \x1b[2J""#,
            ),
            failing(
                "refused after the greeting",
                [
                    send("220\r\n"),
                    recv("EHLO"),
                    send("550 5.7.1 who are you\r\n"),
                ],
                r#"EHLO: expected 250: the answer was "550 5.7.1 who are you""#,
            ),
            failing(
                "the code changes within an answer",
                [send("220\r\n"), recv("EHLO"), send("250-a\r\n550 b\r\n")],
                r#"EHLO: expected 250: the answer was "550 b""#,
            ),
            failing("silence", [], "greeting: expected 220: timed out after 1s").last(""),
            failing(
                "half an answer and silence",
                [send("220\r\n"), recv("EHLO"), send("250-mx\r\n25")],
                SILENCE,
            )
            .last("EHLO [127.0.0.1]"),
            failing(
                "closed at once",
                [Act::Close],
                "greeting: expected 220: the server closed the connection",
            )
            .last(""),
            failing(
                "closed within an answer",
                [
                    send("220\r\n"),
                    recv("EHLO"),
                    send("250-a\r\n250"),
                    Act::Close,
                ],
                r#"EHLO: expected 250: the server closed the connection after "250""#,
            )
            .last("EHLO [127.0.0.1]"),
            failing(
                "a long line",
                [send(&long)],
                "a line of more than 8192 bytes",
            )
            .flooded(),
            failing(
                "an endless line",
                [Act::Flood(b"220 x")],
                "a line of more than 8192 bytes",
            )
            .flooded(),
            failing(
                "endless lines",
                [Act::Flood(b"220-x\r\n")],
                "more than 512 lines",
            )
            .flooded(),
            failing(
                "endless long lines",
                [send("220 ready\r\n"), recv("EHLO"), Act::Flood(b"250-")],
                "a line of more than 8192 bytes",
            )
            .flooded(),
        ],
    )
    .await;
}

#[tokio::test]
async fn pop() {
    play_all(
        BuiltInAgent::Pop,
        "QUIT",
        [
            healthy(
                "capabilities",
                [
                    send("+OK ready <1@x>\r\n"),
                    recv("CAPA"),
                    send("+OK\r\nTOP\r\nUIDL\r\n.\r\n"),
                    recv("QUIT"),
                    send("+OK\r\n"),
                ],
            ),
            healthy(
                "no CAPA",
                [
                    send("+OK\r\n"),
                    recv("CAPA"),
                    send("-ERR unknown command\r\n"),
                    recv("QUIT"),
                    send("+OK bye\r\n"),
                ],
            ),
            failing(
                "no CAPA and no goodbye",
                [
                    send("+OK\r\n"),
                    recv("CAPA"),
                    send("-ERR\r\n"),
                    recv("QUIT"),
                    send("-ERR out of memory\r\n"),
                ],
                r#"QUIT: expected +OK: the answer was "-ERR out of memory""#,
            ),
            failing(
                "refused",
                [send("-ERR [SYS/TEMP] full\r\n")],
                r#"greeting: expected +OK: the answer was "-ERR [SYS/TEMP] full""#,
            ),
            failing(
                "another word",
                [send("+OKAY\r\n")],
                r#"the answer was "+OKAY""#,
            ),
            failing(
                "a list without an end",
                [send("+OK\r\n"), recv("CAPA"), send("+OK\r\nTOP\r\n")],
                "CAPA: expected +OK and a list that ends: timed out after 1s",
            )
            .last("CAPA"),
            failing(
                "closed within the list",
                [
                    send("+OK\r\n"),
                    recv("CAPA"),
                    send("+OK\r\nTOP\r\nUI"),
                    Act::Close,
                ],
                r#"the server closed the connection after "UI""#,
            )
            .last("CAPA"),
            failing("silence", [], SILENCE).last(""),
        ],
    )
    .await;
}

#[tokio::test]
async fn imap() {
    play_all(
        BuiltInAgent::Imap,
        "a9 LOGOUT",
        [
            healthy(
                "capabilities",
                [
                    send("* OK [CAPABILITY IMAP4rev1] ready\r\n"),
                    recv("a2 CAPABILITY"),
                    send("* CAPABILITY IMAP4rev1 IDLE\r\na2 OK done\r\n"),
                    recv("a9 LOGOUT"),
                    send("* BYE\r\na9 OK\r\n"),
                ],
            ),
            healthy(
                "already authenticated, lower case, something else between",
                [
                    send("* preauth hello\r\n"),
                    recv("a2 CAPABILITY"),
                    send("* 3 EXISTS\r\n* capability imap4rev1\r\na2 ok\r\n"),
                    recv("a9 LOGOUT"),
                    send("* BYE\r\na9 OK\r\n"),
                ],
            ),
            failing(
                "turned away",
                [send("* BYE too many connections\r\n")],
                r#"greeting: expected * OK or * PREAUTH: the answer was "* BYE too many connections""#,
            ),
            failing(
                "refused",
                [send("* OK\r\n"), recv("a2"), send("a2 NO not today\r\n")],
                r#"CAPABILITY: expected a list of capabilities and OK: the answer was "a2 NO not today""#,
            ),
            failing(
                "ends in the middle",
                [send("* OK\r\n"), recv("a2"), send("* CAPABILITY X\r\n* BYE shutting down\r\n")],
                r#"the answer was "* BYE shutting down""#,
            ),
            failing(
                "another tag",
                [send("* OK\r\n"), recv("a2"), send("* CAPABILITY X\r\na1 OK\r\n")],
                SILENCE,
            )
            .last("a2 CAPABILITY"),
            failing(
                "OK without a list",
                [send("* OK\r\n"), recv("a2"), send("a2 OK\r\n")],
                r#"the answer was "a2 OK""#,
            ),
            failing("SMTP", [send("220 ready\r\n")], r#"the answer was "220 ready""#),
        ],
    )
    .await;
}

#[tokio::test]
async fn starttls_without_tls_behind_it() {
    let starttls = |case: Case| case.with(|options| options.tls = Tls::StartTls);
    play_all(
        BuiltInAgent::Smtp,
        "QUIT",
        [
            failing(
                "no TLS here",
                [
                    send("220\r\n"),
                    recv("EHLO"),
                    send("250\r\n"),
                    recv("STARTTLS"),
                    send("454 not available\r\n"),
                ],
                r#"STARTTLS: expected 220: the answer was "454 not available""#,
            ),
            failing(
                "words slipped in between",
                [
                    send("220\r\n"),
                    recv("EHLO"),
                    send("250\r\n"),
                    recv("STARTTLS"),
                    send("220 go\r\n250 slipped in\r\n"),
                ],
                r#"TLS handshake: expected a TLS session: the server sent plaintext before the handshake: "250 slipped in\r\n""#,
            ),
            failing(
                "no TLS after all",
                [
                    send("220\r\n"),
                    recv("EHLO"),
                    send("250\r\n"),
                    recv("STARTTLS"),
                    send("220 go\r\n"),
                    Act::RecvBytes(1),
                    send("500 what?\r\n"),
                    Act::Close,
                ],
                "TLS handshake: expected a TLS session: ",
            )
            .last("STARTTLS"),
        ]
        .map(starttls),
    )
    .await;
}

/// The result is final once the quit command is sent, however short the time limit is.
#[tokio::test]
async fn silence_after_the_goodbye_decides_nothing() {
    let acts = vec![send("220\r\n"), recv("EHLO"), send("250\r\n")];
    let server = Scripted::start(acts).await;
    let limit = Duration::from_secs(1);
    check_within(
        BuiltInAgent::Smtp,
        &server.target,
        &Options::default(),
        limit,
    )
    .await
    .unwrap();
    assert_eq!(server.received().await, ["EHLO [127.0.0.1]", "QUIT"]);
}
