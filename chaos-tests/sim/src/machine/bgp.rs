//! The routing daemon of a simulated machine. It accepts one session, and notes whether that has
//! announced a route.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

/// The types of messages (RFC 4271 §4.1).
const OPEN: u8 = 1;
const UPDATE: u8 = 2;
const KEEPALIVE: u8 = 4;

const HEADER_BYTES: usize = 19;

/// The position of the BGP identifier in an OPEN message.
const IDENTIFIER_AT: usize = HEADER_BYTES + 5;

/// Starts a session, and returns the ATM's end of it. `has_route` follows the IPv4 routes of the
/// session, of which there is at most one.
pub(super) fn connect(has_route: Arc<AtomicBool>) -> DuplexStream {
    let (ours, theirs) = tokio::io::duplex(4096);
    tokio::spawn(async move {
        let _closed = serve(ours, &has_route).await;
        has_route.store(false, Ordering::Relaxed);
    });
    theirs
}

/// Accepts the ATM's parameters by sending them back with another identifier, and replies to each
/// KEEPALIVE with one of its own.
async fn serve(mut stream: DuplexStream, has_route: &AtomicBool) -> io::Result<()> {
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
            KEEPALIVE => stream.write_all(&message).await?,
            // The body begins with the length of the withdrawn routes.
            UPDATE => {
                let withdraws = message[HEADER_BYTES..HEADER_BYTES + 2] != [0, 0];
                has_route.store(!withdraws, Ordering::Relaxed);
            }
            _ => return Ok(()),
        }
    }
}
