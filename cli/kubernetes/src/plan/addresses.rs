//! Allocates addresses to Services. The part is the only record of the allocations.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::sync::Arc;

use ipnet::{IpAddrRange, IpNet, Ipv4AddrRange, Ipv6AddrRange};
use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use kube::ResourceExt;
use proto::admin::v1::PartVirtualHost;

use super::part::{parse_network, split_owner};
use super::{Context, Key, Note, Settings, ports, sort_oldest_first};

/// The annotations with which a Service requests one address, or one address per IP version.
pub(super) const REQUESTS: [&str; 3] = [
    "atm.internal/addresses",
    "metallb.io/loadBalancerIPs",
    "metallb.universe.tf/loadBalancerIPs",
];
/// The annotations whose value lets Services share an address.
pub(super) const SHARING_KEYS: [&str; 3] = [
    "atm.internal/sharing-key",
    "metallb.io/allow-shared-ip",
    "metallb.universe.tf/allow-shared-ip",
];
/// A sharing key must fit into the `owner` of a virtual host.
const SHARING_KEY_BYTES_MAX: usize = 128;

/// Addresses that only this namespace may use, and those with a reservation for the same ones.
#[derive(Clone, Debug)]
pub(crate) struct Reservation {
    namespace: String,
    range: RangeInclusive<IpAddr>,
}

impl FromStr for Reservation {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = || {
            let (namespace, range) = text.trim().split_once('=')?;
            let (first, last): (IpAddr, IpAddr) = match range.split_once('-') {
                Some((first, last)) => (first.parse().ok()?, last.parse().ok()?),
                None => parse_network(range).map(|it| (it.network(), it.broadcast()))?,
            };
            let is_sound = first <= last && family(first) == family(last);
            (is_sound && !namespace.is_empty()).then(|| Self {
                namespace: namespace.to_owned(),
                range: first..=last,
            })
        };
        parse().ok_or("write NAMESPACE=RANGE, as in mail=10.1.0.135 or shop=10.1.0.128-10.1.0.131")
    }
}

/// A Service that has an address or wants one.
struct User {
    key: Key,
    sharing_key: Option<String>,
    /// The names of its services, such as `tcp-80`.
    ports: BTreeSet<String>,
}

impl User {
    fn new(service: &Service, settings: &Settings) -> Self {
        let spec = settings.select(service);
        let ports = spec.iter().flat_map(|it| it.ports.iter().flatten());
        Self {
            key: Key::new(service),
            sharing_key: spec.and(sharing_key(service).ok().flatten().map(str::to_owned)),
            ports: ports.map(ports::name).collect(),
        }
    }

    fn from_host(host: &PartVirtualHost) -> Self {
        Self {
            key: Key::from_host_name(&host.name).unwrap_or_else(Key::identity),
            sharing_key: split_owner(host).1.map(str::to_owned),
            ports: host.services.iter().map(|it| it.name.clone()).collect(),
        }
    }
}

/// The addresses that Services claim, whether or not they are in the part.
pub(crate) struct Claims {
    /// Maps each address to the oldest Service, of any class, that lists the address in its status.
    shown: BTreeMap<IpAddr, Arc<Service>>,
    requested: BTreeSet<IpAddr>,
}

impl Claims {
    pub(crate) fn new(mut services: Vec<Arc<Service>>, settings: &Settings) -> Self {
        sort_oldest_first(&mut services);
        let (mut shown, mut requested) = (BTreeMap::new(), BTreeSet::new());
        for service in &services {
            for address in shown_addresses(service) {
                shown.entry(address).or_insert_with(|| Arc::clone(service));
            }
            if let Some(spec) = settings.select(service) {
                let namespace = service.namespace().unwrap_or_default();
                let may_use =
                    |it: &IpAddr| is_reserved_for(*it, &namespace, settings) != Some(false);
                let request = parse_request(service, spec).unwrap_or_default();
                requested.extend(request.into_iter().filter(may_use));
            }
        }
        Self { shown, requested }
    }
}

/// Returns the Service's sharing key, or why it cannot be used.
pub(super) fn sharing_key(service: &Service) -> Result<Option<&str>, String> {
    let found = SHARING_KEYS
        .iter()
        .find_map(|it| service.annotations().get(*it));
    let key = found.map(String::as_str).filter(|it| !it.is_empty());
    let is_printable = |key: &str| key.bytes().all(|byte| matches!(byte, b' '..=b'~'));
    match key.is_none_or(|it| it.len() <= SHARING_KEY_BYTES_MAX && is_printable(it)) {
        true => Ok(key),
        false => Err(format!(
            "the sharing key is ignored: use at most {SHARING_KEY_BYTES_MAX} ASCII characters"
        )),
    }
}

/// Returns the Service's addresses, in the order of its IP families. If a request cannot be met,
/// the Service keeps its current addresses.
///
/// Fails if the Service comes with an address that it cannot keep. A new one would break its
/// clients, and the cause is usually a range that the operator has yet to add.
pub(super) fn choose(
    service: &Service,
    spec: &ServiceSpec,
    context: &Context<'_>,
    problems: &mut Vec<Note>,
) -> Result<Vec<IpAddr>, Note> {
    let user = User::new(service, context.settings);
    let held = context.part.addresses(&user.key.host_name());
    // Reuse the addresses in the Service's status. The ATMs may have lost the part, or may be
    // taking over from another load balancer.
    let mut present = [held.clone(), shown_addresses(service)].concat();
    present.retain(|it| held.contains(it) || !context.nodes.addresses.contains(it));
    let mut fail = |message| problems.push(Note::warning("NoAddress", message));
    // The Service keeps it, or else any kubelet could renumber Services.
    for address in held
        .iter()
        .filter(|it| context.nodes.addresses.contains(it))
    {
        fail(format!(
            "a node now has {address} as well; request another address"
        ));
    }
    let request = parse_request(service, spec).map_err(&mut fail);
    let families = spec.ip_families.as_deref().unwrap_or_default();
    let mut chosen = Vec::new();
    for name in families {
        let find = |among: &[IpAddr]| among.iter().copied().find(|it| family(*it) == name);
        if let Some(wanted) = request.as_deref().ok().and_then(find) {
            match check_available(wanted, &user, context) {
                Ok(()) => {
                    chosen.push(wanted);
                    continue;
                }
                Err(why) => fail(format!("the requested address {wanted} {why}")),
            }
        }
        let is_open = request.as_deref().is_ok_and(|it| find(it).is_none());
        match find(&present).map(|it| (it, check_available(it, &user, context))) {
            Some((address, Ok(()))) => chosen.push(address),
            Some((address, Err(why))) if held.is_empty() => {
                let message =
                    format!("its address {address} {why}; correct that, or request another");
                return Err(Note::warning("NoAddress", message));
            }
            Some(_) | None if is_open => {
                chosen.extend(find_free(name, &user, context).or_else(|| {
                    let (part, namespace) = (&context.part.name, &user.key.namespace);
                    fail(format!(
                        "the part {part} has no free {name} address for {namespace}"
                    ));
                    None
                }))
            }
            Some(_) | None => {}
        }
    }
    let needs_both = spec.ip_family_policy.as_deref() == Some("RequireDualStack");
    if needs_both && chosen.len() < families.len() && held.is_empty() {
        chosen.clear();
    }
    Ok(chosen)
}

pub(super) fn shown_addresses(service: &Service) -> Vec<IpAddr> {
    let status = service.status.as_ref();
    let ingress = status.and_then(|it| it.load_balancer.as_ref()?.ingress.as_ref());
    let texts = ingress
        .into_iter()
        .flatten()
        .filter_map(|it| it.ip.as_ref());
    texts.filter_map(|it| it.parse().ok()).collect()
}

/// Returns the IP version as `spec.ipFamilies` spells it.
fn family(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "IPv4" } else { "IPv6" }
}

fn parse_request(service: &Service, spec: &ServiceSpec) -> Result<Vec<IpAddr>, String> {
    let annotations = REQUESTS
        .iter()
        .filter_map(|it| service.annotations().get(*it));
    let texts = annotations.chain(&spec.load_balancer_ip);
    let mut requested: Vec<IpAddr> = Vec::new();
    for text in texts.flat_map(|it| it.split(',')).map(str::trim) {
        if text.is_empty() {
            continue;
        }
        let Ok(address) = text.parse() else {
            // Truncate the text, because an annotation can far exceed the size limit of a
            // condition's message.
            return Err(format!(
                "the requested address \"{text:.64}\" is no IP address"
            ));
        };
        let name = family(address);
        if !spec.ip_families.iter().flatten().any(|it| it == name) {
            return Err(format!(
                "{address} is requested, but spec.ipFamilies lacks {name}"
            ));
        }
        if let Some(other) = requested
            .iter()
            .find(|it| family(**it) == name && **it != address)
        {
            return Err(format!("{other} and {address} are requested; remove one"));
        }
        requested.push(address);
    }
    Ok(requested)
}

/// Returns `None` if `address` is open to all namespaces, and else whether `namespace` may use it.
fn is_reserved_for(address: IpAddr, namespace: &str, settings: &Settings) -> Option<bool> {
    let all = settings.reservations.iter();
    let covering = all.filter(|it| it.range.contains(&address));
    covering.map(|it| it.namespace == namespace).max()
}

/// Checks that a Service may use `address`. The error does not name a conflicting Service, which
/// may belong to another tenant.
fn check_available(address: IpAddr, user: &User, context: &Context<'_>) -> Result<(), String> {
    let (part, settings) = (context.part, context.settings);
    let holders = part.holders.get(&address);
    let is_boundary = |network: &IpNet| {
        let is_end = [network.network(), network.broadcast()].contains(&address);
        is_end && address.is_ipv4() && network.prefix_len() < 31
    };
    let reserved = is_reserved_for(address, &user.key.namespace, settings);
    if let Some(holders) = holders.filter(|it| it.contains(&user.key.host_name())) {
        // kube-proxy would translate a port for both Services, so the one that adds it must leave.
        let others = holders.iter().filter(|it| **it != user.key.host_name());
        let mut others = others.map(|it| User::from_host(&part.hosts[it]));
        return others.try_for_each(|other| check_ports(user, &other));
    } else if context.nodes.addresses.contains(&address) {
        return Err("belongs to a node".to_owned());
    } else if !part.ranges.iter().any(|range| range.contains(&address)) {
        return Err(format!("is outside the ranges of the part {}", part.name));
    } else if part
        .networks
        .iter()
        .any(|(network, _)| is_boundary(network))
    {
        return Err("is the first or last address of its network".to_owned());
    } else if reserved == Some(false) {
        return Err("is reserved for another namespace".to_owned());
    }
    let others: Vec<User> = match holders {
        Some(names) => names
            .iter()
            .map(|it| User::from_host(&part.hosts[it]))
            .collect(),
        None => Vec::from_iter(
            context
                .claims
                .shown
                .get(&address)
                .map(|it| User::new(it, settings)),
        ),
    };
    for other in others.iter().filter(|it| it.key != user.key) {
        // Anybody can guess a sharing key, so it takes the operator to allow more than a namespace.
        let is_trusted = other.key.namespace == user.key.namespace
            || is_reserved_for(address, &other.key.namespace, settings) == Some(true);
        if user.sharing_key.is_none() || other.sharing_key != user.sharing_key {
            return Err("belongs to another Service".to_owned());
        } else if !is_trusted {
            return Err("belongs to another namespace, and is not reserved for both".to_owned());
        }
        check_ports(user, other)?;
    }
    Ok(())
}

fn check_ports(user: &User, other: &User) -> Result<(), String> {
    match other.ports.intersection(&user.ports).next() {
        Some(port) => Err(format!("is shared with a Service that also has {port}")),
        None => Ok(()),
    }
}

/// Returns an address that the Service can share, or else the first free one. Its namespace's
/// reserved addresses come first, and those that another Service has requested come last.
fn find_free(name: &str, user: &User, context: &Context<'_>) -> Option<IpAddr> {
    let (part, claims) = (context.part, &**context.claims);
    let is_available =
        |it: &IpAddr| family(*it) == name && check_available(*it, user, context).is_ok();
    let mut held = part.holders.keys().copied();
    let shared = user
        .sharing_key
        .as_ref()
        .and_then(|_| held.find(is_available));
    let free = || {
        let ranges = usable_ranges(&user.key.namespace, context).into_iter();
        let all = ranges
            .filter(|it| family(*it.start()) == name)
            .filter_map(expand);
        let unused = |it: &IpAddr| !part.holders.contains_key(it) && !claims.shown.contains_key(it);
        all.flatten().filter(unused).filter(is_available)
    };
    shared
        .or_else(|| free().find(|it| !claims.requested.contains(it)))
        .or_else(|| free().next())
}

/// Returns the parts of the ranges that are reserved for `namespace`, and then those that are not
/// reserved. Each may begin or end with one reserved address. A search of all addresses would never
/// get past a reserved IPv6 network.
fn usable_ranges(namespace: &str, context: &Context<'_>) -> Vec<RangeInclusive<IpAddr>> {
    let (mut own, mut open) = (Vec::new(), context.part.ranges.clone());
    for reservation in &context.settings.reservations {
        let (first, last) = reservation.range.clone().into_inner();
        if reservation.namespace == namespace {
            let ranges = context.part.ranges.iter();
            own.extend(ranges.map(|it| first.max(*it.start())..=last.min(*it.end())));
        }
        let pieces = open.iter().flat_map(|it| {
            let (start, end) = it.clone().into_inner();
            [start..=end.min(first), start.max(last)..=end]
        });
        open = pieces.filter(|it| !it.is_empty()).collect();
        open.dedup();
    }
    own.retain(|it| !it.is_empty());
    [own, open].concat()
}

fn expand(range: RangeInclusive<IpAddr>) -> Option<IpAddrRange> {
    match range.into_inner() {
        (IpAddr::V4(first), IpAddr::V4(last)) => Some(Ipv4AddrRange::new(first, last).into()),
        (IpAddr::V6(first), IpAddr::V6(last)) => Some(Ipv6AddrRange::new(first, last).into()),
        (IpAddr::V4(_) | IpAddr::V6(_), _) => None,
    }
}
