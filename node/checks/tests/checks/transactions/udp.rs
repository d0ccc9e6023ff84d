//! Tests one-way UDP, and the search of a DNS answer.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use checks::BuiltInCheck::{Connect, Dns};
use checks::{Options, Transport, check_within};
use simple_dns::rdata::{A, AAAA, MX, RData, TXT};
use simple_dns::{CLASS, Name, Packet, PacketFlag, QTYPE, RCODE, ResourceRecord};
use tokio::net::UdpSocket;

use super::server::{SILENCE, judge, target};

#[tokio::test]
async fn a_service_that_never_replies_fails_only_if_its_port_is_closed() {
    let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let target = target(server.local_addr().unwrap(), Transport::Udp);
    let (mut options, limit) = (Options::default(), Duration::from_secs(1));
    judge(
        "open",
        &check_within(Connect, &target, &options, limit).await,
        None,
    );
    assert_eq!(server.recv(&mut [0; 8]).await.unwrap(), 0);

    options.send = Some(b"ping".to_vec());
    judge(
        "a request",
        &check_within(Connect, &target, &options, limit).await,
        Some(SILENCE),
    );

    drop(server);
    let closed = check_within(Connect, &target, &Options::default(), limit).await;
    judge(
        "closed",
        &closed,
        Some("connect: expected an open UDP port: connection refused"),
    );
}

/// Answers one query. The zone has only the name `shop.test`, and `big.test` is truncated.
async fn answer(server: &UdpSocket) {
    let mut buffer = [0; 512];
    let (length, client) = server.recv_from(&mut buffer).await.unwrap();
    let query = Packet::parse(&buffer[..length]).unwrap();
    let question = query.questions[0].clone();
    let mut reply = Packet::new_reply(query.id());
    let exchange = Name::new("mx.shop.test").unwrap();
    let zone = [
        RData::A(A::from(Ipv4Addr::new(192, 0, 2, 70))),
        RData::A(A::from(Ipv4Addr::new(192, 0, 2, 8))),
        RData::AAAA(AAAA::from(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 7))),
        RData::MX(MX {
            preference: 10,
            exchange,
        }),
        RData::TXT(TXT::new().with_string("state=ready").unwrap()),
    ];
    match question.qname.to_string().as_str() {
        "shop.test" => {
            let asked = zone
                .into_iter()
                .filter(|it| QTYPE::TYPE(it.type_code()) == question.qtype);
            let record = |data| ResourceRecord::new(question.qname.clone(), CLASS::IN, 60, data);
            reply.answers.extend(asked.map(record));
        }
        "big.test" => reply.set_flags(PacketFlag::TRUNCATION),
        _ => *reply.rcode_mut() = RCODE::NameError,
    }
    reply.questions.push(question);
    server
        .send_to(&reply.build_bytes_vec().unwrap(), client)
        .await
        .unwrap();
}

#[tokio::test]
async fn dns_takes_a_name_a_type_and_an_answer() {
    let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let target = target(server.local_addr().unwrap(), Transport::Udp);
    let wrong = r#"expected a record with "192.0.2.7": the answer was "192.0.2.70, 192.0.2.8""#;
    for (name, kind, expected, failure) in [
        ("shop.test", "A", "192.0.2.8", None),
        ("shop.test", "A", "192.0.2.7", Some(wrong)),
        ("shop.test", "aaaa", "2001:DB8:0::7", None),
        ("shop.test", "MX", "MX.shop.test.", None),
        ("shop.test", "MX", "10 mx.shop.test", None),
        ("shop.test", "MX", "shop.test", Some("10 mx.shop.test")),
        ("shop.test", "TXT", "ready", None),
        (
            "shop.test",
            "NS",
            "ns.shop.test",
            Some("the answer was empty"),
        ),
        ("gone.test", "A", "192.0.2.8", Some("NXDOMAIN")),
        ("big.test", "TXT", "ready", None),
    ] {
        let options = Options {
            query: Some(name.to_owned()),
            query_type: kind.parse().unwrap(),
            expect_text: Some(expected.into()),
            ..Options::default()
        };
        let check = check_within(Dns, &target, &options, Duration::from_secs(10));
        judge(
            (name, kind, expected),
            &tokio::join!(check, answer(&server)).0,
            failure,
        );
    }
}
