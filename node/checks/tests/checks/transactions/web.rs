//! Tests the HTTP check.

use std::time::Duration;

use checks::{BuiltInCheck, Options, check_within};

use super::server::{Act, SILENCE, Scripted, check_error, failing, healthy, play_all, recv, send};

/// Returns the steps that read the check's request line and headers.
fn request() -> [Act; 6] {
    [
        "GET / HTTP/1.1",
        "Host: 127.0.0.1:",
        "User-Agent: ",
        "Accept: */*",
        "Connection: close",
        "",
    ]
    .map(recv)
}

fn answering(response: &str) -> Vec<Act> {
    [&request()[..], &[send(response)]].concat()
}

#[tokio::test]
async fn http() {
    let many = format!("HTTP/1.1 200 OK\r\n{}\r\n", "X: y\r\n".repeat(150));
    let large = format!("HTTP/1.1 200 OK\r\nX: {}\r\n\r\n", "y".repeat(70_000));
    let cases = [
        healthy(
            "200",
            answering("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"),
        ),
        healthy("301, HTTP/1.0", answering("HTTP/1.0 301 Moved\r\n\r\n")),
        healthy("no reason", answering("HTTP/1.1 204\r\n\r\n")),
        healthy("many headers", answering(&many)),
        healthy(
            "headers that are folded, or have a blank before the colon",
            answering("HTTP/1.1 200 OK\r\nX: a\r\n  b\r\nY : z\r\n\r\n"),
        ),
        healthy(
            "early hints",
            answering("HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\nHTTP/1.1 200 OK\r\n\r\n"),
        ),
        healthy(
            "401 where that is expected",
            answering("HTTP/1.1 401 Who?\r\n\r\n"),
        )
        .with(|options| options.expect = "2xx,401".parse().unwrap()),
        failing(
            "not there",
            answering("HTTP/1.1 404 Not Found\r\n\r\n"),
            r#"GET: expected a status of 2xx,3xx: the answer was "HTTP/1.1 404 Not Found""#,
        ),
        failing(
            "broken",
            answering("HTTP/1.1 503 Busy\r\nRetry-After: 3\r\n\r\n"),
            r#"the answer was "HTTP/1.1 503 Busy""#,
        ),
        failing(
            "200 where another one is expected",
            answering("HTTP/1.1 200 OK\r\n\r\n"),
            r#"GET: expected a status of 3xx: the answer was "HTTP/1.1 200 OK""#,
        )
        .with(|options| options.expect = "3xx".parse().unwrap()),
        failing(
            "SMTP",
            answering("220 ready\r\n"),
            r#"the answer was "220 ready""#,
        ),
        failing(
            "HTTP/2",
            answering("HTTP/2.0 200 OK\r\n\r\n"),
            r#"the answer was "HTTP/2.0 200 OK""#,
        ),
        failing(
            "a head without an end",
            answering("HTTP/1.1 200 OK\r\nServer: x\r\n"),
            SILENCE,
        ),
        failing(
            "closed within the head",
            [answering("HTTP/1.1 200 OK\r\nServ"), vec![Act::Close]].concat(),
            r#"the server closed the connection after "HTTP/1.1 200 OK\r\nServ""#,
        ),
        failing("silence", request(), SILENCE),
        failing("a large head", answering(&large), "more than 65536 bytes").flooded(),
        failing(
            "endless headers of early hints",
            [&request()[..], &[Act::Flood(b"HTTP/1.1 103 E\r\n\r\n")]].concat(),
            "more than 65536 bytes",
        )
        .flooded(),
    ];
    play_all(BuiltInCheck::Http, "", cases).await;
}

#[tokio::test]
async fn path_and_name_stand_in_the_request() {
    let acts = vec![
        recv("GET /health?full=1 HTTP/1.1"),
        recv("Host: www.example:"),
        recv(""),
        recv(""),
        recv(""),
        recv(""),
        send("HTTP/1.1 200 OK\r\n\r\n"),
    ];
    let server = Scripted::start(acts).await;
    let host = format!("Host: www.example:{}", server.target.port);
    let options = Options {
        path: "/health?full=1".to_owned(),
        server_name: Some("www.example".to_owned()),
        ..Options::default()
    };
    check_within(BuiltInCheck::Http, &server.target, &options, Duration::MAX)
        .await
        .unwrap();
    let received = server.received().await;
    assert_eq!(received[1], host);
    assert_eq!(
        received.last().unwrap(),
        "",
        "the request ends with its head"
    );
}

#[tokio::test]
async fn nothing_is_slipped_into_a_request() {
    for (path, name) in [
        ("/ HTTP/1.1\r\nX: y", None),
        ("index.html", None),
        ("", None),
        ("/\u{e4}", None),
        ("/", Some("a\r\nX: y")),
        ("/", Some("")),
    ] {
        let server = Scripted::start(Vec::new()).await;
        let options = Options {
            path: path.to_owned(),
            server_name: name.map(str::to_owned),
            ..Options::default()
        };
        let failure = check_error(BuiltInCheck::Http, &server.target, &options).await;
        assert!(failure.contains(" is not a "), "{failure}");
        assert_eq!(server.received().await, [""; 0], "{path:?} {name:?}");
    }
}
