//! Pings servers (ICMP echo), using one raw socket per IP version.

use std::net::IpAddr;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::select_all;
use surge_ping::{Client, Config, ICMP, IcmpPacket, PingIdentifier, PingSequence, SurgeError};
use tracing::warn;

use super::error::{CheckError, Reason};
use crate::host::Pings;

/// The echo request payload, about as long as the one that ping(8) sends.
const PAYLOAD: &[u8] = b"cluster router health check; an answer is all it asks";

/// The payloads of IPv4 and IPv6 packets of 1,500 bytes. If the sender's MTU is smaller, the first
/// fragment has that size.
const FULL_PAYLOADS: [&[u8]; 2] = [&[0; 1472], &[0; 1452]];

/// The number of echo requests that are spread over the timeout while no reply arrives. At a loss
/// of 1 % on each link, a single request would fail one check in 25.
const REQUESTS_MAX: u32 = 4;

/// Sends pings. Clones share the sockets and the sequence numbers.
#[derive(Clone, Default)]
pub(super) struct Pinger {
    sockets: Arc<[OnceLock<Option<Client>>; 2]>,
    next: Arc<AtomicU16>,
    replacement: Option<Pings>,
}

impl Pinger {
    /// Creates a pinger that asks `replacement`, if there is one, and sends nothing.
    pub(super) fn new(replacement: Option<Pings>) -> Self {
        Self {
            replacement,
            ..Self::default()
        }
    }

    /// Succeeds if `address` replies within `timeout`.
    pub(super) async fn ping(&self, address: IpAddr, timeout: Duration) -> Result<(), CheckError> {
        self.ping_with(PAYLOAD, address, timeout).await
    }

    /// Like [`Self::ping`], with a packet of the usual MTU.
    pub(super) async fn ping_full_sized(
        &self,
        address: IpAddr,
        timeout: Duration,
    ) -> Result<(), CheckError> {
        let payload = FULL_PAYLOADS[usize::from(address.is_ipv6())];
        self.ping_with(payload, address, timeout).await
    }

    async fn ping_with(
        &self,
        payload: &[u8],
        address: IpAddr,
        timeout: Duration,
    ) -> Result<(), CheckError> {
        if let Some(replies) = &self.replacement {
            let silence = CheckError::Failed(Reason::PingTimeout(timeout));
            return replies(address).then_some(()).ok_or(silence);
        }
        let Some(client) = self.socket(address) else {
            return Err(CheckError::Local(Reason::PingNotPermitted));
        };
        let ask = || repeat(timeout, || self.request(client, payload, address, timeout));
        // The types are those of RFC 792, RFC 4443 §4.2 and RFC 4861 §4.5.
        let (echo_reply, redirect) = if address.is_ipv4() {
            (0, 5)
        } else {
            (129, 137)
        };
        let (mut kind, mut code) = ask().await?;
        // A redirect masks the echo reply. Routers rate-limit redirects, so retry once.
        if kind == redirect {
            (kind, code) = ask().await?;
        }
        if kind == echo_reply {
            return Ok(());
        }
        let why = format!("the host is unreachable (ICMP type {kind}, code {code})");
        Err(CheckError::Failed(Reason::Ping(why)))
    }

    /// Sends one echo request. Returns the type and the code of the echo reply, or of an ICMP error
    /// message that quotes the request.
    async fn request(
        &self,
        client: &Client,
        payload: &[u8],
        address: IpAddr,
        timeout: Duration,
    ) -> Result<(u8, u8), CheckError> {
        // Each ping gets its own sequence number, so a late reply cannot match a later ping, even
        // if two `Server` lines share an address. A number is reused only long after its ping has
        // timed out.
        let sequence = PingSequence(self.next.fetch_add(1, Ordering::Relaxed));
        let identifier = PingIdentifier(u16::try_from(std::process::id() & 0xffff).unwrap_or(0));
        let mut pinger = client.pinger(address, identifier).await;
        pinger.timeout(timeout);
        match pinger.ping(sequence, payload).await {
            Ok((IcmpPacket::V4(it), _)) => Ok((it.get_icmp_type().0, it.get_icmp_code().0)),
            Ok((IcmpPacket::V6(it), _)) => Ok((it.get_icmpv6_type().0, it.get_icmpv6_code().0)),
            Err(SurgeError::Timeout { .. }) => {
                Err(CheckError::Failed(Reason::PingTimeout(timeout)))
            }
            Err(SurgeError::IOError(error)) if checks::is_local_error(&error) => {
                Err(CheckError::Local(Reason::Ping(error.to_string())))
            }
            Err(error) => Err(CheckError::Failed(Reason::Ping(error.to_string()))),
        }
    }

    fn socket(&self, address: IpAddr) -> Option<&Client> {
        let [v4, v6] = &*self.sockets;
        let (socket, kind) = match address {
            IpAddr::V4(_) => (v4, ICMP::V4),
            IpAddr::V6(_) => (v6, ICMP::V6),
        };
        let open = || {
            let client = Client::new(&Config::builder().kind(kind).build());
            client
                .inspect_err(|error| warn!(%error, "this ATM cannot ping servers"))
                .ok()
        };
        socket.get_or_init(open).as_ref()
    }
}

/// Starts `attempt` up to [`REQUESTS_MAX`] times within `timeout`, and returns the first result.
async fn repeat<F: Future>(timeout: Duration, attempt: impl Fn() -> F) -> F::Output {
    let attempts = (0..REQUESTS_MAX).map(|number| {
        let (delay, attempt) = (timeout * number / REQUESTS_MAX, &attempt);
        Box::pin(async move {
            // Even a sleep of no time would cost a wakeup.
            if number > 0 {
                tokio::time::sleep(delay).await;
            }
            // Most attempts never begin, so they get their memory only here.
            Box::pin(attempt()).await
        })
    });
    select_all(attempts).await.0
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_lost_request_is_repeated_within_the_timeout() {
        let timeout = Duration::from_secs(2);
        for (lost, expected) in [(0, (true, 1)), (3, (true, 4)), (4, (false, 4))] {
            let sent = std::cell::Cell::new(0);
            let request = || async {
                let is_lost = sent.replace(sent.get() + 1) < lost;
                tokio::time::sleep(timeout * u32::from(is_lost)).await;
                !is_lost
            };
            assert_eq!((repeat(timeout, request).await, sent.get()), expected);
        }
    }

    #[tokio::test]
    async fn concurrent_pings_of_one_address_do_not_collide() {
        let (pinger, timeout) = (Pinger::default(), Duration::from_secs(5));
        let ping = || pinger.ping(Ipv4Addr::LOCALHOST.into(), timeout);
        let (one, other) = tokio::join!(ping(), ping());
        // Without permission to open the socket, both pings fail with the same local error.
        assert_eq!(one, other);
        assert!(!matches!(one, Err(CheckError::Failed(_))), "{one:?}");
    }
}
