//! The tunnel beside that of IPVS, under Debian's kernel in qemu.

use std::process::Command;

use crate::flows::{FLOWS, Flows};
use crate::page::Samples;
use crate::rig::{BRIDGE, IPVS, Rig, TUNNEL};

/// The guest's clock advances by one nanosecond for each instruction.
const FIGURE: &str = "Instructions for a packet, in a guest with Debian's kernel";

const DIRECTOR: &str = "ip address add 10.1.0.114/24 dev eth0
ipvsadm -A -u 10.1.0.114:9 -s rr
ipvsadm -a -u 10.1.0.114:9 -r 10.1.0.11 -i";

/// Runs this program in the guest, and takes its samples.
pub(crate) fn compare(rounds: u8, samples: &mut Samples) {
    eprintln!("IPVS, in qemu: some minutes");
    let bench = std::env::current_exe().unwrap().display().to_string();
    // Its default of 4096 buckets is too small for so many flows.
    let script = format!("modprobe ip_vs conn_tab_bits=20; {bench} --in-guest --rounds {rounds}");
    let output = Command::new("chaos-tests/guest/run")
        .arg(script)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    let said = String::from_utf8_lossy(&output.stdout);
    for (name, sample) in said.lines().filter_map(|line| line.split_once('\t')) {
        samples.add(FIGURE, name, sample.trim().parse().unwrap());
    }
}

pub(crate) fn measure_in_guest(rounds: u8) {
    let rig = Rig::start("auto", false);
    rig.run("director", DIRECTOR);
    let ways = [(IPVS, FLOWS), (BRIDGE, 100), (TUNNEL, FLOWS)].map(|(way, count)| {
        let mut flows = Flows::none(&rig, way);
        flows.rate = 25_000;
        (way.name, flows.grow_to(count))
    });
    for (name, flows) in (0..rounds).flat_map(|_| &ways) {
        println!("{name}\t{}", flows.cost() * 1e3);
    }
}
