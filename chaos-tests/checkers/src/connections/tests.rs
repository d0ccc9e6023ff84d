//! Tests the checker with connections that are kept, lost or moved.

use super::super::verdict::Outcome;
use super::*;
use crate::history::FaultStart;
use crate::history::Kind::{Info, Invoke, Ok};
use crate::testing::{History, judged};

fn link(port: u16) -> Link {
    Link {
        client: ([10, 1, 0, 9], port).into(),
        service: ([10, 1, 0, 100], 7000).into(),
    }
}

impl History {
    fn open(self, from: u64, to: u64, port: u16) -> Self {
        let Link { client, service } = link(port);
        let process = 1000 + from;
        self.event(from, process, Invoke, Op::open()).event(
            to,
            process,
            Ok,
            Op::opened(client, service),
        )
    }

    fn close(self, at: u64, port: u16) -> Self {
        let op = Op::ConnectionClose {
            connection: link(port),
        };
        self.event(at, 2000 + at, Invoke, op)
    }

    /// Adds a listing of `atm` at an index, requested at `at` and answered at `at + 5`.
    fn list(
        self,
        at: u64,
        atm: &str,
        applied: u64,
        barrier: bool,
        entries: &[(u16, &str)],
    ) -> Self {
        let asked = Listing {
            atm: atm.to_owned(),
            ..Listing::default()
        };
        let listing = Listing {
            applied,
            barrier,
            connections: entries
                .iter()
                .map(|(port, server)| (link(*port), (*server).to_owned()))
                .collect(),
            ..asked.clone()
        };
        let [asked, listing] = [asked, listing].map(|it| Op::ConnectionListing(Box::new(it)));
        self.event(at, 3000 + at, Invoke, asked)
            .event(at + 5, 3000 + at, Ok, listing)
    }

    fn kill(self, at: u64, server: &str) -> Self {
        let start = FaultStart {
            target: server.to_owned(),
            ..FaultStart::default()
        };
        self.fact(at, Op::FaultStart(Box::new(start)))
    }

    fn flow(self, at: u64, port: u16, server: &str, change: impl Fn(&mut Flow)) -> Self {
        let mut flow = Flow {
            connection: link(port),
            server: server.to_owned(),
            alive: true,
            ended: None,
            sent: 10,
            acknowledged: 9,
            received: 8,
            lost: 0,
            repeated: 0,
            out_of_order: 0,
        };
        change(&mut flow);
        self.fact(at, Op::ConnectionFlow(Box::new(flow)))
    }
}

/// Returns a history in which two connections have opened.
fn base() -> History {
    History::default().open(10, 20, 1).open(11, 21, 2)
}

/// A table with both connections of [`base`].
const WHOLE: &[(u16, &str)] = &[(1, "s1"), (2, "s2")];

fn judge(history: &History) -> (Outcome, Vec<String>) {
    judged(Checker::Connections, history)
}

#[test]
fn connections_that_stay_are_accepted() {
    for history in [
        base()
            .list(30, "a", 5, true, WHOLE)
            .flow(99, 1, "s1", |_| ()),
        // A lagging ATM has only one of the connections.
        base()
            .list(30, "a", 5, true, WHOLE)
            .list(40, "b", 4, false, &[(1, "s1")]),
        // Without a barrier, an empty table may just be lagging.
        base().list(30, "a", 5, false, &[]),
        // A listing that overlaps the open or the close may omit the connection.
        base().list(18, "a", 5, true, &[]),
        base().close(33, 1).list(30, "a", 5, true, &[(2, "s2")]),
        // Closed, but the close is not applied yet.
        base().close(33, 1).list(40, "a", 5, true, WHOLE),
        // The port is reused with another server, while a lagging ATM still lists the old
        // connection.
        base()
            .close(33, 1)
            .open(40, 45, 1)
            .list(50, "a", 9, true, &[(1, "s3"), (2, "s2")])
            .list(60, "b", 6, false, WHOLE)
            .flow(70, 1, "s3", |_| ()),
        // An open with an unknown outcome need not appear in any table.
        base()
            .event(22, 9, Invoke, Op::open())
            .event(23, 9, Info, Op::open())
            .list(30, "a", 5, true, &[(1, "s1"), (2, "s2"), (3, "s1")]),
        // The connection's server was killed.
        base()
            .kill(50, "s1")
            .flow(99, 1, "s1", |flow| flow.alive = false),
    ] {
        assert_eq!(judge(&history), (Outcome::Holds, vec![]));
    }
    assert_eq!(judge(&History::default()).0, Outcome::NothingToCheck);
}

#[test]
fn lost_and_moved_connections_are_found() {
    for (history, word) in [
        (
            base().list(30, "a", 5, true, &[(1, "s1")]),
            "10.1.0.9:2, acknowledged at 0.000000 s, is not in the table of a",
        ),
        // `b` lacks a connection that `a` lists, although it has applied as many entries.
        (
            base()
                .list(30, "a", 5, false, WHOLE)
                .list(40, "b", 6, false, &[(2, "s2")]),
            "is not in the table of b at index 6",
        ),
        // The same ATM lists the connection and later loses it.
        (
            base()
                .list(30, "a", 5, true, WHOLE)
                .list(40, "a", 7, false, &[(2, "s2")]),
            "is not in the table of a at index 7",
        ),
        (
            base()
                .list(30, "a", 5, false, &[(1, "s9"), (2, "s2")])
                .flow(50, 1, "s1", |_| ()),
            "belongs to s1; the table of a at index 5 says s9",
        ),
        (
            base().flow(40, 1, "s1", |_| ()).flow(50, 1, "s2", |_| ()),
            "it belongs to s1, and s2 answers",
        ),
        (
            base().flow(50, 1, "s1", |flow| {
                flow.alive = false;
                flow.ended = Some("reset".to_owned());
            }),
            "it broke: reset",
        ),
        (
            base().flow(50, 1, "s1", |flow| flow.lost = 3),
            "3 lines lost",
        ),
        (
            base().list(30, "a", 5, false, WHOLE).list(
                30,
                "b",
                5,
                false,
                &[(1, "s1"), (2, "s2"), (3, "s1")],
            ),
            "tables of a and b at index 5 differ, as by 10.1.0.9:3",
        ),
        // Another server was killed.
        (
            base()
                .kill(30, "s2")
                .flow(50, 1, "s1", |flow| flow.alive = false),
            "it broke",
        ),
    ] {
        // Simultaneous events must belong to different processes.
        let (outcome, found) = judge(&history);
        assert_eq!(
            (outcome, found.len()),
            (Outcome::Violated, 1),
            "{word}: {found:?}"
        );
        assert!(found[0].contains(word), "{found:?}");
    }
}
