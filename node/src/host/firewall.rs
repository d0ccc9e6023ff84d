//! Keeps this host's kernel from answering for the VIPs (a table in its packet filter), has it
//! receive neighbour solicitations for them (the multicast groups of its interfaces), and leads what
//! this host itself sends to them into the engine while that is active.

use std::error::Error;
use std::io;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::sync::{Mutex, PoisonError};

use dataplane::network::{HairpinRoutes, source_towards};
use dataplane::{FirewallSpec, SolicitedNodes, firewall_table};
use futures_util::future::{BoxFuture, join_all};
use tracing::warn;

use super::HostFirewall;
use super::filter::Table;
use super::hairpin_routes::KeptHairpinRoutes;

/// The guards of the interfaces, and the way of the host's own packets.
pub(super) struct KernelFirewall {
    ifaces: Vec<FirewallIface>,
    hairpin_routes: KeptHairpinRoutes,
}

/// The guard on one interface, and its groups.
struct FirewallIface {
    interface: String,
    table: Table,
    groups: Mutex<Groups>,
}

struct Groups {
    joined: SolicitedNodes,
    /// Why some are not joined, as the log says.
    failure: Option<String>,
}

impl KernelFirewall {
    /// Guards nothing yet.
    pub(super) fn new(interfaces: &[String]) -> Self {
        let ifaces = interfaces.iter().map(|interface| FirewallIface {
            interface: interface.clone(),
            table: Table::new(&firewall_table(interface), None),
            groups: Mutex::new(Groups {
                joined: SolicitedNodes::new(interface),
                failure: None,
            }),
        });
        Self {
            ifaces: ifaces.collect(),
            hairpin_routes: KeptHairpinRoutes::new(HairpinRoutes::Engine, interfaces),
        }
    }
}

impl FirewallIface {
    async fn put(&self, guarded: &FirewallSpec) {
        self.join_groups(&guarded.vips);
        // The kernel drops the rules of an interface with it, and does not report that. A new one
        // makes another transaction.
        let index = interface_index(&self.interface).unwrap_or(0);
        let rules = guarded.ruleset(&self.interface);
        let _logged = self.table.put(format!("# {index}\n{rules}")).await;
    }

    fn join_groups(&self, vips: &[IpAddr]) {
        let mut groups = self.groups.lock().unwrap_or_else(PoisonError::into_inner);
        let failure = groups.joined.follow(vips).err();
        let failure = failure.map(|error| match error.source() {
            Some(source) => format!("{error}: {source}"),
            None => error.to_string(),
        });
        if let Some(error) = failure.as_ref().filter(|_| failure != groups.failure) {
            warn!(
                error,
                interface = self.interface,
                "neighbour solicitations for IPv6 VIPs may not arrive"
            );
        }
        groups.failure = failure;
    }
}

impl HostFirewall for KernelFirewall {
    fn put(&self, mut guarded: FirewallSpec) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // Health checks of servers behind NAT come from here. What these servers answer to
            // other addresses of this host is for connections through the engine.
            for server in &mut guarded.nat_servers {
                server.checked_from = source_towards(server.address).ok();
            }
            self.hairpin_routes.put(guarded.vips.clone()).await;
            join_all(self.ifaces.iter().map(|iface| iface.put(&guarded))).await;
        })
    }

    fn keep(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let tables = join_all(self.ifaces.iter().map(|iface| iface.table.keep()));
            tokio::select! {
                _ = tables => {}
                () = self.hairpin_routes.keep() => {}
            }
        })
    }

    fn remove(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.hairpin_routes.put(Vec::new()).await;
            for iface in &self.ifaces {
                if let Err(error) = iface.table.remove().await {
                    warn!(%error, "cannot remove the guard of the VIPs");
                }
            }
        })
    }
}

fn interface_index(interface: &str) -> io::Result<u32> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    Ok(rustix::net::netdevice::name_to_index(&socket, interface)?)
}
