//! A connection counts while it is open, and only its own packets can end it (ADR-0016). Each
//! property runs on random sequences. `hashing::stalls` has the one about a stalled log.

use std::collections::{BTreeMap, BTreeSet};

use dataplane_wire::tcp::Tcp;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};

use super::blind::numbered;
use super::nat::{SERVER_MAC, from_server};
use super::phases::Pair;
use super::*;
use crate::ServerSockets;
use crate::testing::{FIN, RST};

/// Gives an ATM a list of server 0 that has these client ports at a port of the VIP.
pub(super) fn list(atm: &mut Rig, vip_port: u16, ports: impl IntoIterator<Item = u16>) {
    let local = (VIP, vip_port).into();
    let fingerprint = |port: u16| ServerSockets::fingerprint(local, (CLIENT, port).into());
    let fingerprints = BTreeSet::from_iter(ports.into_iter().map(fingerprint));
    let list = ServerSockets {
        endpoints: [local].into(),
        fingerprints: fingerprints.into_iter().collect(),
    };
    atm.forwarder
        .set_server_sockets(SERVERS[0].into(), list.into(), atm.now);
    atm.sleep(Duration::ZERO);
}

fn live(atm: &Rig) -> usize {
    let loads = atm.forwarder.loads();
    loads.values().map(|it| it.live as usize).sum()
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Open,
    ClientAck,
    ClientData,
    ServerAck,
    /// The client sends this flag.
    ClientClose(u8),
    ServerClose(u8),
    Sleep(u32),
    Switchover,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Socket {
    Open,
    /// The server has sent its FIN, and the client may still send.
    CloseWait,
    /// The client has sent its FIN.
    FinWait,
    Reset,
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        3 => Just(Event::Open),
        4 => select(vec![Event::ClientAck, Event::ClientData, Event::ServerAck]),
        1 => select(vec![FIN, RST]).prop_map(Event::ClientClose),
        2 => select(vec![FIN, FIN, RST]).prop_map(Event::ServerClose),
        2 => select(vec![1, 5, 40]).prop_map(Event::Sleep),
        1 => Just(Event::Switchover),
    ]
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Send(u16, u8, &'static [u8]),
    /// The server lists the client ports whose bits are set, whether or not that is true.
    List(u8),
    Sleep(u32),
    /// Other clients fill the table with connections that end with this flag, or stay open.
    Crowd(u8),
    RemoveServer,
    Crash,
    Switchover,
}

fn step() -> impl Strategy<Value = Step> {
    let segment = select(vec![
        (ACK, &b""[..]),
        (ACK, b""),
        (ACK, b""),
        (ACK, b"x"),
        (SYN, b""),
        (FIN | ACK, b""),
        (RST, b""),
    ]);
    prop_oneof![
        6 => (1_u16..5, segment).prop_map(|(port, (flags, data))| Step::Send(port, flags, data)),
        6 => (0_u8..32).prop_map(Step::List),
        6 => select(vec![2, 40, 40, 250]).prop_map(Step::Sleep),
        2 => select(vec![FIN, ACK]).prop_map(Step::Crowd),
        2 => select(vec![Step::RemoveServer, Step::Crash, Step::Switchover]),
    ]
}

fn small_table() -> ForwardingTable {
    ForwardingTable {
        replicates_phases: true,
        connections_max: 32,
        ..table()
    }
}

/// Returns, after each step, the verdict and the client ports that have entries.
fn history(steps: &[Step], has_lists: bool) -> Vec<(Option<Verdict>, Vec<u16>)> {
    let mut pair = Pair::with(|_| ());
    pair.active.install(small_table());
    pair.backup.install(small_table());
    for port in 1..5 {
        assert_eq!(pair.send(port, QUORUM, &[SYN, ACK]), Verdict::Transmit);
    }
    let mut crowd = 100..;
    Vec::from_iter(steps.iter().map(|step| {
        let mut verdict = None;
        match *step {
            Step::Send(port, flags, data) => {
                verdict = Some(pair.active.packet(&tcp(port, QUORUM, flags, data)));
            }
            Step::List(bits) => {
                for atm in [&mut pair.active, &mut pair.backup] {
                    // A list wakes the forwarder, which then also ends what has just expired.
                    atm.tick();
                    atm.sleep(Duration::ZERO);
                    if has_lists {
                        list(atm, QUORUM, (1..5).filter(|port| bits >> port & 1 == 1));
                    }
                }
            }
            Step::Sleep(seconds) => pair.sleep(seconds * SECOND),
            Step::Crowd(last) => {
                for port in crowd.by_ref().take(28) {
                    verdict = Some(pair.send(port, QUORUM, &[SYN, ACK, last | ACK]));
                }
            }
            Step::RemoveServer => {
                let mut table = small_table();
                table.services[0].offering.clear();
                pair.active.install(table.clone());
                pair.backup.install(table);
            }
            Step::Crash => pair.crash(),
            Step::Switchover => pair.switch_over(),
        }
        pair.commit();
        let Rig { forwarder, now, .. } = &pair.active;
        let has_entry = |port: &u16| forwarder.progress(&key(*port, 1), *now, |_| None).is_some();
        let ports = (1..5).chain(100..crowd.start);
        (verdict, ports.filter(has_entry).collect())
    }))
}

/// A client that may have `LIMIT` connections to a server whose packets bypass the ATM.
struct Client {
    rig: Rig,
    /// False if a firewall drops the ATM's questions.
    answers: bool,
    /// The ports of the open sockets, each with the time of its last packet.
    sockets: BTreeMap<u16, Instant>,
    /// The times at which sockets have ended unseen.
    lost: Vec<Instant>,
    last_port: u16,
}

const LIMIT: u32 = 3;

impl Client {
    fn new(limit: u32, answers: bool) -> Self {
        let mut table = table();
        table.connections_max = 1000;
        table.services[2].max_per_client = Some(limit);
        let mut client = Self {
            rig: Rig::active(),
            answers,
            sockets: BTreeMap::new(),
            lost: Vec::new(),
            last_port: 0,
        };
        client.rig.install(table);
        client.sleep(Duration::ZERO);
        client
    }

    fn sleep(&mut self, time: Duration) {
        self.rig.sleep(time);
        self.rig.resolve_neighbours();
    }

    fn send(&mut self, port: u16) {
        assert_eq!(self.rig.tcp(port, UNREPLICATED, ACK), Verdict::Transmit);
        self.sockets.insert(port, self.rig.now);
    }

    /// Sends a SYN from a new port. Returns its verdict, and the port and number of each question.
    fn syn(&mut self, port: u16) -> (Verdict, Vec<(u16, u32)>) {
        self.rig.sent();
        let verdict = self.rig.tcp(port, UNREPLICATED, SYN);
        let sent = self.rig.sent().into_iter();
        let questions = sent.filter(|_| verdict == Verdict::Challenge).map(|frame| {
            assert!(checker::is_right(&frame, Offload::default()));
            assert_eq!(ipv4_of(&frame).get_destination(), CLIENT);
            let header = Tcp::parse(&frame[34..]).unwrap();
            assert_eq!((header.flags, header.source_port), (ACK, UNREPLICATED));
            (header.destination_port, header.acknowledgement)
        });
        (verdict, questions.collect())
    }

    fn deny(&mut self, (port, number): (u16, u32)) {
        let reset = numbered(tcp(port, UNREPLICATED, RST, b""), 4, number);
        assert_eq!(self.rig.packet(&reset), Verdict::Challenge);
    }

    /// Connects as TCP does, with one retransmission. Returns false if it is refused.
    fn connect(&mut self) -> bool {
        self.last_port += 1;
        let (mut verdict, questions) = self.syn(self.last_port);
        for (port, number) in questions {
            match (self.answers, self.sockets.contains_key(&port)) {
                (false, _) => {}
                (true, true) => self.send(port),
                (true, false) => self.deny((port, number)),
            }
        }
        if verdict == Verdict::Challenge {
            self.sleep(SECOND);
            (verdict, _) = self.syn(self.last_port);
        }
        if verdict == drop(DropReason::ClientFull) {
            return false;
        }
        assert_eq!(verdict, Verdict::Transmit);
        self.send(self.last_port);
        true
    }
}

#[derive(Clone, Copy, Debug)]
enum Deed {
    Connect,
    Send(Index),
    /// The server resets a connection, or the client forgets it.
    Lose(Index),
    Sleep(u64),
}

fn deed() -> impl Strategy<Value = Deed> {
    prop_oneof![
        5 => Just(Deed::Connect),
        1 => any::<Index>().prop_map(Deed::Send),
        2 => any::<Index>().prop_map(Deed::Lose),
        3 => select(vec![300, 2000, 6000, 40_000]).prop_map(Deed::Sleep),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn a_connection_counts_until_either_side_is_seen_to_close_it(
        events in vec((event(), any::<Index>()), 1..50),
    ) {
        let mut pair = Pair::with(|it| it.services[4].replication = Replication::Quorum);
        let mut sockets = Vec::new();
        for (event, pick) in [(Event::Open, events[0].1)].into_iter().chain(events) {
            let at = pick.index(sockets.len().max(1));
            let (port, socket) = (u16::try_from(at + 1).unwrap(), sockets.get(at).copied());
            let client = |flags, data| tcp(port, NAT, flags, data).frame(ROUTER, ATM);
            let server = |flags| from_server((CLIENT, port), NAT, flags, b"").frame(SERVER_MAC, ATM);
            let may_send = matches!(socket, Some(Socket::Open | Socket::CloseWait));
            let mut pass = |frame: Vec<u8>| pair.active.raw(&frame);
            match event {
                Event::Open => {
                    sockets.push(Socket::Open);
                    let port = u16::try_from(sockets.len()).unwrap();
                    prop_assert_eq!(pair.send(port, NAT, &[SYN, ACK]), Verdict::Transmit);
                }
                Event::Sleep(seconds) => pair.sleep(seconds * SECOND),
                Event::Switchover => pair.switch_over(),
                _ if socket == Some(Socket::Reset) => {}
                Event::ClientAck => _ = pass(client(ACK, b"")),
                Event::ServerAck => _ = pass(server(ACK)),
                Event::ClientData if may_send => {
                    prop_assert_eq!(pass(client(ACK, b"x")), Verdict::Transmit);
                    sockets[at] = Socket::Open;
                }
                Event::ClientData => {}
                Event::ClientClose(flag) => {
                    _ = pass(client(flag | ACK, b""));
                    sockets[at] = if flag == FIN { Socket::FinWait } else { Socket::Reset };
                }
                Event::ServerClose(flag) => {
                    _ = pass(server(flag | ACK));
                    if flag == RST {
                        sockets[at] = Socket::Reset;
                    } else if may_send {
                        sockets[at] = Socket::CloseWait;
                    }
                }
            }
            pair.commit();
            let open = sockets.iter().filter(|it| **it == Socket::Open);
            prop_assert_eq!(live(&pair.active), open.count(), "after {:?}", event);
        }
    }

    #[test]
    fn no_list_changes_what_is_forwarded_or_kept(steps in vec(step(), 1..25)) {
        prop_assert_eq!(history(&steps, true), history(&steps, false));
    }

    #[test]
    fn a_silent_connection_counts_if_the_latest_list_or_a_later_packet_shows_it(
        rounds in vec((0_u8..32, 0_u8..32), 1..6),
    ) {
        let mut pair = Pair::with(|_| ());
        for port in 1..5 {
            prop_assert_eq!(pair.send(port, QUORUM, &[SYN, ACK]), Verdict::Transmit);
        }
        let ports = |bits: u8| (1_u16..5).filter(move |port| bits >> port & 1 == 1);
        for (listed, keepalives) in rounds {
            pair.sleep(TIMEOUT + SECOND);
            list(&mut pair.active, QUORUM, ports(listed));
            prop_assert_eq!(live(&pair.active), ports(listed).count());
            for port in ports(keepalives) {
                prop_assert_eq!(pair.send(port, QUORUM, &[ACK]), Verdict::Transmit);
            }
            prop_assert_eq!(live(&pair.active), ports(listed | keepalives).count());
        }
    }

    #[test]
    fn a_client_is_refused_on_a_verified_count_and_on_no_other(
        answers in any::<bool>(),
        deeds in vec(deed(), 1..50),
    ) {
        let mut client = Client::new(LIMIT, answers);
        // Answers hold for 5 s. Without them, a packet vouches for `ConnectionTimeout` before that.
        let evidence = if answers { 5 * SECOND } else { TIMEOUT + 6 * SECOND };
        for deed in deeds {
            let ports = Vec::from_iter(client.sockets.keys().copied());
            match deed {
                Deed::Connect => {
                    let (before, is_served) = (client.sockets.clone(), client.connect());
                    let now = client.rig.now;
                    if is_served {
                        let known = before.values().filter(|it| answers || now < **it + TIMEOUT);
                        prop_assert!(known.count() < LIMIT as usize, "the limit holds");
                    } else {
                        let recent = client.sockets.values().chain(&client.lost);
                        let recent = recent.filter(|it| now < **it + evidence);
                        prop_assert!(recent.count() >= LIMIT as usize, "the count is verified");
                    }
                }
                Deed::Sleep(ms) => client.sleep(Duration::from_millis(ms)),
                Deed::Send(_) | Deed::Lose(_) if ports.is_empty() => {}
                Deed::Send(pick) => client.send(*pick.get(&ports)),
                Deed::Lose(pick) => {
                    let last_packet = client.sockets.remove(pick.get(&ports));
                    client.lost.extend(last_packet);
                }
            }
            let counted = live(&client.rig);
            prop_assert!(counted >= client.sockets.len(), "a drain waits for every open one");
        }
    }
}

#[test]
fn a_servers_list_stands_in_for_the_answers_until_it_is_old() {
    let mut client = Client::new(LIMIT, false);
    assert_eq!([(); 3].map(|()| client.connect()), [true; 3]);
    client.sleep(2 * TIMEOUT);
    list(&mut client.rig, UNREPLICATED, 1..=3);
    assert!(!client.connect());
    client.sleep(3 * TIMEOUT);
    assert!(client.connect());
}

/// A NAT router with conntrack takes the question for invalid, and answers it itself.
#[test]
fn a_wrong_denial_ends_no_connection() {
    let mut client = Client::new(1, true);
    assert!(client.connect());
    let (_, questions) = client.syn(2);
    client.deny(questions[0]);
    assert_eq!((client.rig.sent().len(), live(&client.rig)), (0, 0));
    client.sleep(Duration::from_mins(50));
    client.send(1);
    assert_eq!(live(&client.rig), 1);
}

#[test]
fn syns_cause_a_bounded_number_of_questions_and_reach_every_connection() {
    let mut client = Client::new(600, true);
    assert!((0..600).all(|_| client.connect()));
    let mut asked = BTreeSet::new();
    let mut attempt = |client: &mut Client| {
        let (verdict, questions) = client.syn(1000);
        asked.extend(questions.iter().map(|(port, _)| *port));
        client.sleep(SECOND / 2);
        (verdict == Verdict::Challenge).then_some(questions.len())
    };
    let attempts = [(); 6].map(|()| attempt(&mut client));
    let expected = [Some(256), Some(256), Some(88), Some(0), None, None];
    assert_eq!((attempts, asked.len()), (expected, 600));
}
