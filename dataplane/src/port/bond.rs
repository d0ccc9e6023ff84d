//! Keeps a bond in mode balance-alb from taking over the engine's ARP.
//!
//! Such a bond puts a member's MAC address into each ARP reply, and later repeats the reply by
//! itself (`rlb_arp_xmit` in drivers/net/bonding/bond_alb.c). The ATM would take its own
//! announcement for another host's claim, and the bond would speak for a VIP without a lease. The
//! bond recognizes ARP by the protocol that the sender names, which is not part of the frame.

use std::io;

use dataplane_wire::ethernet;

use super::{ResolvedInterface, socket};

/// The address with which a port sends ARP, if the usual one will not do.
#[derive(Clone, Copy, Debug)]
pub(super) struct ArpAddress(Option<libc::sockaddr_ll>);

impl ArpAddress {
    pub(super) fn new(found: &ResolvedInterface) -> io::Result<Self> {
        // Other hosts keep the true protocol, on which tc filters and `tcpdump -i any` rely.
        let address = socket::address(found.link.index, libc::ETH_P_802_3)?;
        Ok(Self(found.may_use_alb.then_some(address)))
    }

    /// Returns the address for `frame`, or `None` for that of the socket.
    pub(super) fn of(&self, frame: &[u8]) -> Option<&libc::sockaddr_ll> {
        let is_arp = || frame.get(12..14) == Some(&ethernet::ARP.to_be_bytes());
        self.0.as_ref().filter(|_| is_arp())
    }
}
