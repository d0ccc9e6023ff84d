//! Tests the check programs: exit status, standard error and options.

use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, UdpSocket};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::Arc;
use std::thread;

use checks::BuiltInCheck;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;

/// Builds a command that runs `atm-agent` as if through a link called `name`.
fn built_in(name: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_atm-agent"));
    command.arg0(Path::new("/usr/bin").join(name));
    command.args(arguments).stdin(Stdio::null());
    command
}

/// Runs a check, and asserts that its exit status is `code`.
#[track_caller]
fn run(name: &str, arguments: &[&str], code: i32) -> Output {
    let output = built_in(name, arguments).output().unwrap();
    let found = output.status.code();
    assert_eq!(found, Some(code), "{name} {arguments:?}: {output:?}");
    output
}

#[track_caller]
fn run_tcp(name: &str, port: &str, options: &[&str], code: i32) -> Output {
    run(name, &[&["127.0.0.1", port, "1"], options].concat(), code)
}

fn stderr(output: &Output) -> &str {
    std::str::from_utf8(&output.stderr).unwrap()
}

/// The responses that a server sends, one per request.
type Answers = &'static [&'static [u8]];

/// Starts a loopback server that sends each client `greeting` and then `responses`. Returns its
/// port.
fn serve(greeting: &'static [u8], responses: Answers) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let mut responses = responses.iter();
            let mut received = [0; 1024];
            // The client may have disconnected.
            let mut printed = stream.write_all(greeting);
            while printed.is_ok() && stream.read(&mut received).is_ok_and(|count| count > 0) {
                printed = match responses.next() {
                    Some(response) => stream.write_all(response),
                    None => break,
                };
            }
        }
    });
    port
}

#[test]
fn healthy_is_0_and_silence() {
    const LDAP: &[u8] = &[
        0x30, 0x0c, 0x02, 0x01, 0x02, 0x65, 0x07, 0x0a, 0x01, 0x00, 0x04, 0x00, 0x04, 0x00,
    ];
    let cases: [(&str, &[u8], Answers); 7] = [
        (
            "smtpAgent",
            b"220\r\n",
            &[b"250\r\n", b"250\r\n", b"221\r\n"],
        ),
        ("popAgent", b"+OK\r\n", &[b"+OK\r\n.\r\n", b"+OK\r\n"]),
        (
            "imapAgent",
            b"* OK\r\n",
            &[b"* CAPABILITY X\r\na2 OK\r\n", b"* BYE\r\na9 OK\r\n"],
        ),
        ("ftpAgent", b"220\r\n", &[b"211\r\n", b"221\r\n"]),
        ("httpAgent", b"", &[b"HTTP/1.1 200 OK\r\n\r\n"]),
        ("nntpAgent", b"200\r\n", &[b"101\r\n.\r\n", b"205\r\n"]),
        ("ldapAgent", b"", &[LDAP]),
    ];
    for (name, greeting, responses) in cases {
        let port = serve(greeting, responses).to_string();
        for arguments in [
            &["127.0.0.1", &port, "1"][..],
            &["--timeout", "30s", "127.0.0.1", &port, "1"],
            &["127.0.0.1", &port, "1", "--timeout=30s", "--plain"],
        ] {
            let output = run(name, arguments, 0);
            assert!(
                output.stdout.is_empty() && output.stderr.is_empty(),
                "{output:?}"
            );
        }
    }
}

#[test]
fn under_its_own_name_the_first_argument_names_the_check() {
    let port = serve(b"220\r\n", &[b"250\r\n", b"250\r\n", b"221\r\n"]).to_string();
    for (name, code, printed) in [
        ("smtpAgent", 0, ""),
        ("smtp", 0, ""),
        ("popAgent", 1, "expected +OK"),
        ("pop3", 1, "pop3: 127.0.0.1 tcp:"),
        ("gopherAgent", 2, "Agents: smtpAgent popAgent"),
    ] {
        let output = run("atm-agent", &[name, "127.0.0.1", &port, "1"], code);
        assert!(stderr(&output).contains(printed), "{output:?}");
    }
}

#[test]
fn dns_is_asked_over_udp() {
    let server = UdpSocket::bind("127.0.0.1:0").unwrap();
    let port = server.local_addr().unwrap().port().to_string();
    thread::spawn(move || {
        let mut message = [0; 512];
        for rcode in [0, 5] {
            let (length, client) = server.recv_from(&mut message).unwrap();
            assert!(message[..length].ends_with(b"\x07example\0\0\x01\0\x01"));
            message[2] |= 0x80;
            message[3] = rcode;
            server.send_to(&message[..length], client).unwrap();
        }
    });
    let arguments = ["127.0.0.1", &port, "2", "--query", "example"];
    run("dnsAgent", &arguments, 0);
    let output = run("dnsAgent", &arguments, 1);
    assert_eq!(
        stderr(&output),
        format!(
            "dnsAgent: 127.0.0.1 udp:{port}: query: expected an answer to the question with NOERROR or NXDOMAIN: the answer was REFUSED (RCODE 5)\n"
        )
    );
}

#[test]
fn a_failed_transaction_is_1_and_one_line() {
    let port = serve(b"554 go\x07 away\r\n", &[]).to_string();
    let output = run_tcp("smtpAgent", &port, &[], 1);
    assert!(output.stdout.is_empty());
    assert_eq!(
        stderr(&output),
        format!(
            "smtpAgent: 127.0.0.1 tcp:{port}: greeting: expected 220: the answer was \"554 go\\x07 away\"\n"
        )
    );
    let port = serve(b"", &[]).to_string();
    let output = run_tcp("popAgent", &port, &["--timeout", "200ms"], 1);
    assert_eq!(
        stderr(&output),
        format!("popAgent: 127.0.0.1 tcp:{port}: greeting: expected +OK: timed out after 200ms\n")
    );
    let output = run("ftpAgent", &["127.0.0.1", &port, "2"], 1);
    assert!(stderr(&output).contains("supports only TCP"), "{output:?}");
}

#[test]
fn options_reach_the_transaction() {
    let port = serve(b"", &[b"HTTP/1.1 401 Who?\r\n\r\n"]).to_string();
    run_tcp("httpAgent", &port, &["--expect", "200,401"], 0);
    let output = run_tcp("httpAgent", &port, &["--expect=200"], 1);
    assert!(
        stderr(&output).contains("expected a status of 200: the answer was \"HTTP/1.1 401 Who?\""),
        "{output:?}"
    );
    let port = serve(b"220\r\n", &[b"250\r\n", b"454 none\r\n"]).to_string();
    let output = run("smtpAgent", &["--starttls", "127.0.0.1", &port, "1"], 1);
    assert!(
        stderr(&output).contains("STARTTLS: expected 220"),
        "{output:?}"
    );
    let output = run("smtpAgent", &["--tls", "127.0.0.1", &port, "1"], 1);
    assert!(stderr(&output).contains("TLS handshake: "), "{output:?}");
}

#[test]
fn wrong_usage_is_2_with_a_usage_line() {
    for (name, _) in BuiltInCheck::PROGRAMS {
        for arguments in [
            &[][..],
            &["127.0.0.1"],
            &["127.0.0.1", "25"],
            &["127.0.0.1", "25", "3"],
            &["127.0.0.1", "0", "1"],
            &["127.0.0.1", "65536", "1"],
            &["mail.example", "25", "1"],
            &["127.0.0.1", "25", "1", "more"],
            &["127.0.0.1", "25", "1", "--timeout", "0"],
            &["127.0.0.1", "25", "1", "--tls", "--plain"],
            &["127.0.0.1", "25", "1", "--server-name", "a b"],
            &["127.0.0.1", "25", "1", "--nonsense"],
        ] {
            let output = run(name, arguments, 2);
            assert!(output.stdout.is_empty(), "{output:?}");
            let printed = stderr(&output);
            assert!(printed.starts_with("error: "), "{printed}");
            assert!(printed.contains(&format!("\nUsage: {name} ")), "{printed}");
        }
    }
}

#[test]
fn the_exit_status_is_told_where_nobody_reads_why() {
    // Port 1 is closed.
    let failed = ["127.0.0.1", "1", "1"];
    let bad_value = ["127.0.0.1", "0", "1"];
    for (arguments, code) in [(&failed[..], 1), (&bad_value, 2), (&[], 2)] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let mut command = built_in("smtpAgent", arguments);
        let status = command.stderr(writer).status().unwrap();
        assert_eq!(status.code(), Some(code), "{arguments:?}");
    }
}

#[test]
fn each_check_has_the_options_of_its_protocol() {
    for (name, _) in BuiltInCheck::PROGRAMS {
        let help = String::from_utf8(run(name, &["--help"], 0).stdout).unwrap();
        for (option, value, owners) in [
            ("--path", "/", &["httpAgent"][..]),
            ("--expect", "200", &["httpAgent"]),
            ("--query", "a.example", &["dnsAgent"]),
        ] {
            let owns = owners.contains(&name);
            assert_eq!(help.contains(option), owns, "{name}: {help}");
            // Port 1 is closed, so a check that accepts the option exits with 1 rather than 2.
            let expected = if owns { 1 } else { 2 };
            run(name, &["127.0.0.1", "1", "1", option, value], expected);
        }
        let starttls = !["httpAgent", "dnsAgent"].contains(&name);
        assert_eq!(help.contains("--starttls"), starttls, "{name}: {help}");
    }
}

/// Starts an HTTPS server for `www.example`. Returns its port and the path of its root certificate.
fn serve_https(directory: &Path) -> (u16, PathBuf) {
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().unwrap();
    let root = directory.join("root.pem");
    fs::write(&root, params.self_signed(&key).unwrap().pem()).unwrap();
    let issuer = Issuer::new(params, key);

    let key = KeyPair::generate().unwrap();
    let params = CertificateParams::new(["www.example".to_owned()]).unwrap();
    let chain = vec![params.signed_by(&key, &issuer).unwrap().der().clone()];
    let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
    let config = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain, key)
        .unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(config));

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    listener.set_nonblocking(true).unwrap();
    thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_io()
            .build()
            .unwrap();
        runtime.block_on(async {
            let listener = tokio::net::TcpListener::from_std(listener).unwrap();
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                // Some clients reject the certificate.
                let Ok(mut session) = acceptor.accept(stream).await else {
                    continue;
                };
                let mut received = [0; 1024];
                if session
                    .read(&mut received)
                    .await
                    .is_ok_and(|count| count > 0)
                {
                    let response = b"HTTP/1.1 200 OK\r\n\r\n";
                    let _closed_anyway = session.write_all(response).await;
                    let _closed_anyway = session.shutdown().await;
                }
            }
        });
    });
    (port, root)
}

#[test]
fn a_certificate_has_to_lead_to_a_root_and_bear_the_name() {
    let directory = tempfile::tempdir().unwrap();
    let (port, root) = serve_https(directory.path());
    let empty = directory.path().join("empty.pem");
    fs::write(&empty, "").unwrap();
    let elsewhere = tempfile::tempdir().unwrap();
    let (_, foreign) = serve_https(elsewhere.path());
    let invalid = Some("TLS handshake: expected a TLS session: invalid peer certificate");
    let verify_www = &["--verify", "--server-name", "www.example"][..];
    let file = root.to_str().unwrap();
    let own_root = &["--ca-file", file, "--server-name", "www.example"][..];
    for (roots, options, refused) in [
        (&root, verify_www, None),
        (&root, &["--server-name", "other.example"], None),
        (
            &root,
            &["--verify", "--server-name", "other.example"],
            invalid,
        ),
        (&root, &["--verify"], invalid),
        (&foreign, verify_www, invalid),
        (&foreign, own_root, None),
        (
            &empty,
            verify_www,
            Some("this host has no roots to check certificates against"),
        ),
    ] {
        let port = port.to_string();
        let arguments = [&["127.0.0.1", &port, "1", "--tls"], options].concat();
        let output = built_in("httpAgent", &arguments)
            .env("SSL_CERT_FILE", roots)
            .env_remove("SSL_CERT_DIR")
            .output()
            .unwrap();
        let expected = if refused.is_some() { 1 } else { 0 };
        assert_eq!(
            output.status.code(),
            Some(expected),
            "{options:?}: {output:?}"
        );
        let sentence = stderr(&output);
        assert!(sentence.contains(refused.unwrap_or_default()), "{sentence}");
    }
}
