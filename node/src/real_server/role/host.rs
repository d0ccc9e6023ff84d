//! Reads the host's network state and checks a plan against it before anything is changed.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use dataplane::network::{self, Link, Network};
use model::server::nft::arp_ruleset;
use model::server::{Mss, SERVER_GROUP, can_be_vip};

use super::error::refused;
use super::{LOOPBACK, Plan, ServerRoleError, TUNNEL_DEVICE, TUNNEL_DEVICE_6IN4, VIPS_MAX, sysctl};
use crate::host::filter::NftTable;

/// A snapshot of this host's links and addresses.
pub(super) struct HostNetwork {
    pub(super) interface: Link,
    pub(super) loopback: Link,
    network: Network,
}

impl HostNetwork {
    pub(super) async fn read(interface: &str) -> Result<Self, ServerRoleError> {
        let network = network().await?;
        let named = |name: &str| {
            let found = network.link(name).cloned();
            found.ok_or_else(|| ServerRoleError::NoInterface(name.to_owned()))
        };
        let (interface, loopback) = (named(interface)?, named(LOOPBACK)?);
        Ok(Self {
            interface,
            loopback,
            network,
        })
    }

    pub(super) fn link(&self, name: &str) -> Option<&Link> {
        self.network.link(name)
    }

    pub(super) fn has_address(&self, link: &Link, address: IpAddr) -> bool {
        let mut all = self.network.addresses_of(link.index);
        all.any(|found| found.address == address)
    }

    /// Returns the link that has this address.
    pub(super) fn link_with(&self, address: IpAddr) -> Option<&Link> {
        let found = self
            .network
            .addresses
            .iter()
            .find(|it| it.address == address)?;
        self.network.links.iter().find(|it| it.index == found.link)
    }

    /// Adds a VIP to `lo`, and waits up to two seconds until the kernel accepts packets for it.
    pub(super) async fn add_vip(&self, vip: IpAddr) -> Result<(), ServerRoleError> {
        let failed = || refused(format!("put the VIP {vip} on lo"));
        network::add_vip(self.loopback.index, vip).map_err(failed())?;
        for _ in 0..1000 {
            if vip.is_ipv4() || network::is_local(vip) {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        Err(failed()(io::ErrorKind::TimedOut.into()))
    }

    /// Returns the local tunnel endpoint, which is `planned` if the host has that address.
    /// Otherwise, for example behind NAT, it is the interface's first address in the same family.
    pub(super) fn local(&self, planned: IpAddr) -> Option<IpAddr> {
        let addresses = &self.network.addresses;
        if addresses.iter().any(|found| found.address == planned) {
            return Some(planned);
        }
        let mut here = self.network.addresses_of(self.interface.index);
        let found = here.find(|found| match found.address {
            IpAddr::V4(_) => planned.is_ipv4(),
            IpAddr::V6(address) => planned.is_ipv6() && !address.is_unicast_link_local(),
        });
        found.map(|found| found.address)
    }

    /// Validates `vips` and returns those that still have to be added to `lo`.
    pub(super) fn missing(&self, vips: &[IpAddr]) -> Result<Vec<IpAddr>, ServerRoleError> {
        if vips.len() > VIPS_MAX {
            return Err(ServerRoleError::TooManyVips(vips.len()));
        }
        let mut links_with = BTreeMap::<IpAddr, Vec<u32>>::new();
        for found in &self.network.addresses {
            links_with
                .entry(found.address)
                .or_default()
                .push(found.link);
        }
        // Reject an IPv6 VIP if IPv6 is disabled. The kernel would return an obscure errno, or
        // accept the address and never reply.
        let links = [&self.loopback, &self.interface];
        if let Some(&vip) = vips.iter().find(|vip| vip.is_ipv6() && can_be_vip(**vip))
            && let Some(link) = links.iter().find(|link| !sysctl::has_ipv6(&link.name))
        {
            let interface = link.name.clone();
            return Err(ServerRoleError::NoIpv6 { vip, interface });
        }
        let mut missing = Vec::new();
        for &vip in vips {
            if !can_be_vip(vip) {
                return Err(ServerRoleError::NotUnicast(vip));
            }
            let standing = links_with.entry(vip).or_insert_with(|| {
                missing.push(vip);
                Vec::new()
            });
            if let Some(&elsewhere) = standing.iter().find(|link| **link != self.loopback.index) {
                let mut links = self.network.links.iter();
                let link = links.find(|link| link.index == elsewhere);
                let interface =
                    link.map_or_else(|| elsewhere.to_string(), |link| link.name.clone());
                return Err(ServerRoleError::VipIsHostAddress { vip, interface });
            }
        }
        Ok(missing)
    }

    /// Rejects translated VIPs if kube-proxy runs in IPVS mode. That mode makes them local
    /// addresses, through which clients could reach the host's own ports.
    pub(super) fn check_kube_proxy(&self, plan: &Plan) -> Result<(), ServerRoleError> {
        match self.link("kube-ipvs0") {
            Some(_) if !plan.dnat_vips.is_empty() => Err(ServerRoleError::KubeProxyUsesIpvs),
            Some(_) | None => Ok(()),
        }
    }

    /// Returns the largest TCP segment sizes that fit through the tunnel.
    pub(super) fn mss(&self, plan: &Plan) -> Result<Mss, ServerRoleError> {
        let mtu = self.interface.mtu;
        model::server::mss(mtu, plan.address, plan.has_ipv6()).map_err(|needed| {
            ServerRoleError::MtuTooSmall {
                interface: plan.interface.clone(),
                mtu,
                needed,
            }
        })
    }

    /// Returns the MTU for the tunnel device.
    pub(super) fn tunnel_mtu(&self, plan: &Plan) -> u32 {
        model::server::tunnel_mtu(self.interface.mtu, plan.address, plan.has_ipv6())
    }

    /// Suppresses ARP for `vips`. Floating addresses are handled by the fence instead, because an
    /// ATM's kernel must answer ARP for the floating addresses that the ATM owns (ADR-0030).
    pub(super) async fn filter_arp(&self, table: &NftTable, vips: &[IpAddr]) {
        let is_floating = |vip: &IpAddr| self.network.floating.iter().any(|it| it.address == *vip);
        let hidden: Vec<IpAddr> = vips.iter().copied().filter(|it| !is_floating(it)).collect();
        // A failure is not fatal: the sysctls suffice unless another program resets them.
        let name = self.interface.name.clone();
        let join = move || network::change_group(|it| it == name, 0, SERVER_GROUP);
        let _retried = tokio::task::spawn_blocking(join).await;
        let _logged_and_retried = table.put(arp_ruleset(&hidden)).await;
    }

    /// Fails if a tunnel device already exists. A table may, because it comes with a saved ruleset.
    pub(super) fn check_unoccupied(&self) -> Result<(), ServerRoleError> {
        for name in [TUNNEL_DEVICE, TUNNEL_DEVICE_6IN4] {
            if self.network.link(name).is_some() {
                return Err(ServerRoleError::Occupied {
                    what: format!("the link {name}"),
                    remedy: format!("ip link del {name}"),
                });
            }
        }
        Ok(())
    }
}

/// Reads the links and addresses of this host.
pub(super) async fn network() -> Result<Network, ServerRoleError> {
    let read = tokio::task::spawn_blocking(Network::read).await;
    let read = read.unwrap_or_else(|error| Err(error.into()));
    read.map_err(|source| ServerRoleError::Netlink {
        action: "list the links and addresses".to_owned(),
        source,
    })
}

pub(super) fn set_up(link: &str) -> Result<(), ServerRoleError> {
    network::set_up(link).map_err(refused(format!("set the link {link} up")))
}

#[cfg(test)]
mod tests {
    use dataplane::network::Address;
    use rtnetlink::packet_route::address::AddressHeaderFlags;

    use super::super::Method;
    use super::*;

    fn host(mtu: u32) -> HostNetwork {
        let link = |index, name: &str| Link {
            index,
            name: name.to_owned(),
            mac: None,
            mtu,
            up: true,
            running: true,
            has_arp: true,
            carried_by: None,
        };
        let on = |link, address: &str| Address {
            link,
            address: address.parse().unwrap(),
            prefix_len: 24,
            flags: AddressHeaderFlags::Permanent,
        };
        HostNetwork {
            interface: link(2, "eth0"),
            loopback: link(1, "lo"),
            network: Network {
                links: vec![link(1, "lo"), link(2, "eth0"), link(3, "eth1")],
                floating: Vec::new(),
                addresses: vec![
                    on(2, "fe80::11"),
                    on(2, "10.1.0.11"),
                    on(2, "2001:db8::11"),
                    on(3, "10.2.0.11"),
                ],
            },
        }
    }

    fn plan(address: &str, vips: &[&str]) -> Plan {
        Plan {
            interface: "eth0".to_owned(),
            address: address.parse().unwrap(),
            vips: vips.iter().map(|vip| vip.parse().unwrap()).collect(),
            dnat_vips: Vec::new(),
            method: Method::Tunnel,
            ports: Default::default(),
            atms: vec![],
            nat_gateway: None,
            state_dir: "state".into(),
        }
    }

    #[test]
    fn an_mtu_without_room_is_refused_by_the_name_of_the_interface() {
        let error = host(100)
            .mss(&plan("10.1.0.11", &["10.1.0.100"]))
            .unwrap_err();
        let words = error.to_string();
        assert!(
            words.contains("of eth0") && words.contains("raise it to 576"),
            "{words}"
        );
    }

    #[test]
    fn the_tunnel_arrives_at_the_planned_address_or_at_the_first_of_its_version() {
        for (planned, expected) in [
            ("10.2.0.11", "10.2.0.11"),
            ("192.0.2.1", "10.1.0.11"),
            ("2001:db8::77", "2001:db8::11"),
        ] {
            let local = host(1500).local(planned.parse().unwrap());
            assert_eq!(local, Some(expected.parse().unwrap()), "{planned}");
        }
    }
}
