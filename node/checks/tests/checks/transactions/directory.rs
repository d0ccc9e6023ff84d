//! Tests the LDAP and DNS checks.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use checks::{BuiltInCheck, CheckFailure, Options, Tls, Transport, check_within};
use tokio::net::UdpSocket;

use super::server::{
    Act, SILENCE, Scripted, check_error, failing, healthy, judge, limit, play_all, send, target,
    with_tls,
};
use DnsBehaviour::{Half, LateThenRight, Nothing, OtherQuestion, Rcode};

/// Reads the check's search request, which is 44 bytes long.
const SEARCH: Act = Act::RecvBytes(44);

/// Encodes an LDAPMessage.
pub(super) fn message(id: u8, tag: u8, content: &[u8]) -> Vec<u8> {
    let operation = [
        &[0x02, 0x01, id, tag, u8::try_from(content.len()).unwrap()],
        content,
    ]
    .concat();
    [&[0x30, u8::try_from(operation.len()).unwrap()], &*operation].concat()
}

/// Encodes an LDAPResult.
pub(super) fn result(code: u8, diagnostics: &str) -> Vec<u8> {
    let head = [
        0x0a,
        0x01,
        code,
        0x04,
        0x00,
        0x04,
        u8::try_from(diagnostics.len()).unwrap(),
    ];
    [&head, diagnostics.as_bytes()].concat()
}

fn done(code: u8, diagnostics: &str) -> Act {
    send(message(2, 0x65, &result(code, diagnostics)))
}

/// Sends a root DSE entry with an empty name and no attributes.
fn entry() -> Act {
    send(message(2, 0x64, &[0x04, 0x00, 0x30, 0x00]))
}

#[tokio::test]
async fn ldap() {
    let notice = message(0, 0x78, &result(52, "going down"));
    let whole = message(2, 0x65, &result(0, ""));
    play_all(
        BuiltInCheck::Ldap,
        // The unbind request, which the scripted server records as a line.
        "0\u{5}\u{2}\u{1}\u{3}B\0",
        [
            healthy("an entry and the end", [SEARCH, entry(), done(0, "")]),
            healthy("not for anybody", [SEARCH, done(53, "authentication required")]),
            healthy("a bind first", [SEARCH, done(1, "BIND required")]),
            failing("an error", [SEARCH, done(1, "no database")], r#"the answer was resultCode 1 "no database""#),
            healthy("in pieces", [SEARCH, send(&whole[..1]), send(&whole[1..5]), send(&whole[5..])]),
            failing("busy", [SEARCH, done(51, "busy")], r#"search of the root DSE: expected resultCode 0: the answer was resultCode 51 "busy""#),
            failing("going down", [SEARCH, send(&notice)], r#"the answer was resultCode 52 "going down""#),
            failing("another id", [SEARCH, send(message(7, 0x65, &result(0, "")))], "not the expected LDAP response"),
            failing("SMTP", [SEARCH, send("220 ready\r\n")], r#"the answer was "220 ready\r\n", not an LDAP message"#),
            failing("no end", [SEARCH, entry()], SILENCE).last(""),
            failing("half a message", [SEARCH, send(&whole[..5])], SILENCE).last(""),
            failing("silence", [SEARCH], SILENCE).last(""),
            failing("closed", [SEARCH, send(&whole[..5]), Act::Close], r#"the server closed the connection after "0\x0c\x02\x01\x02""#).last(""),
            failing("endless entries", [SEARCH, Act::Flood(&[0x30, 0x05, 0x02, 0x01, 0x02, 0x64, 0x00])], "more than 512 lines").flooded(),
            failing("a message without end", [SEARCH, send([0x30, 0x84, 0xff, 0xff, 0xff, 0xff]), Act::Flood(b"x")], "more than 65536 bytes").flooded(),
        ],
    )
    .await;
}

/// The behaviour of the fake DNS server.
#[derive(Clone, Copy, Debug)]
enum DnsBehaviour {
    /// Echoes the question with this RCODE.
    Rcode(u8),
    /// Sends a response with the wrong ID, then the correct one.
    LateThenRight,
    /// Responds to a different question.
    OtherQuestion,
    /// Sends a response that is truncated inside the question.
    Half,
    Nothing,
}

/// Returns the datagrams to send in response to `query`.
fn responses(query: &[u8], response: DnsBehaviour) -> Vec<Vec<u8>> {
    let right = |rcode: u8| {
        let mut right = query.to_vec();
        right[2] |= 0x80;
        right[3] = 0x80 | rcode;
        right
    };
    match response {
        Rcode(rcode) => vec![right(rcode)],
        LateThenRight => {
            let mut late = right(2);
            late[0] ^= 0xff;
            vec![late, right(0)]
        }
        OtherQuestion => {
            let mut other = right(0);
            other[13] ^= 0x01;
            vec![other]
        }
        Half => vec![right(0)[..query.len() - 3].to_vec()],
        Nothing => Vec::new(),
    }
}

const DNS_CASES: [(DnsBehaviour, Option<&str>); 8] = [
    (Rcode(0), None),
    (Rcode(3), None),
    (Rcode(1), Some("the answer was FORMERR (RCODE 1)")),
    (Rcode(2), Some("the answer was SERVFAIL (RCODE 2)")),
    (Rcode(5), Some("the answer was REFUSED (RCODE 5)")),
    (Rcode(9), Some("the answer was RCODE 9")),
    (Half, Some("not a DNS message")),
    (Nothing, Some(SILENCE)),
];

async fn over_udp(
    address: SocketAddr,
    response: DnsBehaviour,
    limit: Duration,
) -> Result<(), CheckFailure> {
    let server = UdpSocket::bind(address).await.unwrap();
    let target = target(server.local_addr().unwrap(), Transport::Udp);
    let options = Options {
        query: Some("a.example".to_owned()),
        ..Options::default()
    };
    let answering = async {
        let mut query = [0; 512];
        loop {
            let (length, client) = server.recv_from(&mut query).await.unwrap();
            assert!(query[..length].ends_with(b"\x01a\x07example\0\0\x01\0\x01"));
            for datagram in responses(&query[..length], response) {
                server.send_to(&datagram, client).await.unwrap();
            }
        }
    };
    tokio::select! {
        outcome = check_within(BuiltInCheck::Dns, &target, &options, limit) => outcome,
        () = answering => unreachable!("the server goes on"),
    }
}

#[tokio::test]
async fn dns_over_udp() {
    let address = (Ipv4Addr::LOCALHOST, 0).into();
    for (response, failure) in DNS_CASES
        .into_iter()
        .chain([(LateThenRight, None), (OtherQuestion, Some(SILENCE))])
    {
        let outcome = over_udp(address, response, limit(failure)).await;
        judge(response, &outcome, failure);
    }
    let v6 = (Ipv6Addr::LOCALHOST, 0).into();
    over_udp(v6, Rcode(0), Duration::from_secs(10))
        .await
        .unwrap();
}

#[tokio::test]
async fn a_lost_question_is_asked_again() {
    let server = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let target = target(server.local_addr().unwrap(), Transport::Udp);
    let options = Options::default();
    let answering = async {
        let mut first = [0; 512];
        let mut second = [0; 512];
        let (length, _) = server.recv_from(&mut first).await.unwrap();
        let (_, client) = server.recv_from(&mut second).await.unwrap();
        assert_eq!(first, second);
        for datagram in responses(&second[..length], Rcode(0)) {
            server.send_to(&datagram, client).await.unwrap();
        }
    };
    let (outcome, ()) = tokio::join!(
        check_within(BuiltInCheck::Dns, &target, &options, Duration::MAX),
        answering
    );
    outcome.unwrap();
}

#[tokio::test]
async fn a_closed_udp_port_is_known_at_once() {
    // Use 127.0.0.2, because another test could reuse a closed port on 127.0.0.1.
    let address = Ipv4Addr::new(127, 0, 0, 2);
    let socket = UdpSocket::bind((address, 0)).await.unwrap();
    let port = socket.local_addr().unwrap().port();
    drop(socket);
    let target = target((address, port), Transport::Udp);
    let failure = check_error(BuiltInCheck::Dns, &target, &Options::default()).await;
    assert!(failure.ends_with("connection refused"), "{failure}");
    let options = with_tls(Tls::Implicit);
    let failure = check_error(BuiltInCheck::Dns, &target, &options).await;
    assert!(failure.contains("use tcp"), "{failure}");
}

/// Adds the length prefix that DNS uses over TCP.
fn framed(message: &[u8]) -> Vec<u8> {
    let length = u16::try_from(message.len()).unwrap();
    [&length.to_be_bytes(), message].concat()
}

#[tokio::test]
async fn dns_over_tcp() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let stray = (OtherQuestion, Some("to another question"));
    for (response, failure) in DNS_CASES.into_iter().chain([stray]) {
        let server = tokio::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
            .await
            .unwrap();
        let target = target(server.local_addr().unwrap(), Transport::Tcp);
        let answering = async {
            let (mut stream, _) = server.accept().await.unwrap();
            let mut query = vec![0; usize::from(stream.read_u16().await.unwrap())];
            stream.read_exact(&mut query).await.unwrap();
            for message in responses(&query, response) {
                stream.write_all(&framed(&message)).await.unwrap();
            }
            assert!(stream.read_u8().await.is_err(), "one question");
        };
        let options = Options::default();
        let transaction = check_within(BuiltInCheck::Dns, &target, &options, limit(failure));
        let (outcome, ()) = tokio::join!(transaction, answering);
        judge(response, &outcome, failure);
    }
}

#[tokio::test]
async fn dns_over_tcp_with_half_a_length() {
    play_all(
        BuiltInCheck::Dns,
        "",
        [
            failing(
                "half a length",
                [send([0x00]), Act::Close],
                r#"the server closed the connection after "\x00""#,
            )
            .flooded(),
            failing(
                "half a message",
                [send([0x00, 0x20, 0x01]), Act::Close],
                r#"after "\x01""#,
            )
            .flooded(),
        ],
    )
    .await;
}

#[tokio::test]
async fn start_tls_is_refused_before_the_search() {
    // The StartTLS request is 31 bytes long.
    let refusal = message(1, 0x78, &result(2, "no TLS"));
    let server = Scripted::start(vec![Act::RecvBytes(31), send(&refusal)]).await;
    let options = with_tls(Tls::StartTls);
    let failure = check_error(BuiltInCheck::Ldap, &server.target, &options).await;
    assert_eq!(
        failure,
        r#"StartTLS: expected resultCode 0: the answer was resultCode 2 "no TLS""#
    );
    server.received().await;
}
