//! Tests logging in with each protocol.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use checks::{BuiltInCheck, Cause, Login, Options, check_within};

use super::directory::{message, result};
use super::server::{Act, Scripted, recv, send, transcript};
use BuiltInCheck::{Ftp, Http, Imap, Ldap, Nntp, Pop, Smtp};

const TIME_LIMIT: Duration = Duration::from_secs(20);

pub(super) fn login() -> Login {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("login");
    fs::write(&path, "check:secret\n").unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
    Login::read(&path).unwrap()
}

#[tokio::test]
async fn checks_log_in_with_the_words_of_their_protocol() {
    // Successful LDAPResults for message 4 (bind) and message 2 (search), as in RFC 4511 section
    // 4.1.9.
    let bound = [
        0x30, 0x0c, 2, 1, 4, 0x61, 7, 0x0a, 1, 0, 4, 0, 4, 0, 0x30, 0x0c, 2, 1, 2, 0x65, 7, 0x0a,
        1, 0, 4, 0, 4, 0,
    ];
    let refused = [0x30, 0x0c, 2, 1, 4, 0x61, 7, 0x0a, 1, 49, 4, 0, 4, 0];
    let ftp = |rest| {
        let login = transcript("S: 220 | C: USER check | S: 331 | C: PASS secret");
        [login, transcript(rest)].concat()
    };
    let smtp = |response: &str, next| {
        vec![
            send("220\r\n"),
            recv("EHLO"),
            send("250\r\n"),
            recv("AUTH PLAIN AGNoZWNrAHNlY3JldA=="),
            send(response),
            recv(next),
            Act::Close,
        ]
    };
    let get = |response: &str| -> Vec<Act> {
        let lines = ["GET /", "Host", "User-Agent", "Accept"].map(recv);
        let login = recv("Authorization: Basic Y2hlY2s6c2VjcmV0");
        let rest = [
            login,
            recv("Connection"),
            recv(""),
            send(response),
            Act::Close,
        ];
        lines.into_iter().chain(rest).collect()
    };
    for (built_in, acts, expected) in [
        (Smtp, smtp("235 2.7.0 welcome\r\n", "MAIL"), ""),
        (
            Smtp,
            smtp("500 'AUTH PLAIN AGNoZWNrAHNlY3' not understood\r\n", "QUIT"),
            "AUTH: expected 235: the answer was 500 (withheld)",
        ),
        (
            Imap,
            vec![
                send("* OK\r\n"),
                recv("a2 CAPABILITY"),
                send("* CAPABILITY IMAP4rev1\r\na2 OK\r\n"),
                recv(r#"a3 LOGIN "check" "secret""#),
                send("* CAPABILITY IMAP4rev1\r\na3 OK\r\n"),
                recv("a9 LOGOUT"),
            ],
            "",
        ),
        (
            Pop,
            transcript(
                "S: +OK | C: USER check | S: +OK | C: PASS secret | \
                 S: -ERR [AUTH] SECRET is wrong",
            ),
            "PASS: expected +OK: the answer was -ERR (withheld)",
        ),
        // The greeting arrives before the password is sent, so the error message may quote it.
        (
            Pop,
            vec![send("-ERR busy\r\n")],
            r#"greeting: expected +OK: the answer was "-ERR busy""#,
        ),
        (
            Ftp,
            ftp("S: 500 'PASS secr... | close"),
            "PASS: expected 230: the server closed the connection",
        ),
        // A server may echo the password in its reply to a later command.
        (
            Ftp,
            ftp("S: 230 | C: FEAT | S: PASS secret"),
            "FEAT: expected 211: the answer was unexpected (withheld)",
        ),
        (Ftp, ftp("S: 230 | C: FEAT | S: 211 | C: QUIT"), ""),
        (
            Nntp,
            transcript(
                "S: 200 | C: AUTHINFO USER check | S: 381 | C: AUTHINFO PASS secret | S: 281 | \
                 C: CAPABILITIES | S: 101\r\n. | C: QUIT",
            ),
            "",
        ),
        (Http, get("HTTP/1.1 200 OK\r\n\r\n"), ""),
        // The bind request is 25 bytes long.
        (Ldap, vec![Act::RecvBytes(25), send(bound)], ""),
        (
            Ldap,
            vec![Act::RecvBytes(25), send(refused)],
            "bind: expected resultCode 0: the answer was resultCode 49 (withheld)",
        ),
    ] {
        let scripted = Scripted::start(acts).await;
        let options = Options {
            login: Some(login()),
            ..Options::default()
        };
        let checked = check_within(built_in, &scripted.target, &options, TIME_LIMIT).await;
        let found = checked.err().map(|failure| failure.to_string());
        let why = "its text may contain the password, and is not shown";
        let expected = expected.replace("withheld", why);
        assert_eq!(found.unwrap_or_default(), expected, "{built_in:?}");
    }
}

#[tokio::test]
async fn a_wrong_password_is_told_from_a_failure_of_the_server() {
    let smtp = "S: 220 | C: EHLO | S: 250 | C: AUTH";
    let pop = "S: +OK | C: USER | S: +OK | C: PASS";
    let imap = "S: * OK | C: a2 | S: * CAPABILITY X\r\na2 OK | C: a3 LOGIN";
    let ftp = "S: 220 | C: USER | S: 331 | C: PASS";
    let nntp = "S: 200 | C: AUTHINFO | S: 381 | C: AUTHINFO";
    let ldap = |code| {
        vec![
            Act::RecvBytes(25),
            send(message(4, 0x61, &result(code, ""))),
        ]
    };
    let text = |before, reply| [transcript(before), transcript(reply)].concat();
    for (built_in, acts, expected) in [
        (Smtp, text(smtp, "S: 535 5.7.8 no"), true),
        (Smtp, text(smtp, "S: 454 4.7.0 Temporary failure"), false),
        (Pop, text(pop, "S: -ERR [AUTH] no"), true),
        (Pop, text(pop, "S: -ERR no"), true),
        (Pop, text(pop, "S: -ERR [SYS/TEMP] later"), false),
        (Pop, transcript("S: -ERR busy"), false),
        (Imap, text(imap, "S: a3 NO [AUTHENTICATIONFAILED] no"), true),
        (Imap, text(imap, "S: a3 no"), true),
        (Imap, text(imap, "S: a3 NO [UNAVAILABLE] later"), false),
        (Imap, text(imap, "S: * BYE"), false),
        (Ftp, text(ftp, "S: 530 Login incorrect."), true),
        (
            Ftp,
            text(ftp, "S: 530 Sorry, the maximum number of clients"),
            false,
        ),
        (Ftp, text(ftp, "S: 421 later"), false),
        (Nntp, text(nntp, "S: 481 no"), true),
        (Nntp, text(nntp, "S: 403 internal fault"), false),
        (Http, text("C: GET", "S: HTTP/1.1 401 Who?\r\n"), true),
        (Http, text("C: GET", "S: HTTP/1.1 503 Later\r\n"), false),
        (Ldap, ldap(49), true),
        (Ldap, ldap(52), false),
    ] {
        let options = Options {
            login: Some(login()),
            ..Options::default()
        };
        assert_eq!(
            is_refused(built_in, acts.clone(), &options).await,
            expected,
            "{acts:?}"
        );
    }
    let anonymous = text("C: GET", "S: HTTP/1.1 401 Who?\r\n");
    assert!(!is_refused(Http, anonymous, &Options::default()).await);
}

/// Runs a check that must fail, and returns true if its login was refused.
pub(super) async fn is_refused(built_in: BuiltInCheck, acts: Vec<Act>, options: &Options) -> bool {
    let scripted = Scripted::start(acts).await;
    let checked = check_within(built_in, &scripted.target, options, TIME_LIMIT).await;
    matches!(checked.unwrap_err().cause, Cause::LoginRefused(_))
}
