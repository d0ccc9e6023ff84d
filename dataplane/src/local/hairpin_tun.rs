//! The TUN device through which an active ATM's own host reaches the VIPs (ADR-0017).
//!
//! A switch never sends a frame back out of the port it arrived on, so the host routes its packets
//! for the VIPs into this device instead. The device has a carrier only while this ATM is active.
//! Without a carrier, the kernel skips the route and sends the packets over the network to the
//! active ATM.

use std::fs;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

use dataplane_core::{Frame, Interface, MacAddr, Offload};
use dataplane_wire::ethernet::{self, Ethernet, HEADER_LEN as LINK_LEN};
use dataplane_wire::ipv6;
use tracing::warn;

use crate::local::tun::Tun;
use crate::network::{set_mtu, set_up};
use crate::port::{ETHERNET_OVERHEAD, VNET_HDR_LEN};

pub(crate) const DEVICE: &str = "atmvip0";
/// The maximum number of stale packets to discard when the ATM becomes active. This is twice the
/// device's `txqueuelen`.
const QUEUED_MAX: usize = 1000;

#[derive(Debug)]
pub(crate) struct HairpinTun {
    tun: Tun,
    /// The MAC address of the first interface.
    pub(crate) mac: MacAddr,
    /// The MTU of the first interface, in bytes.
    mtu: u16,
    has_carrier: bool,
    /// The buffer for one packet. Its virtio-net header is overwritten with an Ethernet header.
    frame: Box<[u8]>,
}

impl HairpinTun {
    /// Creates the device without a carrier, in the calling thread's network namespace.
    pub(crate) fn open(interface: &Interface) -> io::Result<Self> {
        let tun = Tun::create(DEVICE)?;
        tun.set_carrier(false)?;
        configure("ipv4", "ignore_routes_with_linkdown")?;
        let configured6 = configure("ipv6", "ignore_routes_with_linkdown")
            // The device needs no link-local address.
            .and_then(|()| configure("ipv6", "addr_gen_mode"));
        match configured6 {
            // The IPv6 settings are missing if the kernel has no IPv6 support.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            other => other?,
        }
        set_mtu(DEVICE, interface.mtu.into())?;
        set_up(DEVICE)?;
        Ok(Self {
            tun,
            mac: interface.mac,
            mtu: interface.mtu,
            has_carrier: false,
            frame: vec![0; ETHERNET_OVERHEAD + usize::from(interface.mtu)].into_boxed_slice(),
        })
    }

    /// Updates the device after the first interface's MTU has changed.
    pub(crate) fn set_mtu(&mut self, mtu: u16) {
        if std::mem::replace(&mut self.mtu, mtu) == mtu {
            return;
        }
        // Below the IPv6 minimum MTU, the kernel would discard the device's IPv6 settings and
        // routes.
        let mtu = mtu.max(ipv6::MTU_MIN);
        // The buffer never shrinks, because longer packets may still be queued.
        let frame_len = ETHERNET_OVERHEAD + usize::from(mtu);
        if frame_len > self.frame.len() {
            self.frame = vec![0; frame_len].into_boxed_slice();
        }
        if let Err(error) = set_mtu(DEVICE, mtu.into()) {
            warn!(%error, device = DEVICE, mtu, "cannot set the MTU of the hairpin device");
        }
    }

    /// Turns the carrier on while this ATM is active, and off otherwise.
    pub(crate) fn set_active(&mut self, active: bool) {
        if active == self.has_carrier {
            return;
        }
        if active {
            // Discard packets that are left over from an earlier epoch.
            for _ in 0..QUEUED_MAX {
                if self.tun.read(&mut self.frame).is_err() {
                    break;
                }
            }
        }
        self.has_carrier = active;
        if let Err(error) = self.tun.set_carrier(active) {
            warn!(%error, device = DEVICE, active, "cannot set the carrier of the hairpin device");
        }
    }

    /// Returns the next packet, as a frame from this host to itself.
    pub(crate) fn next(&mut self) -> Option<Frame<'_>> {
        const HEADERS_APART: usize = LINK_LEN - VNET_HDR_LEN;
        if !self.has_carrier {
            return None;
        }
        let length = self.tun.read(&mut self.frame[HEADERS_APART..]).ok()?;
        let bytes = self.frame.get_mut(..HEADERS_APART + length)?;
        let (link, packet) = bytes.split_first_chunk_mut::<LINK_LEN>()?;
        let is_ipv6 = packet.first().is_some_and(|first| first >> 4 == 6);
        let header = Ethernet {
            destination: self.mac,
            source: self.mac,
            ethertype: if is_ipv6 {
                ethernet::IPV6
            } else {
                ethernet::IPV4
            },
        };
        header.write(link);
        Some(Frame {
            bytes,
            // The TUN device advertises no offloads, so the packet needs neither a checksum nor
            // segmentation.
            offload: Offload::default(),
        })
    }

    /// Returns the descriptor to poll, or `None` while this ATM is not active.
    pub(crate) fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.has_carrier.then(|| self.tun.as_fd())
    }
}

fn configure(family: &str, key: &str) -> io::Result<()> {
    let settings = Path::new("/proc/sys/net").join(family).join("conf");
    // Omit the trailing newline, because for some keys Linux 6.1 accepts one byte and rejects the
    // rest.
    fs::write(settings.join(DEVICE).join(key), "1")
}
