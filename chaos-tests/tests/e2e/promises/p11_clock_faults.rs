//! P11: wrong clocks and CPU starvation on the active ATM break no connection.

use chaos_tests::cluster::steady_configuration;
use chaos_tests::injectors::{Injectors, clock_page};
use chaos_tests::lab::{Lab, skipped};
use chaos_tests::nemesis::{ClockFault, Fault, Nemesis, ResourceFault, Target};

use crate::common::{assert_unbroken, require_lab, start_injectable, wait_for_flow};

#[test]
fn wrong_clocks_and_pauses_break_no_connection() {
    require_lab!();
    let injectors = Injectors {
        faulty_clock: true,
        ..Injectors::default()
    };
    let builder = Lab::builder().conf(steady_configuration(3, 3).unwrap());
    let cluster = start_injectable(builder, &injectors);
    let (active, _) = cluster.active().unwrap();
    let page = clock_page(cluster.lab(), &active).unwrap();
    if page.replaces_all().unwrap() != Some(true) {
        skipped("the vDSO cannot be changed");
        return;
    }
    let nemesis = Nemesis::new(&cluster);
    let lines = cluster.lines(20).unwrap();
    let under = |fault| {
        let (_, mut undo) = nemesis.inject(Target::Active, fault).unwrap();
        wait_for_flow(&cluster, &lines);
        undo.run(&nemesis).unwrap();
        wait_for_flow(&cluster, &lines);
    };
    let (before, status) = cluster.active().unwrap();
    for ms in [3_600_000, -3_600_000] {
        under(Fault::Clock(ClockFault::Wall { ms }));
    }
    let (after, now) = cluster.active().unwrap();
    assert_eq!(
        (after, now.epoch),
        (before, status.epoch),
        "a wall clock that steps is nobody's business"
    );
    for millionths in [50_000, -50_000] {
        under(Fault::Clock(ClockFault::Rate { millionths }));
    }
    under(Fault::Clock(ClockFault::Suspend { ms: 5_000 }));
    under(Fault::Resource(ResourceFault::Starve));
    assert_unbroken(lines);
}
