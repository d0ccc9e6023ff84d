//! Each fault of the network is seen where it should be seen, and nowhere once it has ended.

use std::time::Duration;

use crate::harness::lab::probing::{introduce, lab, look, send};
use chaos_tests::lab::LabError;
use chaos_tests::nemesis::{
    Disturbance, Fault, FaultId, NemesisError, NetworkFault, Scene, Target, Undo, What, heal_all,
};

const MS: Duration = Duration::from_millis(1);

/// Applies a fault under `id`, and returns how it is undone.
fn begin(scene: &Scene<'_>, id: u32, on: &str, what: NetworkFault) -> Result<Undo, NemesisError> {
    let fault = Fault::new(on.parse()?, What::Network(what));
    Ok(scene.strike(FaultId(id), &fault)?.1)
}

fn cut(to: &str, both_ways: bool) -> NetworkFault {
    let to = to.parse().unwrap();
    NetworkFault::Cut { to, both_ways }
}

#[test]
fn cuts_of_every_shape_cut_what_they_name_and_nothing_else() {
    let Some(lab) = lab(5) else { return };
    introduce(&lab);
    let scene = Scene::of_lab(&lab).with_active("atm2");
    for (on, fault, cut, open) in [
        (
            "active-minority",
            cut("backup-majority", true),
            "atm1>atm3 atm3>atm1 atm2>atm5 atm5>atm2",
            "atm1>atm2 atm2>atm1 atm3>atm5 atm2>client client>atm2",
        ),
        (
            "active",
            cut("other-atms", false),
            "atm2>atm1 atm2>atm5",
            "atm1>atm2 atm5>atm2 atm2>serv1 atm1>atm5",
        ),
        (
            "active",
            cut("non-atms", true),
            "atm2>client client>atm2 serv1>atm2",
            "atm2>atm1 atm1>atm2 atm1>client client>serv1",
        ),
        (
            "backup(2)",
            NetworkFault::Bridge,
            "atm1>atm4 atm2>atm5 atm5>atm1",
            "atm1>atm2 atm4>atm5 atm3>atm1 atm3>atm5 atm5>atm3 atm1>client",
        ),
        (
            "all-atms",
            NetworkFault::Shatter,
            "atm1>atm2 atm2>atm1 atm4>atm5 atm5>atm3",
            "atm1>client client>atm1 atm5>serv1 serv1>client",
        ),
    ] {
        let name = format!("{fault:?} of {on}");
        let mut undo = begin(&scene, 1, on, fault).unwrap();
        look(&lab, &name, cut, open);
        undo.run(&scene).unwrap();
        look(&lab, &format!("after {name}"), "", cut);
    }
    assert_eq!(lab.impaired().unwrap(), Vec::<String>::new());
}

#[test]
fn of_two_overlapping_cuts_the_other_one_stays() {
    let Some(lab) = lab(3) else { return };
    introduce(&lab);
    let scene = Scene::of_lab(&lab).with_active("atm1");
    let mut one = begin(&scene, 1, "atm1", cut("atm2", true)).unwrap();
    let mut two = begin(&scene, 2, "atm1", cut("other-atms", true)).unwrap();
    one.run(&scene).unwrap();
    look(&lab, "the other cut stays", "atm1>atm2", "");
    two.run(&scene).unwrap();
    look(&lab, "both have ended", "", "atm1>atm2");

    // What nobody undoes is healed all the same.
    let _forgotten = begin(&scene, 3, "atm1", cut("client", true)).unwrap();
    assert_eq!(heal_all(&scene).failed, Vec::<String>::new());
    look(&lab, "all is healed", "", "atm1>client");
}

#[test]
fn the_bridge_loses_and_copies_about_as_much_as_it_was_told() {
    let Some(lab) = lab(3) else { return };
    introduce(&lab);
    let scene = Scene::of_lab(&lab).with_active("atm1");
    let disturb = |id, how| {
        let to = Target::Host("client".to_owned());
        begin(&scene, id, "active", NetworkFault::Disturb { to, how })
    };
    let arrived = |from, to, count| send(&lab, from, to, count, MS / 20).len();
    assert_eq!(arrived("atm1", "client", 100), 100, "without a fault");

    let loss = Disturbance {
        drop_ppm: 300_000,
        ..Disturbance::default()
    };
    let mut undo = disturb(1, loss).unwrap();
    for (from, to) in [("atm1", "client"), ("client", "atm1")] {
        let arrived = arrived(from, to, 1000);
        // 700 of 1000; six standard deviations are 87.
        assert!((610..=790).contains(&arrived), "{arrived} to {to}");
    }
    undo.run(&scene).unwrap();

    let copies = Disturbance {
        duplicate_ppm: 250_000,
        ..Disturbance::default()
    };
    let mut undo = disturb(2, copies).unwrap();
    let copied = arrived("atm1", "client", 1000);
    // A copy may be copied again: 1333 on average, with a standard deviation of 21.
    assert!((1200..=1460).contains(&copied), "{copied}");
    undo.run(&scene).unwrap();
    assert_eq!(arrived("atm1", "client", 100), 100);

    let late = Disturbance {
        delay_us: 1000,
        ..Disturbance::default()
    };
    assert!(matches!(
        disturb(3, late),
        Err(NemesisError::Lab(LabError::NeedsSwitch))
    ));
}
