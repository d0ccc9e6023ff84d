//! The cable between this host's own stack and the engine: what the host sends to a VIP while its ATM is active (ADR-0017).
//!
//! On the wire such a packet would find nobody, for a switch does not send a frame back where it came from. So a route leads it into a
//! TUN device instead, but only while the device has a carrier, which says that this ATM may speak. Without one the kernel passes
//! over the route, and the packet takes the wire to the active ATM like everybody else's.

use std::fs;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

use dataplane_core::{Frame, Interface, MacAddr, Offload};
use tracing::warn;

use crate::local::tun::Tun;
use crate::network::{set_mtu, set_up};
use crate::port::{ETHERNET_OVERHEAD, VNET_HDR_LEN};

/// The device. No other software has a reason to use this name.
pub(crate) const DEVICE: &str = "atmvip0";
/// Ethernet addresses and type.
const LINK_LEN: usize = 14;
/// What the device may have queued when it is plugged in: its `txqueuelen`, and as much again for those that are coming.
const QUEUED_MAX: usize = 1000;

/// Our end.
#[derive(Debug)]
pub(crate) struct HairpinTun {
    tun: Tun,
    /// Ours on the first interface.
    pub(crate) mac: MacAddr,
    has_carrier: bool,
    /// Room for an Ethernet header, in which the virtio-net header arrives, and for one packet.
    frame: Box<[u8]>,
}

impl HairpinTun {
    /// Makes the device, not plugged in, in this thread's network namespace.
    pub(crate) fn open(interface: &Interface) -> io::Result<Self> {
        let tun = Tun::create(DEVICE)?;
        tun.set_carrier(false)?;
        configure("ipv4", "ignore_routes_with_linkdown")?;
        let configured6 = configure("ipv6", "ignore_routes_with_linkdown")
            // No address of its own.
            .and_then(|()| configure("ipv6", "addr_gen_mode"));
        match configured6 {
            // This kernel has no IPv6.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            other => other?,
        }
        set_mtu(DEVICE, interface.mtu.into())?;
        set_up(DEVICE)?;
        Ok(Self {
            tun,
            mac: interface.mac,
            has_carrier: false,
            frame: vec![0; ETHERNET_OVERHEAD + usize::from(interface.mtu)].into_boxed_slice(),
        })
    }

    /// Plugs it in for as long as this ATM may speak.
    pub(crate) fn set_active(&mut self, active: bool) {
        if active == self.has_carrier {
            return;
        }
        if active {
            // What came too late for an earlier ownership must not be the first word of this one.
            for _ in 0..QUEUED_MAX {
                if self.tun.read(&mut self.frame).is_err() {
                    break;
                }
            }
        }
        self.has_carrier = active;
        if let Err(error) = self.tun.set_carrier(active) {
            warn!(%error, device = DEVICE, active, "this host cannot use the VIPs of its own ATM");
        }
    }

    /// The next packet, as a frame from this host to itself.
    pub(crate) fn next(&mut self) -> Option<Frame<'_>> {
        const HEADERS_APART: usize = LINK_LEN - VNET_HDR_LEN;
        if !self.has_carrier {
            return None;
        }
        let length = self.tun.read(&mut self.frame[HEADERS_APART..]).ok()?;
        let bytes = self.frame.get_mut(..HEADERS_APART + length)?;
        let (link, packet) = bytes.split_first_chunk_mut::<LINK_LEN>()?;
        let MacAddr(own) = self.mac;
        link[..6].copy_from_slice(&own);
        link[6..12].copy_from_slice(&own);
        let is_ipv6 = packet.first().is_some_and(|first| first >> 4 == 6);
        let ethertype: u16 = if is_ipv6 { 0x86dd } else { 0x0800 };
        link[12..].copy_from_slice(&ethertype.to_be_bytes());
        Some(Frame {
            bytes,
            // The device offers to finish nothing, so the stack has done it.
            offload: Offload::default(),
        })
    }

    /// To be polled for packets; `None`: none are wanted.
    pub(crate) fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.has_carrier.then(|| self.tun.as_fd())
    }
}

fn configure(family: &str, key: &str) -> io::Result<()> {
    let settings = Path::new("/proc/sys/net").join(family).join("conf");
    // No newline: Linux 6.1 reports one byte written for some keys, and refuses the rest.
    fs::write(settings.join(DEVICE).join(key), "1")
}
