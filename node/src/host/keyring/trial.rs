//! Tests new certificates against the ATMs before this host uses them (ADR-0021).

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use trust::Keys;

use crate::host::connector::has_ended;

/// The time allowed for one handshake. A slower ATM counts as absent.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

/// The result of a TLS handshake with an ATM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Handshake {
    Completed,
    /// One end does not trust the other's certificate.
    Failed,
    /// The ATM is unreachable or has no certificates.
    NoReply,
}

/// Checks that replacing the certificates `in_use` with `new` does not cut this host off from
/// `atms`. `in_use` is `None` at startup and for a host's first certificates. `is_compatible` says
/// whether the previous certificates and the new ones accept each other.
///
/// # Errors
///
/// Returns the reason to keep the previous certificates.
pub(super) async fn try_keys(
    new: &Keys,
    in_use: Option<&Keys>,
    is_compatible: bool,
    atms: &[SocketAddr],
) -> Result<(), String> {
    let trials = atms.iter().map(|&atm| async move {
        let with_new = handshake(new, atm).await;
        let is_lost = match in_use {
            _ if with_new == Handshake::Completed => false,
            Some(in_use) => handshake(in_use, atm).await == Handshake::Completed,
            // A running host without certificates can reach every ATM, so a failed handshake would
            // cut it off from one. At startup (`is_compatible` is false), there is no connection to
            // lose.
            None => with_new == Handshake::Failed && is_compatible,
        };
        (atm, with_new, is_lost)
    });
    let trials = join_all(trials).await;
    if let Some((atm, ..)) = trials.iter().find(|(.., is_lost)| *is_lost) {
        return Err(format!("the ATM at {} does not accept them", atm.ip()));
    }
    let mut with_new = trials.iter().map(|(_, with_new, _)| *with_new);
    if is_compatible || atms.is_empty() || with_new.any(|it| it == Handshake::Completed) {
        return Ok(());
    }
    Err("they are from another authority, and no ATM accepts them".to_owned())
}

async fn handshake(keys: &Keys, atm: SocketAddr) -> Handshake {
    let handshake = async {
        let Ok(stream) = TcpStream::connect(atm).await else {
            return Handshake::NoReply;
        };
        // In TLS 1.3, a client learns only from its first read whether its certificate was accepted
        // (RFC 8446, section 4.4.2.4). An ATM begins with its HTTP/2 settings.
        let first_byte = async { keys.connect(stream).await?.1.read_u8().await };
        match first_byte.await {
            Ok(_) => Handshake::Completed,
            Err(error) if has_ended(&error) => Handshake::NoReply,
            Err(_) => Handshake::Failed,
        }
    };
    let finished = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await;
    finished.unwrap_or(Handshake::NoReply)
}
