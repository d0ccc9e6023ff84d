//! A minimal ATM on the client's host: captures packets to a VIP and tunnels them to the server.

use std::net::{IpAddr, SocketAddr};
use std::num::NonZero;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use pnet::packet::Packet;
use pnet::packet::ip::IpNextHeaderProtocol;
use pnet::packet::ip::IpNextHeaderProtocols::{Tcp as TCP, Udp as UDP};
use pnet::packet::ipv4::Ipv4Packet;
use pnet::packet::ipv6::Ipv6Packet;
use pnet::packet::tcp::{TcpFlags, TcpOptionNumbers, TcpPacket};
use pnet::packet::util::{ipv4_checksum, ipv6_checksum};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{
    AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType, ipproto, recv, sendto,
    socket_with,
};

use super::hosts::VIPS;

#[derive(Debug, Default)]
pub(super) struct Observed {
    /// Packets sent through the tunnel.
    pub(super) tunnelled: u64,
    /// Tunnelled packets with an unfinished checksum.
    pub(super) unfinished: u64,
    /// The longest tunnelled packet in bytes, including the outer header.
    pub(super) longest: usize,
    /// The MSS option of each SYN-ACK from a VIP.
    pub(super) mss: Vec<u16>,
}

/// The handling of checksums that the client's stack leaves to the network card.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Checksums {
    /// Compute the checksums, as an ATM does.
    Finished,
    /// Leave the checksums unfinished, as when sender and server share a machine.
    Unfinished,
}

/// Raw sockets to one server. The kernel writes the outer header.
pub(super) struct TunnelSender {
    server: IpAddr,
    /// The sockets for inner IPv4 (protocol 4) and inner IPv6 (protocol 41).
    pub(super) sockets: [OwnedFd; 2],
}

impl TunnelSender {
    pub(super) fn to(server: IpAddr) -> Self {
        let family = match server {
            IpAddr::V4(_) => AddressFamily::INET,
            IpAddr::V6(_) => AddressFamily::INET6,
        };
        let open = |it| socket_with(family, SocketType::RAW, SocketFlags::CLOEXEC, Some(it));
        let sockets = [ipproto::IPIP, ipproto::IPV6].map(|protocol| open(protocol).unwrap());
        Self { server, sockets }
    }

    /// Sends a packet through the socket for its IP version.
    pub(super) fn send(&self, packet: &[u8]) {
        self.send_as(usize::from(packet[0] >> 4 == 6), packet);
    }

    /// Sends arbitrary bytes through the socket with this index.
    pub(super) fn send_as(&self, index: usize, packet: &[u8]) {
        let to = SocketAddr::new(self.server, 0);
        sendto(&self.sockets[index], packet, SendFlags::empty(), &to).unwrap();
    }
}

/// Runs in the namespace of the thread that started it, until it is dropped.
pub(super) struct Encapsulator {
    running: Option<Arc<()>>,
    thread: Option<JoinHandle<Observed>>,
}

impl Encapsulator {
    pub(super) fn start(checksums: Checksums, server: IpAddr) -> Self {
        // Only sockets with ETH_P_ALL receive outgoing packets.
        let all = NonZero::new(3_u16.to_be().into()).map(Protocol::from_raw);
        let tap = socket_with(
            AddressFamily::PACKET,
            SocketType::DGRAM,
            SocketFlags::CLOEXEC,
            all,
        )
        .unwrap();
        set_socket_timeout(&tap, Timeout::Recv, Some(Duration::from_millis(20))).unwrap();
        let (sender, running) = (TunnelSender::to(server), Arc::new(()));
        let alive = Arc::downgrade(&running);
        let thread = std::thread::spawn(move || {
            let (mut observed, mut buffer) = (Observed::default(), vec![0; 65_536]);
            while alive.strong_count() > 0 {
                if let Ok((_, length)) = recv(&tap, &mut buffer[..], RecvFlags::empty()) {
                    observed.handle(&mut buffer[..length], checksums, &sender);
                }
            }
            observed
        });
        Self {
            running: Some(running),
            thread: Some(thread),
        }
    }

    pub(super) fn stop(&mut self) -> Option<Observed> {
        self.running = None;
        self.thread.take()?.join().ok()
    }
}

impl Drop for Encapsulator {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Observed {
    fn handle(&mut self, packet: &mut [u8], checksums: Checksums, sender: &TunnelSender) {
        let Some((source, destination, protocol @ (TCP | UDP), header_len)) = parse(packet) else {
            return;
        };
        let segment = &mut packet[header_len..];
        if VIPS.contains(&source) && protocol == TCP {
            self.mss.extend(syn_ack_mss(segment));
        }
        if !VIPS.contains(&destination) {
            return;
        }
        let word = if protocol == TCP { 8 } else { 3 };
        let checksum = match (source, destination) {
            (IpAddr::V4(from), IpAddr::V4(to)) => {
                ipv4_checksum(segment, word, &[], &from, &to, protocol)
            }
            (IpAddr::V6(from), IpAddr::V6(to)) => {
                ipv6_checksum(segment, word, &[], &from, &to, protocol)
            }
            _ => unreachable!("a packet has one IP version"),
        };
        // In UDP, zero means "no checksum" (RFC 768).
        let checksum = if (protocol, checksum) == (UDP, 0) {
            0xffff
        } else {
            checksum
        };
        let field = &mut segment[2 * word..][..2];
        if checksums == Checksums::Finished {
            field.copy_from_slice(&checksum.to_be_bytes());
        }
        self.unfinished += u64::from(*field != checksum.to_be_bytes());
        self.tunnelled += 1;
        let outer_len = if sender.server.is_ipv4() { 20 } else { 40 };
        self.longest = self.longest.max(outer_len + packet.len());
        sender.send(packet);
    }
}

/// Returns the source, destination, protocol and header length of a packet without options.
fn parse(packet: &[u8]) -> Option<(IpAddr, IpAddr, IpNextHeaderProtocol, usize)> {
    if let Some(ip) = Ipv6Packet::new(packet).filter(|ip| ip.get_version() == 6) {
        let (from, to) = (ip.get_source(), ip.get_destination());
        return Some((from.into(), to.into(), ip.get_next_header(), 40));
    }
    let ip = Ipv4Packet::new(packet).filter(|ip| ip.get_version() == 4)?;
    let (from, to) = (ip.get_source(), ip.get_destination());
    Some((from.into(), to.into(), ip.get_next_level_protocol(), 20))
}

fn syn_ack_mss(segment: &[u8]) -> Option<u16> {
    const SYN_ACK: u8 = TcpFlags::SYN | TcpFlags::ACK;
    let segment = TcpPacket::new(segment).filter(|it| it.get_flags() & SYN_ACK == SYN_ACK)?;
    let mut options = segment.get_options_iter();
    let mss = options.find(|option| option.get_number() == TcpOptionNumbers::MSS)?;
    Some(u16::from_be_bytes(mss.payload().try_into().ok()?))
}
