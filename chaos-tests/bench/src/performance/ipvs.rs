//! Compares ATM's tunnel method with IPVS's, under Debian's kernel in qemu.
//!
//! The guest's clock advances 1 ns per instruction, so CPU time is an instruction count.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use super::connections::HALF_OPEN_MAX;
use super::flows::{FLOWS, Flows};
use super::{IS_DEBUG, Part};
use crate::report::Samples;
use crate::rig::{BRIDGE, IPVS, Rig, Setup, TUNNEL, run_script};

pub(super) const SYN_RATE: &str = "SYNs that a router forwards with a billion instructions";

const DIRECTOR: &str = "ip address add 10.1.0.114/24 dev eth0
for service in '-u 10.1.0.114:9' '-t 10.1.0.114:5004'; do
  ipvsadm -A $service -s rr
  ipvsadm -a $service -r 10.1.0.11 -i
done";

/// Ends the connections of IPVS. A minute later, that work would count for another router.
const EXPIRE: &str = "sysctl -qw net.ipv4.vs.expire_nodest_conn=1
ipvsadm -d -t 10.1.0.114:5004 -r 10.1.0.11
sleep 1
ipvsadm -a -t 10.1.0.114:5004 -r 10.1.0.11 -i";

/// Runs `part` of this program in the guest, and collects its samples.
pub(super) fn measure(part: Part, rounds: u8, samples: &mut Samples) {
    eprintln!("{part}, in qemu: some minutes");
    let bench = std::env::current_exe().unwrap().display().to_string();
    // IPVS's default of 4096 buckets is too small for this many flows.
    let script = format!(
        "modprobe ip_vs conn_tab_bits=20; {bench} performance {part} --in-guest --rounds {rounds}"
    );
    let mut guest = Command::new("chaos-tests/guest/run")
        .arg(script)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    for line in BufReader::new(guest.stdout.take().unwrap()).split(b'\n') {
        let line = line.unwrap();
        let line = String::from_utf8_lossy(&line);
        if let [figure, name, sample] = line.split('\t').collect::<Vec<_>>()[..] {
            samples.add(figure, name, sample.trim().parse().unwrap());
        } else {
            eprintln!("  guest: {}", line.trim_end());
        }
    }
    assert!(guest.wait().unwrap().success(), "the guest has failed");
}

pub(super) fn measure_packets_in_guest(rounds: u8) {
    let rig = Rig::start(Setup {
        tls: false,
        ..Setup::LARGE
    });
    run_script(rig.lab(), "director", DIRECTOR);
    let routes = [(IPVS, FLOWS), (BRIDGE, 100), (TUNNEL, FLOWS)].map(|(route, count)| {
        let mut flows = Flows::none(&rig, route);
        flows.rate = 25_000;
        (route.name, flows.grow_to(count))
    });
    for (name, flows) in (0..rounds).flat_map(|_| &routes) {
        let instructions = flows.cpu_per_packet() * 1e3;
        println!("Instructions for a packet\t{name}\t{instructions}");
    }
}

pub(super) fn measure_syns_in_guest(rounds: u8) {
    let (rate, half_open) = match IS_DEBUG {
        true => (1000, 200),
        false => (20_000, HALF_OPEN_MAX),
    };
    println!("starting the cluster");
    let rig = Rig::start(Setup::DEFAULT);
    println!("filling the table");
    run_script(rig.lab(), "director", DIRECTOR);
    let warm_ups = [(IPVS, 100), (TUNNEL, half_open), (BRIDGE, 100)];
    let routes = warm_ups.map(|(route, count)| {
        let mut flows = Flows::none(&rig, route);
        flows.rate = rate;
        flows.syn_sender(count)(rate);
        flows
    });
    for round in 0..usize::from(rounds) {
        let mut costs = [0.0; 3];
        for at in (0..3).map(|turn| (round + turn * (1 + round % 2)) % 3) {
            let expire = || {
                run_script(rig.lab(), "director", EXPIRE);
            };
            costs[at] = routes[at].cpu_per_syn_during(if IS_DEBUG { 1 } else { 10 }, expire) * 1e3;
        }
        let [ipvs, atm, bridge] = costs;
        for (route, instructions) in [(IPVS, ipvs), (TUNNEL, atm)] {
            // Subtract the sender's cost, which would hide the difference between routers.
            let syns = 1e9 / (instructions - bridge);
            println!("{SYN_RATE}\t{}\t{syns}", route.name);
        }
        for (route, instructions) in [(IPVS, ipvs), (TUNNEL, atm), (BRIDGE, bridge)] {
            let name = route.name;
            println!("Instructions for a SYN, with its sender\t{name}\t{instructions}");
        }
    }
    rig.assert_no_failover();
}
