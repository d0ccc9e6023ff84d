//! Switches the screen, which lets the host's firewall judge each first packet (ADR-0054).

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::RangeInclusive;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};

use aya::Ebpf;
use aya::maps::{HashMap, MapData, SockMap};
use aya::programs::SocketFilter;
use dataplane_maps::Key;
use socket2::SockRef;

use crate::bypass::address_key;
use crate::shared::field;
use crate::{Kernel, KeyBytes, flatten_error, take_map};

/// The mark of the copy of a first packet that the firewall sees.
pub const SCREEN_MARK: u32 = 0x5c;
/// The priorities (`meta priority`) of such copies. No two that are under way have the same one.
pub const SCREEN_PRIORITIES: RangeInclusive<u32> = 0x4100_0000..=0x41ff_ffff;

pub(crate) struct Screen {
    admitted: HashMap<MapData, KeyBytes, [u64; 2]>,
    sink_map: SockMap<MapData>,
    /// The sockets that take admitted packets, in the order of `sink_map`.
    sinks: [Option<OwnedFd>; 4],
    /// The reason why some packet socket would not withhold a first packet.
    lack: Option<String>,
}

impl Screen {
    pub(crate) fn new(object: &mut Ebpf) -> io::Result<Self> {
        Ok(Self {
            admitted: take_map(object, "atm_admitted")?,
            sink_map: take_map(object, "atm_sinks")?,
            sinks: Default::default(),
            lack: None,
        })
    }
}

impl Kernel {
    /// Replaces the filter of a packet socket that has no [fast path](Self::attach_fast_path). If
    /// that fails, so does [`start_screening`](Self::start_screening).
    pub fn attach_screen(&self, socket: BorrowedFd<'_>) {
        if let Err(error) = self.attach_socket_filter("atm_screen", socket) {
            self.screen.lock().lack = Some(error.to_string());
        }
    }

    /// Sends first packets to the host's firewall, in the calling thread's network namespace. The
    /// guard must be attached, and packets with [`SCREEN_MARK`] must be routed to the host.
    pub fn start_screening(&self, has_ipv6: bool) -> io::Result<()> {
        let screen = &mut *self.screen.lock();
        let wanted = if has_ipv6 { 4 } else { 2 };
        for (index, sink) in (0..wanted)
            .zip(&mut screen.sinks)
            .filter(|it| it.1.is_none())
        {
            let address = match index {
                0 | 1 => SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
                _ => SocketAddr::from((Ipv6Addr::LOCALHOST, 0)),
            };
            let (socket, filter): (OwnedFd, _) = match index % 2 {
                0 => (TcpListener::bind(address)?.into(), "atm_admit_tcp"),
                _ => (UdpSocket::bind(address)?.into(), "atm_admit_udp"),
            };
            // With any NAT table, the kernel gives packets only to a transparent socket.
            SockRef::from(&socket).set_ip_transparent_v4(true)?;
            self.attach_socket_filter(filter, socket.as_fd())?;
            screen
                .sink_map
                .set(index, &socket, 0)
                .map_err(flatten_error)?;
            *sink = Some(socket);
        }
        self.shared.store(field!(screens), 1);
        screen
            .lack
            .as_deref()
            .map_or(Ok(()), |lack| Err(io::Error::other(lack)))
    }

    pub fn stop_screening(&self) {
        self.shared.store(field!(screens), 0);
        self.screen.lock().sinks = Default::default();
    }

    /// Returns how many first packets the firewall has not admitted.
    pub fn refused(&self) -> u64 {
        self.shared.load(field!(refused))
    }

    /// Returns whether the firewall has admitted a rehearsed packet, and forgets that.
    pub fn take_admission(&self, protocol: u8, from: SocketAddr, to: SocketAddr) -> bool {
        let key: KeyBytes = zerocopy::transmute!(Key {
            addresses: [from, to].map(|end| address_key(end.ip())),
            ports: [from, to].map(|end| end.port().into()),
            protocol,
            is_ipv6: to.is_ipv6().into(),
            zero: [0; 2],
        });
        self.screen.lock().admitted.remove(&key).is_ok()
    }

    pub(crate) fn attach_socket_filter(
        &self,
        name: &str,
        socket: BorrowedFd<'_>,
    ) -> io::Result<()> {
        let mut programs = self.programs.lock();
        let filter = programs.get(name, SocketFilter::load)?;
        filter.attach(socket).map_err(flatten_error)
    }
}
