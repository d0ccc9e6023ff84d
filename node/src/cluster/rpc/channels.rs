//! Creates all gRPC channels and servers of the process, so that their limits and timeouts are
//! defined in one place.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use failover::members::PeerAddr;
use parking_lot::Mutex;
use proto::admin::v1::admin_service_client::AdminServiceClient;
use proto::peer::v1::peer_service_client::PeerServiceClient;
use proto::server::v1::plan_service_client::PlanServiceClient;
use tonic::transport::{Channel, Endpoint, Server};

use crate::host::{ConnectOptions, Host, Keyring};

/// The connect timeout between ATMs. It is short because they are one network hop apart.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);

/// A connection between ATMs ends if its data is not acknowledged for this long. After a partition,
/// a new connection works at once, whereas the old one would wait for its next retransmission.
const ACK_TIMEOUT: Duration = Duration::from_secs(1);

/// The HTTP/2 ping interval and timeout while an Admin call is relayed. Such a call has a long
/// deadline or none, so it needs pings to detect a frozen peer.
const RELAY_KEEPALIVE: Duration = Duration::from_millis(500);

/// The timeout of all other pings, and their interval on a server's connections.
const KEEPALIVE: Duration = Duration::from_secs(5);

/// The ping interval of a listener, and between ATMs. It is long so that idle ATMs sleep. These
/// pings only free dead connections, because heartbeats and reports detect failures.
const IDLE_KEEPALIVE: Duration = Duration::from_secs(30);

/// The size limit of a server report or plan, in bytes. It fits 8192 VIPs, an error message and
/// 4096 revoked serial numbers.
pub(crate) const NODE_MESSAGE_MAX: usize = 768 * 1024;

/// The size limit of any message, in bytes. It fits openraft's largest append even if every entry
/// is a full batch of sync records.
pub(crate) const MESSAGE_MAX: usize = 64 * 1024 * 1024;

/// The limit on concurrent calls per connection. Further calls wait. RFC 9113, section 6.5.2,
/// recommends at least 100.
const CALLS_MAX: u32 = 100;

/// Creates outgoing channels and tracks the addresses of the ATMs. Clones share the addresses.
#[derive(Clone)]
pub(crate) struct Channels {
    host: Arc<dyn Host>,
    keyring: Keyring,
    atms: Arc<Mutex<BTreeMap<String, KnownAddresses>>>,
    /// The open connection to each ATM that accepts no new ones, by name.
    shared: Arc<Mutex<BTreeMap<String, PeerServiceClient<Channel>>>>,
    /// This host's name in `AtmPool`, if the channels belong to an ATM.
    own: Option<String>,
}

/// The possible addresses of one ATM. The configuration often lists a new address before the ATM
/// starts using it.
#[derive(Default)]
struct KnownAddresses {
    /// The configured address, followed by the address that the ATM had when it joined.
    known: Vec<String>,
    /// The address from which the ATM last responded.
    answered: Option<String>,
}

impl Channels {
    pub(crate) fn new(host: Arc<dyn Host>, keyring: Keyring) -> Self {
        let atms = Arc::default();
        Self {
            host,
            keyring,
            atms,
            shared: Arc::default(),
            own: None,
        }
    }

    /// Marks the channels as belonging to the ATM `name`.
    pub(crate) fn for_atm(self, name: &str) -> Self {
        let own = Some(name.to_owned());
        Self { own, ..self }
    }

    pub(crate) const fn keyring(&self) -> &Keyring {
        &self.keyring
    }

    /// Replaces the known Peer addresses. The caller must list configured addresses before those
    /// from the Raft membership.
    pub(crate) fn set_addresses(&self, peer_addrs: impl IntoIterator<Item = PeerAddr>) {
        let mut atms = self.atms.lock();
        let mut before = std::mem::take(&mut *atms);
        for PeerAddr { name, address } in peer_addrs {
            let answered = before
                .remove(&name)
                .and_then(|addresses| addresses.answered);
            let addresses = atms.entry(name).or_default();
            addresses.answered = addresses.answered.take().or(answered);
            if !addresses.known.contains(&address) {
                addresses.known.push(address);
            }
        }
    }

    /// Returns the configured address of an ATM, or `given` if the ATM is unknown.
    pub(crate) fn find(&self, name: &str, given: &str) -> String {
        let atms = self.atms.lock();
        let known = atms.get(name).and_then(|addresses| addresses.known.first());
        known.map_or(given, String::as_str).to_owned()
    }

    /// Returns the address from which an ATM last responded, if that address is still listed.
    /// Otherwise falls back to [`find`](Self::find).
    pub(crate) fn reach(&self, name: &str, given: &str) -> String {
        let atms = self.atms.lock();
        let addresses = atms.get(name);
        let answered = addresses.and_then(|addresses| {
            let answered = addresses.answered.as_ref()?;
            addresses.known.contains(answered).then(|| answered.clone())
        });
        drop(atms);
        answered.unwrap_or_else(|| self.find(name, given))
    }

    /// Returns another address to try when an ATM does not respond at `address`.
    pub(crate) fn elsewhere(&self, name: &str, address: &str) -> Option<String> {
        let atms = self.atms.lock();
        let mut known = atms.get(name)?.known.iter();
        known.find(|known| *known != address).cloned()
    }

    /// Records that an ATM responded at `address`.
    pub(crate) fn record_response(&self, name: &str, address: &str) {
        if let Some(addresses) = self.atms.lock().get_mut(name)
            && addresses.answered.as_deref() != Some(address)
        {
            addresses.answered = Some(address.to_owned());
        }
    }

    /// Replaces the connections that [`Self::shared`] returns.
    pub(crate) fn set_shared(&self, clients: BTreeMap<String, PeerServiceClient<Channel>>) {
        *self.shared.lock() = clients;
    }

    /// Returns the connection to use for the ATM `name` if new connections to it fail.
    pub(crate) fn shared(&self, name: &str) -> Option<PeerServiceClient<Channel>> {
        self.shared.lock().get(name).cloned()
    }

    /// Creates a channel to another ATM's Peer port. It connects on first use and reconnects after
    /// a failure.
    pub(crate) fn to_peer(&self, address: &str) -> Result<Channel, tonic::transport::Error> {
        let endpoint = endpoint(address, CONNECT_TIMEOUT, KEEPALIVE)?;
        let endpoint = endpoint.http2_keep_alive_interval(IDLE_KEEPALIVE);
        Ok(self.connect(&endpoint, self.source(address), Some(ACK_TIMEOUT)))
    }

    /// Like [`Self::to_peer`], but for the Admin service.
    pub(crate) fn to_admin(&self, address: &str) -> Result<Channel, tonic::transport::Error> {
        let endpoint = endpoint(address, CONNECT_TIMEOUT, RELAY_KEEPALIVE)?;
        let endpoint = endpoint.keep_alive_while_idle(false);
        Ok(self.connect(&endpoint, self.source(address), None))
    }

    /// Returns this ATM's configured address as the source address, if it has the IP version of
    /// `to`. The other ATMs identify this ATM by that address, but the kernel may prefer the `src`
    /// of a route, or a temporary IPv6 address (RFC 6724 §5).
    fn source(&self, to: &str) -> Option<IpAddr> {
        let own: SocketAddr = self.find(self.own.as_ref()?, "").parse().ok()?;
        let to: SocketAddr = to.parse().ok()?;
        (own.is_ipv6() == to.is_ipv6()).then_some(own.ip())
    }

    /// Creates a channel from a server agent to an ATM's Peer port.
    pub(crate) fn to_atm(
        &self,
        address: &str,
        from: Option<IpAddr>,
    ) -> Result<Channel, tonic::transport::Error> {
        Ok(self.connect(&endpoint(address, KEEPALIVE, KEEPALIVE)?, from, None))
    }

    fn connect(
        &self,
        endpoint: &Endpoint,
        from: Option<IpAddr>,
        ack_timeout: Option<Duration>,
    ) -> Channel {
        let options = ConnectOptions { from, ack_timeout };
        self.host.connect(endpoint, options, &self.keyring)
    }
}

fn endpoint(
    address: &str,
    connect_timeout: Duration,
    keepalive: Duration,
) -> Result<Endpoint, tonic::transport::Error> {
    Ok(Endpoint::from_shared(format!("http://{address}"))?
        .connect_timeout(connect_timeout)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(keepalive)
        .keep_alive_timeout(keepalive)
        .keep_alive_while_idle(true))
}

/// Creates a Peer service client with the standard message size limits.
pub(crate) fn peer_client(channel: Channel) -> PeerServiceClient<Channel> {
    PeerServiceClient::new(channel)
        .max_decoding_message_size(MESSAGE_MAX)
        .max_encoding_message_size(MESSAGE_MAX)
}

/// Creates a Plan service client with the message size limits for server agents.
pub(crate) fn plan_client(channel: Channel) -> PlanServiceClient<Channel> {
    PlanServiceClient::new(channel)
        .max_decoding_message_size(NODE_MESSAGE_MAX)
        .max_encoding_message_size(NODE_MESSAGE_MAX)
}

/// Creates an Admin service client with the standard message size limits.
pub(crate) fn admin_client(channel: Channel) -> AdminServiceClient<Channel> {
    AdminServiceClient::new(channel)
        .max_decoding_message_size(MESSAGE_MAX)
        .max_encoding_message_size(MESSAGE_MAX)
}

/// Returns a gRPC server builder with the standard stream limit and keepalive settings.
pub(crate) fn server() -> Server {
    Server::builder()
        .max_concurrent_streams(CALLS_MAX)
        .tcp_nodelay(true)
        .http2_keepalive_interval(Some(IDLE_KEEPALIVE))
        .http2_keepalive_timeout(Some(KEEPALIVE))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::Linux;

    #[test]
    fn an_atm_is_where_it_answered_until_it_answers_elsewhere() {
        let channels = Channels::new(Arc::new(Linux), Keyring::default());
        let peer_addr = |address: &str| PeerAddr {
            name: "atm1".into(),
            address: address.into(),
        };
        let reach = || channels.reach("atm1", "given");
        assert_eq!(reach(), "given");
        channels.set_addresses([peer_addr("old"), peer_addr("old")]);
        assert_eq!(
            (reach(), channels.elsewhere("atm1", "old")),
            ("old".into(), None)
        );
        channels.record_response("atm1", "old");
        // A new configuration lists the address to which the ATM will move.
        channels.set_addresses([peer_addr("new"), peer_addr("old")]);
        assert_eq!(channels.find("atm1", "given"), "new");
        assert_eq!(reach(), "old");
        assert_eq!(channels.elsewhere("atm1", "old"), Some("new".into()));
        channels.record_response("atm1", "new");
        assert_eq!(reach(), "new");
        // The address of the last response is ignored once it is no longer listed.
        channels.set_addresses([peer_addr("third")]);
        assert_eq!(reach(), "third");
    }
}
