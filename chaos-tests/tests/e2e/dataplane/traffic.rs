//! Generates, captures and checks traffic. Packets are built and parsed with `pnet`, to cross-check
//! our own parser.

use std::io::{self, IoSliceMut, Read, Write};
use std::net::{Shutdown, SocketAddrV4, TcpListener, TcpStream};
use std::os::fd::{AsRawFd, IntoRawFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use std::time::{Duration, UNIX_EPOCH};

use chaos_tests::observer::listen;
use dataplane::boottime;
use model::Instant;
use model::connections::{ConnectionChange, ConnectionKey};
use model::ids::{ServerId, VirtualServiceId};
use nix::errno::Errno;
use nix::sys::socket::sockopt::ReceiveTimestampns;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg, setsockopt};
use nix::sys::time::TimeSpec;
use pnet::datalink::{self, Channel, DataLinkReceiver, DataLinkSender};
use pnet::packet::Packet;
use pnet::packet::arp::ArpPacket;
use pnet::packet::ethernet::{EtherTypes, EthernetPacket};
use pnet::packet::ip::IpNextHeaderProtocols;
use pnet::packet::ipv4::{self, Ipv4Flags, Ipv4Packet, MutableIpv4Packet};
use pnet::packet::tcp::{self, MutableTcpPacket, TcpFlags, TcpPacket};
use pnet::packet::udp::{self, UdpPacket};
use pnet::util::MacAddr;
use rustix::net::{
    AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType, ipproto, recv, sendto,
    socket_with, sockopt,
};

use super::{LIMIT, PORT};
use crate::bare_lab::{ATM, BareLab, CLIENT, SERVER, VIP};

pub(super) const ATM_MAC: MacAddr = MacAddr(2, 0, 10, 1, 0, 1);
const CLIENT_PORT: u16 = 5555;

/// A captured frame with its time of arrival.
pub(super) type Captured = (Instant, Vec<u8>);

/// Repeats one TCP segment from the client until this value is dropped. Unlike a real TCP sender,
/// it does not back off when there is no reply.
pub(super) struct Stream {
    running: Option<Arc<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Stream {
    pub(super) fn start(lab: &BareLab, pause: Duration) -> Self {
        let socket = lab.on("client", || {
            raw_socket(AddressFamily::INET, Some(ipproto::RAW))
        });
        let running = Arc::new(());
        let (alive, packet) = (Arc::downgrade(&running), stream_packet());
        let thread = thread::spawn(move || {
            while alive.strong_count() > 0 {
                // This fails with EHOSTUNREACH while no ATM answers ARP.
                let _ = sendto(
                    &socket,
                    &packet,
                    SendFlags::empty(),
                    &SocketAddrV4::new(VIP, 0),
                );
                thread::sleep(pause);
            }
        });
        Self {
            running: Some(running),
            thread: Some(thread),
        }
    }
}

impl Drop for Stream {
    /// Returns after the last segment has been sent.
    fn drop(&mut self) {
        drop(self.running.take());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Returns the sync record of the stream's connection.
pub(super) fn stream_record() -> ConnectionChange {
    let key = ConnectionKey {
        client: CLIENT.into(),
        port: CLIENT_PORT,
        service: VirtualServiceId(1),
        vip_port: PORT,
    };
    ConnectionChange::Open(key, ServerId(1).into())
}

/// Returns the stream's IP packet: an ACK with the payload `data`.
pub(super) fn stream_packet() -> Vec<u8> {
    let mut bytes = vec![0; 44];
    let mut segment = MutableTcpPacket::new(&mut bytes[20..]).unwrap();
    segment.set_source(CLIENT_PORT);
    segment.set_destination(PORT);
    segment.set_data_offset(5);
    segment.set_flags(TcpFlags::ACK);
    segment.set_payload(b"data");
    segment.set_checksum(tcp::ipv4_checksum(&segment.to_immutable(), &CLIENT, &VIP));
    let mut packet = MutableIpv4Packet::new(&mut bytes).unwrap();
    packet.set_version(4);
    packet.set_header_length(5);
    packet.set_total_length(44);
    packet.set_flags(Ipv4Flags::DontFragment);
    packet.set_ttl(64);
    packet.set_next_level_protocol(IpNextHeaderProtocols::Tcp);
    packet.set_source(CLIENT);
    packet.set_destination(VIP);
    packet.set_checksum(ipv4::checksum(&packet.to_immutable()));
    bytes
}

/// Opens a packet socket on a host's `eth0`. Reads time out after ten seconds.
pub(super) fn open_channel(
    lab: &BareLab,
    host: &str,
) -> (Box<dyn DataLinkSender>, Box<dyn DataLinkReceiver>) {
    lab.on(host, || {
        let config = datalink::Config {
            socket_fd: Some(raw_socket(AddressFamily::PACKET, None).into_raw_fd()),
            read_timeout: Some(Duration::from_secs(10)),
            promiscuous: false,
            ..datalink::Config::default()
        };
        let mut interfaces = datalink::interfaces().into_iter();
        let eth0 = interfaces.find(|it| it.name == "eth0").unwrap();
        let Channel::Ethernet(sender, receiver) = datalink::channel(&eth0, config).unwrap() else {
            panic!("not an Ethernet channel")
        };
        (sender, receiver)
    })
}

/// Captures every frame that a host sends or receives from now on.
pub(super) fn capture(lab: &BareLab, host: &str) -> mpsc::Receiver<Captured> {
    let socket = lab.on(host, || listen("eth0").unwrap());
    enlarge_buffer(&socket);
    setsockopt(&socket, ReceiveTimestampns, &true).unwrap();
    sockopt::set_socket_timeout(&socket, sockopt::Timeout::Recv, Some(LIMIT)).unwrap();
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        let mut buffer = vec![0; 70_000];
        loop {
            match receive(&socket, &mut buffer) {
                Ok(frame) => {
                    if sender.send(frame).is_err() {
                        return;
                    }
                }
                Err(Errno::EINTR) => {}
                Err(_) => return,
            }
        }
    });
    receiver
}

/// Reads a frame with the kernel's timestamp, because the capturing thread may run much later.
fn receive(socket: &OwnedFd, buffer: &mut [u8]) -> nix::Result<Captured> {
    let (fd, mut control) = (socket.as_raw_fd(), nix::cmsg_space!(TimeSpec));
    let mut parts = [IoSliceMut::new(buffer)];
    let message = recvmsg::<()>(fd, &mut parts, Some(&mut control), MsgFlags::empty())?;
    let (length, note) = (message.bytes, message.cmsgs()?.next());
    let Some(ControlMessageOwned::ScmTimestampns(stamp)) = note else {
        panic!("no timestamp, but {note:?}")
    };
    let arrived = UNIX_EPOCH + Duration::from(stamp);
    let age = arrived.elapsed().unwrap_or_default();
    Ok((boottime().saturating_sub(age), buffer[..length].to_vec()))
}

/// Drains the capture, and returns the times at which the ATM forwarded a packet for the VIP.
pub(super) fn forwarded(capture: &mpsc::Receiver<Captured>) -> Vec<Instant> {
    matching(capture, |frame| {
        frame.get_source() == ATM_MAC
            && frame.get_ethertype() == EtherTypes::Ipv4
            && Ipv4Packet::new(frame.payload()).is_some_and(|ip| ip.get_destination() == VIP)
    })
}

/// Drains the capture, and returns the times at which the ATM claimed the VIP by ARP.
pub(super) fn claims(capture: &mpsc::Receiver<Captured>) -> Vec<Instant> {
    matching(capture, |frame| {
        let sender = |arp: ArpPacket<'_>| (arp.get_sender_hw_addr(), arp.get_sender_proto_addr());
        frame.get_ethertype() == EtherTypes::Arp
            && ArpPacket::new(frame.payload()).map(sender) == Some((ATM_MAC, VIP))
    })
}

fn matching(
    capture: &mpsc::Receiver<Captured>,
    wanted: impl Fn(&EthernetPacket<'_>) -> bool,
) -> Vec<Instant> {
    let frames = capture.try_iter();
    let frames = frames.filter(|(_, frame)| wanted(&EthernetPacket::new(frame).unwrap()));
    frames.map(|(at, _)| at).collect()
}

/// Counts the tunnel packets that reached the server.
#[derive(Default)]
pub(super) struct TunnelCounters {
    pub(super) packets: AtomicU64,
    /// Packets with a wrong header or checksum.
    pub(super) wrong: AtomicU64,
    /// The length of the longest packet, in bytes.
    pub(super) longest: AtomicU64,
}

/// Checks the IPIP packets that reach the server, and passes the inner packets to its kernel.
/// A raw socket delivers them over `lo`, so this needs no TUN device.
pub(super) fn decapsulate(lab: &BareLab) -> Arc<TunnelCounters> {
    let open = |protocol| raw_socket(AddressFamily::INET, Some(protocol));
    let [tunnel, inject] = lab.on("serv1", || [ipproto::IPIP, ipproto::RAW].map(open));
    sockopt::set_socket_timeout(&tunnel, sockopt::Timeout::Recv, Some(LIMIT)).unwrap();
    let counters = Arc::new(TunnelCounters::default());
    let shared = Arc::clone(&counters);
    thread::spawn(move || {
        let mut buffer = vec![0; 70_000];
        while let Ok((length, _)) = recv(&tunnel, &mut buffer[..], RecvFlags::empty()) {
            let wrong = !is_valid_tunnel_packet(&buffer[..length]);
            shared.packets.fetch_add(1, Ordering::Relaxed);
            shared.wrong.fetch_add(wrong.into(), Ordering::Relaxed);
            shared.longest.fetch_max(length as u64, Ordering::Relaxed);
            let to = SocketAddrV4::new(VIP, 0);
            sendto(&inject, &buffer[20..length], SendFlags::empty(), &to).unwrap();
        }
    });
    counters
}

fn is_valid_tunnel_packet(bytes: &[u8]) -> bool {
    // 0x0000 and 0xffff are the same number in one's complement (RFC 1624 section 3).
    let same = |one: u16, other: u16| one % 0xffff == other % 0xffff;
    let is_valid = |ip: &Ipv4Packet<'_>| {
        (ip.get_version(), ip.get_header_length()) == (4, 5)
            && usize::from(ip.get_total_length()) == ip.packet().len()
            && same(ip.get_checksum(), ipv4::checksum(ip))
    };
    let [outer, inner] = [0, 20].map(|at| Ipv4Packet::new(&bytes[at..]).unwrap());
    let (from, to) = (inner.get_source(), inner.get_destination());
    let has_right_sum = if inner.get_next_level_protocol() == IpNextHeaderProtocols::Udp {
        let datagram = UdpPacket::new(inner.payload()).unwrap();
        same(
            datagram.get_checksum(),
            udp::ipv4_checksum(&datagram, &from, &to),
        )
    } else {
        let segment = TcpPacket::new(inner.payload()).unwrap();
        same(
            segment.get_checksum(),
            tcp::ipv4_checksum(&segment, &from, &to),
        )
    };
    is_valid(&outer)
        && (outer.get_source(), outer.get_destination()) == (ATM, SERVER)
        && is_valid(&inner)
        && has_right_sum
}

/// Opens a raw socket with a large receive buffer.
fn raw_socket(family: AddressFamily, protocol: Option<Protocol>) -> OwnedFd {
    let socket = socket_with(family, SocketType::RAW, SocketFlags::CLOEXEC, protocol).unwrap();
    enlarge_buffer(&socket);
    socket
}

fn enlarge_buffer(socket: &OwnedFd) {
    // In a user namespace the buffer cannot exceed the host's limit.
    sockopt::set_socket_recv_buffer_size_force(socket, 64 << 20)
        .or_else(|_| sockopt::set_socket_recv_buffer_size(socket, 64 << 20))
        .unwrap();
}

/// Accepts two uploads at the VIP. Replies to each with its length, or 0 if it was damaged.
pub(super) fn serve_uploads(lab: &BareLab) {
    let listener = lab.on("serv1", || TcpListener::bind((VIP, PORT)).unwrap());
    thread::spawn(move || {
        for stream in listener.incoming().take(2) {
            let (mut stream, mut length) = (stream.unwrap(), [0; 8]);
            stream.read_exact(&mut length).unwrap();
            let length = usize::from_be_bytes(length);
            let mut bytes = vec![0; length];
            stream.read_exact(&mut bytes).unwrap();
            let reply = if bytes == pattern(length) { length } else { 0 };
            stream.write_all(&reply.to_be_bytes()).unwrap();
            assert_eq!(stream.read_to_end(&mut bytes).unwrap(), 0);
        }
    });
}

/// Uploads `length` bytes to the VIP, and returns the server's reply.
pub(super) fn upload(length: usize) -> io::Result<usize> {
    let mut stream = TcpStream::connect_timeout(&(VIP, PORT).into(), LIMIT)?;
    stream.set_read_timeout(Some(LIMIT))?;
    stream.set_write_timeout(Some(LIMIT))?;
    stream.write_all(&[&length.to_be_bytes()[..], &pattern(length)].concat())?;
    let mut reply = [0; 8];
    stream.read_exact(&mut reply)?;
    // Close only after the reply. A FIN ends the offload, so later retransmissions would take the
    // slow path.
    stream.shutdown(Shutdown::Write)?;
    stream.read_to_end(&mut Vec::new())?;
    Ok(usize::from_be_bytes(reply))
}

fn pattern(length: usize) -> Vec<u8> {
    (0..251).cycle().take(length).collect()
}
