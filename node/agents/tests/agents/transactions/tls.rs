//! Tests implicit TLS and STARTTLS.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

use agents::{BuiltInAgent, Options, Tls, Transport, check_within};

use super::server::{Act, Scripted, recv, send, target, with_tls};

/// Returns a server's script in four parts, so that a test can start TLS implicitly or with
/// STARTTLS.
fn parts(agent: BuiltInAgent) -> (Vec<Act>, Vec<Act>, Vec<Act>, Vec<Act>) {
    match agent {
        BuiltInAgent::Smtp => (
            vec![send("220\r\n")],
            vec![
                recv("EHLO"),
                send("250\r\n"),
                recv("STARTTLS"),
                send("220 go\r\n"),
            ],
            vec![recv("EHLO"), send("250\r\n")],
            vec![recv("QUIT"), send("221\r\n")],
        ),
        BuiltInAgent::Pop => (
            vec![send("+OK\r\n")],
            vec![recv("STLS"), send("+OK\r\n")],
            vec![recv("CAPA"), send("+OK\r\n.\r\n")],
            vec![recv("QUIT"), send("+OK\r\n")],
        ),
        BuiltInAgent::Imap => (
            vec![send("* OK\r\n")],
            vec![recv("a1 STARTTLS"), send("a1 OK\r\n")],
            vec![recv("a2 CAPABILITY"), send("* CAPABILITY X\r\na2 OK\r\n")],
            vec![recv("a9 LOGOUT"), send("* BYE\r\na9 OK\r\n")],
        ),
        BuiltInAgent::Ftp => (
            vec![send("220\r\n")],
            vec![recv("AUTH TLS"), send("234\r\n")],
            vec![recv("FEAT"), send("211\r\n")],
            vec![recv("QUIT"), send("221\r\n")],
        ),
        BuiltInAgent::Nntp => (
            vec![send("200\r\n")],
            vec![recv("STARTTLS"), send("382\r\n")],
            vec![recv("CAPABILITIES"), send("101\r\n.\r\n")],
            vec![recv("QUIT"), send("205\r\n")],
        ),
        BuiltInAgent::Ldap => (
            vec![],
            vec![
                Act::RecvBytes(31),
                send([
                    0x30, 0x0c, 0x02, 0x01, 0x01, 0x78, 0x07, 0x0a, 0x01, 0x00, 0x04, 0x00, 0x04,
                    0x00,
                ]),
            ],
            vec![
                Act::RecvBytes(44),
                send([
                    0x30, 0x0c, 0x02, 0x01, 0x02, 0x65, 0x07, 0x0a, 0x01, 0x00, 0x04, 0x00, 0x04,
                    0x00,
                ]),
            ],
            vec![Act::RecvBytes(7)],
        ),
        BuiltInAgent::Http => (
            vec![],
            vec![],
            [
                &["GET / HTTP/1.1", "Host", "", "", "", ""].map(recv)[..],
                &[send("HTTP/1.1 200 OK\r\n\r\n")],
            ]
            .concat(),
            vec![],
        ),
        BuiltInAgent::Connect | BuiltInAgent::Dns => (vec![], vec![], vec![], vec![]),
    }
}

async fn check(
    agent: BuiltInAgent,
    acts: Vec<Act>,
    options: &Options,
) -> Result<Vec<String>, String> {
    let server = Scripted::start(acts).await;
    let limit = Duration::from_secs(10);
    let outcome = check_within(agent, &server.target, options, limit).await;
    let received = server.received().await;
    outcome
        .map(|()| received)
        .map_err(|failure| failure.to_string())
}

#[tokio::test]
async fn from_the_first_byte() {
    let options = with_tls(Tls::Implicit);
    for agent in [
        BuiltInAgent::Smtp,
        BuiltInAgent::Pop,
        BuiltInAgent::Imap,
        BuiltInAgent::Ftp,
        BuiltInAgent::Nntp,
        BuiltInAgent::Ldap,
        BuiltInAgent::Http,
        BuiltInAgent::Connect,
    ] {
        let (greeting, _, transaction, goodbye) = parts(agent);
        let acts = [vec![Act::Tls], greeting, transaction, goodbye].concat();
        let received = check(agent, acts, &options).await;
        assert!(received.is_ok(), "{agent:?}: {received:?}");
    }
}

#[tokio::test]
async fn by_the_protocols_own_request() {
    let options = Options {
        tls: Tls::StartTls,
        server_name: Some("mail.example".to_owned()),
        ..Options::default()
    };
    for agent in [
        BuiltInAgent::Smtp,
        BuiltInAgent::Pop,
        BuiltInAgent::Imap,
        BuiltInAgent::Ftp,
        BuiltInAgent::Nntp,
        BuiltInAgent::Ldap,
    ] {
        let (greeting, request, transaction, goodbye) = parts(agent);
        let acts = [greeting, request, vec![Act::Tls], transaction, goodbye].concat();
        let received = check(agent, acts, &options).await;
        assert!(received.is_ok(), "{agent:?}: {received:?}");
    }
    for agent in [BuiltInAgent::Http, BuiltInAgent::Connect, BuiltInAgent::Dns] {
        let server = Scripted::start(Vec::new()).await;
        let failure = agents::check(agent, &server.target, &options)
            .await
            .unwrap_err();
        let output = failure.to_string();
        assert!(output.contains("no request that starts TLS"), "{output}");
        assert!(output.contains("tls=implicit"), "{output}");
    }
}

#[tokio::test]
async fn a_certificate_is_checked_only_if_it_is_asked_for() {
    for (verify, server_name) in [
        (false, None),
        (false, Some("other.example")),
        (true, Some("mail.example")),
        (true, None),
    ] {
        let options = Options {
            tls: Tls::Implicit,
            verify,
            server_name: server_name.map(str::to_owned),
            ..Options::default()
        };
        match check(BuiltInAgent::Connect, vec![Act::Tls], &options).await {
            Ok(_) => assert!(!verify),
            Err(sentence) => {
                assert!(verify, "{sentence}");
                assert!(
                    sentence.starts_with("TLS handshake: expected a TLS session: "),
                    "{sentence}"
                );
            }
        }
    }
}

/// A server passes even if rustls cannot verify its type of key or signature.
#[tokio::test]
async fn a_server_has_what_key_it_likes() {
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str| dir.path().join(name).display().to_string();
    let openssl = |arguments: &str| {
        let mut openssl = Command::new("openssl");
        openssl.args(arguments.split(' ')).stderr(Stdio::null());
        openssl
    };
    for (key, server) in [
        ("ec -pkeyopt ec_paramgen_curve:P-521", ""),
        (
            "rsa:2048",
            " -tls1_2 -sigalgs RSA+SHA1 -cipher DEFAULT:@SECLEVEL=0",
        ),
    ] {
        let (private, certificate) = (file("key"), file("certificate"));
        let files = format!("-keyout {private} -out {certificate} -nodes -subj /CN=x");
        let Ok(made) = openssl(&format!("req -x509 -newkey {key} {files}")).status() else {
            eprintln!("skipped: openssl is not installed");
            return;
        };
        assert!(made.success(), "{key}");
        let serve =
            format!("s_server -accept 127.0.0.1:0 -key {private} -cert {certificate}{server}");
        let mut running = openssl(&serve)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let output = BufReader::new(running.stdout.take().unwrap()).lines();
        let accepts = output.map_while(Result::ok);
        let port = accepts
            .filter_map(|line| line.strip_prefix("ACCEPT 127.0.0.1:")?.parse().ok())
            .next();
        let target = target(([127, 0, 0, 1], port.unwrap()), Transport::Tcp);
        let options = with_tls(Tls::Implicit);
        let limit = Duration::from_secs(10);
        let outcome = check_within(BuiltInAgent::Connect, &target, &options, limit).await;
        running.kill().unwrap();
        running.wait().unwrap();
        assert!(outcome.is_ok(), "{key}: {outcome:?}");
    }
}

#[tokio::test]
async fn no_tls_there() {
    let options = with_tls(Tls::Implicit);
    let acts = vec![send("220 ready\r\n"), Act::RecvBytes(1), Act::Close];
    let sentence = check(BuiltInAgent::Smtp, acts, &options).await.unwrap_err();
    assert!(
        sentence.starts_with("TLS handshake: expected a TLS session: "),
        "{sentence}"
    );

    let server = Scripted::start(Vec::new()).await;
    let limit = Duration::from_millis(200);
    let failure = check_within(BuiltInAgent::Smtp, &server.target, &options, limit)
        .await
        .unwrap_err();
    assert_eq!(
        failure.to_string(),
        "TLS handshake: expected a TLS session: timed out after 200ms"
    );
}
