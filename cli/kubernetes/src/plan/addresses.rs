//! Allocates addresses to Services. The part is the only record of the allocations.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::{IpAddrRange, Ipv4AddrRange, Ipv6AddrRange};
use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use kube::ResourceExt;

use super::{Context, Key, Note, Settings, Snapshot};

/// The annotation with which a Service requests one address, or one address per IP version.
pub(super) const ANNOTATION: &str = "atm.internal/addresses";

/// The addresses that Services claim, whether or not they are in the part.
pub(crate) struct Claims {
    /// Maps each address to the oldest Service, of any class, that lists the address in its status.
    shown: BTreeMap<IpAddr, Key>,
    requested: BTreeSet<IpAddr>,
}

impl Claims {
    pub(crate) fn new(snapshot: &Snapshot, settings: &Settings) -> Self {
        let (mut shown, mut requested) = (BTreeMap::new(), BTreeSet::new());
        for service in &snapshot.services {
            for address in shown_addresses(service) {
                shown.entry(address).or_insert_with(|| Key::new(service));
            }
            if let Some(spec) = settings.select(service) {
                requested.extend(parse_request(service, spec).unwrap_or_default());
            }
        }
        Self { shown, requested }
    }
}

/// Returns the Service's addresses, in the order of its IP families. If a request cannot be met,
/// the Service keeps its current addresses.
pub(super) fn choose(
    service: &Service,
    spec: &ServiceSpec,
    context: &Context<'_>,
    problems: &mut Vec<Note>,
) -> Vec<IpAddr> {
    let key = Key::new(service);
    let held = context.part.addresses(&key.host_name());
    let mut present = held.clone();
    // Reuse the addresses in the Service's status. The ATMs may have lost the part, or may be
    // taking over from another load balancer.
    let shown = shown_addresses(service).into_iter();
    present.extend(shown.filter(|it| check_available(*it, &key, context).is_ok()));
    let mut fail = |message| problems.push(Note::warning("NoAddress", message));
    let request = parse_request(service, spec).map_err(&mut fail);
    let families = spec.ip_families.as_deref().unwrap_or_default();
    let mut chosen = Vec::new();
    for name in families {
        let find = |among: &[IpAddr]| among.iter().copied().find(|it| family(*it) == name);
        let requested = request.as_deref().ok().and_then(find);
        let address = match (requested, find(&present)) {
            (Some(wanted), present) => match check_available(wanted, &key, context) {
                Ok(()) => Some(wanted),
                Err(why) => {
                    fail(format!("the requested address {wanted} {why}"));
                    present
                }
            },
            (None, None) if request.is_ok() => find_free(name, context).or_else(|| {
                let part = &context.part.name;
                fail(format!("the part {part} has no free {name} address"));
                None
            }),
            (None, present) => present,
        };
        chosen.extend(address);
    }
    let needs_both = spec.ip_family_policy.as_deref() == Some("RequireDualStack");
    if needs_both && chosen.len() < families.len() && held.is_empty() {
        chosen.clear();
    }
    chosen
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
    let annotation = service.annotations().get(ANNOTATION);
    let texts = annotation.into_iter().chain(&spec.load_balancer_ip);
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

/// Checks that a Service may use `address`. The error does not name a conflicting Service, which
/// may belong to another tenant.
fn check_available(address: IpAddr, key: &Key, context: &Context<'_>) -> Result<(), String> {
    let part = context.part;
    let is_taken = match part.holders.get(&address) {
        Some(holder) => *holder != key.host_name(),
        None => context
            .claims
            .shown
            .get(&address)
            .is_some_and(|it| it != key),
    };
    if !part.ranges.iter().any(|range| range.contains(&address)) {
        Err(format!("is outside the ranges of the part {}", part.name))
    } else if is_taken {
        Err("belongs to another Service".to_owned())
    } else {
        Ok(())
    }
}

/// Returns the first free address. The search time is linear in the number of addresses in use.
fn find_free(name: &str, context: &Context<'_>) -> Option<IpAddr> {
    let ranges = context.part.ranges.iter();
    ranges
        .filter(|range| family(*range.start()) == name)
        .filter_map(|range| match (*range.start(), *range.end()) {
            (IpAddr::V4(first), IpAddr::V4(last)) => Some(Ipv4AddrRange::new(first, last).into()),
            (IpAddr::V6(first), IpAddr::V6(last)) => Some(Ipv6AddrRange::new(first, last).into()),
            (IpAddr::V4(_) | IpAddr::V6(_), _) => None::<IpAddrRange>,
        })
        .flatten()
        .find(|address| {
            !context.part.holders.contains_key(address)
                && !context.claims.shown.contains_key(address)
                && !context.claims.requested.contains(address)
        })
}
