//! Helpers that check with UDP datagrams whether one lab host can reach another.

use std::net::UdpSocket;
use std::time::{Duration, Instant};

use chaos_tests::cluster::SETTLE_MAX;
use chaos_tests::lab::{Lab, format_mac, ready};

/// Starts a lab with a server, a client and ATMs without daemons. Returns `None` if namespaces are
/// unavailable.
pub(crate) fn lab(atms: usize) -> Option<Lab> {
    let lab = Lab::builder().atms(atms).servers(1).client();
    ready().then(|| lab.without_daemons().start().unwrap())
}

/// Asserts that the directions in `cut` are blocked and those in `open` are not. Both are lists
/// such as `atm1>client atm1>atm2`.
pub(crate) fn assert_reachability(lab: &Lab, when: &str, cut: &str, open: &str) {
    for (directions, reach) in [(cut, false), (open, true)] {
        for (from, to) in directions
            .split_whitespace()
            .map(|one| one.split_once('>').unwrap())
        {
            let reaches = if reach {
                passes(lab, from, to)
            } else {
                !is_cut(lab, from, to)
            };
            assert_eq!(reaches, reach, "{from} reaches {to}: {when}");
        }
    }
}

/// Adds permanent neighbour entries for all hosts, so that a one-way cut does not block the other
/// direction by breaking ARP.
pub(crate) fn pin_neighbours(lab: &Lab) {
    let hosts = lab.hosts();
    for host in &hosts {
        let mut script = String::new();
        for other in hosts.iter().filter(|other| other.name() != host.name()) {
            let (address, mac) = (other.address(), format_mac(other.mac()));
            script += &format!("ip neigh replace {address} lladdr {mac} dev eth0 nud permanent\n");
        }
        host.capture_stdout(["sh", "-c", &script]).unwrap();
    }
}

/// Returns whether a datagram arrives. Keeps trying for longer than a link takes to come up.
pub(crate) fn passes(lab: &Lab, from: &str, to: &str) -> bool {
    arrives_within(lab, from, to, SETTLE_MAX)
}

/// Returns whether all datagrams sent during 100 ms are lost.
fn is_cut(lab: &Lab, from: &str, to: &str) -> bool {
    !arrives_within(lab, from, to, Duration::from_millis(100))
}

fn arrives_within(lab: &Lab, from: &str, to: &str, limit: Duration) -> bool {
    let (sender, receiver) = (open(lab, from), open(lab, to));
    let target = receiver.local_addr().unwrap();
    receiver
        .set_read_timeout(Some(Duration::from_millis(20)))
        .unwrap();
    let give_up = Instant::now() + limit;
    while Instant::now() < give_up {
        let _ = sender.send_to(&[0; 5], target);
        if receiver.recv_from(&mut [0; 64]).is_ok() {
            return true;
        }
    }
    false
}

fn open(lab: &Lab, host: &str) -> UdpSocket {
    let address = lab.host(host).unwrap().address();
    lab.in_netns(host, move || UdpSocket::bind((address, 0)))
        .unwrap()
        .unwrap()
}
