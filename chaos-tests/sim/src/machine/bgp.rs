//! The routing daemon of a simulated machine. It accepts one session and records the routes that
//! the ATM announces.

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};

use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::watch;

use super::{Conditions, lock};

/// The types of messages (RFC 4271 §4.1).
const OPEN: u8 = 1;
const UPDATE: u8 = 2;
const KEEPALIVE: u8 = 4;

const HEADER_BYTES: usize = 19;

/// The position of the BGP identifier in an OPEN message.
const IDENTIFIER_AT: usize = HEADER_BYTES + 5;

/// Starts a session and returns the ATM's end. `routes` tracks the announced IPv4 host routes.
pub(super) fn connect(
    routes: Arc<Mutex<BTreeSet<Ipv4Addr>>>,
    conditions: watch::Receiver<Conditions>,
) -> DuplexStream {
    let (ours, theirs) = tokio::io::duplex(4096);
    tokio::spawn(async move {
        let _closed = serve(ours, &routes, &conditions).await;
        lock(&routes).clear();
    });
    theirs
}

/// Accepts the ATM's BGP parameters by echoing them with a different identifier, then answers each
/// KEEPALIVE with a KEEPALIVE, and with an UPDATE that has the state of the router's default route.
async fn serve(
    mut stream: DuplexStream,
    routes: &Mutex<BTreeSet<Ipv4Addr>>,
    conditions: &watch::Receiver<Conditions>,
) -> io::Result<()> {
    loop {
        let mut message = vec![0; HEADER_BYTES];
        stream.read_exact(&mut message).await?;
        message.resize(u16::from_be_bytes([message[16], message[17]]).into(), 0);
        stream.read_exact(&mut message[HEADER_BYTES..]).await?;
        match message[18] {
            OPEN => {
                message[IDENTIFIER_AT] ^= 1;
                stream.write_all(&message).await?;
            }
            KEEPALIVE => {
                let mut update = message.clone();
                update[16..].copy_from_slice(&[0, 24, UPDATE]);
                update.extend([0, u8::from(conditions.borrow().lacks_uplink), 0, 0, 0]);
                stream.write_all(&[message, update].concat()).await?;
            }
            UPDATE => {
                let (withdrawn, rest) = split_field(&message[HEADER_BYTES..]);
                let (_attributes, announced) = split_field(rest);
                let mut routes = lock(routes);
                routes.retain(|route| !addresses(withdrawn).any(|it| it == *route));
                routes.extend(addresses(announced));
            }
            _ => return Ok(()),
        }
    }
}

/// Splits off a field with a two-byte length prefix (RFC 4271 §4.3).
fn split_field(bytes: &[u8]) -> (&[u8], &[u8]) {
    bytes[2..].split_at(u16::from_be_bytes([bytes[0], bytes[1]]).into())
}

fn addresses(host_routes: &[u8]) -> impl Iterator<Item = Ipv4Addr> {
    let routes = host_routes.chunks_exact(5);
    routes.map(|it| Ipv4Addr::new(it[1], it[2], it[3], it[4]))
}
