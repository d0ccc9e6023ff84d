//! Ranks clusters, and warns if another cluster claims one of our VIPs (ADR-0019).
//!
//! The engine detects such clusters, and yields VIPs to them (`dataplane_core::ForeignCluster`).

use std::collections::BTreeMap;

use dataplane_core::{ForeignCluster, Rank};
use sha2::{Digest, Sha256};

use crate::cluster::Node;
use crate::cluster::monitor::{Finding, Kind};

/// The maximum number of foreign clusters reported. Only forged beacons would exceed it.
const NOTICES_MAX: usize = 4;

/// The maximum number of VIPs listed in one notice.
const LISTED_MAX: usize = 4;

/// Returns a cluster's rank: its founding time, followed by a hash of its ID. The ID itself must
/// not be broadcast, because it lets a host without a certificate query a member's status.
///
/// If `may_be_clone` is true, this ATM ranks after every cluster, including its own.
pub(crate) fn rank(group: &[u8], may_be_clone: bool) -> Rank {
    let founded = group.first_chunk::<8>().filter(|_| !may_be_clone);
    let mut rank = [u8::MAX; 16];
    rank[..8].copy_from_slice(founded.unwrap_or(&[u8::MAX; 8]));
    rank[8..].copy_from_slice(&Sha256::digest(group)[..8]);
    Rank(rank)
}

/// Publishes the VIPs that this cluster yields, and the notices about the other clusters.
pub(crate) fn publish(node: &Node, foreign_clusters: &[ForeignCluster]) {
    let yielded = foreign_clusters.iter().filter(|it| it.is_yielded);
    *node.local.yielded.lock() = yielded.map(|it| it.vip).collect();
    node.local
        .monitor
        .observe(Kind::ForeignCluster, findings(foreign_clusters));
}

fn findings(foreign_clusters: &[ForeignCluster]) -> Vec<Finding> {
    let mut groups = BTreeMap::<_, Vec<String>>::new();
    for foreign in foreign_clusters {
        // Yielded VIPs sort first, so that the limit never hides them.
        let key = (
            !foreign.is_yielded,
            foreign.address,
            foreign.mac.to_string(),
        );
        groups.entry(key).or_default().push(foreign.vip.to_string());
    }
    let groups = groups.into_iter().take(NOTICES_MAX);
    let findings = groups.map(|((is_kept, address, mac), mut vips)| {
        if vips.len() > LISTED_MAX {
            let more = format!("{} more", vips.len() - LISTED_MAX);
            vips.truncate(LISTED_MAX);
            vips.push(more);
        }
        let vips = vips.join(", ");
        let text = if is_kept {
            format!(
                "another group of ATMs also has {vips} (its active ATM is {address}, {mac}), and \
                 this group keeps serving: remove the VIP from one configuration, or stop that \
                 group's ATMs and move their data directories away"
            )
        } else {
            format!(
                "this group has yielded {vips} to an older group of ATMs (its active ATM is \
                 {address}, {mac}): remove the VIP from one configuration, or stop this group's \
                 ATMs and move their data directories away"
            )
        };
        Finding::new(
            format!(
                "{address} {mac} {}",
                if is_kept { "kept" } else { "yielded" }
            ),
            text,
        )
    });
    findings.collect()
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use dataplane::MacAddr;

    use super::*;
    use crate::cluster::peer::bootstrap::new_group_id;

    #[test]
    fn the_older_group_ranks_first_and_a_possible_clone_last() {
        for (old, new) in [(0, u64::MAX), (u64::MAX, 0)] {
            let (old, new) = (new_group_id(255, old), new_group_id(256, new));
            assert!(rank(&old, false) < rank(&new, false));
            assert!(rank(&new, false) < rank(&old, true));
            assert_ne!(rank(&old, false).0[8..], old[8..]);
        }
        let [one, other] = [1, 2].map(|random| rank(&new_group_id(1, random), false));
        assert_ne!(one, other);
    }

    #[test]
    fn forged_beacons_neither_flood_the_notices_nor_hide_a_yield() {
        let foreign = |vip, host, is_yielded| ForeignCluster {
            vip: IpAddr::from([10, 0, 0, vip]),
            address: IpAddr::from([10, 0, 1, host]),
            mac: MacAddr([2, 0, 0, 0, 0, host]),
            is_yielded,
        };
        let forged = (0..100).map(|host| foreign(host, host, false));
        let real = (100..110).map(|vip| foreign(vip, 200, true));
        let findings = findings(&forged.chain(real).collect::<Vec<_>>());
        assert_eq!(findings.len(), NOTICES_MAX);
        let yielded = &findings[0].detail;
        assert!(
            yielded.contains("10.0.0.103, 6 more to an older"),
            "{yielded}"
        );
    }
}
