//! Tests the PostgreSQL check.

use checks::BuiltInCheck::Postgresql;
use checks::{Options, Tls};

use super::login::{is_refused, login};
use super::server::{Act, failing, healthy, play_all, send};

fn message(tag: u8, body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(body.len() + 4).unwrap().to_be_bytes();
    [&[tag][..], &length, body].concat()
}

fn startup(user: &str, database: &str) -> Act {
    let body =
        format!("\0\x03\0\0user\0{user}\0database\0{database}\0application_name\0atm-check\0\0");
    Act::RecvExactly(message(0, body.as_bytes())[1..].to_vec())
}

fn error(state: &str, text: &str) -> Act {
    send(message(
        b'E',
        format!("SFATAL\0C{state}\0M{text}\0\0").as_bytes(),
    ))
}

/// Returns a session from the acceptance of the login to its end.
fn session(read_only: &str) -> Vec<Act> {
    let length = u32::try_from(read_only.len()).unwrap().to_be_bytes();
    vec![
        send(message(b'R', &[0; 4])),
        send(message(b'S', b"TimeZone\0UTC\0")),
        send(message(b'K', &[0; 8])),
        send(message(b'Z', b"I")),
        Act::RecvExactly(message(b'Q', b"SHOW transaction_read_only\0")),
        send(message(
            b'D',
            &[&[0, 1][..], &length, read_only.as_bytes()].concat(),
        )),
        send(message(b'Z', b"I")),
        Act::RecvExactly(message(b'X', b"")),
    ]
}

#[tokio::test]
async fn without_a_login() {
    let replying = |reply| vec![startup("atm-check", "postgres"), reply];
    let scram = || send(message(b'R', b"\0\0\0\x0aSCRAM-SHA-256\0\0"));
    let ssl = || Act::RecvExactly(vec![0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f]);
    let starttls = |options: &mut Options| options.tls = Tls::StartTls;
    let cases = [
        healthy("a challenge", replying(scram())),
        healthy(
            "no line in pg_hba.conf",
            replying(error("28000", "no entry")),
        ),
        healthy("no database postgres", replying(error("3D000", "none"))),
        healthy("a pooler", replying(error("08P01", "no such user"))),
        healthy(
            "trust",
            [vec![startup("atm-check", "postgres")], session("on")].concat(),
        ),
        healthy(
            "TLS",
            [vec![ssl(), send("S"), Act::Tls], replying(scram())].concat(),
        )
        .with(starttls),
        failing(
            "no TLS",
            [ssl(), send("N")],
            r#"expected S: the answer was "N""#,
        )
        .with(starttls),
        failing(
            "full",
            replying(error("53300", "sorry, too many clients already")),
            r#"startup: expected a session: the answer was SQLSTATE 53300 "sorry, too many"#,
        ),
        failing("starting", replying(error("57P03", "starting up")), "57P03"),
        failing(
            "a full pooler",
            replying(error("08P01", "no more connections allowed")),
            "08P01",
        ),
        failing(
            "its own database",
            [startup("atm-check", "shop"), error("3D000", "none")],
            "3D000",
        )
        .with(|options| options.database = Some("shop".to_owned())),
        failing(
            "HTTP",
            replying(send("HTTP/1.1 400\r\n")),
            "not a PostgreSQL message",
        ),
    ];
    play_all(Postgresql, "", cases).await;
}

#[tokio::test]
async fn with_a_login() {
    let md5 = |rest: Vec<Act>| {
        let hash = Act::RecvExactly(message(b'p', b"md52feac0f59361f1dd61985ddb89c11074\0"));
        let challenge = send(message(b'R', b"\0\0\0\x05salt"));
        [vec![startup("check", "postgres"), challenge, hash], rest].concat()
    };
    let clear = vec![
        startup("check", "postgres"),
        send(message(b'R', &[0, 0, 0, 3])),
        Act::RecvExactly(message(b'p', b"secret\0")),
        error("28P01", "secret is wrong"),
    ];
    let standby = |options: &mut Options| options.standby_text = Some(b"read-only".to_vec());
    let reserved = || {
        md5(vec![
            send(message(b'R', &[0; 4])),
            error("53300", "slots are reserved"),
        ])
    };
    let cases = [
        healthy("a primary", md5(session("off"))).with(standby),
        failing("a standby", md5(session("on")), "the server is a standby").with(standby),
        healthy("a standby that may serve", md5(session("on"))),
        failing("only reserved slots", reserved(), "slots are reserved"),
        failing(
            "an echo",
            clear.clone(),
            "SQLSTATE 28P01 (its text may contain",
        ),
    ];
    let log_in = |options: &mut Options| options.login = Some(login());
    play_all(Postgresql, "", cases.map(|it| it.with(log_in))).await;
    let mut options = Options::default();
    log_in(&mut options);
    assert!(is_refused(Postgresql, clear, &options).await);
    assert!(!is_refused(Postgresql, reserved(), &options).await);
}
