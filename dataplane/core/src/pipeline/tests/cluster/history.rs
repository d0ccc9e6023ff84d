//! Checks with random event sequences that a live connection's packets never reach a different
//! server.
//!
//! ATMs apply the log late and may crash. Their proposals are delayed or lost, and any packet may
//! reach any ATM. Meanwhile servers change, clients go idle, and ports are reused. `notes` has
//! further events for addresses with one owner.

use super::*;

const PORTS: u16 = 24;
const STEPS: usize = 1500;
/// The client's handshake timeout, which is shorter than the ATM's.
const HANDSHAKE_MAX: Duration = Duration::from_secs(10);
/// A client that has been silent for this long closes its connection.
const SILENCE_MAX: Duration = Duration::from_mins(120);
/// A connection's number is in the high bits of its sequence and acknowledgement numbers.
const NUMBER_SHIFT: u32 = 21;
/// Marks a SYN as a retransmission. It is removed before the packet is built.
const REPEATED: u8 = 0x80;

/// The latest connection from one port.
struct Connection {
    number: u32,
    /// The server that received the connection's SYN.
    server: Option<usize>,
    /// Set while P2 covers a retransmitted SYN: the first has arrived, and no ATM has lost entries.
    may_repeat: bool,
    /// Set while a retransmitted SYN may wait at an ATM.
    is_repeating: bool,
    is_established: bool,
    is_over: bool,
    /// The time of the latest packet that reached the server, or initially the time of the SYN.
    heard: Instant,
}

pub(super) struct History {
    pub(super) cluster: Cluster,
    random: u64,
    connections: BTreeMap<u16, Connection>,
    is_down: [bool; 3],
    weights: [u16; 3],
    /// The index of the slow ATM, which rarely applies log entries or has its proposals committed.
    pub(super) slow: usize,
    /// The number of packets that have reached their servers after the SYN.
    pub(super) checked: usize,
}

impl History {
    pub(super) const fn new(cluster: Cluster, seed: u64) -> Self {
        Self {
            cluster,
            random: seed,
            connections: BTreeMap::new(),
            is_down: [false; 3],
            weights: [1; 3],
            slow: usize::MAX,
            checked: 0,
        }
    }

    /// Returns a random number. Uses Knuth's MMIX generator, so that seeds stay reproducible.
    pub(super) fn below(&mut self, bound: usize) -> usize {
        self.random = self
            .random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(self.random >> 33).unwrap() % bound
    }

    fn step(&mut self) {
        let atm = self.below(3);
        let is_slow = atm == self.slow && self.below(20) > 0;
        let choice = self.below(1000);
        match choice {
            0..450 => self.send(atm),
            450..900 if is_slow => {}
            450..650 => {
                self.cluster.propose(atm);
            }
            650..800 => {
                self.cluster.apply(atm);
            }
            800..900 => {
                self.cluster.serve(atm);
            }
            900..930 => self.cluster.supervise(),
            930..950 => self.cluster.pass(Duration::from_millis(15)),
            950..960 => {
                self.cluster.run();
                self.slow = self.below(4);
            }
            960..974 => self.pass(&[1, 2, 5]),
            974..982 => self.pass(&[20, 300, 2400, 3600]),
            982..988 => self.change_servers(),
            988..992 => self.lose_proposal(atm),
            992..995 => {
                let cluster = &mut self.cluster;
                cluster.atms[atm].load(&cluster.state, cluster.log.len());
            }
            995..997 => {
                self.cluster.restart(atm);
                if self.cluster.state.owner_of(VIP.into()).is_none() {
                    self.cluster.give(VIP, atm, true);
                }
            }
            _ => {
                let is_ecmp = self.below(4) > 0;
                self.cluster.give(VIP, atm, is_ecmp);
            }
        }
        if choice >= 992 {
            self.abandon_handshakes();
        }
        self.check();
    }

    /// A snapshot, a crash or a move loses the entries of hashed connections. A client may abandon
    /// its handshake then.
    pub(super) fn abandon_handshakes(&mut self) {
        for it in self.connections.values_mut() {
            (it.may_repeat, it.is_over) = (false, it.is_over || it.is_repeating);
        }
    }

    /// Advances the clock by a duration picked at random from `seconds`.
    pub(super) fn pass(&mut self, seconds: &[u32]) {
        let duration = SECOND * seconds[self.below(seconds.len())];
        let now = self.cluster.now + duration;
        for connection in self.connections.values_mut() {
            let patience = if connection.is_established {
                SILENCE_MAX
            } else {
                HANDSHAKE_MAX
            };
            connection.is_over |= connection.heard + patience <= now;
        }
        self.cluster.pass(duration);
    }

    pub(super) fn change_servers(&mut self) {
        let server = self.below(3);
        if self.below(4) > 0 {
            let sets = [[1, 1, 0], [0, 1, 1], [1, 1, 1], [1, 1, 0]];
            let weights = sets[self.below(sets.len())];
            return self.set_weights(weights);
        }
        // Only one server is down at a time.
        let server = self.is_down.iter().position(|it| *it).unwrap_or(server);
        self.is_down[server] ^= true;
        self.cluster.set_health(server, !self.is_down[server]);
        for connection in self.connections.values_mut() {
            connection.is_over |= connection.server == Some(server);
        }
    }

    pub(super) fn set_weights(&mut self, weights: [u16; 3]) {
        let before = self.cluster.state.catalog().targets();
        self.cluster.set_weights(weights);
        self.weights = weights;
        if self
            .cluster
            .state
            .catalog()
            .targets()
            .keys()
            .ne(before.keys())
        {
            (0..3).for_each(|it| self.cluster.set_health(it, !self.is_down[it]));
        }
    }

    /// Times out an ATM's oldest proposal, which may still be committed later.
    pub(super) fn lose_proposal(&mut self, atm: usize) {
        let is_lost = self.below(2) == 0;
        let atm = &mut self.cluster.atms[atm];
        if let Some(Command::Connections { changes, .. }) = atm.proposed.front() {
            let opening = changes.iter().filter(|it| {
                use model::connections::ecmp::EcmpChange::Acquire;
                matches!(it, ConnectionChange::Ecmp(_, Acquire { .. }))
            });
            for key in opening.filter_map(ConnectionChange::key) {
                atm.rig.forwarder.refuse(*key, atm.rig.now);
            }
        }
        if is_lost {
            atm.proposed.pop_front();
        }
    }

    /// Sends the next packet from a random client port. Higher ports are picked less often.
    pub(super) fn send(&mut self, atm: usize) {
        let bound = if self.below(8) == 0 { PORTS } else { PORTS / 2 };
        let port = u16::try_from(self.below(bound.into())).unwrap() + 1;
        let (now, closes) = (self.cluster.now, self.below(8) == 0);
        let known = self.connections.get_mut(&port);
        let (number, flags) = match known {
            // An ATM may still hold the previous SYN, which would disturb a new connection.
            Some(it) if it.server.is_none() && now <= it.heard + SECOND => return,
            // The SYN-ACK is lost, so the client retransmits its SYN.
            Some(it) if it.may_repeat && !it.is_established && !it.is_over && closes => {
                it.is_repeating = true;
                (it.number, SYN | REPEATED)
            }
            Some(it) if it.server.is_some() && !it.is_over => {
                it.is_over = closes;
                (it.number, if closes { FIN | ACK } else { ACK })
            }
            Some(it) => (it.number + 1, SYN),
            None => (1, SYN),
        };
        if flags == SYN {
            let connection = Connection {
                number,
                server: None,
                may_repeat: false,
                is_repeating: false,
                is_established: false,
                is_over: false,
                heard: now,
            };
            self.connections.insert(port, connection);
        }
        let flags = flags & !REPEATED;
        let sequence = (number << NUMBER_SHIFT) + u32::from(flags != SYN);
        let packet = numbered(
            numbered(tcp(port, QUORUM, flags, b""), 4, sequence),
            8,
            sequence,
        );
        let verdict = self.cluster.receive(atm, &packet);
        println!("  port {port}, connection {number}, flags {flags}, at ATM {atm}: {verdict:?}");
        let is_live = |it: &Connection| it.server.is_some() && !it.is_over;
        let is_lost =
            verdict == drop(DropReason::NoConnection) && is_live(&self.connections[&port]);
        assert!(!is_lost, "wrong server for port {port}: none");
    }

    /// Returns the server of a port's connection, if that is open.
    pub(super) fn server_of(&self, port: u16) -> Option<usize> {
        self.connections.get(&port).filter(|it| !it.is_over)?.server
    }

    /// Checks the frames that the ATMs have sent.
    pub(super) fn check(&mut self) {
        let atms = self.cluster.atms.iter_mut();
        let frames: Vec<_> = atms.flat_map(|atm| atm.rig.sent()).collect();
        for frame in frames.iter().filter(|frame| frame[12..14] == [8, 0]) {
            let server = server_of(frame);
            let tcp = &frame[if frame[23] == 4 { 54 } else { 34 }..];
            let port = if server.is_some() {
                [tcp[0], tcp[1]]
            } else {
                [tcp[2], tcp[3]]
            };
            let port = u16::from_be_bytes(port);
            let number = u32::from_be_bytes([tcp[4], tcp[5], tcp[6], tcp[7]]) >> NUMBER_SHIFT;
            let connection = self.connections.get_mut(&port);
            let Some(connection) = connection.filter(|it| it.number == number && !it.is_over)
            else {
                continue;
            };
            if tcp[13] == SYN && connection.server.is_some() {
                let is_kept = server == connection.server;
                assert!(
                    is_kept || !connection.may_repeat,
                    "wrong server for port {port}'s SYN"
                );
                connection.is_over |= !is_kept;
                connection.is_repeating = false;
            } else if tcp[13] == SYN {
                connection.may_repeat = server.is_some_and(|it| self.weights[it] != REMOVED);
                connection.server = server;
                connection.is_over = server.is_some_and(|server| self.is_down[server]);
            } else {
                assert_eq!(server, connection.server, "wrong server for port {port}");
                (connection.is_established, connection.heard) = (true, self.cluster.now);
                self.checked += 1;
            }
        }
    }
}

fn run(seeds: std::ops::Range<u64>) {
    let (mut checked, steps) = (0, seeds.clone().count() * STEPS);
    for seed in seeds {
        println!("seed {seed}");
        let cluster = Cluster::new(if seed % 4 == 3 { "wrr" } else { "auto" });
        let mut history = History::new(cluster, seed);
        for _ in 0..STEPS {
            history.step();
        }
        checked += history.checked;
    }
    println!("{checked} packets checked");
    assert!(checked > steps / 20, "only {checked} packets got through");
}

#[test]
fn no_packet_reaches_another_server() {
    run(0..8);
}

/// Soon after a change of the servers, a new SYN meets an open connection that the kernel has.
#[test]
fn a_syn_that_would_be_hashed_to_the_same_server_is_not_challenged() {
    run(21..22);
}

/// An address owner replaces a record, and then loads a snapshot from before that change.
#[test]
fn a_snapshot_does_not_revive_a_record_that_is_being_replaced() {
    run(40..41);
}

#[test]
#[ignore = "slow: make test-full"]
fn no_packet_reaches_another_server_in_many_histories() {
    run(8..300);
}

#[cfg(feature = "planted")]
#[test]
fn each_planted_bug_is_found() {
    use model::planted::{Bug, on_this_thread};

    for bug in [
        Bug::WatchedIsHashed,
        Bug::LastRecordWins,
        Bug::AnyUserCloses,
        Bug::ProposalUnfenced,
        Bug::EcmpHashCommitEarly,
        Bug::KnownNotRecorded,
        Bug::ForwardWithoutJoin,
    ] {
        let _planted = on_this_thread(bug);
        let panic = std::panic::catch_unwind(|| run(0..300)).expect_err(bug.name());
        let message = panic.downcast_ref::<String>().unwrap();
        assert!(message.contains("wrong server"), "{bug}: {message}");
        println!("{bug} is found");
    }
}
