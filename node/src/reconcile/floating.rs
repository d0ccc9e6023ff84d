//! Installs this ATM's floating addresses, routes and rules in the kernel (ADR-0030).
//!
//! P1 does not depend on this task's speed. The kernel fences the addresses when the lease ends,
//! and a move waits until this task has reported that the address is gone
//! (docs/design/addresses.md).

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use conf::VirtualHost;
use dataplane::{FloatingAddress, FloatingReport, FloatingSpec};
use failover::serving::{Serving, Status};
use model::planted::{self, Bug};
use model::server::ServicePorts;
use model::state::State;
use tokio::time::sleep;

use crate::cluster::monitor::{Kind, SharedMonitor};
use crate::cluster::{FloatingReached, Node};
use crate::forwarding::dataplane::Dataplane;
use crate::forwarding::firewall::Coverage;
use crate::forwarding::reconciler::run_pass;
use crate::timing::{TICK, next_poll};

/// A pass that takes longer is a fault. The addresses then still have part of their 6 s lifetime.
const DEADLINE: Duration = Duration::from_secs(2);

/// The inputs of the spec, in a form that is cheap to read and compare.
#[derive(Debug, Default, PartialEq, Eq)]
struct Inputs {
    serving: Arc<Serving>,
    /// False while the replicated state may be stale.
    is_current: bool,
    /// Set when a configuration version's confirmation is overdue while this ATM serves alone, and
    /// cleared when that version is reverted. While it is set, the previous version's routes and
    /// rules apply. The new ones may be cutting this ATM off from the quorum that the revert needs.
    is_routing_reverted: bool,
    /// The addresses yielded to another cluster.
    yielded: Vec<IpAddr>,
}

impl Inputs {
    fn next(&self, node: &Node) -> Self {
        let mut serving = node.serving();
        if planted::is(Bug::AddressKept) && serving.lease.is_none() && self.serving.lease.is_some()
        {
            serving = Arc::clone(&self.serving);
        }
        let deadline = node.read(|state| state.confirmed_commit().map(|it| it.until_ms));
        let is_overdue = deadline.is_some_and(|until_ms| until_ms <= node.unix_ms());
        Self {
            is_current: self.is_current || serving.lease.is_some() || node.has_caught_up(),
            is_routing_reverted: is_overdue && (node.serves_alone() || self.is_routing_reverted),
            yielded: node.local.yielded.lock().clone(),
            serving,
        }
    }
}

/// Keeps the kernel in sync with [`Serving`] until the task is aborted.
pub(crate) async fn run(node: Arc<Node>, dataplane: Arc<Dataplane>) {
    let (mut servings, mut firewall) = (node.serving.subscribe(), dataplane.firewall().coverage());
    let (mut inputs, mut failed) = (Inputs::default().next(&node), Arc::default());
    loop {
        let mut awaiting = BTreeSet::new();
        let pass = async {
            if inputs.is_current {
                let spec = node.read(|state| {
                    awaiting = find_awaiting(state, &firewall);
                    spec(state, &inputs, &awaiting)
                });
                let mut serving = Arc::clone(&inputs.serving);
                for address in &awaiting {
                    Arc::make_mut(&mut serving).await_firewall(*address);
                }
                reconcile(&node, &dataplane, spec, serving).await
            } else {
                // Keep the previous process's fence until the addresses are known.
                dataplane.floating().withdraw().await
            }
        };
        let report = run_pass(pass, DEADLINE, report_overdue(&node)).await;
        let failure = report.failures.first();
        report_failure(&node.local.monitor, failure, &inputs.serving, &mut failed);
        publish(&node, &report);
        loop {
            let is_due = tokio::select! {
                biased;
                () = dataplane.floating().due() => true,
                () = firewall.changed(), if !awaiting.is_empty() => true,
                Ok(()) = servings.changed() => false,
                () = next_poll(&*node.clock, TICK) => false,
            };
            let next = inputs.next(&node);
            if is_due || next != inputs {
                inputs = next;
                break;
            }
        }
    }
}

/// Sets a fault, because floating addresses expire unless they are renewed.
async fn report_overdue(node: &Node) {
    let why = format!("its kernel takes more than {DEADLINE:?} to change addresses: see `dmesg`");
    loop {
        if !node.read(model::floating::addresses).is_empty() {
            node.local.monitor.set(Kind::FloatingRefused, Some(&why));
        }
        sleep(TICK).await;
    }
}

/// Reconciles the kernel's state once, and publishes the result.
async fn reconcile(
    node: &Node,
    dataplane: &Dataplane,
    spec: FloatingSpec,
    serving: Arc<Serving>,
) -> FloatingReport {
    let before = node.floating.borrow().clone();
    let addresses = spec.addresses.clone();
    let report = dataplane.floating().put(spec).await;
    let was_fenced = |it| {
        matches!(
            before.serving.status(it),
            Status::NotOwner | Status::Dropped | Status::AwaitsFirewall
        )
    };
    if addresses
        .iter()
        .any(|it| it.is_held && was_fenced(it.address))
    {
        // Repeat the announcements that the fence dropped. Ignore errors, because another task
        // reports a stopped engine.
        let _gone = dataplane.engine().announce().await;
    }
    let mut elsewhere = addresses.iter().filter(|it| it.is_elsewhere);
    let reached = FloatingReached {
        released: match elsewhere.all(|it| report.absent.contains(&it.address)) {
            true => serving.last_epoch,
            false => before.released,
        },
        absent: serving
            .lease
            .map(|_| report.absent.clone())
            .unwrap_or_default(),
        serving,
    };
    if reached != before {
        node.floating.send_replace(reached);
    }
    report
}

/// Returns the addresses whose firewall rules are missing. Without the rules, the kernel would
/// reset connections to the balanced ports, and serve blocked clients.
fn find_awaiting(state: &State, firewall: &Coverage) -> BTreeSet<IpAddr> {
    let all = model::floating::addresses(state).into_iter();
    let guarded =
        all.filter(|it| it.ports != ServicePorts::default() || !state.blocks().is_empty());
    let addresses = guarded.map(|it| it.address);
    addresses.filter(|it| !firewall.has_vip(*it)).collect()
}

fn spec(state: &State, inputs: &Inputs, awaiting: &BTreeSet<IpAddr>) -> FloatingSpec {
    // While the ATM is in migration mode, a fence would cut off the program that has the addresses.
    let Some(current) = state.current().filter(|_| !inputs.serving.is_migrating) else {
        return FloatingSpec::default();
    };
    let config = &current.config;
    let serving = &inputs.serving;
    let is_active = serving.lease.is_some() && !serving.drops_all;
    let addresses = model::floating::addresses(state).into_iter();
    let addresses = addresses.map(|floating| {
        // Include the check ports, because a server on this host also replies to other ATMs' health
        // checks.
        let mut server_ports = floating.ports;
        for service in &config.services {
            if let Some(port) = service.check_port
                && config.is_checked_at_vips(service)
            {
                server_ports.add(service.protocol, &port.into());
            }
        }
        let status = serving.status(floating.address);
        FloatingAddress {
            address: floating.address,
            prefix_len: floating.prefix_len,
            device: floating.device,
            is_held: status.token().is_some() && !inputs.yielded.contains(&floating.address),
            is_elsewhere: matches!(status, Status::NotOwner | Status::Ecmp | Status::Outranked),
            server_ports,
        }
    });
    let mut addresses: Vec<FloatingAddress> = addresses.collect();
    // The kernel would reject a route through an address that this ATM does not own.
    let missing = addresses.iter().filter(|address| !address.is_held);
    let missing: BTreeSet<IpAddr> = missing.map(|it| it.address).collect();
    // Hold back addresses that are waiting for firewall rules. Do this after computing `missing`,
    // so that other virtual hosts keep their routes.
    for address in &mut addresses {
        address.is_held &= !awaiting.contains(&address.address);
    }
    let groups = &serving.groups;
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
    let hosts = routing.virtual_hosts.iter().filter(|it| it.is_floating);
    let (own, others): (Vec<_>, Vec<_>) = hosts.partition(is_whole);
    FloatingSpec {
        addresses,
        routes: own.iter().flat_map(|it| it.routes.clone()).collect(),
        rules: own.iter().flat_map(|it| it.rules.clone()).collect(),
        standby_routes: others.iter().flat_map(|it| it.routes.clone()).collect(),
    }
}

/// Shows the outcome of a pass in `status`.
fn publish(node: &Node, report: &FloatingReport) {
    let monitor = &node.local.monitor;
    monitor.set(Kind::FloatingBlocked, report.blockers.first());
    monitor.set(Kind::FloatingObstacle, report.obstacles.first());
    // Only a host with BPF can be expected to have a fence.
    let has_bpf = node.engine.gate_dropped().is_some();
    let unfenced = report.unfenced.as_ref();
    monitor.set(Kind::FenceMissing, unfenced.filter(|_| has_bpf));
    monitor.set(Kind::NoFence, unfenced.filter(|_| !has_bpf));
}

/// Reports the `failure` of a pass. `failed` remembers what this ATM served at the last one,
/// because a pass with fewer addresses of the same version does not show that it has ended.
fn report_failure(
    monitor: &SharedMonitor,
    failure: Option<&String>,
    serving: &Arc<Serving>,
    failed: &mut Arc<Serving>,
) {
    if serving.owns_all_of(failed) || serving.generation != failed.generation {
        *failed = failure.map(|_| Arc::clone(serving)).unwrap_or_default();
    } else if failure.is_none() {
        return;
    }
    monitor.set(Kind::FloatingRefused, failure);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_failure_outlasts_the_lease_until_its_time_or_the_next_version() {
        let inputs = |epoch: Option<u64>, generation| {
            let mut serving = Serving::default();
            (serving.lease, serving.generation) = (epoch.map(model::ids::Epoch), generation);
            Arc::new(serving)
        };
        let why = || Some("no route".to_owned());
        for (later, seconds, fault) in [
            (inputs(None, 1), 29, why()),
            (inputs(None, 1), 30, None),
            (inputs(None, 2), 1, None),
            (inputs(Some(1), 1), 1, None),
        ] {
            let (monitor, mut failed) = (SharedMonitor::new("atm1"), Arc::default());
            report_failure(&monitor, why().as_ref(), &inputs(Some(1), 1), &mut failed);
            assert_eq!(monitor.conditions().fault(), why());
            sleep(Duration::from_secs(seconds)).await;
            let changes = monitor.changes();
            report_failure(&monitor, None, &later, &mut failed);
            // The next self-check ends the hold-down, and that wakes the controller.
            monitor.set_if(Kind::NoPacketPort, false);
            assert_eq!(changes.has_changed().unwrap(), fault.is_none());
            assert_eq!(monitor.conditions().fault(), fault, "{later:?}");
        }
    }
}
