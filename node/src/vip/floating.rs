//! Gives the kernel the floating addresses, routes and rules while this ATM is active (ADR-0030).
//!
//! P1 does not depend on this task. The kernel fences the addresses when the lease ends.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use dataplane::{FloatingAddress, FloatingReport, FloatingSpec, LeaseCell};
use model::Instant;
use model::ids::Epoch;
use model::planted::{self, Bug};
use model::state::State;
use tokio::time::sleep;

use crate::cluster::Node;
use crate::cluster::readiness::Need;
use crate::forwarding::dataplane::Dataplane;
use crate::vip::conflicts::Conflicts;

/// The interval at which the inputs that wake no task are read.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The time for which an ATM that failed while active stays unfit, because a backup cannot try
/// again. Otherwise two ATMs with the same problem would swap the role all the time.
const UNFIT_FOR: Duration = Duration::from_secs(30);

/// The inputs of the spec, in a form that is cheap to read and compare.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Inputs {
    /// The epoch of the lease, while it is valid.
    epoch: Option<Epoch>,
    version: u64,
    /// False while the state may be that of an old part of the log.
    is_current: bool,
    /// True while a failed tracked check keeps the addresses away (`on-fail=drop`).
    is_withheld: bool,
    /// True from when this ATM is alone with an overdue unconfirmed version until the revert. The
    /// routes and rules are then those of the version before: the new ones may be what cuts this
    /// ATM off from the quorum that the revert needs.
    is_routing_reverted: bool,
    /// The addresses that are left to another group of ATMs.
    yielded: Vec<IpAddr>,
}

/// Remembers the last failure of the active ATM.
#[derive(Debug, Default)]
struct Unfit(Option<(String, u64, Instant)>);

/// Follows the lease and the configuration until the task is aborted.
pub(crate) async fn run(
    node: Arc<Node>,
    dataplane: Arc<Dataplane>,
    cell: Arc<LeaseCell>,
    conflicts: Conflicts,
) {
    let (mut changes, mut extensions) = (cell.changes(), cell.extensions());
    let mut states = node.state_machine.watch();
    let mut tracked = node.local.readiness.watch_tracked();
    let read_inputs = |before: Option<&Inputs>| {
        let lease = cell.read().filter(|lease| node.clock.now() < lease.until);
        let kept = before.and_then(|before| before.epoch);
        let kept = kept.filter(|_| planted::is(Bug::AddressKept));
        let rivals = conflicts.rivals().into_iter();
        let deadline = node.read(|state| state.confirmed_commit().map(|it| it.until_ms));
        let is_overdue = deadline.is_some_and(|until_ms| until_ms <= node.unix_ms());
        Inputs {
            epoch: lease.map(|lease| lease.epoch).or(kept),
            version: node.read(|state| state.config_number().0),
            is_current: lease.is_some()
                || node.has_caught_up()
                || before.is_some_and(|before| before.is_current),
            is_withheld: node.withholds_addresses(),
            is_routing_reverted: is_overdue
                && (node.is_alone() || before.is_some_and(|before| before.is_routing_reverted)),
            yielded: rivals.filter(|it| it.is_yielded).map(|it| it.vip).collect(),
        }
    };
    let (mut inputs, mut unfit) = (read_inputs(None), Unfit::default());
    loop {
        let report = if inputs.is_current {
            let spec = node.read(|state| spec(state, &inputs));
            dataplane.floating().put(spec).await
        } else {
            // The fence of the last process stays until the addresses are known.
            dataplane.floating().withdraw().await
        };
        let epoch = inputs.epoch.filter(|_| !inputs.is_withheld);
        node.floating_epoch
            .send_if_modified(|known| std::mem::replace(known, epoch) != epoch);
        publish(&node, &dataplane, report, &inputs, &mut unfit);
        loop {
            let ends_in = if inputs.epoch.is_some() && !planted::is(Bug::AddressKept) {
                node.lease.left()
            } else {
                POLL_INTERVAL
            };
            let is_due = tokio::select! {
                biased;
                () = dataplane.floating().due() => true,
                _ = changes.changed() => false,
                _ = extensions.changed(), if inputs.epoch.is_none() => false,
                Ok(()) = states.changed() => false,
                Ok(()) = tracked.changed() => false,
                () = sleep(ends_in.min(POLL_INTERVAL)) => false,
            };
            let now = read_inputs(Some(&inputs));
            if is_due || now != inputs {
                inputs = now;
                break;
            }
        }
    }
}

fn spec(state: &State, inputs: &Inputs) -> FloatingSpec {
    let Some(current) = state.current() else {
        return FloatingSpec::default();
    };
    let config = &current.config;
    let is_active = inputs.epoch.is_some() && !inputs.is_withheld;
    let addresses = model::floating::addresses(state).into_iter();
    let addresses = addresses.map(|floating| {
        // A server on this host also replies to the checks of the other ATMs.
        let mut server_ports = floating.ports;
        for service in &config.services {
            if let Some(port) = service.check_port
                && config.is_checked_at_vips(service)
            {
                server_ports.add(service.protocol, &port.into());
            }
        }
        FloatingAddress {
            address: floating.address,
            prefix_len: floating.prefix_len,
            device: floating.device,
            is_held: is_active && !inputs.yielded.contains(&floating.address),
            server_ports,
        }
    });
    let addresses: Vec<FloatingAddress> = addresses.collect();
    // A route through an address that this ATM does not hold would be refused.
    let is_whole = is_active && addresses.iter().all(|address| address.is_held);
    let reverted = state
        .confirmed_commit()
        .filter(|_| inputs.is_routing_reverted);
    let routing = reverted.map_or(config, |it| it.config_before());
    let hosts = routing.virtual_hosts.iter().filter(|_| is_whole);
    FloatingSpec {
        addresses,
        routes: hosts.clone().flat_map(|it| it.routes.clone()).collect(),
        rules: hosts.flat_map(|it| it.rules.clone()).collect(),
    }
}

/// Shows the outcome of a pass in `status`.
fn publish(
    node: &Node,
    dataplane: &Dataplane,
    report: FloatingReport,
    inputs: &Inputs,
    unfit: &mut Unfit,
) {
    let (name, readiness) = (&node.local.name, &node.local.readiness);
    let absent = inputs.epoch.map(|_| report.absent);
    node.floating_absent
        .send_replace(absent.unwrap_or_default());
    let failure = report.failures.into_iter().next();
    readiness.set_fault(
        Need::Floating,
        unfit.update(failure, inputs, node.clock.now()),
    );
    let unfenced = report.unfenced.map(|why| {
        format!(
            "if atmd on {name} hangs or is killed, its floating addresses answer for up to 3 s \
             longer: {why}"
        )
    });
    let unfenced = unfenced.into_iter().collect();
    // A host may have to run without BPF for good, but a missing filter can be repaired.
    if dataplane.engine().gate_dropped().is_none() {
        readiness.advise("fence", unfenced);
    } else {
        readiness.notice("fence", unfenced);
    }
}

impl Unfit {
    /// Takes the first failure of a pass, and returns the ATM's fault.
    fn update(&mut self, failure: Option<String>, inputs: &Inputs, now: Instant) -> Option<String> {
        if inputs.epoch.is_some() {
            self.0 = (failure.clone()).map(|why| (why, inputs.version, now + UNFIT_FOR));
        }
        self.0
            .take_if(|(_, version, until)| *version != inputs.version || now >= *until);
        failure.or_else(|| self.0.as_ref().map(|(why, ..)| why.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_outlasts_the_lease_until_its_time_or_the_next_version() {
        let inputs = |epoch: Option<u64>, version| Inputs {
            epoch: epoch.map(Epoch),
            version,
            is_current: true,
            is_withheld: false,
            is_routing_reverted: false,
            yielded: Vec::new(),
        };
        let at = |seconds| Instant::BOOT + Duration::from_secs(seconds);
        let why = || Some("no route".to_owned());
        for (later, now, fault) in [
            (inputs(None, 1), at(29), why()),
            (inputs(None, 1), at(30), None),
            (inputs(None, 2), at(1), None),
            (inputs(Some(1), 1), at(1), None),
        ] {
            let mut unfit = Unfit::default();
            assert_eq!(unfit.update(why(), &inputs(Some(1), 1), at(0)), why());
            assert_eq!(unfit.update(None, &later, now), fault, "{later:?}");
        }
    }
}
