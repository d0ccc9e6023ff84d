//! Tests implicit TLS and STARTTLS.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

use checks::{BuiltInCheck, Options, Roots, Tls, Transport, check_within};

use super::directory::{message, result};
use super::server::{Act, Scripted, check_error, recv, send, target, transcript, with_tls};
use BuiltInCheck::{Connect, Dns, Ftp, Grpc, Http, Imap, Ldap, Mysql, Nntp, Pop, Postgresql, Smtp};

/// Returns a server's script in four parts, so that a test can start TLS implicitly or with
/// STARTTLS.
fn parts(built_in: BuiltInCheck) -> (Vec<Act>, Vec<Act>, Vec<Act>, Vec<Act>) {
    match built_in {
        Smtp => (
            transcript("S: 220"),
            transcript("C: EHLO | S: 250 | C: STARTTLS | S: 220 go"),
            transcript("C: EHLO | S: 250 | C: MAIL | S: 250"),
            transcript("C: QUIT | S: 221"),
        ),
        Pop => (
            transcript("S: +OK"),
            transcript("C: STLS | S: +OK"),
            transcript("C: CAPA | S: +OK\r\n."),
            transcript("C: QUIT | S: +OK"),
        ),
        Imap => (
            transcript("S: * OK"),
            transcript("C: a1 STARTTLS | S: a1 OK"),
            transcript("C: a2 CAPABILITY | S: * CAPABILITY X\r\na2 OK"),
            transcript("C: a9 LOGOUT | S: * BYE\r\na9 OK"),
        ),
        Ftp => (
            transcript("S: 220"),
            transcript("C: AUTH TLS | S: 234"),
            transcript("C: FEAT | S: 211"),
            transcript("C: QUIT | S: 221"),
        ),
        Nntp => (
            transcript("S: 200"),
            transcript("C: STARTTLS | S: 382"),
            transcript("C: CAPABILITIES | S: 101\r\n."),
            transcript("C: QUIT | S: 205"),
        ),
        Ldap => (
            vec![],
            vec![Act::RecvBytes(31), send(message(1, 0x78, &result(0, "")))],
            vec![Act::RecvBytes(44), send(message(2, 0x65, &result(0, "")))],
            vec![Act::RecvBytes(7)],
        ),
        Http => (
            vec![],
            vec![],
            [
                &["GET / HTTP/1.1", "Host", "", "", "", ""].map(recv)[..],
                &[send("HTTP/1.1 200 OK\r\n\r\n")],
            ]
            .concat(),
            vec![],
        ),
        Connect | Dns | Postgresql | Mysql | Grpc => (vec![], vec![], vec![], vec![]),
    }
}

async fn check(
    built_in: BuiltInCheck,
    acts: Vec<Act>,
    options: &Options,
) -> Result<Vec<String>, String> {
    let server = Scripted::start(acts).await;
    let limit = Duration::from_secs(10);
    let outcome = check_within(built_in, &server.target, options, limit).await;
    let received = server.received().await;
    outcome
        .map(|()| received)
        .map_err(|failure| failure.to_string())
}

#[tokio::test]
async fn from_the_first_byte() {
    let options = with_tls(Tls::Implicit);
    for built_in in [Smtp, Pop, Imap, Ftp, Nntp, Ldap, Http, Connect] {
        let (greeting, _, transaction, goodbye) = parts(built_in);
        let acts = [vec![Act::Tls], greeting, transaction, goodbye].concat();
        let received = check(built_in, acts, &options).await;
        assert!(received.is_ok(), "{built_in:?}: {received:?}");
    }
}

#[tokio::test]
async fn by_the_protocols_own_request() {
    let options = Options {
        tls: Tls::StartTls,
        server_name: Some("mail.example".to_owned()),
        ..Options::default()
    };
    for built_in in [Smtp, Pop, Imap, Ftp, Nntp, Ldap] {
        let (greeting, request, transaction, goodbye) = parts(built_in);
        let acts = [greeting, request, vec![Act::Tls], transaction, goodbye].concat();
        let received = check(built_in, acts, &options).await;
        assert!(received.is_ok(), "{built_in:?}: {received:?}");
    }
    for built_in in [Http, Connect, Dns, Grpc] {
        let server = Scripted::start(Vec::new()).await;
        let failure = check_error(built_in, &server.target, &options).await;
        assert!(failure.contains("no request that starts TLS"), "{failure}");
        assert!(failure.contains("tls=implicit"), "{failure}");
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
            verify: verify.then_some(Roots::System),
            server_name: server_name.map(str::to_owned),
            ..Options::default()
        };
        match check(Connect, vec![Act::Tls], &options).await {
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
        let outcome = check_within(Connect, &target, &options, limit).await;
        running.kill().unwrap();
        running.wait().unwrap();
        assert!(outcome.is_ok(), "{key}: {outcome:?}");
    }
}

#[tokio::test]
async fn no_tls_there() {
    let options = with_tls(Tls::Implicit);
    let acts = vec![send("220 ready\r\n"), Act::RecvBytes(1), Act::Close];
    let sentence = check(Smtp, acts, &options).await.unwrap_err();
    assert!(
        sentence.starts_with("TLS handshake: expected a TLS session: "),
        "{sentence}"
    );

    let server = Scripted::start(Vec::new()).await;
    let limit = Duration::from_millis(200);
    let failure = check_within(Smtp, &server.target, &options, limit)
        .await
        .unwrap_err();
    assert_eq!(
        failure.to_string(),
        "TLS handshake: expected a TLS session: timed out after 200ms"
    );
}
