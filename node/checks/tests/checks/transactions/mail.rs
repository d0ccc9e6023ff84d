//! Tests the SMTP, POP3 and IMAP checks.

use std::time::Duration;

use checks::{BuiltInCheck, Options, Tls, check_within};

use super::server::{
    Act, Case, SILENCE, Scripted, failing, healthy, play_all, recv, send, transcript,
};
use BuiltInCheck::{Imap, Pop, Smtp};

#[tokio::test]
async fn smtp() {
    let long = format!("220 {}", "x".repeat(9000));
    let cases = [
        healthy(
            "answers over several lines",
            "S: 220-mx.example ESMTP\r\n220 ready | C: EHLO [127.0.0.1] | \
             S: 250-mx.example\r\n250-PIPELINING\r\n250 8BITMIME | \
             C: MAIL FROM:<> | S: 250 | C: QUIT | S: 221 bye",
        ),
        healthy(
            "an answer that comes in pieces, with bare line feeds",
            "S: 22... | S: 0 ready\n... | C: EHLO | S: 250-a... | S: \n25... | S: 0\n... | \
             C: MAIL | S: 250 | C: QUIT | S: 221\n...",
        ),
        healthy(
            "a server that knows no EHLO",
            "S: 220 | C: EHLO | S: 500 unknown command | C: HELO [127.0.0.1] | S: 250 | \
             C: MAIL | S: 250 | C: QUIT | S: 221",
        ),
        healthy(
            "no answer to the goodbye decides nothing",
            "S: 220 | C: EHLO | S: 250 | C: MAIL | S: 250 | C: QUIT | close",
        ),
        failing(
            "too busy",
            "S: 421 4.3.2 too busy",
            r#"greeting: expected 220: the answer was "421 4.3.2 too busy""#,
        ),
        failing(
            "no service",
            "S: 554-no\r\n554 SMTP service",
            r#"greeting: expected 220: the answer was "554-no""#,
        ),
        failing(
            "another protocol",
            "S: +OK POP3 \x1b[2J",
            r#"greeting: expected 220: the answer was "+OK POP3 \x1b[2J""#,
        ),
        failing(
            "refused after the greeting",
            "S: 220 | C: EHLO | S: 550 5.3.2 who are you",
            r#"EHLO: expected 250: the answer was "550 5.3.2 who are you""#,
        ),
        failing(
            "the code changes within an answer",
            "S: 220 | C: EHLO | S: 250-a\r\n550 b",
            r#"EHLO: expected 250: the answer was "550 b""#,
        ),
        failing("silence", [], "greeting: expected 220: timed out after 1s").last(""),
        failing(
            "half an answer and silence",
            "S: 220 | C: EHLO | S: 250-mx\r\n25...",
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
            "S: 220 | C: EHLO | S: 250-a\r\n250... | close",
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
            "S: 220 ready | C: EHLO | flood: 250-",
            "a line of more than 8192 bytes",
        )
        .flooded(),
    ];
    play_all(Smtp, "QUIT", cases).await;
}

#[tokio::test]
async fn pop() {
    let cases = [
        healthy(
            "capabilities",
            "S: +OK ready <1@x> | C: CAPA | S: +OK\r\nTOP\r\nUIDL\r\n. | C: QUIT | S: +OK",
        ),
        healthy(
            "no CAPA",
            "S: +OK | C: CAPA | S: -ERR unknown command | C: QUIT | S: +OK bye",
        ),
        failing(
            "no CAPA and no goodbye",
            "S: +OK | C: CAPA | S: -ERR | C: QUIT | S: -ERR out of memory",
            r#"QUIT: expected +OK: the answer was "-ERR out of memory""#,
        ),
        failing(
            "refused",
            "S: -ERR [SYS/TEMP] full",
            r#"greeting: expected +OK: the answer was "-ERR [SYS/TEMP] full""#,
        ),
        failing("another word", "S: +OKAY", r#"the answer was "+OKAY""#),
        failing(
            "a list without an end",
            "S: +OK | C: CAPA | S: +OK\r\nTOP",
            "CAPA: expected +OK and a list that ends: timed out after 1s",
        )
        .last("CAPA"),
        failing(
            "closed within the list",
            "S: +OK | C: CAPA | S: +OK\r\nTOP\r\nUI... | close",
            r#"the server closed the connection after "UI""#,
        )
        .last("CAPA"),
        failing("silence", [], SILENCE).last(""),
    ];
    play_all(Pop, "QUIT", cases).await;
}

#[tokio::test]
async fn imap() {
    let cases = [
        healthy(
            "capabilities",
            "S: * OK [CAPABILITY IMAP4rev1] ready | C: a2 CAPABILITY | \
             S: * CAPABILITY IMAP4rev1 IDLE\r\na2 OK done | C: a9 LOGOUT | S: * BYE\r\na9 OK",
        ),
        healthy(
            "already authenticated, lower case, something else between",
            "S: * preauth hello | C: a2 CAPABILITY | \
             S: * 3 EXISTS\r\n* capability imap4rev1\r\na2 ok | C: a9 LOGOUT | \
             S: * BYE\r\na9 OK",
        ),
        failing(
            "turned away",
            "S: * BYE too many connections",
            r#"greeting: expected * OK or * PREAUTH: the answer was "* BYE too many connections""#,
        ),
        failing(
            "refused",
            "S: * OK | C: a2 | S: a2 NO not today",
            r#"CAPABILITY: expected a list of capabilities and OK: the answer was "a2 NO not today""#,
        ),
        failing(
            "ends in the middle",
            "S: * OK | C: a2 | S: * CAPABILITY X\r\n* BYE shutting down",
            r#"the answer was "* BYE shutting down""#,
        ),
        failing(
            "another tag",
            "S: * OK | C: a2 | S: * CAPABILITY X\r\na1 OK",
            SILENCE,
        )
        .last("a2 CAPABILITY"),
        failing(
            "OK without a list",
            "S: * OK | C: a2 | S: a2 OK",
            r#"the answer was "a2 OK""#,
        ),
        failing("SMTP", "S: 220 ready", r#"the answer was "220 ready""#),
    ];
    play_all(Imap, "a9 LOGOUT", cases).await;
}

#[tokio::test]
async fn starttls_without_tls_behind_it() {
    let starttls = |case: Case| case.with(|options| options.tls = Tls::StartTls);
    let cases = [
        failing(
            "no TLS here",
            "S: 220 | C: EHLO | S: 250 | C: STARTTLS | S: 454 not available",
            r#"STARTTLS: expected 220: the answer was "454 not available""#,
        ),
        failing(
            "words slipped in between",
            "S: 220 | C: EHLO | S: 250 | C: STARTTLS | S: 220 go\r\n250 slipped in",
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
    ];
    play_all(Smtp, "QUIT", cases.map(starttls)).await;
}

/// The result is final once the quit command is sent, however short the time limit is.
#[tokio::test]
async fn silence_after_the_goodbye_decides_nothing() {
    let acts = transcript("S: 220 | C: EHLO | S: 250 | C: MAIL | S: 250");
    let server = Scripted::start(acts).await;
    let limit = Duration::from_secs(1);
    check_within(Smtp, &server.target, &Options::default(), limit)
        .await
        .unwrap();
    let expected = ["EHLO [127.0.0.1]", "MAIL FROM:<>", "QUIT"];
    assert_eq!(server.received().await, expected);
}

#[tokio::test]
async fn a_greeting_that_postscreen_delays_passes_and_gets_no_early_command() {
    let (options, limit) = (Options::default(), Duration::from_millis(500));
    for (script, passes) in [
        ("S: 220-mail.example ESMTP Postfix", true),
        (
            "S: 220-mail.example ESMTP Postfix | S: 220 mail.example | C: EHLO",
            false,
        ),
        (
            "S: 220-mail.example ESMTP Postfix | S: 521 5.7.1 blocked",
            false,
        ),
    ] {
        let server = Scripted::start(transcript(script)).await;
        let outcome = check_within(Smtp, &server.target, &options, limit).await;
        assert_eq!(outcome.is_ok(), passes, "{script}");
        assert!(!passes || server.received().await.is_empty());
    }
}

#[tokio::test]
async fn only_a_fault_of_the_server_fails_a_mail() {
    let replying = |reply| {
        [
            transcript("S: 220 | C: EHLO | S: 250 | C: MAIL FROM:<>"),
            transcript(reply),
        ]
        .concat()
    };
    let cases = [
        failing(
            "postfix",
            replying("S: 452 4.3.1 Insufficient system storage"),
            r#"MAIL: expected room for a message: the answer was "452 4.3.1 Insufficient"#,
        ),
        failing(
            "a dead milter",
            replying("S: 451 4.7.1 Service unavailable"),
            "451",
        ),
        healthy(
            "a policy against address literals",
            transcript("S: 220 | C: EHLO | S: 554 5.7.1 Helo command rejected | C: QUIT | close"),
        ),
        failing("exim", replying("S: 452 Space shortage"), "452"),
        failing(
            "another code",
            replying("S: 421-4.3.1 full\r\n421 4.3.1 bye"),
            "421",
        ),
        healthy(
            "TLS first",
            replying("S: 530 5.7.0 STARTTLS first | C: QUIT | close"),
        ),
        healthy(
            "no null sender",
            replying("S: 550 5.7.1 no | C: QUIT | close"),
        ),
        healthy(
            "a rate limit",
            replying("S: 452 4.7.0 slow down | C: QUIT | close"),
        ),
        healthy("it hangs up", replying("close")).last("MAIL FROM:<>"),
    ];
    play_all(Smtp, "QUIT", cases).await;

    let tarpit = Scripted::start(transcript("S: 220 | C: EHLO | S: 250 | C: MAIL")).await;
    let (options, limit) = (Options::default(), Duration::from_secs(1));
    check_within(Smtp, &tarpit.target, &options, limit)
        .await
        .unwrap();
    assert_eq!(tarpit.received().await.last().unwrap(), "QUIT");
}
