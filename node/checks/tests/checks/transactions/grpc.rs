//! Tests the gRPC check.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use checks::BuiltInCheck::Grpc;
use checks::{Options, Tls, Transport, check_within};
use http::{HeaderMap, Response};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use super::server::{Act, failing, judge, play_all, send, server_config, target};

/// Replies to one call as the service in its request says.
async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin) {
    let mut connection = h2::server::handshake(stream).await.unwrap();
    let (request, mut respond) = connection.accept().await.unwrap().unwrap();
    assert_eq!(request.uri().path(), "/grpc.health.v1.Health/Check");
    assert_eq!(request.uri().host(), Some("api.example"));
    assert_eq!(request.headers()["te"], "trailers");
    // A server that is being reloaded sends GOAWAY, but finishes the calls that it has.
    connection.graceful_shutdown();
    let reply = async {
        let message = request.into_body().data().await.unwrap().unwrap();
        let (http, body, status): (u16, &[u8], &str) = match message.get(7..).unwrap_or_default() {
            b"" | b"up" => (200, &[0, 0, 0, 0, 2, 8, 1], "0"),
            b"down" => (200, &[0, 0, 0, 0, 2, 8, 2], "0"),
            b"odd" => (200, &[0, 0, 0, 0, 2, 8, 3], "0"),
            b"default" => (200, &[0; 5], "0"),
            b"late" => (200, &[0, 0, 0, 0, 2, 8, 1], "14"),
            b"page" => (200, b"<html>", "0"),
            b"proxy" => (502, b"", "0"),
            _ => (200, b"", "5"),
        };
        let fields =
            HeaderMap::from_iter([("grpc-status".parse().unwrap(), status.parse().unwrap())]);
        let mut head = Response::builder().status(http).body(()).unwrap();
        if body.is_empty() {
            *head.headers_mut() = fields;
            return drop(respond.send_response(head, true).unwrap());
        }
        let mut stream = respond.send_response(head, false).unwrap();
        stream.send_data(Bytes::from_static(body), false).unwrap();
        stream.send_trailers(fields).unwrap();
    };
    tokio::join!(reply, connection.accept());
}

#[tokio::test]
async fn only_serving_passes() {
    let made = rcgen::generate_simple_self_signed(["api.example".to_owned()]).unwrap();
    let mut config = server_config(&made.cert, &made.signing_key);
    config.alpn_protocols = vec![b"h2".to_vec()];
    let acceptor = TlsAcceptor::from(Arc::new(config));
    for (service, failure) in [
        (None, None),
        (Some("up"), None),
        (
            Some("down"),
            Some("Health/Check: expected SERVING: the answer was NOT_SERVING"),
        ),
        (Some("odd"), Some("SERVICE_UNKNOWN")),
        (Some("default"), Some("was UNKNOWN")),
        (Some("late"), Some("UNAVAILABLE")),
        (Some("page"), Some("not a health status")),
        (Some("proxy"), Some("HTTP status 502")),
        (Some("other"), Some("NOT_FOUND")),
    ] {
        for tls in [Tls::None, Tls::Implicit] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let target = target(listener.local_addr().unwrap(), Transport::Tcp);
            let server = async {
                let (stream, _) = listener.accept().await.unwrap();
                if tls == Tls::None {
                    return serve(stream).await;
                }
                let session = acceptor.accept(stream).await.unwrap();
                assert_eq!(session.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
                serve(session).await;
            };
            let options = Options {
                tls,
                server_name: Some("api.example".to_owned()),
                query: service.map(str::to_owned),
                ..Options::default()
            };
            let check = check_within(Grpc, &target, &options, Duration::from_secs(10));
            judge((service, tls), &tokio::join!(check, server).0, failure);
        }
    }
}

#[tokio::test]
async fn a_server_without_http_2_fails() {
    let cases = [
        failing(
            "HTTP/1",
            [send("HTTP/1.1 400 Bad Request\r\n\r\n")],
            "HTTP/2",
        ),
        failing(
            "closed",
            [Act::RecvBytes(24), Act::Close],
            "expected SERVING",
        ),
        failing("silence", [], "timed out after 1s"),
    ];
    play_all(Grpc, "", cases.map(|it| it.flooded())).await;
}
