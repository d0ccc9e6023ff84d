//! The clients: just enough TCP to connect, ask, keep silent and close. They judge what they get.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use checkers::Checker;
use checkers::history::Tally;
use dataplane_core::testing::{ACK, FIN, PSH, RST, SYN};
use everyday::{Kind, Visit};
use model::Instant;
use model::connections::ConnectionKey;

use crate::atms::COMMIT;
use crate::day::Phase;
use crate::network::Segment;
use crate::site::{COUNTED_PORT, Host, SERVERS};

const ROUND_TRIP: Duration = Duration::from_millis(20);
/// The first retransmission timeout (RFC 6298 §2.1). It doubles with each try.
const TIMEOUT: Duration = Duration::from_secs(1);
/// A client gives up after this many transmissions, which take 7 s.
const TRIES_MAX: u32 = 3;
/// The lead over the least loaded server that `wlc` may allow, for handshakes under way.
const LEAD_MAX: u32 = 2;
/// A successor may not know of the connections that opened or closed this shortly before a crash.
const IN_DOUBT: Duration = Duration::from_secs(3);
/// It counts such a closed one until the idle timeout, because these servers have no agent.
const COUNTED_FOR: Duration = Duration::from_mins(125);

pub(crate) struct Clients {
    pub(crate) phase: Phase,
    /// The rank of the servers that must get no new connections, and the time since when.
    pub(crate) drained: Option<(u8, Instant)>,
    /// The segments on their way to the active ATM.
    pub(crate) sent: Vec<Segment>,
    pub(crate) tallies: BTreeMap<Phase, Tally>,
    sessions: BTreeMap<SocketAddrV4, Session>,
    timers: BTreeSet<(Instant, SocketAddrV4)>,
    /// The client of each UDP flow, by the number that its datagrams carry.
    flows: BTreeMap<u32, SocketAddrV4>,
    serial: u32,
    /// The times and servers of the latest closes at [`COUNTED_PORT`], and those at the last crash.
    closes: Vec<(Instant, Ipv4Addr)>,
    closes_in_doubt: Vec<(Instant, Ipv4Addr)>,
}

struct Session {
    visit: Visit,
    began: Instant,
    /// True if it has the ports of a closed entry, whose server it keeps unscheduled (ADR-0016).
    is_reuse: bool,
    /// True if it began just before a crash, and has been silent since.
    is_in_doubt: bool,
    /// The segment that awaits its reply, or that follows the current silence.
    next: Segment,
    tries: u32,
    due: Instant,
    /// The number of requests or datagrams that have not got through yet.
    left: u32,
    server: Option<u8>,
    /// The phase in which the ATMs dropped the connection's record. The client notices it later.
    evicted_in: Option<Phase>,
}

impl Clients {
    pub(crate) const fn new() -> Self {
        Self {
            phase: Phase::Calm,
            drained: None,
            sent: Vec::new(),
            tallies: BTreeMap::new(),
            sessions: BTreeMap::new(),
            timers: BTreeSet::new(),
            flows: BTreeMap::new(),
            serial: 0,
            closes: Vec::new(),
            closes_in_doubt: Vec::new(),
        }
    }

    /// Begins a visit, unless its source port is in use.
    pub(crate) fn begin(&mut self, visit: Visit, is_reuse: bool, now: Instant) {
        if self.sessions.contains_key(&visit.from) {
            return;
        }
        // An odd step gives each visit a sequence number of its own, far from the last one.
        self.serial = self.serial.wrapping_add(0x9e37_79b9);
        let next = Segment {
            from: visit.from,
            to: SocketAddrV4::new(Host::for_port(visit.from.port()).vip(), visit.port),
            flags: if visit.kind.is_udp() { 0 } else { SYN },
            sequence: self.serial,
            acknowledged: 0,
        };
        self.sent.push(next);
        // A scanner has no socket either, so its kernel resets the connection.
        if matches!(visit.kind, Kind::Forged | Kind::Scan) {
            return;
        }
        if visit.kind.is_udp() {
            self.sent.extend((1..visit.requests).map(|_| next));
            self.flows.insert(self.serial, visit.from);
        }
        let session = Session {
            visit,
            began: now,
            is_in_doubt: false,
            is_reuse,
            next,
            tries: 1,
            due: now + TIMEOUT,
            left: visit.requests,
            server: None,
            evicted_in: None,
        };
        self.resume(session);
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.timers.first().map(|(due, _)| *due)
    }

    /// Runs the first timer.
    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        let first = self.timers.first().copied();
        let Some(mut session) = first.and_then(|(_, client)| self.take(client)) else {
            return;
        };
        if session.visit.kind.is_udp() || session.tries == TRIES_MAX {
            return self.judge(&session, Some("timed out"), now);
        }
        self.sent.push(session.next);
        session.due = now + TIMEOUT * (1 << session.tries);
        session.tries += 1;
        self.resume(session);
    }

    /// Counts a datagram that has reached a server, and expects no reply.
    pub(crate) fn count_datagram(&mut self, datagram: Segment, now: Instant) {
        if let Some(&to) = self.flows.get(&datagram.sequence) {
            let from = self.sessions[&to].next.to;
            self.receive(
                Segment {
                    from,
                    to,
                    ..datagram
                },
                now,
            );
        }
    }

    pub(crate) fn receive(&mut self, reply: Segment, now: Instant) {
        let Some(mut session) = self.take(reply.to) else {
            if reply.flags == SYN | ACK && !everyday::is_forged(*reply.to.ip()) {
                self.sent.push(reply.reply(RST));
            }
            return;
        };
        let asked = session.next;
        if reply.from != asked.to {
            return self.resume(session);
        } else if reply.flags & RST != 0 {
            return self.judge(&session, Some("was reset"), now);
        } else if asked.flags == 0 {
            session.left -= u32::from(reply.sequence == asked.sequence);
            if session.left == 0 {
                return self.judge(&session, None, now);
            }
        } else if reply.acknowledged == asked.sequence.wrapping_add(1) {
            return self.proceed(session, reply, now);
        } else if asked.flags == SYN {
            // Linux resets an unacceptable ACK, and repeats its SYN at once (RFC 9293 §3.5.1).
            self.sent.push(reply.reply(RST));
            session.due = now + ROUND_TRIP;
        }
        self.resume(session);
    }

    pub(crate) fn note_crash(&mut self, now: Instant) {
        self.closes.retain(|(at, _)| now < *at + IN_DOUBT);
        self.closes_in_doubt = std::mem::take(&mut self.closes);
        for session in self.sessions.values_mut() {
            session.is_in_doubt = now < session.began + IN_DOUBT;
        }
    }

    pub(crate) fn note_eviction(&mut self, key: ConnectionKey) {
        if let IpAddr::V4(client) = key.client
            && let Some(session) = self.sessions.get_mut(&SocketAddrV4::new(client, key.port))
        {
            session.evicted_in = Some(self.phase);
        }
    }

    /// Compares each server's `reported` connections to [`COUNTED_PORT`] with the open ones.
    pub(crate) fn compare_counts(&mut self, reported: &BTreeMap<IpAddr, u32>, now: Instant) {
        for (host, rank) in Host::all().flat_map(|it| (0..SERVERS).map(move |rank| (it, rank))) {
            let (server, open) = (host.server(rank), self.count(host, Some(rank)));
            let shown = reported.get(&server.into()).copied().unwrap_or(0);
            let closes = self
                .closes_in_doubt
                .iter()
                .filter(|(at, _)| now < *at + COUNTED_FOR);
            let closed: u32 = closes.map(|it| u32::from(it.1 == server)).sum();
            let unknown: u32 = self
                .counted(host, Some(rank))
                .map(|it| u32::from(it.is_in_doubt))
                .sum();
            let is_right =
                (open - unknown..=open + closed + self.count(host, None)).contains(&shown);
            let fault = format!("{server} has {open} connections, and the ATM counts {shown}");
            self.record(Checker::Counts, now, (!is_right).then_some(fault));
        }
    }

    /// Takes the next step of a connection whose last segment has been acknowledged.
    fn proceed(&mut self, mut session: Session, reply: Segment, now: Instant) {
        let (mut next, mut pause) = (reply.reply(ACK), ROUND_TRIP);
        if reply.flags & SYN != 0 {
            self.judge(&session, None, now);
            self.judge_choice(&session, reply.server(), now);
            session.server = Some(reply.server());
        } else if reply.flags & FIN != 0 {
            if let Some(rank) = session
                .server
                .filter(|_| session.visit.port == COUNTED_PORT)
            {
                self.closes.retain(|(at, _)| now < *at + IN_DOUBT);
                self.closes
                    .push((now, Host::for_port(session.visit.from.port()).server(rank)));
            }
            self.sent.push(next);
            return self.judge(&session, None, now);
        } else if session.visit.kind == Kind::Vanishing {
            return;
        } else {
            next.acknowledged = reply.sequence;
            session.left -= 1;
            if session.left > 0 {
                pause = session.visit.silence;
            }
        }
        next.flags |= if session.left > 0 { PSH } else { FIN };
        self.resume(Session {
            next,
            tries: 0,
            due: now + pause,
            is_in_doubt: false,
            evicted_in: None,
            ..session
        });
    }

    /// Records the outcome of a UDP flow, of a handshake, or of an open connection.
    fn judge(&mut self, session: &Session, failure: Option<&str>, now: Instant) {
        let Visit {
            kind,
            from,
            requests,
            ..
        } = session.visit;
        let checker = match session.server {
            Some(_) => Checker::OpenKept,
            None if kind.is_udp() => {
                self.flows.remove(&session.next.sequence);
                if kind == Kind::Syslog {
                    Checker::Bursts
                } else {
                    Checker::NewServed
                }
            }
            None => Checker::NewServed,
        };
        let (to, left) = (session.next.to, session.left);
        let describe =
            |how| format!("{kind:?} from {from} to {to} {how}, {left} of {requests} left");
        let tally = self.tallies.entry(session.evicted_in.unwrap_or(self.phase));
        let time = session.began.as_nanos()..now.as_nanos();
        tally
            .or_default()
            .record(checker, time, failure.map(describe));
    }

    /// Judges the scheduler, which has given a new connection to the server of rank `chosen`.
    fn judge_choice(&mut self, session: &Session, chosen: u8, now: Instant) {
        let Visit {
            kind, from, port, ..
        } = session.visit;
        let host = Host::for_port(from.port());
        let server = host.server(chosen);
        if let Some((rank, since)) = self.drained {
            // A reused port keeps its server while the record of its closed entry is in flight.
            let is_wrong = rank == chosen && session.began > since + COMMIT;
            let fault = || format!("{kind:?} from {from} went to the drained {server}");
            self.record(Checker::Drained, now, is_wrong.then(fault));
        } else if port == COUNTED_PORT && host.scheduler() == "scheduler=wlc" && !session.is_reuse {
            let open = Vec::from_iter((0..SERVERS).map(|rank| self.count(host, Some(rank))));
            let is_wrong = open
                .iter()
                .any(|it| it + LEAD_MAX < open[usize::from(chosen)]);
            let fault = || format!("wlc chose {server} among servers with {open:?} connections");
            self.record(Checker::Balanced, now, is_wrong.then(fault));
        }
    }

    fn record(&mut self, checker: Checker, now: Instant, fault: Option<String>) {
        let tally = self.tallies.entry(self.phase).or_default();
        tally.record(checker, now.as_nanos()..now.as_nanos(), fault);
    }

    /// Counts a server's connections to [`COUNTED_PORT`], or with `None` those still connecting.
    fn count(&self, host: Host, server: Option<u8>) -> u32 {
        self.counted(host, server).map(|_| 1).sum()
    }

    fn counted(&self, host: Host, server: Option<u8>) -> impl Iterator<Item = &Session> {
        let wanted = (SocketAddrV4::new(host.vip(), COUNTED_PORT), server);
        let sessions = self.sessions.values();
        sessions.filter(move |it| (it.next.to, it.server) == wanted)
    }

    fn take(&mut self, client: SocketAddrV4) -> Option<Session> {
        let session = self.sessions.remove(&client)?;
        self.timers.remove(&(session.due, client));
        Some(session)
    }

    fn resume(&mut self, session: Session) {
        self.timers.insert((session.due, session.visit.from));
        self.sessions.insert(session.visit.from, session);
    }
}
