//! Prevents a host with a copy of a member's data directory from joining the cluster (ADR-0019).
//!
//! Invariant: a clone is stopped before it increments the start count or runs Raft. It would
//! otherwise vote as the original, and make the original's directory look outdated.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use failover::members::PeerAddr;
use parking_lot::Mutex;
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

/// The addresses of ATMs in a version that cannot be committed without using them.
#[derive(Debug, Default)]
pub(crate) struct NewAddresses(Mutex<Uncommitted>);

#[derive(Debug, Default)]
struct Uncommitted {
    atms: Vec<v1::NewAddress>,
    /// True if an operator has given them to this ATM, which then passes them on.
    is_announced: bool,
}

impl NewAddresses {
    /// Takes the addresses that an operator has changed. Both lists have each ATM's name.
    pub(crate) fn announce(&self, before: &[(String, IpAddr)], after: &[(String, IpAddr)]) {
        let moved = before.iter().filter_map(|(name, old)| {
            let (_, new) = after.iter().find(|it| it.0 == *name && it.1 != *old)?;
            Some(v1::NewAddress {
                name: name.clone(),
                address: new.to_string(),
                replaces: old.to_string(),
            })
        });
        *self.0.lock() = Uncommitted {
            atms: moved.collect(),
            is_announced: true,
        };
    }

    /// Takes the addresses from another ATM's Hello request, if it has any.
    pub(super) fn receive(&self, atms: &[v1::NewAddress]) {
        let mut known = self.0.lock();
        if (1..=conf::ATMS_MAX).contains(&atms.len()) && !known.is_announced {
            known.atms = atms.to_vec();
        }
    }

    /// Returns the addresses for this ATM's Hello requests.
    pub(super) fn announced(&self) -> Vec<v1::NewAddress> {
        let known = self.0.lock();
        known
            .atms
            .iter()
            .filter(|_| known.is_announced)
            .cloned()
            .collect()
    }

    pub(crate) fn get(&self) -> Vec<(String, IpAddr)> {
        let known = self.0.lock();
        known
            .atms
            .iter()
            .filter_map(|it| Some((it.name.clone(), it.address.parse().ok()?)))
            .collect()
    }

    /// Drops each address whose ATM is no longer `configured` at the one that it replaces.
    pub(crate) fn follow(&self, configured: &[PeerAddr]) {
        let mut known = self.0.lock();
        known.atms.retain(|new| {
            configured.iter().any(|it| {
                it.name == new.name
                    && it
                        .address
                        .parse()
                        .is_ok_and(|at: SocketAddr| new.replaces.parse() == Ok(at.ip()))
            })
        });
        known.is_announced &= !known.atms.is_empty();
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
    /// Waits until this host is confirmed not to be a clone: it has the member's old or new
    /// address, or another ATM's request for the member arrives here. Fails if the member runs
    /// elsewhere.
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
            if here.is_some() && has_warned {
                return Err(BootstrapError::AddressArrived);
            }
            let new = self
                .new_addresses
                .get()
                .into_iter()
                .find(|(name, address)| *name == self.name && own.contains(address));
            let here = new.map(|(_, address)| address).or(here);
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
