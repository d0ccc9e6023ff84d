//! Tests logging in with each protocol.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use checks::{BuiltInCheck, Login, Options, check_within};

use super::server::{Act, Scripted, recv, send, transcript};
use BuiltInCheck::{Ftp, Http, Imap, Ldap, Nntp, Pop, Smtp};

const TIME_LIMIT: Duration = Duration::from_secs(20);

fn login() -> Login {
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
    let smtp = |response: &str| {
        vec![
            send("220\r\n"),
            recv("EHLO"),
            send("250\r\n"),
            recv("AUTH PLAIN AGNoZWNrAHNlY3JldA=="),
            send(response),
            recv("QUIT"),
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
        (Smtp, smtp("235 2.7.0 welcome\r\n"), ""),
        (
            Smtp,
            smtp("500 'AUTH PLAIN AGNoZWNrAHNlY3' not understood\r\n"),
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
