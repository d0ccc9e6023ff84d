//! Measures this host's load: the load average and its TCP connections.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use dataplane_core::ServerSockets;
use model::server::{Method, ServerSpec};
use proto::server::v1;

use crate::host::conntrack::{self, Translated};
use crate::host::tcp_sockets::{self, TcpSocket};

/// The maximum number of sockets scanned, which takes about half a second of CPU
/// time. Above this limit, no connection count is reported.
const SOCKETS_MAX: usize = 400_000;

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
    /// The endpoints at which this host has translated a connection. A rule has no listener, and
    /// the conntrack entries that show it expire.
    translated: BTreeSet<SocketAddr>,
    /// The fingerprints of the last scan. The kernel may skip a socket while others come and go, so
    /// a list has those of two scans.
    previous: BTreeSet<u32>,
}

impl ConnectionCounter {
    /// Updates the count if a scan is due. Returns the connections to the VIPs of `part` and to the
    /// address of a NAT server, if a list is due as well.
    pub(super) async fn scan(&mut self, part: Option<&ServerSpec>) -> Option<v1::Sockets> {
        let Some(part) = part.filter(|it| !it.vips.is_empty() || it.method == Method::Nat) else {
            *self = Self::default();
            return None;
        };
        if self.next.is_some_and(|next| Instant::now() < next) {
            return None;
        }
        let (mut counter, part) = (std::mem::take(self), part.clone());
        let scanned = tokio::task::spawn_blocking(move || {
            let begun = Instant::now();
            let translated = conntrack::translated(SOCKETS_MAX).ok();
            let list = counter.scan_now(&part, translated.as_deref());
            counter.next = Some(begun + begun.elapsed() * COUNTING_SHARE);
            (counter, list)
        });
        let list;
        (*self, list) = scanned.await.ok()?;
        list
    }

    /// `translated` is `None` if conntrack cannot be read.
    fn scan_now(
        &mut self,
        part: &ServerSpec,
        translated: Option<&[Translated]>,
    ) -> Option<v1::Sockets> {
        self.count = None;
        let listeners = tcp_sockets::listeners(&crate::Linux).ok()?;
        let vips = BTreeSet::from_iter(part.vips.iter().copied());
        let is_served = |address| vips.contains(&address) || nat_address(part) == Some(address);
        let (mut count, mut found, mut in_use) = (0, BTreeSet::new(), BTreeSet::new());
        for socket in tcp_sockets::open(SOCKETS_MAX).ok()? {
            let local = SocketAddr::new(socket.address.ip().to_canonical(), socket.address.port());
            count += u64::from(vips.contains(&local.ip()) && socket.is_established());
            let accepts =
                |it: &TcpSocket| it.address.port() == local.port() && it.accepts(local.ip());
            if is_served(local.ip()) && listeners.iter().any(accepts) {
                in_use.insert(local);
                found.insert(ServerSockets::fingerprint(local, socket.peer));
            }
        }
        self.translated
            .retain(|local| translated.is_some() && is_served(local.ip()));
        for connection in translated.unwrap_or_default() {
            let (local, peer) = (connection.address, connection.peer);
            if is_served(local.ip()) {
                count += u64::from(vips.contains(&local.ip()) && connection.is_established());
                self.translated.insert(local);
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
        // Docker listens at a published port too, but only conntrack shows its connections.
        let listening = listening(part, &listeners).filter(|_| translated.is_some());
        let mut endpoints = BTreeSet::new();
        let all = in_use.into_iter().chain(self.translating(part));
        for local in all.chain(listening) {
            endpoints.insert(local);
            if endpoints.len() == ENDPOINTS_MAX {
                break;
            }
        }
        let is_due = self.next_list.is_none_or(|next| next <= Instant::now());
        if !is_due || endpoints.is_empty() || fingerprints.len() > LISTED_MAX {
            return None;
        }
        self.next_list =
            Some(Instant::now() + LISTING_PAUSE_EACH * u32::try_from(fingerprints.len()).ok()?);
        Some(v1::Sockets {
            endpoints: endpoints.iter().map(ToString::to_string).collect(),
            fingerprints,
        })
    }

    /// Returns the endpoints whose connections are in conntrack. One program translates all the
    /// `dnat_vips`, so a connection to any of them shows that it uses conntrack and not BPF.
    fn translating(&self, part: &ServerSpec) -> impl Iterator<Item = SocketAddr> {
        let is_dnat = |local: &SocketAddr| part.dnat_vips.binary_search(&local.ip()).is_ok();
        let uses_conntrack = self.translated.iter().any(is_dnat);
        let whole = part.dnat_vips.iter().filter(move |_| uses_conntrack);
        let single = self.translated.iter().filter(move |it| !is_dnat(it));
        single.copied().chain(whole.map(|vip| (*vip, 0).into()))
    }
}

fn nat_address(part: &ServerSpec) -> Option<IpAddr> {
    (part.method == Method::Nat).then_some(part.address)
}

/// Returns the endpoints of `part` that lead to a listener. The connections of other endpoints may
/// be forwarded by a BPF program, and no scan finds those.
fn listening(part: &ServerSpec, listeners: &[TcpSocket]) -> impl Iterator<Item = SocketAddr> {
    listeners.iter().flat_map(move |listener| {
        let port = listener.address.port();
        // The agent does not know the ports of `nat` services.
        let is_service = part.ports.tcp.contains(port);
        let vips = part.vips.iter().copied().take_while(move |_| is_service);
        vips.filter(|vip| part.dnat_vips.binary_search(vip).is_err())
            .chain(nat_address(part))
            .filter(|address| listener.accepts(*address))
            .map(move |address| SocketAddr::new(address, port))
    })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use model::server::ServicePorts;

    use super::*;

    #[test]
    fn the_load_of_a_minute_is_the_first_number() {
        assert_eq!(parse_load("0.42 0.30 0.21 2/345 6789\n"), Some(0.42));
        for text in ["", "x", "nan 0 0"] {
            assert_eq!(parse_load(text), None, "{text}");
        }
    }

    /// Returns a `direct` server with the one service `local`.
    fn server_of(local: SocketAddr) -> ServerSpec {
        let mut part = ServerSpec {
            name: "serv1".to_owned(),
            address: [127, 77, 66, 1].into(),
            vips: vec![local.ip()],
            dnat_vips: Vec::new(),
            ports: ServicePorts::default(),
            method: Method::Direct,
            nat_gateway: None,
        };
        part.ports.tcp = [local.port()..=local.port()].into_iter().collect();
        part
    }

    /// Returns the endpoints that a new agent lists. The kernel may skip a socket in one scan.
    fn endpoints(part: &ServerSpec, translated: Option<&[Translated]>) -> Vec<String> {
        let list = (0..20).find_map(|_| ConnectionCounter::default().scan_now(part, translated));
        list.unwrap_or_default().endpoints
    }

    #[test]
    fn a_connection_is_listed_until_its_program_closes_it() {
        let listener = TcpListener::bind("127.77.66.55:0").unwrap();
        let (local, mut counter) = (listener.local_addr().unwrap(), ConnectionCounter::default());
        // The kernel may skip or repeat a socket while others come and go.
        let mut expect = |count, fingerprints: Vec<u32>| {
            assert!(
                (0..100).any(|_| {
                    counter.next_list = None;
                    let list = counter.scan_now(&server_of(local), Some(&[]));
                    counter.count == Some(count)
                        && list.is_some_and(|it| it.fingerprints == fingerprints)
                }),
                "{count}, {fingerprints:?}"
            );
        };
        expect(0, vec![]);
        let _client = TcpStream::connect(local).unwrap();
        let (server, peer) = listener.accept().unwrap();
        expect(1, vec![ServerSockets::fingerprint(local, peer)]);
        drop(server);
        expect(0, vec![]);
    }

    #[test]
    fn a_listener_is_listed_before_any_connection_unless_it_may_be_bypassed() {
        let listener = TcpListener::bind("127.77.66.56:0").unwrap();
        let local = listener.local_addr().unwrap();
        let mut part = server_of(local);
        assert_eq!(endpoints(&part, Some(&[])), [local.to_string()]);
        assert_eq!(endpoints(&part, None), [""; 0]);
        part.dnat_vips.push(local.ip());
        assert_eq!(endpoints(&part, Some(&[])), [""; 0]);
        (part.method, part.address, part.vips) = (Method::Nat, local.ip(), Vec::new());
        assert!(endpoints(&part, Some(&[])).contains(&local.to_string()));
    }

    #[test]
    fn one_translated_connection_covers_all_vips_that_another_program_translates() {
        let mut part = server_of("127.77.66.57:80".parse().unwrap());
        part.vips.push([127, 77, 66, 58].into());
        let seen = [Translated {
            address: (part.vips[0], 80).into(),
            peer: "192.0.2.1:40000".parse().unwrap(),
            state: 3,
        }];
        assert!(endpoints(&part, Some(&seen)).contains(&"127.77.66.57:80".to_owned()));
        part.dnat_vips = part.vips.clone();
        let whole = ["127.77.66.57:0", "127.77.66.58:0"];
        assert_eq!(endpoints(&part, Some(&seen)), whole);
    }

    #[test]
    fn among_too_many_endpoints_those_in_use_are_listed() {
        let listener = TcpListener::bind("0.0.0.0:0").unwrap();
        let local = SocketAddr::from(([127, 78, 9, 255], listener.local_addr().unwrap().port()));
        let mut part = server_of(local);
        let vip = |n: u16| IpAddr::from([127, 78, n.to_be_bytes()[0], n.to_be_bytes()[1]]);
        part.vips = (0..10 * 256).map(vip).collect();
        let _client = TcpStream::connect(local).unwrap();
        assert_eq!(endpoints(&part, Some(&[])).len(), ENDPOINTS_MAX);
        assert!((0..100).any(|_| endpoints(&part, Some(&[])).contains(&local.to_string())));
    }
}
