//! Compares our tunnel with that of IPVS, under Debian's kernel in qemu.

use std::process::Command;

use super::flows::{FLOWS, Flows};
use crate::report::Samples;
use crate::rig::{BRIDGE, IPVS, Rig, Setup, TUNNEL, run_script};

/// The guest's clock advances by one nanosecond for each instruction.
const FIGURE: &str = "Instructions for a packet, in a guest with Debian's kernel";

const DIRECTOR: &str = "ip address add 10.1.0.114/24 dev eth0
ipvsadm -A -u 10.1.0.114:9 -s rr
ipvsadm -a -u 10.1.0.114:9 -r 10.1.0.11 -i";

/// Runs this program in the guest, and collects its samples.
pub(crate) fn measure(rounds: u8, samples: &mut Samples) {
    eprintln!("IPVS, in qemu: some minutes");
    let bench = std::env::current_exe().unwrap().display().to_string();
    // IPVS's default of 4096 buckets is too small for this many flows.
    let script = format!(
        "modprobe ip_vs conn_tab_bits=20; {bench} performance --in-guest --rounds {rounds}"
    );
    let output = Command::new("chaos-tests/guest/run")
        .arg(script)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    let stdout = String::from_utf8_lossy(&output.stdout);
    for (name, sample) in stdout.lines().filter_map(|line| line.split_once('\t')) {
        samples.add(FIGURE, name, sample.trim().parse().unwrap());
    }
}

pub(crate) fn measure_in_guest(rounds: u8) {
    let rig = Rig::start(Setup {
        tls: false,
        ..Setup::DEFAULT
    });
    run_script(rig.lab(), "director", DIRECTOR);
    let routes = [(IPVS, FLOWS), (BRIDGE, 100), (TUNNEL, FLOWS)].map(|(route, count)| {
        let mut flows = Flows::none(&rig, route);
        flows.rate = 25_000;
        (route.name, flows.grow_to(count))
    });
    for (name, flows) in (0..rounds).flat_map(|_| &routes) {
        println!("{name}\t{}", flows.cpu_per_packet() * 1e3);
    }
}
