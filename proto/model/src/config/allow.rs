//! Keeps enforcing `allow=` for removed services and ports. Their packets are still forwarded to
//! the hashed servers even if the connection is unknown, so disallowed clients must still be
//! rejected.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use conf::{ALLOWED_NETWORKS_MAX, Ports};

use crate::Prefix;
use crate::config::catalog::Catalog;
use crate::ids::VirtualServiceId;

impl Catalog {
    /// Returns the client networks that a service allows on all of `ports`. An empty list allows
    /// every client.
    pub(crate) fn allowed_on(&self, id: VirtualServiceId, ports: &Ports) -> Vec<Prefix> {
        let Some(entry) = self.services.get(&id).filter(|_| !ports.is_empty()) else {
            return Vec::new();
        };
        let removed = entry.removed_ports();
        let former = Some(&entry.former_allow).filter(|_| !ports.common(&removed).is_empty());
        let settings = self.settings(id);
        let settings = settings.filter(|_| !ports.without(&removed).is_empty());
        intersect(
            former.map_or(&[], Vec::as_slice),
            settings.map_or(&[], |service| &service.allow),
        )
    }
}

/// Returns a list that allows only the clients that both lists allow. Networks beyond
/// [`ALLOWED_NETWORKS_MAX`] are left out.
pub(crate) fn intersect(one: &[Prefix], other: &[Prefix]) -> Vec<Prefix> {
    if one.is_empty() || other.is_empty() {
        return [one, other].concat();
    }
    let mut common = BTreeSet::new();
    for (inner, outer) in [(one, other), (other, one)] {
        let is_covered = |it: &&Prefix| outer.iter().any(|network| network.covers(**it));
        common.extend(inner.iter().filter(is_covered).copied());
    }
    if common.is_empty() {
        // An empty list would allow every client, so return an address that no client can have (RFC
        // 1122 §3.2.1.3).
        return vec![Prefix::new(Ipv4Addr::UNSPECIFIED.into(), 32)];
    }
    common.into_iter().take(ALLOWED_NETWORKS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_intersection_allows_nobody_whom_either_list_refuses() {
        let list = |text: &str| -> Vec<Prefix> {
            let networks = text.split_whitespace();
            networks.map(|it| it.parse().unwrap()).collect()
        };
        for (one, other, both) in [
            ("", "", ""),
            ("", "10.0.0.0/8", "10.0.0.0/8"),
            ("10.0.0.0/8 fd00::/8", "10.1.0.0/16", "10.1.0.0/16"),
            ("10.0.0.0/8", "192.0.2.0/24", "0.0.0.0/32"),
        ] {
            assert_eq!(intersect(&list(one), &list(other)), list(both));
            assert_eq!(intersect(&list(other), &list(one)), list(both));
        }
    }
}
