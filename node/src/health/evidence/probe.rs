//! Sends one probe, from this host's kernel as any client would.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use conf::Protocol;
use dataplane_core::PROBE_PORT;
use futures_util::future::try_join_all;
use tokio::time::timeout;

use super::plan::Method;
use super::{Endpoint, Kind};
use crate::forwarding::dataplane::{Dataplane, ServerRoute};
use crate::health::check::check_target;
use crate::health::ping::Pinger;
use crate::host::{self, Host};

/// The timeout of one probe. It ends before the kernel would retransmit the SYN (RFC 6298 §2.1).
const TIMEOUT: Duration = Duration::from_millis(900);

/// The time to wait for a neighbour's reply. It is short enough for a single request.
const RESOLVE_TIMEOUT: Duration = Duration::from_millis(250);

/// The cause of a failed probe.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ProbeError {
    /// The port is closed, and not filtered.
    #[error("connection refused")]
    Refused,
    #[error("no reply")]
    NoReply,
    #[error("{0}")]
    Other(String),
}

/// The way in which a probe leaves this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Egress {
    /// By the kernel's routes.
    Routed,
    /// Through the address's interface. That works without a route to the address's network, and
    /// bypasses this ATM's own dataplane for an ECMP address.
    Bound,
}

#[derive(Clone)]
pub(super) struct Sender {
    pub(super) dataplane: Arc<Dataplane>,
    pub(super) pinger: Pinger,
    pub(super) host: Arc<dyn Host>,
}

impl Sender {
    /// Probes `endpoint` once.
    pub(super) async fn probe(
        &self,
        endpoint: Endpoint,
        method: &Method,
        egress: Egress,
    ) -> Result<(), ProbeError> {
        let Endpoint {
            address,
            kind,
            port,
        } = endpoint;
        let interface = match egress {
            Egress::Routed => None,
            Egress::Bound => {
                let found = self.dataplane.interface_towards(address).await;
                Some(found.ok_or_else(|| ProbeError::Other("no route to the address".to_owned()))?)
            }
        };
        let may_refuse = match method {
            Method::Syn { may_refuse } => *may_refuse,
            Method::Address { others } => {
                let replies = match interface {
                    Some(interface) => {
                        !self.allows_pings(address, others).await
                            && self.resolves(address, interface.to_owned()).await
                    }
                    None => self.pinger.ping(address, TIMEOUT).await.is_ok(),
                };
                return replies.then_some(()).ok_or(ProbeError::NoReply);
            }
            Method::Check(check, options) => {
                let mut options = checks::Options::clone(options);
                (options.source_port, options.interface) =
                    (PROBE_PORT, interface.map(str::to_owned));
                let target = check_target(address, port, Protocol::Udp);
                let result = checks::check_within(*check, &target, &options, TIMEOUT).await;
                return result.map_err(|failure| ProbeError::Other(failure.to_string()));
            }
        };
        let from = if kind == Kind::Tcp { PROBE_PORT } else { 0 };
        let to = SocketAddr::new(address, port);
        match timeout(TIMEOUT, self.host.handshake(to, from, interface)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
                may_refuse.then_some(()).ok_or(ProbeError::Refused)
            }
            Ok(Err(error)) => Err(ProbeError::Other(error.kind().to_string())),
            Err(_) => Err(ProbeError::NoReply),
        }
    }

    /// Returns true if `address` is on a network of this host, and all `others` reply to pings.
    async fn allows_pings(&self, address: IpAddr, others: &[IpAddr]) -> bool {
        let replies = others
            .iter()
            .map(|it| self.pinger.ping(*it, RESOLVE_TIMEOUT));
        !others.is_empty()
            && self.dataplane.route_to(address).await == ServerRoute::Via(address)
            && try_join_all(replies).await.is_ok()
    }

    /// Returns true if a host on `interface` replies to ARP or neighbour discovery for `address`.
    async fn resolves(&self, address: IpAddr, interface: String) -> bool {
        let asking = Arc::clone(&self.host);
        let ask = move || asking.who_has(&interface, address, RESOLVE_TIMEOUT);
        matches!(host::blocking(&*self.host, ask).await, Ok(Ok(Some(_))))
    }
}
