//! Every gRPC channel and server of the process is made here: limits and timeouts in one place.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use model::members::PeerAddr;
use proto::admin::v1::admin_service_client::AdminServiceClient;
use proto::peer::v1::peer_service_client::PeerServiceClient;
use proto::server::v1::plan_service_client::PlanServiceClient;
use tonic::transport::{Channel, Endpoint, Server};

use crate::host::Host;
use crate::host::Keyring;

/// A connection that takes longer is not worth having: the peers are a network hop away.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);

/// A frozen peer is noticed by this at the latest, even with nothing under way.
const KEEPALIVE: Duration = Duration::from_millis(500);

/// The same between a server and an ATM: a thousand servers must not be heard for their pings.
const NODE_KEEPALIVE: Duration = Duration::from_secs(5);

/// Largest report or plan: 1024 VIPs and the reason of a failure fit many times.
pub(crate) const NODE_MESSAGE_MAX: usize = 256 * 1024;

/// Largest message: an append of openraft's most entries, each a full batch of connection records, fits.
pub(crate) const MESSAGE_MAX: usize = 64 * 1024 * 1024;

/// Open calls on one connection: what RFC 9113, section 6.5.2, recommends at least. More of them
/// wait.
const CALLS_MAX: u32 = 100;

/// Makes the channels of one host. Clones make the same.
#[derive(Clone)]
pub(crate) struct Channels {
    host: Arc<dyn Host>,
    keyring: Keyring,
    atms: Arc<Mutex<BTreeMap<String, Places>>>,
}

/// Where an ATM may be. A version says where it will be, often before it moves there.
#[derive(Default)]
struct Places {
    /// By the version in force, and then where it was when it became a member.
    known: Vec<String>,
    /// Where it answered last.
    answered: Option<String>,
}

impl Channels {
    /// Channels from this host, with these keys.
    pub(crate) fn of(host: Arc<dyn Host>, keyring: Keyring) -> Self {
        let atms = Arc::default();
        Self {
            host,
            keyring,
            atms,
        }
    }

    /// The ATMs are at these Peer addresses: those of the version in force first, and then those of
    /// members.
    pub(crate) fn know(&self, peer_addrs: impl IntoIterator<Item = PeerAddr>) {
        let mut atms = self.atms();
        let mut before = std::mem::take(&mut *atms);
        for PeerAddr { name, address } in peer_addrs {
            let answered = before.remove(&name).and_then(|places| places.answered);
            let places = atms.entry(name).or_default();
            places.answered = places.answered.take().or(answered);
            if !places.known.contains(&address) {
                places.known.push(address);
            }
        }
    }

    /// Where the ATM of this name is by the version in force; `given`: if that does not say.
    pub(crate) fn find(&self, name: &str, given: &str) -> String {
        let atms = self.atms();
        let known = atms.get(name).and_then(|places| places.known.first());
        known.map_or(given, String::as_str).to_owned()
    }

    /// Where the ATM of this name answered last, if it may still be there; else as [`find`](Self::find).
    pub(crate) fn reach(&self, name: &str, given: &str) -> String {
        let atms = self.atms();
        let places = atms.get(name);
        let answered = places.and_then(|places| {
            let answered = places.answered.as_ref()?;
            places.known.contains(answered).then(|| answered.clone())
        });
        drop(atms);
        answered.unwrap_or_else(|| self.find(name, given))
    }

    /// Where else the ATM of this name may be, if it does not answer at this address.
    pub(crate) fn elsewhere(&self, name: &str, address: &str) -> Option<String> {
        let atms = self.atms();
        let mut known = atms.get(name)?.known.iter();
        known.find(|known| *known != address).cloned()
    }

    /// The ATM of this name answers at this address.
    pub(crate) fn answers_at(&self, name: &str, address: &str) {
        if let Some(places) = self.atms().get_mut(name)
            && places.answered.as_deref() != Some(address)
        {
            places.answered = Some(address.to_owned());
        }
    }

    fn atms(&self) -> MutexGuard<'_, BTreeMap<String, Places>> {
        self.atms.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A channel to another ATM's Peer address. Connects when it is first used, and again after every failure.
    pub(crate) fn to_peer(&self, address: &str) -> Result<Channel, tonic::transport::Error> {
        self.to(address, None, CONNECT_TIMEOUT, KEEPALIVE)
    }

    /// A channel from a server to an ATM's Peer address.
    pub(crate) fn to_atm(
        &self,
        address: &str,
        from: Option<IpAddr>,
    ) -> Result<Channel, tonic::transport::Error> {
        self.to(address, from, NODE_KEEPALIVE, NODE_KEEPALIVE)
    }

    fn to(
        &self,
        address: &str,
        from: Option<IpAddr>,
        connect_timeout: Duration,
        keepalive: Duration,
    ) -> Result<Channel, tonic::transport::Error> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?
            .connect_timeout(connect_timeout)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(keepalive)
            .keep_alive_timeout(keepalive)
            .keep_alive_while_idle(true);
        Ok(self.host.connect(&endpoint, from, &self.keyring))
    }
}

/// The Peer service at the other end.
pub(crate) fn peer_client(channel: Channel) -> PeerServiceClient<Channel> {
    PeerServiceClient::new(channel)
        .max_decoding_message_size(MESSAGE_MAX)
        .max_encoding_message_size(MESSAGE_MAX)
}

/// The Plan service at the other end.
pub(crate) fn plan_client(channel: Channel) -> PlanServiceClient<Channel> {
    PlanServiceClient::new(channel)
        .max_decoding_message_size(NODE_MESSAGE_MAX)
        .max_encoding_message_size(NODE_MESSAGE_MAX)
}

/// The Admin service at the other end.
pub(crate) fn admin_client(channel: Channel) -> AdminServiceClient<Channel> {
    AdminServiceClient::new(channel)
        .max_decoding_message_size(MESSAGE_MAX)
        .max_encoding_message_size(MESSAGE_MAX)
}

/// A server with the same habits.
pub(crate) fn server() -> Server {
    Server::builder()
        .max_concurrent_streams(CALLS_MAX)
        .tcp_nodelay(true)
        .http2_keepalive_interval(Some(KEEPALIVE))
        .http2_keepalive_timeout(Some(KEEPALIVE * 4))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::Linux;

    #[test]
    fn an_atm_is_where_it_answered_until_it_answers_elsewhere() {
        let channels = Channels::of(Arc::new(Linux), Keyring::default());
        let peer_addr = |address: &str| PeerAddr {
            name: "atm1".into(),
            address: address.into(),
        };
        let reach = || channels.reach("atm1", "given");
        assert_eq!(reach(), "given");
        channels.know([peer_addr("old"), peer_addr("old")]);
        assert_eq!(
            (reach(), channels.elsewhere("atm1", "old")),
            ("old".into(), None)
        );
        channels.answers_at("atm1", "old");
        // A version names the address to which it will move.
        channels.know([peer_addr("new"), peer_addr("old")]);
        assert_eq!(channels.find("atm1", "given"), "new");
        assert_eq!(reach(), "old");
        assert_eq!(channels.elsewhere("atm1", "old"), Some("new".into()));
        channels.answers_at("atm1", "new");
        assert_eq!(reach(), "new");
        // One where it cannot be any more does not count.
        channels.know([peer_addr("third")]);
        assert_eq!(reach(), "third");
    }
}
