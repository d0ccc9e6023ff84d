//! Checks that this ATM has a route to the clients that any ATM has recently served (ADR-0046).
//!
//! The replies from a floating address or a `nat` server need that route. Probes do not, because
//! the ATMs are neighbours.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use conf::{ForwardingMethod, Prefix};
use model::Instant;
use model::state::State;
use proto::peer::v1::RecentClient;

use super::Evidence;
use crate::cluster::Node;
use crate::cluster::monitor::{Finding, Kind};
use crate::cluster::peer::local_node::{address_from, address_to};
use crate::forwarding::dataplane::Dataplane;
use crate::host;
use crate::host::client_watch::{self, ClientWatch};
use crate::timing::next_poll;

const INTERVAL: Duration = Duration::from_secs(5);

/// The time for which a client is remembered.
const MEMORY: Duration = Duration::from_mins(10);

/// The number of clients that are remembered, in all and for one VIP.
const CLIENTS_MAX: usize = 24;
const PER_VIP_MAX: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Client {
    vip: IpAddr,
    address: IpAddr,
}

/// The latest clients of this ATM, newest first.
#[derive(Debug, Default)]
struct Sample(VecDeque<(Client, Instant)>);

impl Sample {
    fn update(&mut self, clients: impl IntoIterator<Item = Client>, now: Instant) {
        for client in clients {
            self.0.retain(|(it, _)| *it != client);
            self.0.push_front((client, now));
        }
        let mut counts = BTreeMap::<IpAddr, usize>::new();
        self.0.retain(|(it, at)| {
            let count = counts.entry(it.vip).or_default();
            *count += 1;
            *count <= PER_VIP_MAX && now < *at + MEMORY
        });
        self.0.truncate(CLIENTS_MAX);
    }
}

/// Samples this ATM's clients and checks the routes, until the task is aborted.
pub(super) async fn run(node: &Node, dataplane: &Dataplane, evidence: &Evidence) {
    let host = &node.host;
    let (mut sample, mut watch) = (Sample::default(), ClientWatch::default());
    loop {
        next_poll(&*node.clock, INTERVAL).await;
        let (floating, balanced) = find_sources(node, evidence);
        let (own, sends_from) = (node.read(find_own_networks), dataplane.sends_from());
        let (kernel, plan) = (Arc::clone(host), evidence.plan());
        let mut handshakes = node.engine.take_handshakes(node.clock.now());
        handshakes.retain(|it| {
            let is_near = own.iter().any(|network| network.contains(it.client.ip()));
            !is_near && floating.contains(&it.address.ip()) && plan.verifies_port(it.address)
        });
        let find = move || {
            let mut sockets = client_watch::Sample::take(&*kernel, &floating, &own);
            handshakes.into_iter().for_each(|it| sockets.add(it));
            let accepted = sockets
                .clients()
                .map(|(vip, address)| Client { vip, address });
            let mut clients = BTreeSet::from_iter(accepted);
            clients.extend(balanced);
            // Leave out containers, and clients that only a rule or a `Route` line makes reachable.
            let is_routed = |it: &Client| {
                let source = || kernel.look_up_route(it.address, None);
                !own.iter().any(|network| network.contains(it.address))
                    && source().is_ok_and(|from| sends_from.contains(&from))
            };
            let clients = Vec::from_iter(clients);
            let by_vip = clients.chunk_by(|a, b| a.vip == b.vip);
            let chosen =
                by_vip.flat_map(|it| it.iter().copied().filter(is_routed).take(PER_VIP_MAX));
            (Vec::from_iter(chosen.take(CLIENTS_MAX)), sockets)
        };
        let (found, sockets) = host::blocking(&**host, find).await.unwrap_or_default();
        sample.update(found, node.clock.now());
        let own = Vec::from_iter(sample.0.iter().map(|(it, _)| RecentClient {
            vip: address_to(&it.vip),
            address: address_to(&it.address),
        }));
        node.local.recent_clients.lock().clone_from(&own);
        let statuses = node.local.peer_table.statuses();
        let others = statuses
            .iter()
            .flat_map(|it| it.recent_clients.iter().take(CLIENTS_MAX));
        let all = own.iter().chain(others).filter_map(|it| {
            let (vip, address) = address_from(&it.vip).zip(address_from(&it.address))?;
            Some(Client { vip, address })
        });
        let all = BTreeSet::from_iter(all.filter(|it| plan.verifies(it.vip)));
        let lost = find_unreachable(&all, |it| {
            // A ban, such as fail2ban's, removes the route to a single address.
            let mut both = [it.address, neighbour(it.address)].into_iter();
            both.any(|to| host.look_up_route(to, Some(it.vip)).is_ok())
        });
        let monitor = &node.local.monitor;
        // These clients cannot connect again, so they must not be forgotten while the fault lasts.
        let is_lost = |client: &Client| lost.iter().any(|it| it.vip == client.vip);
        let kept = Vec::from_iter(sample.0.iter().rev().map(|it| it.0).filter(is_lost));
        sample.update(kept, node.clock.now());
        let findings = lost
            .iter()
            .map(|it| Finding::new(it.vip, it.address).with_addresses([it.vip]));
        monitor.observe(Kind::NoRouteToClients, findings);
        // The owner's clients show directly whether its replies arrive.
        let serving = node.serving();
        let others = all
            .iter()
            .filter(|it| !serving.status(it.vip).is_announced());
        let wrong = find_wrong_route(node, dataplane, others.copied().collect()).await;
        monitor.observe(Kind::WrongRouteToClients, wrong);
        watch.update(sockets, |client| all.iter().any(|it| it.address == client));
        let fault = watch.fault().filter(|it| plan.verifies_port(it.endpoint()));
        monitor.set(
            Kind::ClientsStuck,
            fault.map(|it| it.describe(&node.local.name)),
        );
    }
}

/// Looks for a client whose route leads to a silent router, or into a network on an interface that
/// the dataplane does not use. The ATM that has served it has no such network.
async fn find_wrong_route(
    node: &Node,
    dataplane: &Dataplane,
    clients: Vec<Client>,
) -> Option<Finding> {
    clients.first()?;
    let (kernel, sends_from) = (Arc::clone(&node.host), dataplane.sends_from());
    let links = host::blocking(&*node.host, move || kernel.ethernet_links());
    let links = links.await.unwrap_or_default();
    for Client { vip, address } in clients {
        let source = node.host.look_up_route(address, None);
        let link = links
            .iter()
            .find(|link| link.networks.iter().any(|it| it.contains(address)));
        if let Some(link) = link.filter(|_| source.is_ok_and(|it| !sends_from.contains(&it))) {
            return Some(Finding::new(
                vip,
                format!("{address} ends on {}", link.name),
            ));
        } else if let Some(router) = dataplane.silent_router(vip, address).await {
            let why = format!("{address} leads to {router}, which does not answer");
            return Some(Finding::new(vip, why));
        }
    }
    None
}

/// Returns the floating addresses that this ATM holds, and the latest clients of its `nat` servers.
fn find_sources(node: &Node, evidence: &Evidence) -> (BTreeSet<IpAddr>, Vec<Client>) {
    let (serving, plan) = (node.serving(), evidence.plan());
    let floating = plan.floating.keys().copied();
    let floating = floating.filter(|it| serving.status(*it).token().is_some());
    let balanced = node.read(|state| {
        let is_nat = |id| {
            let server = state.servers().get(&id);
            server.is_some_and(|it| it.method == ForwardingMethod::Nat)
        };
        let (shared, now) = (evidence.shared.lock(), node.clock.now());
        let rotations = state.availability().rotations();
        let clients = rotations.filter_map(|(id, entry, rotation)| {
            let activity = shared.activity.get(&id)?;
            let is_new = now < activity.handshake_at? + 2 * INTERVAL;
            let has_nat = rotation.share.iter().any(|(server, _)| is_nat(*server));
            let (vip, address) = (entry.vip, activity.remote_client?);
            (is_new && has_nat).then_some(Client { vip, address })
        });
        clients.collect()
    });
    (floating.collect(), balanced)
}

/// Returns the networks to which a takeover adds routes.
fn find_own_networks(state: &State) -> Vec<Prefix> {
    let hosts = state
        .current()
        .into_iter()
        .flat_map(|it| &it.config.virtual_hosts);
    let routes = hosts.flat_map(|it| &it.routes).map(|it| it.to);
    let floating = model::floating::addresses(state).into_iter();
    let networks = floating.map(|it| Prefix::new(it.address, it.prefix_len));
    routes.chain(networks).collect()
}

/// Returns the address that differs from `address` in the last bit.
fn neighbour(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(it) => IpAddr::V4((it.to_bits() ^ 1).into()),
        IpAddr::V6(it) => IpAddr::V6((it.to_bits() ^ 1).into()),
    }
}

/// Returns a client of each VIP none of whose clients has a route.
fn find_unreachable(all: &BTreeSet<Client>, has_route: impl Fn(Client) -> bool) -> Vec<Client> {
    let all = Vec::from_iter(all.iter().copied());
    let by_vip = all.chunk_by(|a, b| a.vip == b.vip);
    let lost = by_vip.filter(|clients| !clients.iter().any(|it| has_route(*it)));
    lost.filter_map(|it| it.first().copied()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(vip: u8, address: u8) -> Client {
        Client {
            vip: [10, 0, 0, vip].into(),
            address: [192, 0, 2, address].into(),
        }
    }

    #[test]
    fn a_busy_vip_does_not_displace_the_clients_of_another_until_they_expire() {
        let (mut sample, now) = (Sample::default(), Instant::BOOT);
        let clients = |sample: &Sample| Vec::from_iter(sample.0.iter().map(|(it, _)| *it));
        sample.update([client(1, 1)], now);
        sample.update((0..100).map(|it| client(2, it)), now + INTERVAL);
        let latest = [99, 98, 97].map(|it| client(2, it));
        assert_eq!(clients(&sample), [&latest[..], &[client(1, 1)]].concat());
        sample.update([], now + MEMORY);
        assert_eq!(clients(&sample), latest);
    }

    #[test]
    fn one_banned_client_among_others_is_no_fault() {
        let has_route = |it: Client| it.address != client(0, 1).address;
        let mut all = BTreeSet::from([client(1, 1), client(1, 2)]);
        assert_eq!(find_unreachable(&all, has_route), []);
        all.insert(client(2, 1));
        assert_eq!(find_unreachable(&all, has_route), [client(2, 1)]);
    }
}
