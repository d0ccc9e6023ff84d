//! Accepts connections on the Peer port, with limits in total and per address.
//!
//! Without limits, any client could exhaust this process's file descriptors, and the ATM could then
//! neither check servers nor write its log.
//!
//! A connection is on probation until it presents a valid certificate or makes an authorized
//! request. On probation it may send only a few kilobytes and is closed after a few seconds. A
//! connection from an unknown address holds its slot for the full probation time even if it closes
//! early, which also limits the rate of handshakes. For a known host, a new connection evicts the
//! oldest one on probation, so idle connections cannot lock out that host's daemon.

use std::collections::{HashMap, HashSet, VecDeque};
use std::future::pending;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;
use futures_util::stream;
use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::net::sockopt::set_ipv6_v6only;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tonic::transport::server::Router;
use tracing::warn;
use trust::Role;

use super::Listener;
use super::coalesce::Coalescing;
use super::connection::{End, RpcConnection};
use super::connector::{PRIVILEGED_PORTS, Stream};
use super::rate_limit::{self, RateLimiter};
use super::{Caller, Keyring};
use crate::rules::Rules;

/// The connection limit per port, enough for four ATMs and the maximum number of server agents. A
/// low file descriptor limit reduces it.
const SLOTS_MAX: usize = 8192;

/// One port may use an eighth of this process's file descriptors.
const DESCRIPTORS_PART: usize = 8;

/// The connection limit per address. Another ATM needs ten, and a monitoring host may need many.
const SLOTS_PER_ADDRESS_MAX: usize = 256;

/// At most a quarter of the per-address connection limit may be used by connections on probation.
const PROBATION_PART: usize = 4;

/// The number of bytes that a client may send before it is authorized. This is enough for a
/// request's headers, and for the Hello requests that a new ATM sends while it waits to join.
const PROBATION_BYTES: usize = 16 * 1024;

/// The time that a new connection has to authenticate before it is closed.
const PROBATION: Duration = Duration::from_secs(5);

/// The first byte of a TLS connection (RFC 8446, section 5.1). Plain HTTP/2 starts with a letter.
const TLS_HANDSHAKE: u8 = 22;

/// The maximum lifetime of an authenticated connection, which keeps its timer within tokio's range.
const YEAR: Duration = Duration::from_hours(365 * 24);

/// The delay after a failed accept, to avoid a busy loop.
const PAUSE: Duration = Duration::from_millis(100);

/// The minimum interval between log messages about refused connections.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The length of the accept queue: enough for a thousand server agents that reconnect at once.
const BACKLOG: u32 = 1024;

static REFUSED: AtomicU64 = AtomicU64::new(0);

/// Returns the number of connections refused since startup, for example by a limit or by the
/// `access` rules in atmd.toml.
pub(crate) fn refused() -> u64 {
    REFUSED.load(Ordering::Relaxed)
}

pub(crate) fn count_refusal() {
    REFUSED.fetch_add(1, Ordering::Relaxed);
}

/// Opens a TCP listener. `[::]` accepts both IP versions regardless of `net.ipv6.bindv6only`, and
/// only IPv4 on a kernel without IPv6.
pub(crate) fn bind(mut address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => match TcpSocket::new_v6() {
            Err(error)
                if address.ip().is_unspecified()
                    && Errno::from_io_error(&error) == Some(Errno::AFNOSUPPORT) =>
            {
                address.set_ip(Ipv4Addr::UNSPECIFIED.into());
                TcpSocket::new_v4()?
            }
            socket => socket?,
        },
    };
    if address.is_ipv6() {
        set_ipv6_v6only(&socket, false)?;
    }
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

type AcceptedConnection = RpcConnection<Coalescing<Box<dyn Stream>>>;

/// A TCP listener that enforces the access rules and connection limits.
pub(super) struct PeerListener {
    listener: TcpListener,
    address: SocketAddr,
    rules: Rules,
    keyring: Keyring,
    slots: Arc<Slots>,
    /// Handshakes in progress. Each one holds a slot.
    handshakes: JoinSet<Result<AcceptedConnection, String>>,
    /// Tasks that hold the slot of an unknown client until its probation ends.
    probations: JoinSet<()>,
    /// The connections from each known host that are still on probation, oldest first. Each entry
    /// holds the tokens that signal admission and eviction.
    unproven: HashMap<IpAddr, VecDeque<[CancellationToken; 2]>>,
    last_warning: Option<Instant>,
}

struct Slots {
    /// The connection limit, applied separately to unknown and to known hosts. ATMs are exempt.
    all_max: usize,
    each_max: usize,
    atms: Vec<IpAddr>,
    taken: Mutex<Taken>,
}

#[derive(Default)]
struct Taken {
    by_address: HashMap<IpAddr, (usize, Arc<RateLimiter>)>,
    by_kind: HashMap<ClientClass, usize>,
    /// The addresses of servers and of previously admitted clients. Holds at most `all_max`
    /// entries.
    known: HashSet<IpAddr>,
}

/// The class of a client. Each class has its own quota, so one cannot lock out another.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum ClientClass {
    Atm,
    Known,
    Unknown,
}

impl PeerListener {
    pub(super) fn open(
        address: SocketAddr,
        rules: &Rules,
        keyring: &Keyring,
        [atms, servers]: [&[IpAddr]; 2],
    ) -> io::Result<Self> {
        let all_max = (super::descriptors_max() / DESCRIPTORS_PART).clamp(4, SLOTS_MAX);
        let slots = Arc::new(Slots::new(all_max, atms));
        servers.iter().for_each(|server| slots.remember(*server));
        Ok(Self {
            listener: bind(address)?,
            address,
            rules: rules.clone(),
            keyring: keyring.clone(),
            handshakes: JoinSet::new(),
            slots,
            probations: JoinSet::new(),
            unproven: HashMap::new(),
            last_warning: None,
        })
    }

    /// Returns the next connection whose caller has been identified.
    async fn next(&mut self) -> AcceptedConnection {
        loop {
            tokio::select! {
                accepted = self.listener.accept() => match accepted {
                    Ok((stream, from)) => self.admit(stream, from.ip().to_canonical()),
                    // A connection that was aborted before being accepted is not worth logging.
                    Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                    Err(error) => {
                        self.warn_throttled(format_args!("cannot accept connections: {error}"));
                        tokio::time::sleep(PAUSE).await;
                    }
                },
                Some(_) = self.probations.join_next() => {}
                Some(Ok(identified)) = self.handshakes.join_next() => match identified {
                    Ok(connection) => return connection,
                    Err(why) => self.refuse(format_args!("{why}")),
                },
            }
        }
    }

    /// Checks the access rules and limits, then starts the handshake in a new task.
    fn admit(&mut self, stream: TcpStream, address: IpAddr) {
        if !self.rules.allow(address) {
            return self.refuse(format_args!("{address} was refused by the access list"));
        }
        let Some(slot) = ConnectionSlot::take(&self.slots, address) else {
            return self.refuse(format_args!(
                "too many connections: one from {address} was refused"
            ));
        };
        // This fails only on a broken connection.
        let _broken = super::connector::tune(&stream);
        let keyring = self.keyring.clone();
        let (slot, probation) = (Arc::new(slot), CancellationToken::new());
        let deadline = Instant::now() + PROBATION;
        let admitted = || timeout_at(deadline, probation.clone().cancelled_owned());
        let eviction = CancellationToken::new();
        if slot.kind == ClientClass::Unknown {
            let (slot, admitted) = (Arc::clone(&slot), admitted());
            self.probations.spawn(async move {
                if admitted.await.is_ok() {
                    slot.slots.remember(address);
                }
            });
        } else {
            let unproven = self.unproven.entry(address).or_default();
            unproven.retain(|[probation, _]| !probation.is_cancelled());
            unproven.push_back([probation.clone(), eviction.clone()]);
            if unproven.len() > self.slots.unproven_max()
                && let Some([_, oldest]) = unproven.pop_front()
            {
                oldest.cancel();
            }
        }
        let admitted = admitted();
        self.handshakes.spawn(async move {
            let identified = timeout_at(deadline, identify(stream, address, &keyring));
            let (stream, caller, end_of_key) = eviction
                .run_until_cancelled(identified)
                .await
                .ok_or_else(|| format!("{address} has too many idle connections"))?
                .map_err(|_late| format!("{address} connected but timed out in the handshake"))??;
            if end_of_key.is_some() {
                probation.cancel();
            }
            let rate_limit = Arc::clone(&slot.rate_limit);
            let connection = RpcConnection::new(Coalescing::new(stream), caller, slot)
                .rate_limited(rate_limit)
                .until(async move {
                    if let Some(Ok(())) = eviction.run_until_cancelled(admitted).await {
                        end_of_key.unwrap_or_else(|| Box::pin(pending())).await;
                    }
                });
            Ok(connection.on_probation(probation, PROBATION_BYTES))
        });
    }

    fn refuse(&mut self, why: std::fmt::Arguments<'_>) {
        count_refusal();
        self.warn_throttled(why);
    }

    fn warn_throttled(&mut self, what: std::fmt::Arguments<'_>) {
        if self
            .last_warning
            .is_none_or(|at| at.elapsed() >= WARNING_INTERVAL)
        {
            warn!(port = %self.address, "{what}");
            self.last_warning = Some(Instant::now());
        }
    }
}

/// Identifies the caller, performing a TLS handshake if the client starts one. For a valid
/// certificate, also returns a future that completes on expiry or revocation, or when a CA is
/// dropped.
async fn identify(
    stream: TcpStream,
    address: IpAddr,
    keyring: &Keyring,
) -> Result<(Box<dyn Stream>, Caller, Option<End>), String> {
    let failed = |error: io::Error| format!("a connection from {address} has failed: {error}");
    let mut first = [0];
    stream.peek(&mut first).await.map_err(failed)?;
    if first != [TLS_HANDSHAKE] {
        let caller = match PRIVILEGED_PORTS.contains(&stream.peer_addr().map_err(failed)?.port()) {
            true => Caller::Host(address),
            false => Caller::Unprivileged(address),
        };
        return Ok((Box::new(stream), caller, None));
    }
    let distrust = keyring.distrust();
    let Some(keys) = keyring.now() else {
        return Err(format!(
            "{address} uses TLS, but this ATM has no cluster.key"
        ));
    };
    let (issued, stream) = keys.accept(stream).await.map_err(failed)?;
    let Some((who, issued)) = issued.and_then(|it| Some((it.identity.clone()?, it))) else {
        return Ok((Box::new(stream), Caller::Joining(address), None));
    };
    let (now, revocation) = (SystemTime::now(), keyring.revocation(&issued.serial));
    let has_dates = who.role != Role::Peer;
    let is_invalid = revocation.is_cancelled() || (has_dates && issued.invalid_at(now).is_some());
    let left = issued
        .not_after
        .duration_since(now)
        .ok()
        .filter(|_| has_dates);
    let caller = Caller::Certified(who, address, Box::new(issued));
    if is_invalid {
        // Leave the connection on probation, long enough to tell the client why its requests are
        // refused.
        return Ok((Box::new(stream), caller, None));
    }
    let end = async move {
        tokio::select! {
            () = revocation.cancelled() => {}
            () = distrust.cancelled() => {}
            () = tokio::time::sleep(left.unwrap_or(YEAR).min(YEAR)) => {}
        }
    };
    Ok((Box::new(stream), caller, Some(Box::pin(end))))
}

impl Listener for PeerListener {
    fn serve(
        self: Box<Self>,
        services: Router,
    ) -> BoxFuture<'static, Result<(), tonic::transport::Error>> {
        let incoming = stream::unfold(*self, |mut acceptor| async move {
            let connection = acceptor.next().await;
            Some((Ok::<_, io::Error>(connection), acceptor))
        });
        Box::pin(services.serve_with_incoming(incoming))
    }
}

impl Slots {
    fn new(all_max: usize, atms: &[IpAddr]) -> Self {
        Self {
            all_max,
            // One address may take at most half of the slots.
            each_max: (all_max / 2).min(SLOTS_PER_ADDRESS_MAX),
            atms: atms.to_vec(),
            taken: Mutex::default(),
        }
    }

    fn unproven_max(&self) -> usize {
        (self.each_max / PROBATION_PART).max(2)
    }

    fn remember(&self, address: IpAddr) {
        let known = &mut self.taken.lock().known;
        if known.len() < self.all_max {
            known.insert(address);
        }
    }
}

/// A connection slot, released on drop.
struct ConnectionSlot {
    slots: Arc<Slots>,
    address: IpAddr,
    kind: ClientClass,
    rate_limit: Arc<RateLimiter>,
}

impl ConnectionSlot {
    fn take(slots: &Arc<Slots>, address: IpAddr) -> Option<Self> {
        let mut taken = slots.taken.lock();
        let kind = if slots.atms.contains(&address) {
            ClientClass::Atm
        } else if taken.known.contains(&address) {
            ClientClass::Known
        } else {
            ClientClass::Unknown
        };
        let (of_address, rate_limit) = taken.by_address.get(&address).cloned().unwrap_or_default();
        // Give each connection from an ATM its own budget, so that other programs on that host
        // cannot starve its daemon.
        let rate_limit = if kind == ClientClass::Atm {
            Arc::default()
        } else {
            rate_limit
        };
        if rate_limit.debt().is_some() {
            return None;
        }
        let each_max = match kind {
            ClientClass::Unknown => slots.unproven_max(),
            ClientClass::Atm | ClientClass::Known => slots.each_max,
        };
        let of_kind = taken.by_kind.entry(kind).or_default();
        if (*of_kind >= slots.all_max && kind != ClientClass::Atm) || of_address >= each_max {
            return None;
        }
        *of_kind += 1;
        rate_limit.spend(rate_limit::CONNECTION);
        taken
            .by_address
            .insert(address, (of_address + 1, Arc::clone(&rate_limit)));
        drop(taken);
        Some(Self {
            slots: Arc::clone(slots),
            address,
            kind,
            rate_limit,
        })
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut taken = self.slots.taken.lock();
        taken
            .by_kind
            .entry(self.kind)
            .and_modify(|count| *count -= 1);
        if let Some((count, _)) = taken.by_address.get_mut(&self.address) {
            *count -= 1;
            if *count == 0 {
                taken.by_address.remove(&self.address);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tonic::transport::server::Connected;

    use super::*;

    #[test]
    fn one_address_never_has_all_places_and_an_atm_always_has_some() {
        let one = |n: u8| IpAddr::from([192, 0, 2, n]);
        let slots = Arc::new(Slots::new(4, &[one(9)]));
        let mut taken: Vec<_> = (0..3)
            .map(|_| ConnectionSlot::take(&slots, one(1)))
            .collect();
        let there = |taken: &[Option<ConnectionSlot>]| taken.iter().flatten().count();
        assert_eq!(there(&taken), 2);
        taken.extend([2, 3, 4].map(|n| ConnectionSlot::take(&slots, one(n))));
        assert_eq!(there(&taken), 4);
        taken.extend([one(9), one(9), one(9)].map(|atm| ConnectionSlot::take(&slots, atm)));
        assert_eq!(there(&taken), 6);
        slots.remember(one(4));
        assert!(ConnectionSlot::take(&slots, one(4)).is_some());
        taken.clear();
        assert!(slots.taken.lock().by_address.is_empty());
    }

    #[tokio::test]
    async fn silent_connections_do_not_lock_the_daemon_of_their_host_out() {
        let here = SocketAddr::from(([127, 0, 0, 1], 0));
        let (rules, keyring) = (Rules::default(), Keyring::default());
        let mut acceptor = PeerListener::open(here, &rules, &keyring, [&[], &[here.ip()]]).unwrap();
        let address = acceptor.listener.local_addr().unwrap();
        let mut all = Vec::new();
        let callers = async {
            for _ in 0..SLOTS_PER_ADDRESS_MAX + 10 {
                all.push(TcpStream::connect(address).await.unwrap());
            }
            all.last_mut().unwrap().write_all(b"P").await.unwrap();
        };
        let (connection, ()) = tokio::join!(
            tokio::time::timeout(2 * PROBATION, acceptor.next()),
            callers
        );
        assert!(connection.is_ok());
    }

    #[tokio::test]
    async fn only_who_is_admitted_may_say_much_and_stay() {
        let here = ([127, 0, 0, 1], 0).into();
        let (rules, keyring) = (Rules::default(), Keyring::default());
        let mut acceptor = PeerListener::open(here, &rules, &keyring, [&[], &[]]).unwrap();
        let address = acceptor.listener.local_addr().unwrap();
        let mut bytes = [b'P'; PROBATION_BYTES];
        for is_admitted in [true, false] {
            let mut caller = TcpStream::connect(address).await.unwrap();
            caller
                .write_all(&[b'P'; PROBATION_BYTES + 1])
                .await
                .unwrap();
            let mut connection = acceptor.next().await;
            connection.read_exact(&mut bytes).await.unwrap();
            tokio::time::pause();
            if is_admitted {
                connection.connect_info().admit();
                tokio::time::advance(2 * PROBATION).await;
            }
            assert_eq!(connection.read_u8().await.is_ok(), is_admitted);
            assert_eq!(connection.write_u8(0).await.is_ok(), is_admitted);
            tokio::time::resume();
        }
    }
}
