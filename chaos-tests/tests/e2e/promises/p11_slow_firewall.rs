//! A hanging `nft` stops neither the log nor the clients (ADR-0044).

use chaos_tests::cluster::{patient_configuration, with_scheduler};
use chaos_tests::injectors::StandIn;
use conf::Scheduler;

use crate::common::require_lab;
use crate::fixture::Spec;

#[test]
fn clients_are_served_while_nft_hangs_on_every_atm() {
    require_lab!();
    // With `wrr`, each new connection waits for the log.
    let text = with_scheduler(&patient_configuration(3, 1).unwrap(), Scheduler::Wrr).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let spec = Spec::file(&text).lab(|lab| lab.dir(dir.path()));
    let spec = spec.env(StandIn::search_path(dir.path()));
    let cluster = spec.start_after(StandIn::install_all);
    let atms = cluster.atms();
    let set_hanging = |hangs| {
        for atm in &atms {
            StandIn::Nft.set_hanging(cluster.lab(), atm, hangs).unwrap();
        }
    };
    let wait_for_faults = |count| {
        cluster.wait_for_status("the faults of nft", &atms, |status| {
            let faulty = status.atms.iter().filter(|atm| atm.fault.contains("nft"));
            faulty.count() == count
        });
    };
    set_hanging(true);
    let pool = text.lines().find(|it| it.contains("AddServerPool"));
    let added = format!(
        "VirtualHost 10.1.0.177\n{}\nEndVirtualHost\n",
        pool.unwrap()
    );
    cluster.put_in_force(&(text + &added));
    let old = cluster.lines(5);
    // Only a host without BPF needs nft for a new VIP.
    let has_bpf = cluster.has_program(&atms[0], dataplane_bpf::Lasting::Guard);
    wait_for_faults(if has_bpf { 0 } else { 3 });
    let new = cluster.lines_to([10, 1, 0, 177].into(), 5);
    cluster.wait_for_flow(&new);
    set_hanging(false);
    wait_for_faults(0);
    for lines in [old, new] {
        cluster.assert_survived(lines);
    }
}
