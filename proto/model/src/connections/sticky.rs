//! Sticky sessions, which send a client's new connections to the server of its previous one.
//!
//! A `Stick` record binds the client. The binding lasts until `persist=` has elapsed since the
//! client's last connection, or until the server or service is removed. The expiry needs a record
//! ([`Unstick`](crate::connections::ConnectionChange::Unstick)).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::SharedList;
use crate::connections::sharded::{Fnv, ShardKey, Sharded};
use crate::connections::{count_down, to_ipv6_bytes};
use crate::ids::{ServerId, VirtualServiceId};
use conf::{Prefix, Service, mask_address};

/// A key in the sticky table. Clients of a service share a key if their addresses match under
/// `mask=`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StickyKey {
    /// The service, or the first of its [group](StickyRule::group).
    pub service: VirtualServiceId,
    /// The client's address, with the service's mask applied.
    pub client: IpAddr,
}

impl StickyKey {
    /// Returns a sort key that matches the table's iteration order, which is the same on every ATM.
    pub fn rank(self) -> impl Ord {
        (crate::connections::sharded::shard(&self), self)
    }
}

impl ShardKey for StickyKey {
    fn feed(&self, hash: Fnv) -> Fnv {
        hash.bytes(&self.service.0.to_be_bytes())
            .bytes(&to_ipv6_bytes(self.client))
    }
}

/// The prefix length (`mask=`) that groups clients for stickiness: 1 to 128 bits, capped at 32 for
/// IPv4.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientMask(pub u8);

impl ClientMask {
    /// Returns the service's mask at `vip`, which defaults to the whole address. Unless the masks
    /// are `split`, a single length applies to both IP versions, as it did up to format level 2.
    pub(crate) fn for_service(service: &Service, vip: IpAddr, is_split: bool) -> Self {
        let length = match vip {
            IpAddr::V4(_) => service.mask,
            IpAddr::V6(_) => (service.mask6).or(service.mask.filter(|it| *it > 32 || !is_split)),
        };
        Self(length.unwrap_or(128))
    }

    /// Clears the host bits of `client`. An IPv4-mapped address is first converted to IPv4.
    #[must_use]
    pub fn apply(self, client: IpAddr) -> IpAddr {
        mask_address(client.to_canonical(), self.0)
    }
}

/// The sticky settings of one virtual service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StickyRule {
    pub mask: ClientMask,
    pub persist: Duration,
    /// The servers that clients may stick to: all that offer the service, even if they are down or
    /// have weight 0.
    pub servers: Arc<BTreeSet<ServerId>>,
    /// The virtual services that share these clients, including this one, in file order. The first
    /// gives its ID to the keys of all (ADR-0064).
    pub group: SharedList<VirtualServiceId>,
}

impl StickyRule {
    /// Returns true if other services share this one's clients.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        self.group.len() > 1
    }

    /// Returns true if the entries that were made under `before` remain valid, as far as their
    /// servers do. No service may have left the group: its connections would keep their clients'
    /// entries from ever expiring.
    #[must_use]
    pub fn continues(&self, before: &Self) -> bool {
        self.mask == before.mask
            && self.group.first() == before.group.first()
            && before.group.iter().all(|it| self.group.contains(it))
    }

    /// Returns the network of all clients that share a sticky entry with `client`.
    #[must_use]
    pub fn network(&self, client: IpAddr) -> Prefix {
        let longest = if client.is_ipv4() { 32 } else { 128 };
        Prefix::new(client, self.mask.0.min(longest))
    }
}

/// The sticky settings of all virtual services in one configuration version. Cloning only
/// increments a reference count.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StickyRules {
    by_service: Arc<BTreeMap<VirtualServiceId, StickyRule>>,
    groups: usize,
}

impl StickyRules {
    pub(crate) fn new(rules: BTreeMap<VirtualServiceId, StickyRule>) -> Self {
        let firsts = rules.iter().filter(|(id, it)| it.group.first() == Some(id));
        Self {
            groups: firsts.count(),
            by_service: Arc::new(rules),
        }
    }

    /// Returns the rule for `service`, or `None` if it is not sticky.
    #[must_use]
    pub fn get(&self, service: VirtualServiceId) -> Option<&StickyRule> {
        self.by_service.get(&service)
    }

    /// Iterates over the sticky services and their rules.
    pub fn iter(&self) -> impl Iterator<Item = (VirtualServiceId, &StickyRule)> {
        self.by_service
            .iter()
            .map(|(service, rule)| (*service, rule))
    }

    /// Returns the number of sticky services, counting those of a group as one.
    pub(crate) const fn services(&self) -> usize {
        self.groups
    }

    /// Returns a client's key in the sticky table, or `None` if the service is not sticky.
    #[must_use]
    pub fn key(&self, service: VirtualServiceId, client: IpAddr) -> Option<StickyKey> {
        let rule = self.get(service)?;
        Some(StickyKey {
            service: *rule.group.first()?,
            client: rule.mask.apply(client),
        })
    }

    /// Like [`key`](Self::key), but only if a connection to `server` changes that entry. One
    /// service's sorry server must not cost a client the server that it has for the others.
    #[must_use]
    pub fn key_to_bind(
        &self,
        service: VirtualServiceId,
        client: IpAddr,
        server: ServerId,
    ) -> Option<StickyKey> {
        let rule = self.get(service)?;
        let binds = !rule.is_shared() || rule.servers.contains(&server);
        self.key(service, client).filter(|_| binds)
    }

    /// Returns the services that share the clients of `service`, including itself. The list is
    /// empty if the service is not sticky.
    #[must_use]
    pub fn group(&self, service: VirtualServiceId) -> &[VirtualServiceId] {
        self.get(service).map_or(&[], |rule| rule.group.as_slice())
    }

    /// Returns true if clients of `service` may stick to `server`.
    #[must_use]
    pub fn allows(&self, service: VirtualServiceId, server: ServerId) -> bool {
        self.get(service)
            .is_some_and(|rule| rule.servers.contains(&server))
    }

    /// Returns true if sticky entries that were created under the previous rules (`before`) remain
    /// valid: the rule of `service` continues, and `server` still offers it.
    #[must_use]
    pub fn keeps(&self, before: &Self, service: VirtualServiceId, server: ServerId) -> bool {
        let rules = self.get(service).zip(before.get(service));
        self.allows(service, server) && rules.is_some_and(|(new, old)| new.continues(old))
    }
}

/// The replicated table that maps sticky clients to servers. Cloning is cheap, because shards are
/// copied on write.
#[derive(Clone, Debug, Default)]
pub struct StickyTable {
    servers: Sharded<StickyKey, ServerId>,
    /// Number of clients per service and server. Entries are removed when they reach zero.
    counts: BTreeMap<(VirtualServiceId, ServerId), u64>,
}

impl StickyTable {
    pub fn len(&self) -> usize {
        self.servers.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the number of clients of `service`.
    pub(crate) fn len_of(&self, service: VirtualServiceId) -> usize {
        let servers = (service, ServerId(0))..=(service, ServerId(u16::MAX));
        let clients: u64 = self.counts.range(servers).map(|(_, count)| count).sum();
        usize::try_from(clients).unwrap_or(usize::MAX)
    }

    /// Returns the server that a sticky client is bound to.
    pub fn get(&self, key: &StickyKey) -> Option<ServerId> {
        self.servers.get(key)
    }

    /// Iterates over all entries. The order depends only on their keys.
    pub fn iter(&self) -> impl Iterator<Item = (StickyKey, ServerId)> + '_ {
        self.servers.iter()
    }

    /// Iterates in the same order as [`iter`](Self::iter), freeing each shard once it has been
    /// read.
    pub fn into_servers(self) -> impl Iterator<Item = (StickyKey, ServerId)> {
        self.servers.into_shards().flatten()
    }

    /// Returns the clients that are in only one of the tables, or have different servers.
    pub(crate) fn changed_keys(&self, other: &Self) -> Vec<StickyKey> {
        self.servers.changed_keys(&other.servers)
    }

    /// Returns the number of sticky clients per service and server.
    pub fn counts(&self) -> &BTreeMap<(VirtualServiceId, ServerId), u64> {
        &self.counts
    }

    /// Binds a sticky client to `server`, replacing any previous entry.
    pub(crate) fn set(&mut self, key: StickyKey, server: ServerId) {
        if let Some(old) = self.servers.insert(key, server) {
            count_down(&mut self.counts, (key.service, old));
        }
        *self.counts.entry((key.service, server)).or_default() += 1;
    }

    pub(crate) fn remove(&mut self, key: &StickyKey) {
        if let Some(server) = self.servers.remove(key) {
            count_down(&mut self.counts, (key.service, server));
        }
    }

    /// Keeps only the clients whose service and server satisfy `keep`. Skips the scan if no client
    /// needs to be removed.
    pub(crate) fn retain(&mut self, keep: impl Fn(VirtualServiceId, ServerId) -> bool) {
        let all = self.counts.len();
        self.counts
            .retain(|(service, server), _| keep(*service, *server));
        if self.counts.len() < all {
            self.servers.retain(|key, server| keep(key.service, server));
        }
    }
}

impl PartialEq for StickyTable {
    fn eq(&self, other: &Self) -> bool {
        self.servers == other.servers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masks_cut_addresses() {
        for (bits, client, masked) in [
            (24, "192.0.2.77", "192.0.2.0"),
            (32, "192.0.2.77", "192.0.2.77"),
            (128, "192.0.2.77", "192.0.2.77"),
            (64, "192.0.2.77", "192.0.2.77"),
            (1, "192.0.2.77", "128.0.0.0"),
            (64, "2001:db8:1:2:3:4:5:6", "2001:db8:1:2::"),
            (24, "2001:db8::1", "2001:d00::"),
            (1, "8001::1", "8000::"),
            (128, "2001:db8::1", "2001:db8::1"),
            (24, "::ffff:192.0.2.77", "192.0.2.0"),
            (0, "192.0.2.77", "0.0.0.0"),
            (0, "2001:db8::1", "::"),
        ] {
            let found = ClientMask(bits).apply(client.parse().unwrap());
            assert_eq!(found, masked.parse::<IpAddr>().unwrap(), "{client}/{bits}");
            assert_eq!(
                ClientMask(bits).apply(found),
                found,
                "{client}/{bits} twice"
            );
        }
    }

    #[test]
    fn the_latest_server_counts() {
        let key = |last| StickyKey {
            service: VirtualServiceId(1),
            client: [192, 0, 2, last].into(),
        };
        let pair = |server| (VirtualServiceId(1), ServerId(server));
        let mut table = StickyTable::default();
        table.set(key(1), ServerId(1));
        table.set(key(2), ServerId(1));
        let before = table.clone();
        table.set(key(1), ServerId(2));
        assert_eq!((table.len(), table.get(&key(1))), (2, Some(ServerId(2))));
        assert_eq!(
            table.counts(),
            &BTreeMap::from([(pair(1), 1), (pair(2), 1)])
        );
        table.retain(|_, server| server == ServerId(1));
        assert_eq!(table.iter().collect::<Vec<_>>(), [(key(2), ServerId(1))]);
        table.remove(&key(2));
        table.remove(&key(2));
        assert!(table.is_empty() && table.counts().is_empty());
        assert_eq!(before.counts(), &BTreeMap::from([(pair(1), 2)]));
    }
}
