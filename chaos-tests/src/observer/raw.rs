//! Packet sockets on a host's interface.

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};

use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{
    AddressFamily, LinkAddr, MsgFlags, SockFlag, SockProtocol, SockType, bind, recv, send, socket,
};

use crate::lab::{LabError, in_namespace};

/// The maximum number of frames to discard after binding. The default receive buffer holds fewer.
const EARLY_FRAMES_MAX: usize = 4096;

/// A packet socket that only sends.
#[derive(Debug)]
pub struct RawPort(OwnedFd);

impl RawPort {
    /// Opens `interface` inside the network namespace `namespace`.
    pub fn open(namespace: &str, interface: &str) -> Result<Self, LabError> {
        let opened = in_namespace(namespace, || {
            // Without a protocol the socket receives nothing.
            let fd = socket(
                AddressFamily::Packet,
                SockType::Raw,
                SockFlag::SOCK_CLOEXEC,
                None,
            )?;
            bind(fd.as_raw_fd(), &link_address(interface)?)?;
            Ok(Self(fd))
        })?;
        opened.map_err(LabError::io(format!("open {interface} in {namespace}")))
    }

    /// Sends one frame, Ethernet header included.
    pub fn send(&self, frame: &[u8]) -> io::Result<()> {
        send(self.0.as_raw_fd(), frame, MsgFlags::empty())?;
        Ok(())
    }
}

/// Returns the address for binding a packet socket to `interface` in the calling thread's network
/// namespace.
pub(crate) fn link_address(interface: &str) -> io::Result<LinkAddr> {
    getifaddrs()?
        .filter(|entry| entry.interface_name == interface)
        .find_map(|entry| entry.address?.as_link_addr().copied())
        .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, format!("no interface {interface}")))
}

/// Opens a packet socket for all frames on `interface` in the calling thread's network namespace.
pub fn listen(interface: &str) -> io::Result<OwnedFd> {
    let fd = socket(
        AddressFamily::Packet,
        SockType::Raw,
        SockFlag::SOCK_CLOEXEC,
        SockProtocol::EthAll,
    )?;
    bind(fd.as_raw_fd(), &link_address(interface)?)?;
    // Discard queued frames, because the socket received from all interfaces before it was bound.
    for _ in 0..EARLY_FRAMES_MAX {
        if recv(fd.as_raw_fd(), &mut [0], MsgFlags::MSG_DONTWAIT).is_err() {
            break;
        }
    }
    Ok(fd)
}
