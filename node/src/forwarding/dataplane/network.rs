//! Answers questions about this ATM's interfaces and routes, from the inputs of the last table.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use dataplane::IfaceCounters;
use dataplane_core::{Hop, IfaceId, Interface, Loss, Silence};
use model::Prefix;
use model::state::{IfaceEntry, State};
use proto::admin::v1;

use super::{Dataplane, TableInputs};

/// The route from this ATM to a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServerRoute {
    /// The server is on this host.
    Local,
    /// The kernel has no route to the server.
    Unreachable,
    /// The next hop, which is the server itself or a router.
    Via(IpAddr),
}

impl Dataplane {
    /// Returns the name of an interface, or an empty string if there is no such interface.
    pub(crate) fn interface_name(&self, IfaceId(iface): IfaceId) -> &str {
        let name = self.interfaces.get(usize::from(iface));
        name.map_or("", String::as_str)
    }

    /// Returns the forwarding interfaces with their source addresses, which need not be in
    /// `AtmPool`.
    pub(crate) fn ifaces(&self) -> Vec<IfaceEntry> {
        let all = self.interfaces.iter().zip(self.handle.interfaces());
        let iface = |(name, iface): (&String, &Interface)| IfaceEntry {
            interface: name.clone(),
            addresses: iface.addresses().collect(),
        };
        all.map(iface).collect()
    }

    /// Returns the source addresses of packets that this ATM sends to servers.
    pub(crate) fn sends_from(&self) -> Vec<IpAddr> {
        let ifaces = self.ifaces().into_iter();
        ifaces.flat_map(|iface| iface.addresses).collect()
    }

    /// Converts the engine's per-interface counters for the API.
    pub(crate) fn by_interface(
        &self,
        atm: &str,
        ifaces: &[IfaceCounters],
    ) -> Vec<v1::InterfaceCounters> {
        let all = self.interfaces.iter().zip(ifaces);
        all.map(|(name, iface)| v1::InterfaceCounters {
            atm: atm.to_owned(),
            interface: name.clone(),
            received: iface.received,
            sent: iface.sent,
            missed: iface
                .missed
                .named()
                .into_iter()
                .map(|(_, count)| count)
                .sum(),
        })
        .collect()
    }

    /// Returns each VIP with the interface on which this ATM announces it while active. VIPs
    /// announced by BGP have no such interface and are omitted.
    pub(crate) async fn announced(&self) -> Vec<(IpAddr, IfaceId)> {
        let inputs = self.inputs.lock().await;
        let routed = BTreeSet::from_iter(&inputs.routed);
        let all = inputs.announced.iter().copied();
        all.filter(|(vip, _)| !routed.contains(vip)).collect()
    }

    /// Returns the interface on which a VIP is announced or, with BGP, that of its route. Returns
    /// `None` if its MAC address is shared, because a frame from there would divert the owner's.
    pub(crate) async fn interface_towards(&self, vip: IpAddr) -> Option<&str> {
        let inputs = self.inputs.lock().await;
        let iface = match inputs.routed.contains(&vip) {
            true => inputs.view.as_ref()?.routes.next_hop(vip)?.iface,
            false => inputs.announced.iter().find(|(it, _)| *it == vip)?.1,
        };
        let is_shared = self.handle.heard().borrow().shared_macs.contains(&iface);
        let name = self.interfaces.get(usize::from(iface.0));
        name.filter(|_| !is_shared).map(String::as_str)
    }

    /// Returns a balanced VIP that is announced by BGP even though it is on a directly connected
    /// network.
    pub(crate) async fn routed_on_link(&self) -> Option<IpAddr> {
        let inputs = self.inputs.lock().await;
        let view = inputs.view.as_ref().filter(|_| !inputs.routed.is_empty())?;
        let addresses = model::bgp::Addresses::from_state(&inputs.last.as_ref()?.state);
        let mut vips = addresses.balanced.into_iter();
        vips.find(|vip| {
            view.routes
                .next_hop(*vip)
                .is_some_and(|hop| hop.address == *vip)
        })
    }

    pub(crate) async fn route_to(&self, server: IpAddr) -> ServerRoute {
        let inputs = self.inputs.lock().await;
        let Some(view) = &inputs.view else {
            return ServerRoute::Via(server);
        };
        match view.routes.next_hop(server) {
            _ if self.is_ours(&view.own, server) => ServerRoute::Local,
            Some(next_hop) => ServerRoute::Via(next_hop.address),
            None => ServerRoute::Unreachable,
        }
    }

    /// Returns true if the kernel has no route to `server`. It does not take the lock on the
    /// table's inputs, because a table would then wait for every check that is queued before it.
    pub(crate) fn is_unreachable(&self, server: IpAddr) -> bool {
        let view = self.view.lock().clone();
        view.is_some_and(|it| {
            it.routes.next_hop(server).is_none() && !self.is_ours(&it.own, server)
        })
    }

    /// Returns the router on the way `from` a VIP `to` a client, if the engine cannot resolve it.
    pub(crate) async fn silent_router(&self, from: IpAddr, to: IpAddr) -> Option<IpAddr> {
        // A backup asks nothing on a link whose MAC address it shares.
        self.interface_towards(from).await?;
        let routes = Arc::clone(&self.inputs.lock().await.view.as_ref()?.routes);
        let router = routes.next_hop_from(Some(from), to)?.address;
        let mac = self.handle.read(move |it, _| it.next_hop(router));
        (router != to && mac.await.ok()?.is_none()).then_some(router)
    }

    /// Returns the host at `address`, or the default gateway if `address` is unspecified. Returns
    /// `None` unless that host is on the network of an interface or a floating address, and
    /// [independent](Self::is_independent).
    pub(crate) async fn independent_neighbour(&self, address: IpAddr) -> Option<Hop> {
        let inputs = self.inputs.lock().await;
        let hop = match &inputs.view {
            // Skip the route lookup: every interface has a route to link-local addresses.
            _ if matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local()) => address.into(),
            Some(view) => match view.routes.next_hop(address) {
                Some(hop) if hop.address == address || address.is_unspecified() => hop,
                Some(_) | None => inputs.beside_floating_address(address)?,
            },
            None => Hop::from(address),
        };
        drop(inputs);
        let is_wanted = (hop.address == address) != address.is_unspecified();
        (is_wanted && self.is_independent(hop.address).await).then_some(hop)
    }

    /// Returns false for a VIP or an ATM's address, whose replies say nothing about the network.
    pub(crate) async fn is_independent(&self, address: IpAddr) -> bool {
        let inputs = self.inputs.lock().await;
        let state = inputs.last.as_ref().map(|last| &last.state);
        let mut of_atms = state.map(State::member_addresses).unwrap_or_default();
        of_atms.extend(inputs.view.iter().flat_map(|view| &view.own));
        !of_atms.contains(&address) && inputs.announced.iter().all(|(vip, _)| *vip != address)
    }

    /// Returns the interfaces that have no carrier, according to the kernel.
    pub(crate) async fn without_link(&self) -> Vec<String> {
        let inputs = self.inputs.lock().await;
        let ifaces = inputs.view.iter().flat_map(|view| &view.ifaces);
        let ifaces = self.interfaces.iter().zip(ifaces);
        ifaces
            .filter(|(_, iface)| !iface.running)
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Returns the name and details of each interface on which another ATM does not reply.
    pub(crate) fn silences(&self) -> Vec<(&str, Silence)> {
        let named = |silence: Silence| {
            let name = self.interfaces.get(usize::from(silence.iface.0))?;
            Some((name.as_str(), silence))
        };
        let silences = self.handle.stats().silences().into_iter();
        silences.filter_map(named).collect()
    }

    /// Returns the name of the interface that loses the most frames, and its loss.
    pub(crate) fn worst_loss(&self) -> Option<(&str, Loss)> {
        let (IfaceId(iface), loss) = self.handle.stats().worst_loss()?;
        Some((self.interfaces.get(usize::from(iface))?, loss))
    }

    /// Returns a source address that the engine uses but that is no longer assigned to this host.
    pub(crate) async fn lost_address(&self) -> Option<IpAddr> {
        let inputs = self.inputs.lock().await;
        let view = inputs.view.as_ref()?;
        let mut used = self.handle.interfaces().iter().enumerate();
        used.find_map(|(at, iface)| {
            let used = iface.addresses().next()?;
            // The engine tracks IPv6 address changes, so any IPv6 address is sufficient.
            let seen = view.ifaces.get(at).and_then(|seen| seen.link.ours6.address);
            let is_kept = match used {
                IpAddr::V4(_) => view.own.contains(&used),
                IpAddr::V6(_) => seen.is_some(),
            };
            (!is_kept).then_some(used)
        })
    }

    /// Returns an IPv6-only interface that the table needs for IPv4, with the VIP or server that
    /// needs it.
    pub(crate) async fn without_ipv4(&self) -> Option<(&String, IpAddr)> {
        let (IfaceId(iface), needed_by) = self.inputs.lock().await.without_ipv4?;
        Some((self.interfaces.get(usize::from(iface))?, needed_by))
    }
}

impl TableInputs {
    /// Returns the hop to a host on the network of a floating address. Only the owner of that
    /// address has a route to the network.
    fn beside_floating_address(&self, address: IpAddr) -> Option<Hop> {
        let mut floating = model::floating::addresses(&self.last.as_ref()?.state).into_iter();
        let near = floating.find(|it| Prefix::new(it.address, it.prefix_len).contains(address))?;
        let (_, iface) = *self
            .announced
            .iter()
            .find(|(vip, _)| *vip == near.address)?;
        Some(Hop { iface, address })
    }
}
