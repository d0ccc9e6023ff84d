//! The numbered-lines workload reports exactly the faults that a relay injects into a connection.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use chaos_tests::cluster::eventually;
use chaos_tests::lines::{Client, Options, Report, Server, ServerArgs, tcp_connector};

const DEADLINE: Duration = Duration::from_secs(20);
const LOOPBACK: ([u8; 4], u16) = ([127, 0, 0, 1], 0);

fn server(name: &str) -> Server {
    Server::start(ServerArgs {
        listen: SocketAddr::from(LOOPBACK),
        name: name.to_owned(),
    })
    .unwrap()
}

fn client(address: SocketAddr, count: usize) -> Client {
    let client = Client::open(
        Options::new(count, Duration::from_millis(10)),
        tcp_connector(address, DEADLINE),
    )
    .unwrap();
    assert!(client.wait_open(DEADLINE), "{:?}", client.snapshot());
    client
}

/// The relay's action on a line.
#[derive(Clone, Copy, Debug)]
enum Fault {
    Pass,
    Drop,
    Repeat,
    /// Sends the line after the next one.
    Delay,
    /// Closes the connection.
    Break,
}

/// Relays lines between clients and `server`, applying `fault` to each.
fn relay<F>(server: SocketAddr, fault: F) -> SocketAddr
where
    F: Fn(&str) -> Fault + Clone + Send + 'static,
{
    let listener = TcpListener::bind(SocketAddr::from(LOOPBACK)).unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for client in listener.incoming() {
            let client = client.unwrap();
            let server = TcpStream::connect(server).unwrap();
            for (from, to) in [(&client, &server), (&server, &client)] {
                let (from, to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
                let fault = fault.clone();
                thread::spawn(move || pass(from, to, fault));
            }
        }
    });
    address
}

fn pass(from: TcpStream, mut to: TcpStream, fault: impl Fn(&str) -> Fault) {
    let mut delayed = String::new();
    for line in BufReader::new(from).lines() {
        let Ok(line) = line else { break };
        let line = line + "\n";
        let sent = match fault(line.trim_end()) {
            Fault::Pass => line + &std::mem::take(&mut delayed),
            Fault::Drop => String::new(),
            Fault::Repeat => format!("{line}{line}"),
            Fault::Delay => {
                delayed = line;
                String::new()
            }
            Fault::Break => break,
        };
        if to.write_all(sent.as_bytes()).is_err() {
            break;
        }
    }
    let _ = to.shutdown(std::net::Shutdown::Both);
}

/// Applies `fault` to the line `at` only.
fn only(at: &'static str, fault: Fault) -> impl Fn(&str) -> Fault + Copy {
    move |line| if line == at { fault } else { Fault::Pass }
}

/// Runs one connection through a faulty relay for a while.
fn report_of(fault: impl Fn(&str) -> Fault + Copy + Send + 'static) -> Report {
    let server = server("serv1");
    let server_has_sent = Arc::new(AtomicBool::new(false));
    let seen = Arc::clone(&server_has_sent);
    let watched = move |line: &str| {
        seen.fetch_or(line == "S c0 29", Ordering::Relaxed);
        fault(line)
    };
    let client = client(relay(server.address(), watched), 1);
    eventually("thirty lines each way, or the end", DEADLINE, || {
        let report = client.snapshot();
        report.alive == 0 || (report.lines_sent >= 30 && server_has_sent.load(Ordering::Relaxed))
    })
    .unwrap();
    client.finish(DEADLINE)
}

fn faults(report: &Report) -> [u64; 5] {
    [
        report.lost,
        report.repeated,
        report.out_of_order,
        report.foreign,
        report.malformed,
    ]
}

#[test]
fn a_line_that_is_lost_repeated_or_late_is_reported_in_either_direction() {
    for (at, fault, expected) in [
        ("", Fault::Pass, [0, 0, 0, 0, 0]),
        ("S c0 3", Fault::Drop, [1, 0, 0, 0, 0]),
        ("C c0 3", Fault::Drop, [1, 0, 0, 0, 0]),
        ("S c0 3", Fault::Repeat, [0, 1, 0, 0, 0]),
        ("C c0 3", Fault::Repeat, [0, 1, 0, 0, 0]),
        ("C c0 3", Fault::Delay, [0, 0, 1, 0, 0]),
    ] {
        let report = report_of(only(at, fault));
        assert_eq!(faults(&report), expected, "{at} {fault:?}: {report:?}");
        assert_eq!(report.is_unbroken(), expected == [0; 5]);
    }
    // An acknowledgement may overtake a numbered line, so swap two numbered lines here.
    let report = report_of(|line| match line {
        "S c0 3" => Fault::Delay,
        line if line.starts_with("A ") => Fault::Drop,
        _ => Fault::Pass,
    });
    assert_eq!((report.out_of_order, report.repeated), (1, 0), "{report:?}");
}

#[test]
fn lines_lost_at_the_very_end_are_reported() {
    // Drop the numbered lines from 5 on, but let the goodbye through.
    let from_five = |kind: &'static str| {
        move |line: &str| match line.strip_prefix(kind) {
            Some(number) if number.parse::<u64>().unwrap() >= 5 => Fault::Drop,
            _ => Fault::Pass,
        }
    };
    let report = report_of(from_five("S c0 "));
    assert!(report.lost >= 10, "{report:?}");
    assert_eq!(report.lines_received, 5, "{report:?}");
    let report = report_of(from_five("C c0 "));
    let found = (report.lines_acknowledged, report.lost);
    assert_eq!(found, (5, report.lines_sent - 5), "{report:?}");
}

#[test]
fn a_broken_connection_is_a_reset() {
    let report = report_of(only("S c0 5", Fault::Break));
    assert_eq!((report.resets, report.alive), (1, 0), "{report:?}");
    assert!(!report.is_unbroken());
    assert!(report.per_connection[0].ended.is_some());
}
