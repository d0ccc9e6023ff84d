//! P11: wrong clocks and CPU starvation on the active ATM break no connection.

use chaos_tests::injectors::{Injectors, clock_page};
use chaos_tests::lab::skipped;
use chaos_tests::nemesis::{ClockFault, Fault, ResourceFault, Target};

use crate::common::{assert_unbroken, require_lab};
use crate::fixture::Spec;

#[test]
fn wrong_clocks_and_pauses_break_no_connection() {
    require_lab!();
    let injectors = Injectors {
        faulty_clock: true,
        ..Injectors::default()
    };
    let cluster = Spec::new(3, 3).injectors(injectors).start();
    let (active, _) = cluster.active();
    let page = clock_page(cluster.lab(), &active).unwrap();
    if page.replaces_all().unwrap() != Some(true) {
        skipped("the vDSO cannot be changed");
        return;
    }
    let lines = cluster.lines(20);
    let under = |fault| {
        let ongoing = cluster.begin(fault, Target::Active);
        cluster.wait_for_flow(&lines);
        ongoing.end();
        cluster.wait_for_flow(&lines);
    };
    let (before, status) = cluster.active();
    for ms in [3_600_000, -3_600_000] {
        under(Fault::Clock(ClockFault::Wall { ms }));
    }
    let (after, now) = cluster.active();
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
