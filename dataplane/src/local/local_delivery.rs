//! Delivers packets to this host's own stack, for a host that is both ATM and server (ADR-0017).
//!
//! An IPPROTO_RAW socket sends complete IP packets (raw(7)). A tunnel packet addressed to the host
//! itself arrives on the loopback interface, where the server role decapsulates it as usual.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;

use dataplane_bpf::{Kernel, TX_MARK};
use dataplane_wire::peek::Peek;
use rustix::net::{
    AddressFamily, SendFlags, SocketFlags, SocketType, ipproto, sendto, socket_with,
};
use tracing::info;

use crate::port::{self, Outbox};

/// The maximum length of a tunnel's outer IP header, in bytes (an IPv6 header).
const OUTER_LEN_MAX: usize = 40;

/// The queued packets for the local stack, and the sockets that send them.
#[derive(Debug)]
pub(crate) struct LocalDelivery {
    /// The queued IP packets, which have no Ethernet header.
    pub(crate) outbox: Outbox,
    v4: Result<OwnedFd, io::Error>,
    v6: Result<OwnedFd, io::Error>,
}

impl LocalDelivery {
    /// Opens the sockets in the calling thread's network namespace, and attaches `gate` to the
    /// loopback interface if possible. `frame_len_max` is the maximum frame length on any
    /// interface, in bytes.
    ///
    /// If one address family is unavailable, that is logged and its packets cannot be sent. Fails
    /// if both are unavailable.
    pub(crate) fn open(frame_len_max: usize, gate: Option<&Kernel>) -> io::Result<Self> {
        let v4 = socket(AddressFamily::INET);
        let v6 = socket(AddressFamily::INET6);
        if let (Err(error), Err(_)) = (&v4, &v6) {
            return Err(io::Error::new(error.kind(), error.to_string()));
        }
        for (family, socket) in [("IPv4", &v4), ("IPv6", &v6)] {
            if let Err(error) = socket {
                info!(%error, family, "local delivery unavailable for this IP version");
            }
        }
        if let Some(gate) = gate {
            let marked = gate.attach_gate(None, "lo").and_then(|()| {
                let sockets = [&v4, &v6].into_iter().flatten();
                sockets
                    .into_iter()
                    .try_for_each(|socket| port::set_mark(socket, TX_MARK))
            });
            if let Err(error) = marked {
                info!(%error, "no egress gate on lo: only atmd checks the lease for local delivery");
            }
        }
        Ok(Self {
            outbox: Outbox::new(frame_len_max + OUTER_LEN_MAX),
            v4,
            v6,
        })
    }

    /// Updates the maximum frame length across all interfaces, in bytes.
    pub(crate) fn set_frame_len_max(&mut self, frame_len_max: usize) {
        self.outbox.set_frame_len_max(frame_len_max + OUTER_LEN_MAX);
    }

    /// Creates an instance on which every send fails.
    #[cfg(test)]
    pub(crate) fn closed(frame_len_max: usize) -> Self {
        let closed = || Err(io::ErrorKind::NotConnected.into());
        Self {
            outbox: Outbox::new(frame_len_max + OUTER_LEN_MAX),
            v4: closed(),
            v6: closed(),
        }
    }

    /// Sends the packet in slot `index` without blocking.
    pub(crate) fn send(&self, index: usize) -> io::Result<()> {
        let packet = self.outbox.frame(index);
        let (socket, header) = match packet.first().map(|first| first >> 4) {
            Some(4) => (&self.v4, Peek::v4(packet)),
            _ => (&self.v6, Peek::v6(packet)),
        };
        let to = SocketAddr::new(header.ok_or(io::ErrorKind::InvalidInput)?.destination, 0);
        sendto(open(socket)?, packet, SendFlags::DONTWAIT, &to)?;
        Ok(())
    }
}

fn socket(family: AddressFamily) -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(family, SocketType::RAW, flags, Some(ipproto::RAW))?;
    port::enlarge_send_buffer(&socket)?;
    Ok(socket)
}

fn open(socket: &Result<OwnedFd, io::Error>) -> io::Result<&OwnedFd> {
    socket
        .as_ref()
        .map_err(|error| io::Error::new(error.kind(), error.to_string()))
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::time::Duration;

    use dataplane_bpf::testing::lacks_bpf;
    use rustix::net::sockopt::{Timeout, set_socket_timeout};
    use rustix::net::{RecvFlags, recv};

    use super::*;
    use crate::clock::boottime;
    use crate::port::Push;

    const OWN4: [u8; 4] = [10, 9, 0, 1];
    const OWN6: [u8; 16] = [0xfd, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1];

    /// Wraps a packet in IPv4 (RFC 2003) from this host to itself. The kernel fills in the
    /// checksum.
    fn in_v4(inner: &[u8]) -> Vec<u8> {
        let len = u16::try_from(20 + inner.len()).unwrap().to_be_bytes();
        let mut outer = vec![0x45, 0, len[0], len[1], 0, 7, 0x40, 0, 64, 4, 0, 0];
        outer.extend(OWN4);
        outer.extend(OWN4);
        [&outer[..], inner].concat()
    }

    /// Wraps a packet in IPv6 (RFC 2473) from this host to itself.
    fn in_v6(inner: &[u8]) -> Vec<u8> {
        let len = u16::try_from(inner.len()).unwrap().to_be_bytes();
        let mut outer = vec![0x60, 0, 0, 0, len[0], len[1], 4, 64];
        outer.extend(OWN6);
        outer.extend(OWN6);
        [&outer[..], inner].concat()
    }

    fn ip(arguments: &str) {
        let status = Command::new("ip").args(arguments.split(' ')).status();
        assert!(status.unwrap().success(), "ip {arguments}");
    }

    /// A raw socket like the one on which the server role receives tunnel packets.
    struct Role(OwnedFd);

    impl Role {
        fn new(family: AddressFamily) -> Self {
            let protocol = Some(ipproto::IPIP);
            let socket =
                socket_with(family, SocketType::RAW, SocketFlags::CLOEXEC, protocol).unwrap();
            Self(socket)
        }

        /// Waits up to 5 s for a packet.
        fn receive(&self) -> Option<Vec<u8>> {
            self.receive_within(Duration::from_secs(5))
        }

        fn receive_within(&self, wait: Duration) -> Option<Vec<u8>> {
            set_socket_timeout(&self.0, Timeout::Recv, Some(wait)).unwrap();
            let mut bytes = [0; 4096];
            let (length, _) = recv(&self.0, &mut bytes[..], RecvFlags::empty()).ok()?;
            Some(bytes[..length].to_vec())
        }
    }

    fn in_a_namespace(test: fn()) {
        crate::offload::tests::in_a_namespace(|| {
            ip("addr add 10.9.0.1/32 dev lo");
            ip("addr add fd00:9::1/128 dev lo nodad");
            test();
        });
    }

    fn send(delivery: &mut LocalDelivery, packet: &[u8]) -> io::Result<()> {
        delivery.outbox.clear();
        assert_eq!(delivery.outbox.push(packet, &[]), Push::Stored);
        delivery.send(0)
    }

    #[test]
    fn a_tunnel_packet_to_oneself_arrives_as_one_from_the_wire_would() {
        in_a_namespace(|| {
            let mut delivery = LocalDelivery::open(1518, None).unwrap();
            let inner = [7; 100];
            let role = Role::new(AddressFamily::INET);
            send(&mut delivery, &in_v4(&inner)).unwrap();
            let received = role.receive().unwrap();
            assert_eq!(
                (&received[12..20], &received[20..]),
                (&[OWN4, OWN4].concat()[..], &inner[..])
            );
            // A raw IPv6 socket omits the header. Retry, because the kernel installs the local
            // route a moment after the address.
            let role = Role::new(AddressFamily::INET6);
            let received = (0..50).find_map(|_| {
                // Without the route, the send fails or the packet is lost.
                let _sent = send(&mut delivery, &in_v6(&inner));
                role.receive_within(Duration::from_millis(100))
            });
            assert_eq!(received.unwrap(), inner);
        });
    }

    #[test]
    fn what_the_kernel_refuses_is_an_error_of_that_packet_alone() {
        in_a_namespace(|| {
            let mut delivery = LocalDelivery::open(1518, None).unwrap();
            ip("link set lo mtu 1400");
            let refused = send(&mut delivery, &in_v4(&[7; 1400])).unwrap_err();
            assert_eq!(refused.raw_os_error(), Some(libc::EMSGSIZE), "{refused}");
            assert!(send(&mut delivery, &in_v4(&[7; 1000])).is_ok());
            let nobody = send(&mut delivery, &[0x45; 19]).unwrap_err();
            assert_eq!(nobody.kind(), io::ErrorKind::InvalidInput);
        });
    }

    #[test]
    fn the_egress_gate_covers_local_delivery() {
        if lacks_bpf() {
            return;
        }
        in_a_namespace(|| {
            let gate = Kernel::load().unwrap();
            let mut delivery = LocalDelivery::open(1518, Some(&gate)).unwrap();
            let role = Role::new(AddressFamily::INET);
            gate.set_deadline(boottime().as_nanos() + 60_000_000_000);
            send(&mut delivery, &in_v4(&[1; 60])).unwrap();
            assert!(role.receive().is_some(), "the lease is held");
            gate.set_deadline(boottime().as_nanos() - 1);
            // The kernel may or may not report the drop.
            let _told = send(&mut delivery, &in_v4(&[2; 60]));
            assert_eq!(
                role.receive_within(Duration::from_millis(300)),
                None,
                "the lease has run out"
            );
            assert_eq!(gate.dropped(), 1);
        });
    }
}
