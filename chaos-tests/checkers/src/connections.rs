//! Checks P2 and P8. Once a client has received its SYN-ACK, every ATM that has applied the
//! connection's record must list the same server, and data must flow until the client closes.
//!
//! A client cannot see the log index of that record, but two kinds of listing give an upper bound.
//! One is any listing that shows the connection. The other is a listing at the end of a run, which
//! waits until connections on their hashed servers are recorded (ADR-0032). Every listing at or
//! after the lowest bound must show the connection. Earlier listings may omit it, because an ATM
//! may lag.

use std::collections::BTreeMap;

use super::verdict::{Checker, Findings, Verdict, seconds};
use crate::history::{Event, Flow, Link, Listing, Op, Operation, Outcome as Done};

/// One connection, from its SYN-ACK to its close.
struct Connection<'a> {
    link: Link,
    process: u64,
    /// The server that the connection reported or, failing that, the one in the first listing.
    server: Option<&'a str>,
    open_ns: u64,
    /// Time at which the client closes the connection or reuses its port. Nothing is required after
    /// that.
    until_ns: u64,
    /// Whether this is the first connection with these endpoints. If so, a matching table entry
    /// cannot belong to an older connection.
    first: bool,
    /// An upper bound on the log index of the connection's record.
    index: Option<u64>,
}

/// A connection listing returned by an ATM.
struct Table<'a> {
    listing: &'a Listing,
    servers: BTreeMap<&'a Link, &'a str>,
    call_ns: u64,
    return_ns: u64,
}

/// Checks every connection. `operations` must be paired from `events`.
pub(super) fn check(events: &[Event], operations: &[Operation<'_>]) -> Verdict {
    let mut connections = opened(operations);
    let tables = listed(operations);
    let flows = events.iter().filter_map(|event| {
        if let Op::ConnectionFlow(flow) = &event.op {
            Some((event.t_ns, flow.as_ref()))
        } else {
            None
        }
    });
    let flows: Vec<_> = flows.collect();
    if connections.is_empty() && tables.is_empty() && flows.is_empty() {
        return Verdict::nothing(Checker::Connections);
    }
    let mut findings = Findings::default();
    let killed = kill_times(events);
    let mut by_link: BTreeMap<Link, Vec<usize>> = BTreeMap::new();
    for (at, connection) in connections.iter().enumerate() {
        by_link.entry(connection.link).or_default().push(at);
    }
    let mut excused = 0_u64;
    for &(t_ns, flow) in &flows {
        let excuse = killed
            .iter()
            .any(|(at, target)| *target == flow.server && *at <= t_ns);
        if excuse && !flow.alive {
            excused += 1;
            continue;
        }
        // Take the latest connection with these endpoints. The list is sorted by opening time.
        let same = by_link.get(&flow.connection).map_or(&[][..], Vec::as_slice);
        let opened = |at: &&usize| {
            connections
                .get(**at)
                .is_some_and(|connection| connection.open_ns <= t_ns)
        };
        let at = same.iter().rfind(opened).copied();
        let connection = at.and_then(|at| connections.get_mut(at));
        judge_flow(t_ns, flow, connection, &mut findings);
    }
    let (mut shown, mut compared) = (0_u64, 0_u64);
    for connection in &mut connections {
        bound_index(connection, &tables);
        let mut seen = 0_u64;
        for table in &tables {
            if lives_through(connection, table) && judge_table(connection, table, &mut findings) {
                seen += 1;
            }
        }
        compared += seen;
        shown += u64::from(seen > 0);
    }
    same_index(&tables, &mut findings);
    let summary = format!(
        "{} connections acknowledged, {shown} of them certain in some of {} tables ({compared} comparisons), {} reports of bytes, {excused} excused: a fault hit their server",
        connections.len(),
        tables.len(),
        flows.len()
    );
    findings.verdict(Checker::Connections, summary)
}

/// Every acknowledged connection.
fn opened<'a>(operations: &[Operation<'a>]) -> Vec<Connection<'a>> {
    let mut connections: Vec<Connection<'a>> = Vec::new();
    // The index of the current connection for each pair of endpoints.
    let mut latest: BTreeMap<Link, usize> = BTreeMap::new();
    let mut ordered: Vec<_> = operations.iter().collect();
    // Sort opens by completion time, when the port becomes known, and closes by invocation time.
    ordered.sort_by_key(|operation| match operation.outcome {
        Done::Ok {
            return_ns,
            result: Op::ConnectionOpen { .. },
        } => return_ns,
        Done::Ok { .. } | Done::Fail | Done::Unknown => operation.call_ns,
    });
    for operation in ordered {
        if let Op::ConnectionClose { connection } = operation.invoked {
            if let Some(open) = latest
                .get(connection)
                .and_then(|at| connections.get_mut(*at))
            {
                open.until_ns = open.until_ns.min(operation.call_ns);
            }
        } else if let Done::Ok {
            return_ns,
            result: Op::ConnectionOpen {
                connection: Some(link),
            },
        } = operation.outcome
        {
            let before = latest.insert(*link, connections.len());
            if let Some(before) = before.and_then(|at| connections.get_mut(at)) {
                before.until_ns = before.until_ns.min(operation.call_ns);
            }
            connections.push(Connection {
                link: *link,
                process: operation.process,
                server: None,
                open_ns: return_ns,
                until_ns: u64::MAX,
                first: before.is_none(),
                index: None,
            });
        }
    }
    connections
}

/// Returns every successful listing.
fn listed<'a>(operations: &[Operation<'a>]) -> Vec<Table<'a>> {
    let tables = operations.iter().filter_map(|operation| {
        let Done::Ok {
            return_ns,
            result: Op::ConnectionListing(listing),
        } = operation.outcome
        else {
            return None;
        };
        let servers = listing
            .connections
            .iter()
            .map(|(link, server)| (link, server.as_str()));
        Some(Table {
            listing,
            servers: servers.collect(),
            call_ns: operation.call_ns,
            return_ns,
        })
    });
    tables.collect()
}

/// Returns the time and host of each fault. A connection need not survive the loss of its server.
fn kill_times(events: &[Event]) -> Vec<(u64, &str)> {
    let faults = events.iter().filter_map(|event| {
        if let Op::FaultStart(fault) = &event.op {
            Some((event.t_ns, fault.target.as_str()))
        } else {
            None
        }
    });
    faults.collect()
}

fn judge_flow<'a>(
    t_ns: u64,
    flow: &'a Flow,
    connection: Option<&mut Connection<'a>>,
    findings: &mut Findings,
) {
    let client = flow.connection.client;
    let report = || {
        (
            t_ns,
            format!(
                "{client} at {}: {} lines sent, {} acknowledged, {} received",
                flow.server, flow.sent, flow.acknowledged, flow.received
            ),
        )
    };
    let mut wrongs = Vec::new();
    let mut moments = vec![report()];
    if let Some(connection) = connection {
        let server = *connection.server.get_or_insert(&flow.server);
        if server != flow.server {
            wrongs.push(format!(
                "it belongs to {server}, and {} answers",
                flow.server
            ));
        }
        moments.push(opening(connection));
    }
    if !flow.alive {
        let how = flow.ended.as_deref().unwrap_or("no reason was given");
        wrongs.push(format!("it broke: {how}"));
    }
    for (count, what) in [
        (flow.lost, "lost"),
        (flow.repeated, "repeated"),
        (flow.out_of_order, "out of order"),
    ] {
        if count > 0 {
            wrongs.push(format!("{count} lines {what}"));
        }
    }
    if !wrongs.is_empty() {
        findings.add(
            format!("connection of {client}: {}", wrongs.join("; ")),
            moments,
        );
    }
}

fn lives_through(connection: &Connection<'_>, table: &Table<'_>) -> bool {
    connection.open_ns < table.call_ns && table.return_ns < connection.until_ns
}

/// Finds the lowest index known to include the connection's record.
fn bound_index(connection: &mut Connection<'_>, tables: &[Table<'_>]) {
    let proofs = tables.iter().filter(|table| {
        let shown = table.servers.get(&connection.link).copied();
        lives_through(connection, table)
            && (table.listing.barrier
                || connection.first
                    && shown.is_some()
                    && (connection.server.is_none() || shown == connection.server))
    });
    connection.index = proofs.map(|table| table.listing.applied).min();
}

/// Checks `table` against the connection. Returns whether the table was required to list it.
fn judge_table<'a>(
    connection: &mut Connection<'a>,
    table: &Table<'a>,
    findings: &mut Findings,
) -> bool {
    let Listing {
        atm,
        applied,
        barrier,
        ..
    } = table.listing;
    let shown = table.servers.get(&connection.link).copied();
    let certain = *barrier || connection.index.is_some_and(|index| *applied >= index);
    // The table may still hold an earlier connection with the same endpoints.
    let only_its_own = connection.first && shown.is_some();
    if !certain && !only_its_own {
        return false;
    }
    let client = connection.link.client;
    let listing = (
        table.call_ns,
        format!(
            "{atm} lists {} connections at index {applied}",
            table.servers.len()
        ),
    );
    let Some(shown) = shown else {
        findings.add(
            format!("connection of {client}, acknowledged at {}, is not in the table of {atm} at index {applied}", seconds(connection.open_ns)),
            [opening(connection), listing],
        );
        return true;
    };
    let server = *connection.server.get_or_insert(shown);
    if server != shown {
        findings.add(
            format!("connection of {client} belongs to {server}; the table of {atm} at index {applied} says {shown}"),
            [opening(connection), listing],
        );
    }
    true
}

fn opening(connection: &Connection<'_>) -> (u64, String) {
    let Connection {
        process,
        link,
        server,
        ..
    } = connection;
    let server = server.map_or(String::new(), |server| format!(", answered by {server}"));
    (
        connection.open_ns,
        format!(
            "process {process}: connection of {} acknowledged{server}",
            link.client
        ),
    )
}

/// Checks P4 for tables: listings at the same index must be equal.
fn same_index(tables: &[Table<'_>], findings: &mut Findings) {
    let mut first: BTreeMap<u64, &Table<'_>> = BTreeMap::new();
    for table in tables {
        let Listing { atm, applied, .. } = table.listing;
        let other = *first.entry(*applied).or_insert(table);
        if other.servers != table.servers {
            let differs = |link: &&&Link| other.servers.get(**link) != table.servers.get(**link);
            let example = other
                .servers
                .keys()
                .chain(table.servers.keys())
                .find(differs);
            let example = example.map_or(String::new(), |link| format!(", as by {}", link.client));
            findings.add(
                format!(
                    "the tables of {} and {atm} at index {applied} differ{example}",
                    other.listing.atm
                ),
                [other, table].map(|table| {
                    let Listing { atm, .. } = table.listing;
                    (
                        table.call_ns,
                        format!("{atm} lists {} connections", table.servers.len()),
                    )
                }),
            );
        }
    }
}

#[cfg(test)]
mod tests;
