//! An open connection counts until it closes, a successor knows which ones have, and no service
//! takes the table from another (ADR-0016).

use model::connections::phase::Phase;

use super::*;
use crate::Event;
use crate::testing::FIN;

const MINUTE: Duration = Duration::from_mins(1);
const ENTRIES: u16 = 640;

/// An active ATM and its backup, which get the same records.
pub(super) struct Pair {
    pub(super) active: Rig,
    pub(super) backup: Rig,
    epoch: u64,
}

impl Pair {
    fn new() -> Self {
        Self::with(|_| ())
    }

    pub(super) fn with(change: fn(&mut ForwardingTable)) -> Self {
        let [active, backup] = [(); 2].map(|()| {
            let mut table = table();
            table.replicates_phases = true;
            table
                .services
                .push(virtual_service(53, VIP, Protocol::Udp, UDP, &[(0, 1)]));
            table.services[6].replication = Replication::Quorum;
            change(&mut table);
            Rig::with(table, ENTRIES.into(), ENTRIES.into())
        });
        let mut pair = Self {
            active,
            backup,
            epoch: 0,
        };
        pair.crash();
        pair
    }

    /// The backup takes over with the records that are committed.
    pub(super) fn crash(&mut self) {
        self.active.revoke_lease();
        self.active.out = Capture::default();
        self.active
            .set_other_atms(one_other_atm([10, 1, 0, 11].into(), true));
        self.active.sleep(Duration::ZERO);
        std::mem::swap(&mut self.active, &mut self.backup);
        self.epoch += 1;
        self.active.set_other_atms(OtherAtms::default());
        self.active.lease(self.epoch, at(0) + 1000 * MINUTE);
        self.active.sleep(Duration::ZERO);
        self.active.resolve_neighbours();
    }

    pub(super) fn switch_over(&mut self) {
        self.active.revoke_lease();
        self.active.out.updated = self.active.forwarder.handover(self.active.now).updates;
        self.commit();
        self.crash();
    }

    pub(super) fn commit(&mut self) {
        let out = &mut self.active.out;
        let mut changes = Vec::from_iter(out.closed.drain(..).map(ConnectionChange::Close));
        changes.extend(
            out.opened
                .drain(..)
                .map(|it| ConnectionChange::Open(it.0, it.1)),
        );
        changes.extend(
            out.updated
                .drain(..)
                .map(|it| ConnectionChange::Update(it.0, it.1)),
        );
        self.active.commit(&changes);
        self.backup.commit(&changes);
    }

    pub(super) fn sleep(&mut self, time: Duration) {
        for _ in 0..time.as_secs() {
            self.active.sleep(SECOND);
            self.backup.now = self.active.now;
            self.commit();
        }
        self.active.resolve_neighbours();
    }

    /// Sends one segment for each of `flags`, and returns the last one's verdict.
    pub(super) fn send(&mut self, from: u16, to: u16, flags: &[u8]) -> Verdict {
        flags.iter().fold(Verdict::Host, |_, flags| {
            let verdict = self.active.tcp(from, to, *flags);
            self.commit();
            verdict
        })
    }

    fn open(&mut self, port: u16) {
        assert_eq!(self.send(port, QUORUM, &[SYN, ACK]), Verdict::Transmit);
    }

    fn visit(&mut self, port: u16) {
        let _verdict = self.send(port, QUORUM, &[SYN, ACK, FIN | ACK]);
    }

    fn datagram(&mut self, port: u16) -> Verdict {
        self.active
            .packet(&Packet::udp((CLIENT, port), (VIP, UDP), b"?"))
    }

    /// Returns the number of connections that count, and that of all entries.
    pub(super) fn counts(&self) -> (u32, usize) {
        let forwarder = &self.active.forwarder;
        (
            forwarder.loads().values().map(|it| it.live).sum(),
            forwarder.connections(),
        )
    }

    fn has(&self, port: u16) -> bool {
        let Rig { forwarder, now, .. } = &self.active;
        forwarder.progress(&key(port, 1), *now, |_| None).is_some()
    }
}

#[test]
fn a_silent_connection_counts_until_its_idle_timeout() {
    let mut pair = Pair::new();
    pair.open(1);
    pair.sleep(123 * MINUTE);
    assert_eq!(pair.counts(), (1, 1));
    pair.sleep(2 * MINUTE);
    assert_eq!(pair.counts(), (0, 0));
}

#[test]
fn a_service_has_its_own_idle_timeout() {
    let mut pair = Pair::with(|it| it.services[0].idle_timeout = Some(10 * SECOND));
    let _verdict = pair.send(1, ASYNC, &[SYN, ACK]);
    pair.open(2);
    pair.sleep(9 * SECOND);
    assert_eq!(pair.counts(), (2, 2));
    pair.sleep(3 * SECOND);
    assert_eq!((pair.counts(), pair.has(2)), ((1, 1), false));
}

#[test]
fn a_successor_tells_closed_connections_from_open_ones() {
    let mut pair = Pair::new();
    pair.open(1);
    pair.visit(2);
    let _verdict = pair.send(3, QUORUM, &[SYN]);
    assert_eq!(pair.datagram(4), Verdict::Held);
    pair.commit();
    pair.sleep(4 * SECOND);
    pair.crash();
    pair.sleep(MINUTE);
    assert_eq!(pair.counts(), (1, 3));
    pair.crash();
    pair.sleep(3 * MINUTE);
    assert_eq!((pair.counts(), pair.has(1)), ((1, 1), true));
}

#[test]
fn switchovers_leave_the_table_as_it_would_have_been() {
    let history = |switches_over: bool| {
        let mut pair = Pair::new();
        Vec::from_iter((0..130).map(|minute| {
            pair.open(1000 + minute);
            pair.sleep(35 * SECOND);
            pair.visit(2000 + minute);
            if switches_over {
                pair.switch_over();
            }
            pair.sleep(25 * SECOND);
            pair.counts()
        }))
    };
    for (with, without) in history(true).into_iter().zip(history(false)) {
        // Ages are replicated in whole seconds.
        assert!(
            with.0.abs_diff(without.0) <= 1 && with.1.abs_diff(without.1) <= 1,
            "{with:?}, not {without:?}"
        );
    }
}

#[test]
fn a_keepalive_after_two_hours_survives_a_crash() {
    let mut pair = Pair::new();
    pair.open(1);
    pair.sleep(120 * MINUTE);
    assert_eq!(pair.send(1, QUORUM, &[ACK]), Verdict::Transmit);
    pair.sleep(SECOND);
    pair.crash();
    pair.sleep(120 * MINUTE);
    assert_eq!(pair.counts(), (1, 1));
}

#[test]
fn ordinary_keepalives_cost_no_record_and_a_lost_update_is_repeated() {
    let mut pair = Pair::new();
    pair.open(1);
    pair.active.sleep(10 * MINUTE);
    let _ = pair.active.tcp(1, QUORUM, ACK);
    pair.active.sleep(MINUTE);
    assert_eq!(pair.active.out.updated, []);
    let _ = pair.active.tcp(1, QUORUM, FIN | ACK);
    pair.active.sleep(8 * SECOND);
    let phases = Vec::from_iter(pair.active.out.updated.iter().map(|it| it.1.phase));
    assert_eq!(phases, [Phase::Closed; 2]);
}

#[test]
fn a_connection_on_the_ports_of_a_closed_one_survives_a_crash() {
    let mut pair = Pair::new();
    pair.visit(1);
    pair.sleep(MINUTE);
    pair.open(1);
    pair.crash();
    pair.sleep(10 * MINUTE);
    assert_eq!(pair.counts(), (1, 1));
}

#[test]
fn no_update_is_sent_before_every_atm_can_read_it() {
    let mut pair = Pair::with(|table| table.replicates_phases = false);
    pair.visit(1);
    pair.active.sleep(MINUTE);
    assert_eq!(pair.active.out.updated, []);
    assert_eq!(pair.active.forwarder.handover(pair.active.now).updates, []);
    pair.active.install(ForwardingTable {
        replicates_phases: true,
        ..table()
    });
    pair.active.sleep(2 * SECOND);
    assert_eq!(pair.active.out.updated.len(), 1);
}

/// The upgrade of the last ATM is a switchover at level 1, after which the level rises.
#[test]
fn an_upgrade_counts_no_connection_that_had_closed_and_ends_no_silent_one() {
    for switches_back in [false, true] {
        let mut pair = Pair::with(|table| table.replicates_phases = false);
        pair.open(1);
        pair.open(2);
        pair.visit(3);
        pair.switch_over();
        // The last ACK of the closed connection comes late. Port 1 is downloading.
        assert_eq!(pair.send(3, QUORUM, &[ACK]), Verdict::Transmit);
        for _ in 0..10 {
            assert_eq!(pair.send(1, QUORUM, &[ACK]), Verdict::Transmit);
            pair.sleep(SECOND);
        }
        for atm in [&mut pair.active, &mut pair.backup] {
            atm.install(ForwardingTable {
                replicates_phases: true,
                ..table()
            });
        }
        pair.sleep(SECOND);
        if switches_back {
            pair.switch_over();
        }
        pair.sleep(120 * MINUTE);
        assert_eq!(pair.counts().0, 1, "{switches_back}");
        let request = tcp(2, QUORUM, ACK, b"x");
        assert_eq!(pair.active.packet(&request), Verdict::Transmit);
        assert_eq!(pair.counts().0, 2, "{switches_back}");
    }
}

#[test]
fn only_a_full_table_evicts_and_the_longest_idle_first_also_after_a_switchover() {
    let mut pair = Pair::with(|table| table.services.truncate(1));
    (1..ENTRIES).for_each(|port| pair.open(port));
    pair.sleep(MINUTE);
    for port in (1..ENTRIES).filter(|it| *it != 77) {
        let _verdict = pair.send(port, QUORUM, &[ACK]);
    }
    pair.sleep(MINUTE);
    pair.switch_over();
    pair.open(1001);
    assert_eq!(pair.counts().0, u32::from(ENTRIES));
    pair.open(1002);
    assert_eq!((pair.counts().0, pair.has(77)), (ENTRIES.into(), false));
    assert_eq!(pair.active.counters().event(Event::ConnectionEvicted), 1);
}

#[test]
fn a_service_that_fills_the_table_neither_evicts_nor_locks_out_another() {
    let mut pair = Pair::new();
    (1..=10).for_each(|port| pair.open(port));
    pair.sleep(MINUTE);
    for port in 1..=ENTRIES {
        let _verdict = pair.send(port, ASYNC, &[SYN, ACK]);
    }
    assert_eq!(pair.send(999, ASYNC, &[SYN]), drop(DropReason::TableFull));
    (11..=30).for_each(|port| pair.open(port));
    // With the reserve in use, the large service can still replace its own idle connections.
    pair.sleep(MINUTE);
    assert_eq!(pair.send(999, ASYNC, &[SYN]), Verdict::Transmit);
    assert!((1..=30).all(|port| pair.has(port)));
}

#[test]
fn a_flood_in_a_nearly_full_table_replaces_its_own_entries() {
    let mut pair = Pair::new();
    (1..=530).for_each(|port| pair.open(port));
    pair.sleep(MINUTE);
    for port in 1..=ENTRIES {
        let _verdict = pair.send(port, ASYNC, &[SYN]);
    }
    assert!((1..=530).all(|port| pair.has(port)));
}

#[test]
fn a_burst_waits_whole_and_leaves_room_for_other_services() {
    let mut pair = Pair::new();
    let held = (0..ENTRIES)
        .filter(|_| pair.datagram(1) == Verdict::Held)
        .count();
    assert_eq!(held, 600);
    assert_eq!(pair.active.tcp(1, QUORUM, SYN), Verdict::Held);
    pair.active.sent();
    pair.commit();
    assert_eq!(pair.active.sent().len(), held + 1);
}

#[test]
fn a_silent_connection_stops_counting_when_its_server_no_longer_has_it() {
    let mut pair = Pair::new();
    (1..=3).for_each(|port| pair.open(port));
    let live =
        |pair: &Pair| pair.active.forwarder.loads()[&(VirtualServiceId(1), ServerId(0))].live;
    let mut report = |port: u16| {
        let local = (VIP, port).into();
        let list = crate::ServerSockets {
            endpoints: [local].into(),
            fingerprints: vec![crate::ServerSockets::fingerprint(local, (CLIENT, 1).into())],
        };
        for atm in [&mut pair.active, &mut pair.backup] {
            atm.forwarder
                .set_server_sockets(SERVERS[0].into(), list.clone().into(), atm.now);
        }
        pair.sleep(MINUTE);
        live(&pair)
    };
    // The first list may be older than the connections, and the second is for another port.
    assert_eq!([QUORUM, ASYNC, QUORUM].map(&mut report), [3, 3, 1]);
    // A successor has its own lists, which apply once it knows that a connection is silent.
    assert_eq!([QUORUM; 15].map(&mut report), [1; 15]);
    pair.crash();
    assert_eq!(live(&pair), 1);
    assert_eq!(
        pair.active.packet(&tcp(2, QUORUM, ACK, b"x")),
        Verdict::Transmit
    );
    assert_eq!(live(&pair), 2);
}

#[test]
fn a_servers_list_may_cover_all_ports_of_an_address() {
    let mut pair = Pair::new();
    pair.open(1);
    let mut report = |address: IpAddr| {
        pair.sleep(MINUTE);
        let list = crate::ServerSockets {
            endpoints: [(address, 0).into()].into(),
            fingerprints: Vec::new(),
        };
        pair.active
            .forwarder
            .set_server_sockets(SERVERS[0].into(), list.into(), pair.active.now);
        pair.sleep(MINUTE);
        pair.active.forwarder.loads()[&(VirtualServiceId(1), ServerId(0))].live
    };
    assert_eq!([report(CLIENT.into()), report(VIP.into())], [1, 0]);
}

#[cfg(feature = "planted")]
#[test]
fn each_planted_bug_fails_its_test() {
    use model::planted::Bug;
    assert_found(&[
        (
            Bug::PartialListBelieved,
            a_silent_connection_stops_counting_when_its_server_no_longer_has_it,
        ),
        (
            Bug::SilenceEndsConnection,
            a_silent_connection_counts_until_its_idle_timeout,
        ),
        (
            Bug::EvictionBeforeFull,
            only_a_full_table_evicts_and_the_longest_idle_first_also_after_a_switchover,
        ),
        (
            Bug::NoReserve,
            a_service_that_fills_the_table_neither_evicts_nor_locks_out_another,
        ),
        (
            Bug::PhaseNotInherited,
            a_successor_tells_closed_connections_from_open_ones,
        ),
        (
            Bug::OldRecordsCounted,
            an_upgrade_counts_no_connection_that_had_closed_and_ends_no_silent_one,
        ),
        (
            Bug::UpdatesNotHandedOver,
            switchovers_leave_the_table_as_it_would_have_been,
        ),
        (
            Bug::RevivalNotReplicated,
            a_keepalive_after_two_hours_survives_a_crash,
        ),
        (
            Bug::ReuseNotRecorded,
            a_connection_on_the_ports_of_a_closed_one_survives_a_crash,
        ),
    ]);
}
