//! Subscribes to the kernel's netlink change notifications (netlink(7)), and schedules the passes
//! that react to them.

use std::collections::BTreeMap;
use std::future::pending;
use std::io;
use std::mem::take;
use std::net::IpAddr;
use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::Mutex;
use rtnetlink::MulticastGroup;
use rtnetlink::packet_core::{NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::address::{AddressAttribute, AddressMessage};
use rustix::io::Errno;
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use rustix::net::{AddressFamily, Protocol, SocketFlags, SocketType, bind, socket_with};
use tokio::net::UnixDatagram;
use tokio::time::{Instant, sleep_until, timeout_at};

/// The socket's receive buffer size. It holds a burst of notifications, such as from loading 50,000
/// addresses into an nftables set.
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;

/// Opens a netlink socket subscribed to the multicast `groups` in this thread's network namespace.
/// Must be called inside a tokio runtime.
pub(super) fn subscribe(protocol: Option<Protocol>, groups: u32) -> io::Result<UnixDatagram> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, protocol)?;
    // Without CAP_NET_ADMIN this fails, and the socket keeps the default buffer size.
    let _kept = set_socket_recv_buffer_size_force(&socket, RECEIVE_BUFFER_BYTES);
    bind(&socket, &SocketAddrNetlink::new(0, groups))?;
    // Tokio has no netlink socket type, but poll(2) and recv(2) work alike on all datagram sockets.
    UnixDatagram::from_std(std::os::unix::net::UnixDatagram::from(socket))
}

/// The usual delay between a change and the next pass. Changes come in bursts, for example when a
/// routing daemon starts or a link comes up.
pub(super) const SETTLE: Duration = Duration::from_millis(50);

/// The delay after a change is at least this multiple of the last pass's duration, which bounds CPU
/// use.
const REST: u32 = 4;

/// Says when the next pass over the kernel's network state is due: shortly after a change, or at a
/// time that the last pass has set. A pass stays due until it [finishes](Self::finish), so a
/// cancelled one is repeated.
#[derive(Debug)]
pub(crate) struct Schedule {
    /// Holds `None` if subscribing has failed.
    changes: OnceLock<Option<Changes>>,
    timing: Mutex<Timing>,
}

#[derive(Debug)]
struct Timing {
    /// The time of the next pass, or `None` if only a change causes one.
    next: Option<Instant>,
    /// The delay between a change and the next pass.
    pause: Duration,
}

impl Default for Schedule {
    fn default() -> Self {
        Self {
            changes: OnceLock::new(),
            timing: Mutex::new(Timing {
                next: None,
                pause: SETTLE,
            }),
        }
    }
}

impl Schedule {
    /// Follows the changes in `groups` from now on. Only the first call has an effect. If it fails,
    /// passes are due only at the times that [`finish`](Self::finish) sets.
    pub(crate) fn subscribe(&self, groups: &[MulticastGroup]) -> io::Result<()> {
        let mask: u32 = groups
            .iter()
            .map(|group| 1_u32 << (*group as u32 - 1))
            .sum();
        let mut failure = None;
        self.changes.get_or_init(|| {
            Changes::new(None, mask)
                .map_err(|error| failure = Some(error))
                .ok()
        });
        failure.map_or(Ok(()), Err)
    }

    /// Waits until a pass is due. Cancel-safe.
    pub(crate) async fn wait(&self) {
        let changed = async {
            match self.changes() {
                Some(changes) => changes.wait().await,
                None => pending().await,
            }
        };
        let next = self.timing.lock().next;
        match next {
            Some(next) => {
                if timeout_at(next, changed).await.is_err() {
                    return;
                }
            }
            None => changed.await,
        }
        sleep_until(self.note_change()).await;
    }

    /// Brings the next pass forward after a change, and returns its time.
    pub(crate) fn note_change(&self) -> Instant {
        let mut timing = self.timing.lock();
        let settled = Instant::now() + timing.pause;
        let next = timing.next.map_or(settled, |next| next.min(settled));
        timing.next = Some(next);
        next
    }

    /// Discards the pending notifications. Call this before a pass reads the kernel's state, so
    /// that any later change causes another pass. Returns their number, if it is known.
    pub(crate) fn take(&self) -> Option<usize> {
        self.changes()?.take()
    }

    /// Ends the pass that began at `begun`. The next one is due at least `settle` after a change,
    /// but no later than after `interval`.
    pub(crate) fn finish(&self, begun: Instant, settle: Duration, interval: Option<Duration>) {
        *self.timing.lock() = Timing {
            next: interval.map(|interval| Instant::now() + interval),
            pause: settle.max(begun.elapsed() * REST),
        };
    }

    /// Returns true if the next pass has a time.
    pub(super) fn is_planned(&self) -> bool {
        self.timing.lock().next.is_some()
    }

    fn changes(&self) -> Option<&Changes> {
        self.changes.get()?.as_ref()
    }
}

/// The limit on the notifications that are read at once, so that a flood cannot block the thread.
const BATCH_MAX: usize = 65_536;

/// The limit on the addresses that are remembered.
const ADDRESSES_MAX: usize = 65_536;

/// A subscription that only counts its notifications.
///
/// Notifications that only renew the lifetime of an address are not counted. Each renewal of a
/// floating address would otherwise cause a dump of all routes.
#[derive(Debug)]
pub(super) struct Changes {
    socket: UnixDatagram,
    state: Mutex<Unread>,
}

/// The index of an interface, and one of its addresses.
type AddressKey = (u32, IpAddr);

#[derive(Debug, Default)]
struct Unread {
    count: usize,
    has_lost: bool,
    /// The latest notification for each interface and address, without its lifetimes.
    addresses: BTreeMap<AddressKey, AddressMessage>,
}

impl Changes {
    /// See [`subscribe`].
    pub(super) fn new(protocol: Option<Protocol>, groups: u32) -> io::Result<Self> {
        let socket = subscribe(protocol, groups)?;
        let state = Mutex::default();
        Ok(Self { socket, state })
    }

    /// Waits until there is a notification to [`take`](Self::take). Cancel-safe.
    pub(super) async fn wait(&self) {
        while self.read(|it| it.count == 0 && !it.has_lost) {
            if self.socket.readable().await.is_err() {
                return;
            }
        }
    }

    /// Discards the pending notifications. Returns their number, or `None` if some were lost.
    pub(super) fn take(&self) -> Option<usize> {
        self.read(|it| {
            let (count, has_lost) = (take(&mut it.count), take(&mut it.has_lost));
            (!has_lost).then_some(count)
        })
    }

    fn read<T>(&self, then: impl FnOnce(&mut Unread) -> T) -> T {
        let (mut state, mut message) = (self.state.lock(), [0; 512]);
        for _ in 0..BATCH_MAX {
            match self.socket.try_recv(&mut message) {
                Ok(length) if state.is_renewal(&message[..length]) => {}
                Ok(_) => state.count += 1,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return then(&mut state),
                Err(error) if Errno::from_io_error(&error) == Some(Errno::NOBUFS) => {
                    state.has_lost = true;
                    state.addresses.clear();
                }
                Err(_) => break,
            }
        }
        state.has_lost = true;
        then(&mut state)
    }
}

impl Unread {
    fn is_renewal(&mut self, message: &[u8]) -> bool {
        let Some((key, rest)) = read_address(message) else {
            return false;
        };
        if self.addresses.len() >= ADDRESSES_MAX {
            self.addresses.clear();
        }
        self.addresses.insert(key, rest.clone()) == Some(rest)
    }
}

/// Returns the interface and the address in an RTM_NEWADDR, and all else that a renewal leaves
/// unchanged. That includes the time of creation, so an address that is added again differs.
fn read_address(bytes: &[u8]) -> Option<(AddressKey, AddressMessage)> {
    // Parse no other kind, because a routing daemon may change a million routes.
    const RTM_NEWADDR: u16 = 20;
    bytes
        .get(4..6)
        .filter(|it| *it == RTM_NEWADDR.to_ne_bytes())?;
    let payload = NetlinkMessage::deserialize(bytes).ok()?.payload;
    let NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewAddress(mut message)) = payload else {
        return None;
    };
    let mut key = None;
    for attribute in &mut message.attributes {
        if let AddressAttribute::Address(address) = attribute {
            key = Some((message.header.index, *address));
        } else if let AddressAttribute::CacheInfo(times) = attribute {
            (times.ifa_preferred, times.ifa_valid, times.tstamp) = (0, 0, 0);
        }
    }
    Some((key?, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the notification for 10.0.0.`host`, with these flags, lifetime and creation time.
    fn new_address(host: u8, flags: u8, lifetime: u32, created: u32) -> Vec<u8> {
        let words = |all: &[u16]| Vec::from_iter(all.iter().flat_map(|it| it.to_ne_bytes()));
        let times = [lifetime, lifetime, created, created + lifetime].map(u32::to_ne_bytes);
        let parts: [&[u8]; 8] = [
            &52_u32.to_ne_bytes(),
            &words(&[20, 0, 0, 0, 0, 0]),
            &[2, 24, flags, 0],
            &7_u32.to_ne_bytes(),
            &words(&[8, 1]),
            &[10, 0, 0, host],
            &words(&[20, 6]),
            times.as_flattened(),
        ];
        parts.concat()
    }

    #[test]
    fn only_a_new_lifetime_is_a_renewal() {
        let mut unread = Unread::default();
        for (case, message, is_renewal) in [
            ("first", new_address(1, 0, 6, 100), false),
            ("another address", new_address(2, 0, 6, 100), false),
            ("renewed", new_address(1, 0, 5, 100), true),
            ("deprecated", new_address(1, 0x20, 5, 100), false),
            ("preferred again", new_address(1, 0, 5, 100), false),
            ("added again", new_address(1, 0, 5, 200), false),
            ("cut short", new_address(1, 0, 5, 200)[..40].to_vec(), false),
        ] {
            assert_eq!(unread.is_renewal(&message), is_renewal, "{case}");
        }
    }
}
