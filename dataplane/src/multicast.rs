//! Joins the multicast groups in which neighbour solicitations for IPv6 VIPs arrive.
//!
//! A host resolves an IPv6 address through its solicited-node group (RFC 4861 §7.2.2). The kernel
//! does not own the VIP and so does not join that group. The network card and switches that snoop
//! MLD (RFC 4541 §3) would then filter out the solicitations. Joining through a socket makes the
//! kernel program the card and send MLD reports (RFC 3810), also after a link flap.
//!
//! Backups join as well, so that a failover never waits for a switch. The groups are left when the
//! process exits.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::OwnedFd;

use dataplane_wire::nd::solicited_node;
use rustix::net::sockopt::{set_ipv6_add_membership, set_ipv6_drop_membership};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};

use crate::network::Network;

/// The maximum number of multicast groups to join, which is one for each VIP.
const GROUPS_MAX: usize = conf::VIRTUAL_ADDRESSES_MAX;

/// The maximum number of groups per socket. Each takes about 64 bytes of the socket's option
/// memory, which older kernels limit to 20 KiB (`net.core.optmem_max`).
const GROUPS_PER_SOCKET: usize = 256;

/// A failure to join the groups of some IPv6 VIPs. All other groups are still joined.
#[derive(Debug, thiserror::Error)]
pub enum GroupError {
    #[error("cannot join the multicast groups of IPv6 VIPs: no interface named {0}")]
    Interface(String),
    #[error("cannot ask the kernel for its interfaces")]
    Network(#[source] io::Error),
    /// The kernel has no IPv6 support.
    #[error("cannot open an IPv6 socket")]
    Socket(#[source] io::Error),
    #[error("cannot join {count} multicast groups of IPv6 VIPs, {group} and others")]
    Refused {
        /// The first group that was refused.
        group: Ipv6Addr,
        /// The number of groups that were refused.
        count: usize,
        /// The error for the first group.
        #[source]
        source: io::Error,
    },
    #[error("IPv6 VIPs need {wanted} multicast groups, and only {GROUPS_MAX} are joined")]
    TooMany {
        /// The number of groups that the VIPs need.
        wanted: usize,
    },
}

/// Membership in the VIPs' solicited-node groups on one interface. Dropping it leaves the groups.
#[derive(Debug)]
pub struct SolicitedNodes {
    interface: String,
    joined: Option<Joined>,
}

#[derive(Debug)]
struct Joined {
    /// The sockets that hold the memberships, each with its groups. They are unbound, so they
    /// receive no packets.
    sockets: Vec<(OwnedFd, BTreeSet<Ipv6Addr>)>,
    /// The interface's index. A recreated interface has a new index and has lost its groups.
    index: u32,
}

impl Joined {
    /// Returns a socket with capacity for another group, and its current groups.
    fn with_room(&mut self) -> Result<&mut (OwnedFd, BTreeSet<Ipv6Addr>), GroupError> {
        let free = self
            .sockets
            .iter()
            .position(|(_, groups)| groups.len() < GROUPS_PER_SOCKET);
        let at = free.unwrap_or(self.sockets.len());
        if free.is_none() {
            let socket = socket_with(
                AddressFamily::INET6,
                SocketType::DGRAM,
                SocketFlags::CLOEXEC,
                None,
            );
            let socket = socket.map_err(|errno| GroupError::Socket(errno.into()))?;
            self.sockets.push((socket, BTreeSet::new()));
        }
        Ok(&mut self.sockets[at])
    }
}

impl SolicitedNodes {
    /// Creates an empty membership for `interface` in the calling thread's network namespace.
    pub fn new(interface: &str) -> Self {
        Self {
            interface: interface.to_owned(),
            joined: None,
        }
    }

    /// Joins the groups of these VIPs and leaves all others. The next call retries any failures.
    pub fn follow(&mut self, vips: &[IpAddr]) -> Result<(), GroupError> {
        let all = groups(vips);
        if all.is_empty() {
            // Closing the socket leaves all its groups.
            self.joined = None;
            return Ok(());
        }
        let count = all.len();
        let mut missing: BTreeSet<Ipv6Addr> = all.into_iter().take(GROUPS_MAX).collect();
        let joined = self.on_interface()?;
        let index = joined.index;
        for (socket, groups) in &mut joined.sockets {
            for group in groups.extract_if(.., |group| !missing.remove(group)) {
                // Leaving a group fails only if the socket is no longer a member.
                let _left = set_ipv6_drop_membership(&*socket, &group, index);
            }
        }
        let mut refused = Vec::new();
        for group in missing {
            let (socket, groups) = joined.with_room()?;
            match set_ipv6_add_membership(&*socket, &group, index) {
                Ok(()) => {
                    groups.insert(group);
                }
                Err(errno) => refused.push((group, errno)),
            }
        }
        match refused.first() {
            Some(&(group, errno)) => Err(GroupError::Refused {
                group,
                count: refused.len(),
                source: errno.into(),
            }),
            None if count > GROUPS_MAX => Err(GroupError::TooMany { wanted: count }),
            None => Ok(()),
        }
    }

    /// Returns the current membership, which starts empty again if the interface was recreated.
    fn on_interface(&mut self) -> Result<&mut Joined, GroupError> {
        let network = Network::read().map_err(GroupError::Network)?;
        let index = network.link(&self.interface).map(|link| link.index);
        let index = index.ok_or_else(|| GroupError::Interface(self.interface.clone()))?;
        let kept = self.joined.take().filter(|joined| joined.index == index);
        let sockets = Vec::new();
        let joined = kept.unwrap_or(Joined { sockets, index });
        Ok(self.joined.insert(joined))
    }
}

/// Returns the groups of all IPv6 VIPs. Addresses with the same last 24 bits share a group.
fn groups(vips: &[IpAddr]) -> BTreeSet<Ipv6Addr> {
    vips.iter()
        .filter_map(|vip| match vip {
            IpAddr::V6(vip) => Some(solicited_node(*vip)),
            IpAddr::V4(_) => None,
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_with_the_same_end_share_a_group() {
        let vips = [
            "10.0.0.1",
            "2001:db8::1:2",
            "2001:db8:1::1:2",
            "2001:db8::3",
        ]
        .map(|vip| vip.parse().unwrap());
        let expected = ["ff02::1:ff00:3", "ff02::1:ff01:2"].map(|group| group.parse().unwrap());
        assert_eq!(groups(&vips), BTreeSet::from(expected));
    }

    #[test]
    fn nothing_is_opened_without_an_ipv6_vip_and_a_missing_interface_is_named() {
        let mut nodes = SolicitedNodes::new("no-such-if");
        nodes.follow(&[]).unwrap();
        nodes.follow(&["10.0.0.1".parse().unwrap()]).unwrap();
        assert!(nodes.joined.is_none());
        let error = nodes.follow(&["2001:db8::1".parse().unwrap()]).unwrap_err();
        assert!(
            matches!(&error, GroupError::Interface(name) if name == "no-such-if"),
            "{error}"
        );
    }
}
