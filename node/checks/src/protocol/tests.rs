//! Property tests: for any server output, however it is split, a check terminates and any error
//! fits on one line.

use std::net::{IpAddr, Ipv4Addr};

use proptest::prelude::*;
use tokio::io::AsyncWriteExt as _;

use super::*;
use BuiltInCheck::{Dns, Ftp, Grpc, Http, Imap, Ldap, Mysql, Nntp, Pop, Postgresql, Smtp};

const CHECKS: [BuiltInCheck; 11] = [
    Http, Smtp, Pop, Imap, Ftp, Nntp, Dns, Ldap, Postgresql, Mysql, Grpc,
];

/// Fragments of real responses, so that random input sometimes gets past the greeting.
const FRAGMENTS: [&[u8]; 37] = [
    b"\r\n",
    b"\n",
    b"220 x\r\n",
    b"220-x\r\n",
    b"250 x\r\n",
    b"250-",
    b"211-Features:\r\n",
    b"211 End\r\n",
    b"500 x\r\n",
    b"200 x\r\n",
    b"101 x\r\n",
    b".\r\n",
    b"+OK\r\n",
    b"-ERR\r\n",
    b"* OK x\r\n",
    b"* CAPABILITY IMAP4rev1\r\n",
    b"a2 OK\r\n",
    b"* BYE\r\n",
    b"HTTP/1.1 200 OK\r\n",
    b"HTTP/1.1 100 Continue\r\n\r\n",
    b"Content-Length: 3\r\n\r\n",
    &[
        0x30, 0x0c, 0x02, 0x01, 0x02, 0x65, 0x07, 0x0a, 0x01, 0x00, 0x04, 0x00, 0x04, 0x00,
    ],
    &[0x30, 0x84, 0xff, 0xff, 0xff, 0xff],
    &[0x30, 0x05, 0x02, 0x01, 0x02, 0x64, 0x00],
    &[0x00, 0x1b],
    &[0xff, 0xff],
    b"R\0\0\0\x08\0\0\0\0",
    b"R\0\0\0\x09\0\0\0\x0a\0",
    b"Z\0\0\0\x05I",
    b"D\0\0\0\x0c\0\x01\0\0\0\x02on",
    b"E\0\0\0\x07C\n\0",
    b"\x2e\0\0\0\x0a\0aaaaaaaaaaaa\0\0\x02aaaaa\x15aaaaaaaaaaaaaaaaaaaaaa\0",
    b"\x01\0\0\x02\0",
    b"\x03\0\0\x02\xfe\n\0",
    b"\x02\0\0\x02\x01\x04",
    b"\0\0\0\x04\0\0\0\0\0",
    b"\0\0\x01\x01\x04\0\0\0\x01\x88",
];

fn server_bytes() -> impl Strategy<Value = Vec<u8>> {
    let fragment = prop_oneof![
        4 => (0..FRAGMENTS.len()).prop_map(|fragment| FRAGMENTS[fragment].to_vec()),
        1 => proptest::collection::vec(any::<u8>(), 0..40),
    ];
    proptest::collection::vec(fragment, 0..20).prop_map(|fragments| fragments.concat())
}

/// Runs a check against a server that ignores requests, sends `bytes` in chunks of `piece` bytes,
/// and closes.
fn run_against(built_in: BuiltInCheck, bytes: &[u8], piece: usize) -> Result<(), CheckFailure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .unwrap();
    let target = Target {
        address: IpAddr::V4(Ipv4Addr::LOCALHOST),
        port: 1,
        transport: Transport::Tcp,
    };
    runtime.block_on(async {
        let (ours, mut theirs) = tokio::io::duplex(16 * 1024);
        let progress = CurrentStep::default();
        let transaction = async {
            // Without a login, the MySQL check would open a second connection.
            let login = crate::Login::parse("check:secret");
            let options = Options {
                login: login.filter(|_| matches!(built_in, Mysql | Postgresql)),
                ..Options::default()
            };
            let settings = (&target, &options);
            let mut connection =
                CheckSession::over(Box::new(ours), target.address, settings, &progress);
            let outcome = run_check_over(built_in, &mut connection).await;
            let time_limit = Duration::from_secs(10);
            connection.close(&QUIT, outcome.is_ok(), time_limit).await;
            outcome
        };
        let server = async {
            for piece in bytes.chunks(piece) {
                if theirs.write_all(piece).await.is_err() {
                    break;
                }
                tokio::task::yield_now().await;
            }
            // The client may have closed first.
            let _closed_anyway = theirs.shutdown().await;
            theirs
        };
        tokio::join!(transaction, server).0
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn no_server_is_too_strange(built_in in 0..CHECKS.len(), bytes in server_bytes(), piece in 1_usize..64) {
        if let Err(failure) = run_against(CHECKS[built_in], &bytes, piece) {
            let sentence = failure.to_string();
            prop_assert!(
                sentence.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic()),
                "{sentence:?}"
            );
            prop_assert!(sentence.len() < 1200, "{sentence:?}");
        }
    }

    /// The result does not depend on how the response is split into reads.
    #[test]
    fn pieces_make_no_difference(built_in in 0..CHECKS.len(), bytes in server_bytes(), piece in 1_usize..64) {
        // Skip DNS, whose query ID differs between runs.
        prop_assume!(CHECKS[built_in] != Dns);
        let whole = run_against(CHECKS[built_in], &bytes, usize::MAX);
        let pieces = run_against(CHECKS[built_in], &bytes, piece);
        prop_assert_eq!(whole.is_ok(), pieces.is_ok());
    }
}

/// The fragments can form a successful session in each line-based protocol.
#[test]
fn the_fragments_reach_the_end() {
    for (built_in, server_bytes) in [
        (Smtp, "220 x\r\n250-\r\n250 x\r\n"),
        (Pop, "+OK\r\n+OK\r\n.\r\n"),
        (Pop, "+OK\r\n-ERR\r\n+OK\r\n"),
        (Imap, "* OK x\r\n* CAPABILITY IMAP4rev1\r\na2 OK\r\n"),
        (Ftp, "220-x\r\n.\r\n220 x\r\n500 x\r\n200 x\r\n"),
        (Nntp, "200 x\r\n101 x\r\n.\r\n"),
        (Http, "HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\n"),
    ] {
        for piece in [1, 7, 1000] {
            run_against(built_in, server_bytes.as_bytes(), piece).unwrap();
        }
    }
    run_against(Ldap, FRAGMENTS[21], 1).unwrap();
}

#[tokio::test]
async fn a_bare_connect_check_is_invisible_to_the_program() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let at = listener.local_addr().unwrap();
    let target = Target {
        address: at.ip(),
        port: at.port(),
        transport: Transport::Tcp,
    };
    for _ in 0..10 {
        let (options, limit) = (Options::default(), Duration::from_secs(10));
        crate::check_within(BuiltInCheck::Connect, &target, &options, limit)
            .await
            .unwrap();
    }
    // The kernel completes a handshake if this thread is held up for 200 ms.
    assert!(listener.incoming().map_while(Result::ok).count() < 5);
}
