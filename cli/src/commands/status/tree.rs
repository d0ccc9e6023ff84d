//! Renders the tree of VIPs, services and servers, and folds it until it fits on a screen.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Add;

use proto::admin::v1;
use proto::admin::v1::health::{Severity, State};

use super::{ABSENT, address, state};
use crate::commands::shares::format_rate;
use crate::output::count;
use crate::table::{Cell, Column, Table};

/// The number of rows that a folded tree may have.
const ROWS_MAX: usize = 40;

const ALL: usize = usize::MAX;

/// The folding levels, most detailed first. The first that fits is used.
const FOLDS: [Fold; 7] = [
    Fold::new(2, 2, [ALL, ALL, ALL]),
    Fold::new(1, 2, [ALL, ALL, 3]),
    Fold::new(0, 2, [ALL, 4, 3]),
    Fold::new(1, 1, [ALL, ALL, ALL]),
    Fold::new(0, 2, [4, 2, 2]),
    Fold::new(0, 0, [ALL, ALL, ALL]),
    Fold::new(0, 0, [12, ALL, ALL]),
];

/// The names of the three levels.
const NOUNS: [&str; 3] = ["VIP", "service", "server"];

struct Fold {
    /// The deepest level that is shown below a healthy row. VIPs are level 0.
    healthy_depth: usize,
    /// The deepest level that is shown below an unhealthy row.
    troubled_depth: usize,
    /// The maximum number of siblings listed individually at each level. The least healthy come
    /// first.
    siblings_max: [usize; 3],
}

impl Fold {
    const fn new(healthy_depth: usize, troubled_depth: usize, siblings_max: [usize; 3]) -> Self {
        Self {
            healthy_depth,
            troubled_depth,
            siblings_max,
        }
    }
}

#[derive(Clone, Copy, Default)]
struct Load {
    connections: u64,
    idle: u64,
    opened_per_second: f64,
    packets_per_second: f64,
    bytes_in_per_second: f64,
    bytes_out_per_second: f64,
    /// Some servers reply directly to the clients, so no ATM can count their replies.
    replies_bypass: bool,
}

impl Add for Load {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            connections: self.connections + other.connections,
            idle: self.idle + other.idle,
            opened_per_second: self.opened_per_second + other.opened_per_second,
            packets_per_second: self.packets_per_second + other.packets_per_second,
            bytes_in_per_second: self.bytes_in_per_second + other.bytes_in_per_second,
            bytes_out_per_second: self.bytes_out_per_second + other.bytes_out_per_second,
            replies_bypass: self.replies_bypass || other.replies_bypass,
        }
    }
}

/// A VIP, a service or a server.
struct Node {
    name: String,
    address: String,
    /// The forwarding method of a server, or the scheduler of a service.
    method: String,
    state: Cell,
    weight: Option<Cell>,
    health: v1::Health,
    /// The worst severity of this row and those below it.
    worst: Severity,
    load: Load,
    children: Vec<Node>,
}

/// The rates by VIP and service, and then by server.
type Rates<'a> = BTreeMap<(String, &'a str), BTreeMap<&'a str, Load>>;

/// Renders the tree after an empty line, or nothing if there is no service. `paths` is `None` if
/// the rates are not known.
pub(super) fn render(
    status: &v1::GetStatusResponse,
    paths: Option<&[v1::TrafficPath]>,
    unfolded: bool,
    color: bool,
) -> String {
    let vips = vips(status, &rates(paths.unwrap_or_default()));
    let mut rows = Rows::default();
    for fold in &FOLDS {
        rows = Rows {
            rows_max: if unfolded { ALL } else { ROWS_MAX },
            ..Rows::default()
        };
        rows.add(&vips, 0, fold);
        if rows.rows.len() <= rows.rows_max {
            break;
        }
    }
    let mut table = Table::new([
        Column::Left("VIP/SERVICE/SERVER"),
        Column::Left("ADDRESS"),
        Column::Left("METHOD"),
        Column::Left("STATE"),
        Column::Right("WEIGHT"),
        Column::Right("CONNS"),
        Column::Right("IDLE"),
        Column::Right("NEW/S"),
        Column::Right("PKT/S"),
        Column::Right("BIT/S-IN"),
        Column::Right("OUT"),
    ]);
    if paths.is_none() {
        table.hide(&["NEW/S", "PKT/S", "BIT/S-IN", "OUT"]);
    }
    for row in rows.rows {
        table.push(row);
    }
    if table.is_empty() {
        return String::new();
    }
    let mut services = status.virtual_hosts.iter().flat_map(|host| &host.services);
    let is_cut = services.any(|it| it.members.is_empty() && it.servers_configured > 0);
    let note = match (unfolded, rows.is_folded || is_cut) {
        (_, false) => "",
        (false, true) => {
            "folded: see `atmctl status VIP|SERVICE|SERVER`, or `atmctl status --all`\n"
        }
        (true, true) => "too many servers to list at once: see `atmctl status VIP`\n",
    };
    format!("\n{}{note}", table.render(color))
}

fn rates(paths: &[v1::TrafficPath]) -> Rates<'_> {
    let mut rates = Rates::new();
    for path in paths {
        let Ok(vip) = path.vip.parse::<SocketAddr>() else {
            continue;
        };
        let service = rates.entry((vip.ip().to_string(), &path.service));
        let load = Load {
            opened_per_second: path.opened_per_second,
            packets_per_second: path.frames_per_second,
            bytes_in_per_second: path.bytes_in_per_second,
            bytes_out_per_second: path.bytes_out_per_second,
            ..Load::default()
        };
        service.or_default().insert(&path.server, load);
    }
    rates
}

fn vips(status: &v1::GetStatusResponse, rates: &Rates<'_>) -> Vec<Node> {
    let servers = status.servers.iter();
    // A removed server may have the name of a configured one.
    let servers = BTreeMap::from_iter(servers.map(|it| ((it.name.as_str(), it.removed), it)));
    let states = status.address_states();
    let mut vips = Vec::new();
    for host in &status.virtual_hosts {
        for vip in &host.addresses {
            let services = host.services.iter().filter(|it| it.vip == *vip);
            let children: Vec<Node> = services.map(|it| service(it, &servers, rates)).collect();
            // Addresses without services appear in the table of floating addresses instead.
            if children.is_empty() {
                continue;
            }
            let health = states.get(vip).copied();
            vips.push(Node {
                name: host.name.clone(),
                address: vip.clone(),
                method: ABSENT.to_owned(),
                state: state(health),
                weight: None,
                health: health.cloned().unwrap_or_default(),
                worst: worst(health, &children),
                load: total(&children),
                children,
            });
        }
    }
    vips
}

fn service(
    service: &v1::VirtualServiceStatus,
    servers: &BTreeMap<(&str, bool), &v1::ServerStatus>,
    rates: &Rates<'_>,
) -> Node {
    let rates = rates.get(&(service.vip.clone(), service.name.as_str()));
    let offered_as = match service.offered_as.as_str() {
        "" => service.name.as_str(),
        shared => shared,
    };
    let members = service.members.iter().filter_map(|member| {
        let rate = rates.and_then(|rates| rates.get(member.server.as_str()));
        let find = |removed| servers.get(&(member.server.as_str(), removed));
        let known = find(member.removed).or_else(|| find(!member.removed))?;
        Some(server(member, known, offered_as, rate.copied()))
    });
    let children: Vec<Node> = members.collect();
    let health = service.health.clone().unwrap_or_default();
    let mut state = state(Some(&health));
    if matches!(health.state(), State::Up | State::Degraded) {
        let (up, configured) = (service.regular_servers_up(), service.servers_configured);
        state = Cell::new(format!("{up}/{configured} up"), state.tone());
    }
    let rate = rates.into_iter().flat_map(BTreeMap::values);
    let counts = Load {
        connections: service.connections,
        idle: service.idle_connections,
        replies_bypass: service.traffic.is_some_and(|it| it.replies_bypass)
            || total(&children).replies_bypass,
        ..Load::default()
    };
    Node {
        name: service.name.clone(),
        address: format!("{}:{}", service.protocol, service.ports),
        method: service.scheduler.clone(),
        state,
        weight: None,
        worst: worst(Some(&health), &children),
        health,
        load: rate.copied().fold(counts, Add::add),
        children,
    }
}

fn server(
    member: &v1::Member,
    server: &v1::ServerStatus,
    service: &str,
    rate: Option<Load>,
) -> Node {
    Node {
        name: member.server.clone(),
        address: address(server),
        method: server.method.clone(),
        health: member.health.clone().unwrap_or_default(),
        worst: worst(member.health.as_ref(), &[]),
        state: state(member.health.as_ref()),
        weight: Some(match server.service(service) {
            Some(offer) => super::weight(member.weight, offer),
            None => member.weight.into(),
        }),
        load: Load {
            connections: member.connections,
            idle: member.idle_connections,
            replies_bypass: matches!(server.method.as_str(), "tunnel" | "direct"),
            ..rate.unwrap_or_default()
        },
        children: Vec::new(),
    }
}

/// Returns the worst severity of a row and its children. Spare and unknown rows count as good.
fn worst(own: Option<&v1::Health>, children: &[Node]) -> Severity {
    let all = children.iter().map(|it| it.worst);
    let all = all.chain(own.map(v1::Health::severity));
    all.fold(Severity::Good, Ord::max)
}

impl Node {
    /// Orders the rows by urgency. Those of one rank share a row when they are folded.
    fn rank(&self) -> (Severity, Severity, State) {
        let own = self.health.severity().max(Severity::Good);
        (own, self.worst, self.health.state())
    }
}

fn total<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> Load {
    let loads = nodes.into_iter().map(|node| node.load);
    loads.fold(Load::default(), Add::add)
}

/// The rows produced by one folding level.
#[derive(Default)]
struct Rows {
    rows: Vec<[Cell; 11]>,
    /// A soft limit on the number of rows.
    rows_max: usize,
    is_folded: bool,
}

impl Rows {
    fn add(&mut self, siblings: &[Node], level: usize, fold: &Fold) {
        let mut shown: Vec<&Node> = siblings.iter().collect();
        let mut rest = Vec::new();
        // Summarising a single sibling would not save a row.
        if siblings.len().saturating_sub(1) > fold.siblings_max[level] {
            shown.sort_by_key(|node| Reverse(node.rank()));
            rest = shown.split_off(fold.siblings_max[level]);
        }
        for node in shown {
            if self.rows.len() > self.rows_max {
                return;
            }
            self.push(node, level);
            let depth = match node.worst == Severity::Good {
                true => fold.healthy_depth,
                false => fold.troubled_depth,
            };
            if level < depth {
                self.add(&node.children, level + 1, fold);
            } else {
                self.is_folded |= !node.children.is_empty();
            }
        }
        for same in rest.chunk_by(|one, other| one.rank() == other.rank()) {
            self.is_folded = true;
            let first = same[0];
            let others = Node {
                name: count(same.len(), &format!("more {}", NOUNS[level])),
                address: ABSENT.to_owned(),
                method: ABSENT.to_owned(),
                state: state(Some(&first.health)),
                weight: None,
                health: first.health.clone(),
                worst: first.worst,
                load: total(same.iter().copied()),
                children: Vec::new(),
            };
            self.push(&others, level);
        }
    }

    fn push(&mut self, node: &Node, level: usize) {
        self.rows.push([
            format!("{}{}", "  ".repeat(level), node.name).into(),
            (&node.address).into(),
            (&node.method).into(),
            node.state.clone(),
            node.weight.clone().unwrap_or_else(|| ABSENT.into()),
            node.load.connections.into(),
            node.load.idle.into(),
            format_rate(node.load.opened_per_second).into(),
            format_rate(node.load.packets_per_second).into(),
            format_rate(8.0 * node.load.bytes_in_per_second).into(),
            match (node.load.replies_bypass, node.load.bytes_out_per_second) {
                (true, ..=0.0) => "bypass".into(),
                (true, rate) => format!(">{}", format_rate(8.0 * rate)).into(),
                (false, rate) => format_rate(8.0 * rate).into(),
            },
        ]);
    }
}
