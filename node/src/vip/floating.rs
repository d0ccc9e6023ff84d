//! Gives the kernel the floating addresses, routes and rules that this ATM holds (ADR-0030).
//!
//! P1 does not depend on this task's speed. The kernel fences the addresses when the lease ends, and
//! a move waits until this task has reported that the address is gone (ADR-0040).

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use conf::VirtualHost;
use dataplane::{FloatingAddress, FloatingReport, FloatingSpec, LeaseCell};
use model::Instant;
use model::holdings::AddressRole;
use model::ids::Epoch;
use model::planted::{self, Bug};
use model::server::ServicePorts;
use model::state::State;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::cluster::Node;
use crate::cluster::readiness::Need;
use crate::forwarding::dataplane::Dataplane;
use crate::forwarding::firewall::Coverage;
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
    /// `None` if all addresses follow the active ATM.
    placed: Option<Placed>,
    /// The latest epoch of the state that `placed` comes from.
    last_epoch: Epoch,
}

/// The division of the addresses between this ATM and the others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Placed {
    /// The addresses that this ATM holds under a valid lease.
    held: BTreeSet<IpAddr>,
    /// Those of them that no failed check keeps away.
    served: BTreeSet<IpAddr>,
}

impl Placed {
    fn read(node: &Node, state: &State) -> Self {
        let mut held: BTreeSet<IpAddr> = state.holdings().map(|(address, _)| address).collect();
        if !state.has_node_leases() {
            let groups = state.address_groups().into_iter();
            held.extend(groups.flat_map(|group| group.addresses));
        }
        held.retain(|it| matches!(node.address_role(state, *it), AddressRole::Holder { .. }));
        let served = match node.withholds_addresses() {
            true => BTreeSet::new(),
            false => &held - &node.withheld_addresses(state),
        };
        Self { held, served }
    }
}

/// Remembers the last failure of an ATM that served: its reason, its inputs, and its end.
#[derive(Debug, Default)]
struct Unfit(Option<(String, Inputs, Instant)>);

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
    let mut firewall = dataplane.firewall().coverage();
    let read_inputs = |before: Option<&Inputs>| {
        let lease = cell.read().filter(|lease| node.clock.now() < lease.until);
        let kept = before.and_then(|before| before.epoch);
        let kept = kept.filter(|_| planted::is(Bug::AddressKept));
        let rivals = conflicts.rivals().into_iter();
        let deadline = node.read(|state| state.confirmed_commit().map(|it| it.until_ms));
        let is_overdue = deadline.is_some_and(|until_ms| until_ms <= node.unix_ms());
        let (placed, last_epoch) = node.read(|state| {
            let is_placed = state.has_node_leases() || state.needs_node_leases();
            let placed = is_placed.then(|| Placed::read(&node, state));
            (placed, state.last_epoch())
        });
        Inputs {
            placed,
            last_epoch,
            epoch: lease.map(|lease| lease.epoch).or(kept),
            version: node.read(State::generation),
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
        let (mut floating, mut awaiting) = (BTreeSet::new(), BTreeSet::new());
        let report = if inputs.is_current {
            let spec = node.read(|state| {
                awaiting = find_awaiting(state, &firewall);
                spec(state, &inputs, &awaiting)
            });
            floating.extend(spec.addresses.iter().map(|it| it.address));
            let elsewhere = spec.addresses.iter().filter(|it| it.is_elsewhere);
            let elsewhere: Vec<IpAddr> = elsewhere.map(|it| it.address).collect();
            let report = dataplane.floating().put(spec).await;
            if elsewhere.iter().all(|it| report.absent.contains(it)) {
                publish_changed(&node.floating_reached, inputs.last_epoch);
            }
            report
        } else {
            // The fence of the last process stays until the addresses are known.
            dataplane.floating().withdraw().await
        };
        let epoch = inputs.epoch.filter(|_| !inputs.is_withheld);
        let served = inputs.placed.as_ref().map(|it| it.served.clone());
        let served = &served.unwrap_or_default() - &awaiting;
        let has_gained =
            (served.difference(&node.floating_served.borrow())).any(|it| floating.contains(it));
        if has_gained {
            // The fence has dropped the announcements so far. Another task reports a dead engine.
            let _gone = dataplane.engine().announce().await;
        }
        publish_changed(&node.floating_served, served);
        publish_changed(&node.floating_epoch, epoch);
        publish(&node, &dataplane, report, &inputs, &mut unfit);
        loop {
            let ends_in = if inputs.epoch.is_some() && !planted::is(Bug::AddressKept) {
                node.forwarding_left()
            } else {
                POLL_INTERVAL
            };
            let is_due = tokio::select! {
                biased;
                () = dataplane.floating().due() => true,
                () = firewall.changed(), if !awaiting.is_empty() => true,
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

fn publish_changed<T: PartialEq>(channel: &watch::Sender<T>, value: T) {
    if *channel.borrow() != value {
        channel.send_replace(value);
    }
}

/// Returns the addresses whose balanced ports the kernel would reset, for lack of their rules.
fn find_awaiting(state: &State, firewall: &Coverage) -> BTreeSet<IpAddr> {
    let all = model::floating::addresses(state).into_iter();
    let balanced = all.filter(|it| it.ports != ServicePorts::default());
    let addresses = balanced.map(|it| it.address);
    addresses.filter(|it| !firewall.has_vip(*it)).collect()
}

fn spec(state: &State, inputs: &Inputs, awaiting: &BTreeSet<IpAddr>) -> FloatingSpec {
    let Some(current) = state.current() else {
        return FloatingSpec::default();
    };
    let config = &current.config;
    let is_active = inputs.epoch.is_some() && !inputs.is_withheld;
    let placed = inputs.placed.as_ref();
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
            is_held: is_active
                && !inputs.yielded.contains(&floating.address)
                && placed.is_none_or(|it| it.served.contains(&floating.address)),
            is_elsewhere: placed.is_some_and(|it| !it.held.contains(&floating.address)),
            server_ports,
        }
    });
    let mut addresses: Vec<FloatingAddress> = addresses.collect();
    // A route through an address that this ATM does not hold would be refused.
    let missing = addresses.iter().filter(|address| !address.is_held);
    let missing: BTreeSet<IpAddr> = missing.map(|it| it.address).collect();
    // Other virtual hosts keep their routes while a new address waits.
    for address in &mut addresses {
        address.is_held &= !awaiting.contains(&address.address);
    }
    let groups = placed.map(|_| state.address_groups()).unwrap_or_default();
    let is_whole = |host: &&VirtualHost| {
        let vip = host.virtual_addresses().find_map(|it| current.address(&it));
        let group = vip.and_then(|vip| groups.iter().find(|it| it.addresses.contains(&vip)));
        let mut own = host
            .virtual_addresses()
            .filter_map(|it| current.address(&it));
        is_active
            && !own.any(|it| awaiting.contains(&it))
            && group.map_or(missing.is_empty(), |it| it.addresses.is_disjoint(&missing))
    };
    let reverted = state
        .confirmed_commit()
        .filter(|_| inputs.is_routing_reverted);
    let routing = reverted.map_or(config, |it| it.config_before());
    let hosts = routing
        .virtual_hosts
        .iter()
        .filter(|it| it.is_floating)
        .filter(is_whole);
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
        // A pass without the addresses of the failed one proves nothing.
        let is_retry = self.0.as_ref().is_none_or(|(_, then, _)| {
            let placed = then.placed.as_ref().zip(inputs.placed.as_ref());
            placed.is_none_or(|(then, now)| then.held.is_subset(&now.held))
        });
        if inputs.epoch.is_some() && is_retry {
            self.0 = (failure.clone()).map(|why| (why, inputs.clone(), now + UNFIT_FOR));
        }
        self.0
            .take_if(|(_, then, until)| then.version != inputs.version || now >= *until);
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
            placed: None,
            last_epoch: Epoch(1),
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
