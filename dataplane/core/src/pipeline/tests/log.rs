//! The connection log has one line for each connection, however it ends.

use model::connections::phase::{Phase, Update};
use model::notes::Note;

use super::blind::numbered;
use super::nat::{self, FULL, SERVER_MAC, SOURCE, from_server};
use super::phases::Pair;
use super::*;
use crate::testing::{FIN, RST};
use crate::{Ending, LogLine};

fn log_all(table: &mut ForwardingTable) {
    (table.services.iter_mut()).for_each(|it| it.logs_one_in = Some(1));
}

fn logging(one_in: u32) -> Rig {
    let (mut rig, mut table) = (nat::rig(), nat::nat_table());
    table.connections_max = 100_000;
    (table.services.iter_mut()).for_each(|it| it.logs_one_in = Some(one_in));
    rig.install(table);
    rig
}

impl Rig {
    fn lines(&mut self) -> Vec<LogLine> {
        self.forwarder.take_log().lines
    }

    fn endings(&mut self) -> Vec<(u16, Ending)> {
        Vec::from_iter(self.lines().iter().map(|it| (it.key.port, it.ending)))
    }

    /// Sends a client's segment with these sequence and acknowledgement numbers.
    fn segment(&mut self, ports: (u16, u16), flags: u8, (sequence, acknowledged): (u32, u32)) {
        let segment = numbered(tcp(ports.0, ports.1, flags, b""), 4, sequence);
        let verdict = self.packet(&numbered(segment, 8, acknowledged));
        assert_eq!(verdict, Verdict::Transmit);
    }

    fn handshake(&mut self, ports: (u16, u16)) {
        self.segment(ports, SYN, (u32::MAX - 1, 0));
        self.segment(ports, ACK, (u32::MAX, 500));
    }
}

#[test]
fn a_close_is_logged_once_with_its_bytes_unless_they_may_have_wrapped() {
    let mut rig = logging(1);
    for (port, ms, bytes) in [(1, 250, Some((31, 7000))), (2, 1000, None)] {
        let (ports, start) = ((port, UNREPLICATED), rig.now);
        rig.handshake(ports);
        rig.sleep(Duration::from_millis(ms));
        assert_eq!(rig.lines(), []);
        for flags in [FIN | ACK, FIN | ACK, ACK, RST] {
            rig.segment(ports, flags, (30, 7500));
        }
        let line = LogLine {
            key: key(port, 3),
            binding: Some(ServerId(0).into()),
            start,
            end: rig.now,
            ending: Ending::Closed,
            is_inherited: false,
            bytes,
        };
        assert_eq!(rig.lines(), [line]);
    }
    rig.sleep(10 * TIMEOUT);
    assert_eq!(rig.lines(), []);
}

#[test]
fn a_connection_that_its_server_lacks_is_logged_at_once_and_again_if_it_was_alive() {
    let mut rig = logging(1);
    let start = rig.now;
    (1..=3).for_each(|port| rig.handshake((port, UNREPLICATED)));
    rig.sleep(TIMEOUT + 30 * SECOND);
    counts::list(&mut rig, UNREPLICATED, [3]);
    let lines = rig.lines().into_iter();
    let mut lines = Vec::from_iter(lines.map(|it| (it.key.port, it.ending, it.end)));
    lines.sort_by_key(|it| it.0);
    assert_eq!(
        lines,
        [1, 2].map(|port| (port, Ending::GoneAtServer, start))
    );
    rig.resolve_neighbours();
    for port in [2, 3] {
        for flags in [ACK, FIN | ACK] {
            rig.segment((port, UNREPLICATED), flags, (u32::MAX, 500));
        }
    }
    (0..3).for_each(|_| rig.sleep(Duration::from_hours(1)));
    assert_eq!(rig.endings(), [(2, Ending::Closed), (3, Ending::Closed)]);
}

#[test]
fn each_connection_from_one_port_has_its_own_line() {
    let mut rig = logging(1);
    for _ in 0..3 {
        let (ports, start) = ((1, UNREPLICATED), rig.now);
        rig.handshake(ports);
        rig.segment(ports, FIN | ACK, (u32::MAX, 500));
        let starts = Vec::from_iter(rig.lines().iter().map(|it| (it.start, it.is_inherited)));
        assert_eq!(starts, [(start, false)]);
        rig.sleep(SECOND);
    }
}

#[test]
fn a_line_says_which_side_has_ended_a_connection_by_full_nat() {
    let mut rig = logging(1);
    for (port, by_server, by_client, ending) in [
        (1, Some(RST | ACK), None, Ending::ResetByServer),
        (2, Some(FIN | ACK), Some(FIN | ACK), Ending::ClosedByServer),
        (3, None, Some(RST), Ending::ResetByClient),
    ] {
        assert_eq!(rig.tcp(port, FULL, SYN), Verdict::Held);
        rig.record();
        rig.segment((port, FULL), ACK, (0, 500));
        let sent = rig.sent().pop().unwrap();
        let translated = u16::from_be_bytes([sent[34], sent[35]]);
        if let Some(flags) = by_server {
            let reply = numbered(from_server((SOURCE, translated), FULL, flags, b""), 8, 0);
            assert_eq!(rig.raw(&reply.frame(SERVER_MAC, ATM)), Verdict::Transmit);
        }
        by_client.inspect(|flags| rig.segment((port, FULL), *flags, (0, 500)));
        let [line] = rig.lines()[..] else { panic!() };
        let source_port = line.binding.unwrap().source_port.unwrap().get();
        assert_eq!((line.ending, source_port), (ending, translated));
    }
    let counts = rig.counters().connections()[&(VirtualServiceId(70), ServerId(3))];
    assert_eq!((counts.client_resets, counts.server_resets), (1, 1));
}

#[test]
fn the_time_to_connect_runs_from_the_first_syn_to_the_first_syn_ack() {
    let mut rig = logging(1);
    for (port, flags) in [(1, SYN | ACK), (2, RST | ACK)] {
        assert_eq!(rig.tcp(port, FULL, SYN), Verdict::Held);
        rig.record();
        rig.sleep(Duration::from_millis(30));
        assert_eq!(rig.tcp(port, FULL, SYN), Verdict::Transmit);
        let sent = rig.sent().pop().unwrap();
        let translated = u16::from_be_bytes([sent[34], sent[35]]);
        let next = u32::from_be_bytes(sent[38..42].try_into().unwrap()) + 1;
        let reply = numbered(from_server((SOURCE, translated), FULL, flags, b""), 8, next);
        for _ in 0..2 {
            rig.sleep(Duration::from_millis(5));
            let _forwarded = rig.raw(&reply.frame(SERVER_MAC, ATM));
        }
    }
    let counts = rig.counters().connections()[&(VirtualServiceId(70), ServerId(3))];
    assert_eq!((counts.connects, counts.connect_us), (1, 35_000));
}

#[test]
fn refusals_and_timeouts_are_logged() {
    let mut rig = logging(1);
    let refusal = DropReason::NoServer;
    assert_eq!(rig.tcp(1, EMPTY, SYN), drop(refusal));
    let _stray = rig.tcp(1, EMPTY, ACK);
    rig.segment((2, UNREPLICATED), SYN, (0, 0));
    rig.handshake((3, UNREPLICATED));
    let (last_packet, client) = (rig.now, CLIENT.into());
    assert_eq!(rig.forwarder.refused_clients(rig.now)[&client].count, 1);
    rig.lease(1, rig.now + Duration::from_hours(9));
    (0..180).for_each(|_| rig.sleep(Duration::from_mins(1)));
    let lines = rig.lines();
    let endings = [
        Ending::Refused(refusal),
        Ending::NoHandshake,
        Ending::TimedOut,
    ];
    assert_eq!(Vec::from_iter(lines.iter().map(|it| it.ending)), endings);
    assert_eq!(lines[2].end, last_packet);
}

#[test]
fn a_successor_logs_just_what_its_predecessor_has_not() {
    let mut pair = Pair::with(log_all);
    for port in [1, 2, 3] {
        let _verdict = pair.send(port, QUORUM, &[SYN, ACK]);
    }
    pair.sleep(5 * SECOND);
    let _verdict = pair.send(1, QUORUM, &[FIN | ACK]);
    pair.sleep(5 * SECOND);
    assert_eq!(pair.active.endings(), [(1, Ending::Closed)]);
    pair.crash();
    let _verdict = pair.send(2, QUORUM, &[ACK, FIN | ACK]);
    pair.sleep(Duration::from_mins(130));
    let lines = pair.active.lines();
    let seen = Vec::from_iter(
        lines
            .iter()
            .map(|it| (it.key.port, it.ending, it.is_inherited)),
    );
    assert_eq!(
        seen,
        [(2, Ending::Closed, true), (3, Ending::TimedOut, true)]
    );
    assert_eq!(pair.backup.endings(), []);
}

#[test]
fn a_successor_logs_a_lookup_with_its_own_time() {
    let mut pair = Pair::with(log_all);
    pair.sleep(60 * SECOND);
    let (phase, idle_seconds) = (Phase::Starting, 20);
    let note = Note {
        update: Some(Update {
            phase,
            idle_seconds,
        }),
        ..Note::of_connection(key(1, 53), ServerId(0).into())
    };
    let asked = pair.active.now.saturating_sub(20 * SECOND);
    let connections = &mut pair.active.forwarder.pipeline.flows.connections;
    let id = connections.inherit_note(&note, Protocol::Udp, pair.active.now);
    connections.log_end(id.unwrap(), Ending::TimedOut);
    let [line] = pair.active.lines()[..] else {
        panic!()
    };
    assert_eq!(
        (line.start, line.end, line.is_inherited),
        (asked, asked, true)
    );
}

#[test]
fn only_a_sample_of_a_logged_service_is_logged() {
    for (mut rig, expected) in [(nat::rig(), 0..1), (logging(10), 20..65)] {
        for port in 1..=400 {
            rig.handshake((port, UNREPLICATED));
            rig.segment((port, UNREPLICATED), RST, (0, 0));
            rig.sleep(2 * SECOND);
            rig.lease(1, rig.now + TIMEOUT);
            rig.resolve_neighbours();
        }
        let count = rig.lines().len();
        assert!(expected.contains(&count), "{count}");
    }
}

#[test]
fn lines_that_nobody_takes_are_bounded_and_counted() {
    let mut rig = logging(1);
    let flow = crate::flow::Flow::from_key(&key(1, 6));
    let connections = &mut rig.forwarder.pipeline.flows.connections;
    (0..70_000).for_each(|_| connections.log_refusal(flow, DropReason::NoServer, rig.now));
    let taken = rig.forwarder.take_log();
    assert_eq!((taken.lines.len(), taken.dropped), (65_536, 4464));
}
