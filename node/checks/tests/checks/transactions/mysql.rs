//! Tests the MySQL check.

use std::time::Duration;

use checks::BuiltInCheck::Mysql;
use checks::{Options, Roots, Tls, check_within};

use super::login::{is_refused, login};
use super::server::{Act, SILENCE, Scripted, failing, healthy, judge, play_all, send};

const NATIVE: &str = "mysql_native_password";
const SHA2: &str = "caching_sha2_password";

/// The proofs of the password `secret` for the nonce of [`greeting`], from Python's hashlib.
const NATIVE_PROOF: &[u8] =
    b"\x88\x17\xc5\x0f\xa7\x79\xda\xef\x01\x0e\xe7\x57\x78\x25\xb0\x84\x7d\xf9\x84\x2e";
const SHA2_PROOF: &[u8] = b"\xc7\x6e\x28\x98\x61\x2a\x4c\xf0\x42\xc7\x7f\xa8\xc4\x70\x2c\x4c\
    \x64\xc0\xc2\xc5\x57\xc5\x3c\x4d\x75\x59\x5a\xaa\x6a\xba\xe8\x09";

fn frame(sequence: u8, payload: &[u8]) -> Vec<u8> {
    [&payload.len().to_le_bytes()[..3], &[sequence], payload].concat()
}

fn server(sequence: u8, payload: &[u8]) -> Act {
    send(frame(sequence, payload))
}

fn client(sequence: u8, payload: &[u8]) -> Act {
    Act::RecvExactly(frame(sequence, payload))
}

fn greeting(plugin: &str, has_tls: bool) -> Act {
    let flags = [0, if has_tls { 0x8a } else { 0x82 }];
    let rest = b"\x2d\x02\0\x08\0\x15\0\0\0\0\0\0\0\0\0\0ijklmnopqrst\0";
    let first = b"\x0a8.4.0\0\x01\0\0\0abcdefgh\0";
    server(
        0,
        &[&first[..], &flags, rest, plugin.as_bytes(), &[0]].concat(),
    )
}

fn head(uses_tls: bool) -> Vec<u8> {
    let flags = [1, if uses_tls { 0x8a } else { 0x82 }, 8, 0];
    [&flags[..], &[0, 0, 0, 1, 45], &[0; 23]].concat()
}

fn response(uses_tls: bool, user: &str, proof: &[u8], plugin: &str) -> Act {
    let length = u8::try_from(proof.len()).unwrap();
    let rest = [
        user.as_bytes(),
        &[0, length],
        proof,
        plugin.as_bytes(),
        &[0],
    ];
    client(
        1 + u8::from(uses_tls),
        &[head(uses_tls), rest.concat()].concat(),
    )
}

fn error(sequence: u8, code: u16, text: &str) -> Act {
    server(
        sequence,
        &[&[0xff][..], &code.to_le_bytes(), b"#HY000", text.as_bytes()].concat(),
    )
}

/// Returns a session from its OK to its end. With `read_only`, the check asks for that value.
fn session(sequence: u8, read_only: Option<&[u8]>) -> Vec<Act> {
    let mut acts = vec![
        server(sequence, &[0; 7]),
        client(0, b"\x03DO 1"),
        server(1, &[0; 7]),
    ];
    if let Some(row) = read_only {
        acts.push(client(0, b"\x03SELECT @@global.read_only"));
        let result: [&[u8]; 5] = [&[1], b"\x03def", &[0xfe], row, &[0xfe]];
        acts.extend((1..).zip(result).map(|(at, it)| server(at, it)));
    }
    acts.push(client(0, &[1]));
    acts
}

#[tokio::test]
async fn with_a_login() {
    let native = |rest: Vec<Act>| {
        let login = response(false, "check", NATIVE_PROOF, NATIVE);
        [vec![greeting(NATIVE, true), login], rest].concat()
    };
    let switch = |plugin: &str| {
        server(
            2,
            &[&[0xfe], plugin.as_bytes(), b"\0abcdefghijklmnopqrst\0"].concat(),
        )
    };
    let switched = vec![switch(SHA2), client(3, SHA2_PROOF), server(4, &[1, 3])];
    let cold = vec![
        greeting(SHA2, true),
        client(1, &head(true)),
        Act::Tls,
        response(true, "check", SHA2_PROOF, SHA2),
        server(3, &[1, 4]),
        client(4, b"secret\0"),
    ];
    let cold_in_the_clear = [
        greeting(SHA2, false),
        response(false, "check", SHA2_PROOF, SHA2),
        server(2, &[1, 4]),
        client(3, &[0]),
        error(4, 1045, "denied"),
    ];
    let ed25519 = vec![
        switch("client_ed25519"),
        client(3, &[0; 64]),
        error(4, 1045, "denied"),
    ];
    let galera = vec![
        server(2, &[0; 7]),
        client(0, b"\x03DO 1"),
        error(1, 1047, "WSREP has not yet prepared node"),
        client(0, &[1]),
    ];
    let full = || native(vec![error(2, 1040, "Too many connections")]);
    let standby = |options: &mut Options| options.standby_text = Some(b"read-only".to_vec());
    let cases = [
        healthy("a native password", native(session(2, None))),
        healthy(
            "another plugin",
            native([switched, session(5, None)].concat()),
        ),
        healthy("MySQL 8 after a restart", [cold, session(5, None)].concat()),
        healthy("a primary", native(session(2, Some(b"\x010")))).with(standby),
        healthy("MariaDB 12", native(session(2, Some(b"\x03OFF")))).with(standby),
        failing(
            "a replica",
            native(session(2, Some(b"\x011"))),
            "is a standby",
        )
        .with(standby),
        failing("no password in the clear", cold_in_the_clear, "needs TLS"),
        failing(
            "an unknown plugin",
            native(ed25519),
            "the account is missing or has the plugin",
        ),
        failing("outside its cluster", native(galera), "error 1047"),
        failing(
            "full",
            full(),
            r#"login: expected OK: the answer was error 1040 "Too many"#,
        ),
        failing("SSH", [send("SSH-2.0-x\r\n")], "not a MySQL packet"),
    ];
    let log_in = |options: &mut Options| options.login = Some(login());
    play_all(Mysql, "", cases.map(|it| it.with(log_in))).await;
    let mut options = Options::default();
    log_in(&mut options);
    assert!(is_refused(Mysql, native(vec![error(2, 1045, "denied")]), &options).await);
    assert!(!is_refused(Mysql, full(), &options).await);
}

#[tokio::test]
async fn without_a_login_a_second_connection_finds_a_full_server() {
    let stranger = || response(false, "atm-check", &[], NATIVE);
    let denied = || {
        vec![
            greeting(NATIVE, false),
            stranger(),
            error(2, 1045, "denied"),
        ]
    };
    let decoy = || {
        let refusal = error(2, 1524, "Plugin 'mysql_native_password' is not loaded");
        vec![greeting(NATIVE, false), stranger(), refusal]
    };
    let full = || vec![error(0, 1040, "Too many connections")];
    for (case, scripts, failure) in [
        ("room", vec![denied(), denied()], None),
        ("MySQL 8.4", vec![decoy(), decoy()], None),
        (
            "no account for this host",
            vec![vec![error(0, 1130, "not allowed")]],
            None,
        ),
        (
            "only the administrator's slot",
            vec![denied(), full()],
            Some("Too many"),
        ),
        ("not even that", vec![full()], Some("Too many")),
    ] {
        let server = Scripted::start_many(scripts).await;
        let (options, limit) = (Options::default(), Duration::from_secs(10));
        judge(
            case,
            &check_within(Mysql, &server.target, &options, limit).await,
            failure,
        );
        assert_eq!(server.received().await, [""; 0], "{case}");
    }
}

/// The server would count a broken handshake against this host.
#[tokio::test]
async fn a_check_that_fails_still_completes_its_handshake() {
    let stranger = |uses_tls| response(uses_tls, "atm-check", &[], NATIVE);
    let no_tls = [
        greeting(NATIVE, false),
        stranger(false),
        error(2, 1045, "denied"),
    ];
    let untrusted = [
        greeting(NATIVE, true),
        client(1, &head(true)),
        Act::Tls,
        stranger(true),
        error(3, 1045, "denied"),
    ];
    let cases = [
        failing(
            "a late greeting",
            [stranger(false), client(3, &[])],
            SILENCE,
        ),
        failing("no TLS", no_tls, "without TLS"),
        failing("a bad certificate", untrusted, "invalid peer certificate"),
    ];
    let strict = |options: &mut Options| {
        (options.login, options.tls) = (Some(login()), Tls::StartTls);
        options.verify = Some(Roots::Own(Vec::new()));
    };
    play_all(Mysql, "", cases.map(|it| it.with(strict))).await;
}
