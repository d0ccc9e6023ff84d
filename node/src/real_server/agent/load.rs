//! Measures this host's load: the load average and its TCP connections.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use dataplane_core::ServerSockets;
use proto::server::v1;

use crate::host::{conntrack, tcp_sockets};

/// The maximum number of sockets scanned, which takes about half a second of CPU
/// time. Above this limit, no connection count is reported.
const SOCKETS_MAX: usize = 400_000;

/// The number of closed connections that are scanned. A host with more has open ones as well.
const CLOSED_MAX: usize = 1000;

/// Counting connections uses at most `1 / COUNTING_SHARE` of one CPU.
const COUNTING_SHARE: u32 = 50;

/// Returns the one-minute load average, or `None` if /proc does not provide it.
pub(super) fn load_1m() -> Option<f64> {
    parse_load(&fs::read_to_string("/proc/loadavg").ok()?)
}

fn parse_load(text: &str) -> Option<f64> {
    let load: f64 = text.split_whitespace().next()?.parse().ok()?;
    load.is_finite().then_some(load)
}

/// The most connections and endpoints in a list, which must fit into one message.
const LISTED_MAX: usize = 128 * 1024;
const ENDPOINTS_MAX: usize = 2048;
/// The pause after a list for each of its connections. That makes 8 kB a second to each ATM.
const LISTING_PAUSE_EACH: Duration = Duration::from_micros(500);

/// Counts and lists connections. The longer a scan takes, the less often it runs.
#[derive(Debug, Default)]
pub(super) struct ConnectionCounter {
    next: Option<Instant>,
    next_list: Option<Instant>,
    /// The established connections to the VIPs, if there are VIPs and the last scan succeeded.
    pub(super) count: Option<u64>,
    /// The endpoints at which a connection has been seen, each with the inode of its listener, or
    /// with `None` if the host translates it. The connections of other endpoints may be forwarded
    /// by a BPF program, and no scan finds those.
    endpoints: BTreeMap<SocketAddr, Option<u32>>,
    /// The fingerprints of the last scan. The kernel may skip a socket while others come and go, so
    /// a list has those of two scans.
    previous: BTreeSet<u32>,
}

impl ConnectionCounter {
    /// Updates the count if a scan is due. Returns the connections to `vips` and to the address of
    /// a NAT server, if a list is due as well.
    pub(super) async fn scan(
        &mut self,
        vips: &[IpAddr],
        nat: Option<IpAddr>,
    ) -> Option<v1::Sockets> {
        if vips.is_empty() && nat.is_none() {
            *self = Self::default();
            return None;
        }
        if self.next.is_some_and(|next| Instant::now() < next) {
            return None;
        }
        let (mut counter, vips) = (
            std::mem::take(self),
            BTreeSet::from_iter(vips.iter().copied()),
        );
        let scanned = tokio::task::spawn_blocking(move || {
            let begun = Instant::now();
            let list = counter.scan_now(&vips, nat);
            counter.next = Some(begun + begun.elapsed() * COUNTING_SHARE);
            (counter, list)
        });
        let list;
        (*self, list) = scanned.await.ok()?;
        list
    }

    fn scan_now(&mut self, vips: &BTreeSet<IpAddr>, nat: Option<IpAddr>) -> Option<v1::Sockets> {
        self.count = None;
        let listeners = tcp_sockets::listeners(&crate::Linux).ok()?;
        let open = tcp_sockets::open(SOCKETS_MAX).ok()?.into_iter();
        // A scan may never meet a short connection, but its TIME-WAIT shows the endpoint too.
        let closed = tcp_sockets::closed(CLOSED_MAX).unwrap_or_default();
        let closed = closed.into_iter().map(|it| (it, false));
        let translated = conntrack::translated(SOCKETS_MAX);
        let is_served = |address| vips.contains(&address) || nat == Some(address);
        self.endpoints.retain(|local, inode| match inode {
            Some(inode) => listeners.iter().any(|it| it.inode == *inode),
            None => translated.is_ok() && is_served(local.ip()),
        });
        let (mut count, mut found) = (0, BTreeSet::new());
        for (socket, is_open) in open.map(|it| (it, true)).chain(closed) {
            let local = SocketAddr::new(socket.address.ip().to_canonical(), socket.address.port());
            count += u64::from(vips.contains(&local.ip()) && socket.is_established());
            let mut at_port = listeners
                .iter()
                .filter(|it| it.address.port() == local.port());
            if is_served(local.ip())
                && let Some(listener) = at_port.find(|it| it.accepts(local.ip()))
            {
                self.endpoints.entry(local).or_insert(Some(listener.inode));
                found.extend(is_open.then(|| ServerSockets::fingerprint(local, socket.peer)));
            }
        }
        for connection in translated.iter().flatten() {
            let (local, peer) = (connection.address, connection.peer);
            if is_served(local.ip()) {
                count += u64::from(vips.contains(&local.ip()) && connection.is_established());
                self.endpoints.insert(local, None);
                found.extend(
                    connection
                        .is_open()
                        .then(|| ServerSockets::fingerprint(local, peer)),
                );
            }
        }
        self.count = (!vips.is_empty()).then_some(count);
        let fingerprints = Vec::from_iter(found.union(&self.previous).copied());
        self.previous = found;
        let is_due = self.next_list.is_none_or(|next| next <= Instant::now());
        if !is_due || self.endpoints.is_empty() || fingerprints.len() > LISTED_MAX {
            return None;
        }
        self.next_list =
            Some(Instant::now() + LISTING_PAUSE_EACH * u32::try_from(fingerprints.len()).ok()?);
        let endpoints = self.endpoints.keys().take(ENDPOINTS_MAX);
        Some(v1::Sockets {
            endpoints: endpoints.map(ToString::to_string).collect(),
            fingerprints,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn the_load_of_a_minute_is_the_first_number() {
        assert_eq!(parse_load("0.42 0.30 0.21 2/345 6789\n"), Some(0.42));
        for text in ["", "x", "nan 0 0"] {
            assert_eq!(parse_load(text), None, "{text}");
        }
    }

    #[test]
    fn a_connection_is_listed_until_its_program_closes_it() {
        let listener = TcpListener::bind("127.77.66.55:0").unwrap();
        let (local, mut counter) = (listener.local_addr().unwrap(), ConnectionCounter::default());
        // The kernel may skip or repeat a socket while others come and go.
        let mut expect = |count, fingerprints: Option<Vec<u32>>| {
            assert!(
                (0..100).any(|_| {
                    counter.next_list = None;
                    let list = counter.scan_now(&[local.ip()].into(), None);
                    counter.count == Some(count) && list.map(|it| it.fingerprints) == fingerprints
                }),
                "{count}, {fingerprints:?}"
            );
        };
        // Docker listens on a published port too, but its connections are elsewhere.
        expect(0, None);
        let _client = TcpStream::connect(local).unwrap();
        let (server, peer) = listener.accept().unwrap();
        expect(1, Some(vec![ServerSockets::fingerprint(local, peer)]));
        drop(server);
        expect(0, Some(vec![]));
    }

    #[test]
    fn a_connection_that_no_scan_has_met_shows_its_endpoint() {
        let listener = TcpListener::bind("127.77.66.56:0").unwrap();
        let (local, mut counter) = (listener.local_addr().unwrap(), ConnectionCounter::default());
        let client = TcpStream::connect(local).unwrap();
        drop(listener.accept().unwrap());
        drop(client);
        let list = (0..100).find_map(|_| counter.scan_now(&[local.ip()].into(), None));
        let list = list.unwrap();
        assert_eq!(list.endpoints, [local.to_string()]);
        assert_eq!(list.fingerprints, Vec::<u32>::new());
    }
}
