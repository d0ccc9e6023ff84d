//! Tests the checks that send a string, or search the reply for one.

use std::time::Duration;

use checks::{BuiltInCheck, Login, Options, Tls, Transport, check_within};
use tokio::net::UdpSocket;

use super::server::{Act, SILENCE, Scripted, failing, healthy, play_all, recv, send, target};

fn ping(options: &mut Options) {
    options.send = Some(b"PING\r\n".to_vec());
    options.expect_text = Some(b"+PONG".to_vec());
}

fn replying(reply: &str) -> Vec<Act> {
    vec![recv("PING"), send(reply)]
}

#[tokio::test]
async fn connect_sends_and_expects() {
    let late = format!("{}+PONG", "x".repeat(100_000));
    let cases = [
        healthy("the text", replying("+PONG\r\n")),
        healthy("far into the reply", replying(&late)),
        failing(
            "another text",
            "C: PING | S: -LOADING... | close",
            r#"reply: expected "+PONG": the answer was "-LOADING""#,
        ),
        failing(
            "no reply",
            "C: PING | close",
            "the server closed the connection",
        ),
        failing("silence", [recv("PING")], SILENCE),
        failing(
            "an endless reply",
            "C: PING | flood: +PON",
            "without it in the first 1048576 bytes",
        ),
    ];
    play_all(BuiltInCheck::Connect, "PING", cases.map(|it| it.with(ping))).await;
    let cases = [
        healthy("over TLS", [Act::Tls, recv("PING"), send("+PONG")])
            .with(ping)
            .with(|options| options.tls = Tls::Implicit),
        healthy("any reply", replying("?"))
            .with(ping)
            .with(|options| options.expect_text = None),
        healthy("a greeting", [send("+PONG")])
            .with(ping)
            .with(|options| options.send = None)
            .last(""),
    ];
    play_all(BuiltInCheck::Connect, "PING", cases).await;
}

#[tokio::test]
async fn a_timeout_shows_the_wrong_reply_unless_it_may_have_the_password() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "check:tulip\n").unwrap();
    for (login, line, shown) in [
        (None, "AUTH {name} {password}", r#""no tulip", until"#),
        (
            Login::read(file.path()).ok(),
            "AUTH check tulip",
            "not shown",
        ),
    ] {
        let server = Scripted::start(vec![recv(line), send("no tulip")]).await;
        let options = Options {
            send: Some(b"AUTH {name} {password}\n".to_vec()),
            expect_text: Some(b"+OK".to_vec()),
            login,
            ..Options::default()
        };
        let limit = Duration::from_secs(2);
        let outcome = check_within(BuiltInCheck::Connect, &server.target, &options, limit).await;
        let failure = outcome.unwrap_err().to_string();
        assert!(failure.contains(shown), "{failure}");
        assert_eq!(failure.contains("tulip"), options.login.is_none());
        assert_eq!(server.received().await, [line]);
    }
}

#[tokio::test]
async fn over_udp_a_lost_request_is_repeated_and_the_reply_is_judged() {
    for (lost, reply, is_healthy) in [(1, "a +PONG", true), (0, "-ERR", false)] {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let at = socket.local_addr().unwrap();
        let target = target(at, Transport::Udp);
        let server = async {
            let mut request = [0; 16];
            for _ in 0..lost {
                socket.recv(&mut request).await.unwrap();
            }
            let (length, client) = socket.recv_from(&mut request).await.unwrap();
            assert_eq!(&request[..length], b"PING\r\n");
            socket.send_to(reply.as_bytes(), client).await.unwrap();
        };
        let mut options = Options::default();
        ping(&mut options);
        let limit = Duration::from_secs(20);
        let check = check_within(BuiltInCheck::Connect, &target, &options, limit);
        let (outcome, ()) = tokio::join!(check, server);
        assert_eq!(outcome.is_ok(), is_healthy, "{outcome:?}");
    }
}

fn responding(response: &str) -> Vec<Act> {
    let request = ["GET", "Host", "User-Agent", "Accept", "Connection", ""].map(recv);
    [&request[..], &[send(response)]].concat()
}

/// The text may span chunks, and lie beyond 64 KiB:
/// <https://github.com/monitoring-plugins/monitoring-plugins/issues/1533>
#[tokio::test]
async fn http_searches_the_body() {
    let ok = |rest: &str| responding(&format!("HTTP/1.1 200 OK\r\n{rest}"));
    let chunked = |chunks: &str| ok(&format!("Transfer-Encoding: Chunked\r\n\r\n{chunks}"));
    let many = "a\r\n0123456789\r\n".repeat(10_000);
    let endless = |chunk: &'static [u8]| [chunked(""), vec![Act::Flood(chunk)]].concat();
    let padded = format!("400;{0}\r\n{1}{0}\r\n", "x".repeat(8000), "a".repeat(0x400));
    let cases = [
        failing("tiny chunks", endless(b"1\r\na\r\n"), "between them").flooded(),
        failing(
            "padded chunks",
            endless(padded.leak().as_bytes()),
            "between them",
        )
        .flooded(),
        healthy("a length", ok("Content-Length: 8\r\n\r\nit is up")),
        healthy("no length", ok("\r\nit is up")),
        healthy("two chunks", chunked("3;a=b\r\nis \r\n2\r\nup")),
        healthy("many chunks", chunked(&format!("{many}5\r\nis up"))),
        failing(
            "another text, and the connection stays open",
            ok("content-length: 7\r\n\r\nis down"),
            r#"body: expected "is up": the answer was "is down""#,
        ),
        failing(
            "only in a header",
            ok("X: is up\r\nContent-Length: 0\r\n\r\n"),
            r#"the answer was """#,
        ),
        failing("the last chunk", chunked("2\r\nis\r\n0\r\n"), r#"was "is""#),
        failing("a bad chunk", chunked("is up\r\n"), "body: expected"),
        failing(
            "no body",
            responding("HTTP/1.1 204 No Content\r\n\r\n"),
            r#"the answer was """#,
        ),
        failing(
            "the text with a bad status",
            responding("HTTP/1.1 500 Oops\r\nContent-Length: 5\r\n\r\nis up"),
            "500 Oops",
        ),
    ];
    let expect = |options: &mut Options| options.expect_text = Some(b"is up".to_vec());
    play_all(BuiltInCheck::Http, "", cases.map(|it| it.with(expect))).await;
}

#[tokio::test]
async fn a_standby_is_told_from_a_primary_and_from_a_failure() {
    const STANDBY: &str = "the server is a standby";
    let standby = |options: &mut Options| options.standby_text = Some(b"replica".to_vec());
    let cases = [
        healthy("a primary", replying("+PONG, with a replica")),
        failing("a standby", replying("replica of +PONG"), STANDBY),
    ];
    let cases = cases.map(|it| it.with(ping).with(standby));
    play_all(BuiltInCheck::Connect, "PING", cases).await;
    let response = |status: &str, body: &str| {
        let length = body.len();
        responding(&format!(
            "HTTP/1.1 {status}\r\nContent-Length: {length}\r\n\r\n{body}"
        ))
    };
    let cases = [
        healthy("a primary", response("200 OK", "primary")),
        failing("a good status", response("200 OK", "a replica"), STANDBY),
        failing("a bad status", response("503 No", "a replica"), STANDBY),
        failing("in the head", response("503 replica", ""), STANDBY),
        failing("stopped", response("503 No", "stopped"), "503 No"),
    ];
    play_all(BuiltInCheck::Http, "", cases.map(|it| it.with(standby))).await;
}
