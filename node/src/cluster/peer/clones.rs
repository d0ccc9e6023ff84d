//! Prevents a host with a copy of a member's data directory from joining the cluster (ADR-0019).
//!
//! Invariant: a clone is stopped before it increments the start count or runs Raft. It would
//! otherwise vote as the original, and make the original's directory look outdated.

use std::net::IpAddr;
use std::time::Duration;

use failover::members::PeerAddr;
use proto::peer::v1;
use tracing::warn;

use crate::cluster::peer::bootstrap::BootstrapError;
use crate::cluster::peer::identity::Member;
use crate::cluster::peer::local_node::{HelloPurpose, LocalNode};
use crate::cluster::peer::peers::Peers;
use crate::cluster_file::peer_address;
use crate::host::Host;

/// The pause between two checks of a host that has none of the member's addresses.
const RETRY: Duration = Duration::from_millis(500);

/// The addresses at which a member is expected.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Addresses {
    /// The address in the last configuration that this ATM knows.
    pub(crate) configured: Option<IpAddr>,
    /// The member's address in its last run. `None` if it was not local, for example behind NAT.
    pub(crate) last: Option<IpAddr>,
    /// The port of the Peer service.
    pub(crate) port: u16,
}

impl Addresses {
    /// Returns an expected address that is in `own`, preferring the configured address.
    fn find_among(&self, own: &[IpAddr]) -> Option<IpAddr> {
        self.all().find(|address| own.contains(address))
    }

    fn all(&self) -> impl Iterator<Item = IpAddr> + use<> {
        let last = self.last.filter(|last| Some(*last) != self.configured);
        self.configured.into_iter().chain(last)
    }
}

/// The result of the check for a clone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Placement {
    /// This host is the member. Holds the member's address, if the host has it.
    Confirmed(Option<IpAddr>),
    /// The address of the cluster's only ATM has changed. A move cannot be distinguished from a
    /// clone.
    Unconfirmed,
}

impl LocalNode {
    /// Waits until this host is confirmed not to be a clone: either it has the member's address, or
    /// another ATM's request for the member arrives here. Fails if the member runs on another host.
    pub(crate) async fn rule_out_clone(
        &self,
        member: Option<&Member>,
        addresses: Addresses,
        peers: &Peers,
        host: &dyn Host,
    ) -> Result<Placement, BootstrapError> {
        let Some(last) = addresses.last else {
            return Ok(Placement::Confirmed(
                addresses.find_among(&host.addresses()),
            ));
        };
        let request = v1::HelloRequest {
            group: member.map(Member::group).unwrap_or_default(),
            node: member.map_or(0, |member| member.node),
            ..self.hello_request(HelloPurpose::Query)
        };
        let mut has_warned = false;
        loop {
            let own = host.addresses();
            for address in addresses.all().filter(|address| !own.contains(address)) {
                let there = PeerAddr {
                    name: self.name.clone(),
                    address: peer_address(address, addresses.port),
                };
                // This process has no node ID yet, so its own reply cannot be mistaken for the
                // member's.
                let reply = peers.ask_at(there, request.clone()).await;
                if reply.is_some_and(|it| it.node != 0 && it.incarnation == self.incarnation) {
                    let name = self.name.clone();
                    return Err(BootstrapError::Cloned { name, address });
                }
            }
            let here = addresses.find_among(&own);
            if here.is_some() || self.is_reached() {
                return Ok(Placement::Confirmed(here));
            }
            if peers.now().is_empty() {
                return Ok(Placement::Unconfirmed);
            }
            if !std::mem::replace(&mut has_warned, true) {
                warn!(
                    name = self.name,
                    address = %addresses.configured.unwrap_or(last),
                    "this host does not have the address of its ATM, and waits: if it is a clone, \
                     move its data directory away; if the ATM has moved, apply a configuration \
                     with the new address"
                );
            }
            tokio::time::sleep(RETRY).await;
        }
    }
}
