//! A set of client networks, indexed for lookups.

use std::net::IpAddr;

use model::{Prefix, SharedList};

/// The networks, sorted and disjoint. Clones share them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkSet(pub(super) SharedList<Prefix>);

impl FromIterator<Prefix> for NetworkSet {
    fn from_iter<I: IntoIterator<Item = Prefix>>(networks: I) -> Self {
        Self::new(networks.into_iter().collect())
    }
}

impl NetworkSet {
    pub(crate) fn new(mut networks: Vec<Prefix>) -> Self {
        networks.sort_unstable();
        // If two prefixes overlap, one contains the other and sorts first.
        networks.dedup_by(|next, kept| kept.covers(*next));
        Self(networks.into())
    }

    /// Returns whether a client is in one of the networks. This is almost free if there are none.
    #[inline]
    pub(crate) fn contains(&self, client: IpAddr) -> bool {
        !self.0.is_empty() && self.find(client)
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn networks(&self) -> &[Prefix] {
        &self.0
    }

    #[cold]
    fn find(&self, client: IpAddr) -> bool {
        let beyond = self.0.partition_point(|it| it.address() <= client);
        let nearest = beyond.checked_sub(1).and_then(|at| self.0.get(at));
        nearest.is_some_and(|it| it.contains(client))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_may_overlap_and_touch() {
        let networks = [
            "192.0.2.128/25",
            "192.0.2.0/24",
            "192.0.2.7",
            "192.0.3.0/24",
            "10.0.0.0/8",
            "10.0.0.0/9",
            "2001:db8::/32",
            "2001:db8:1::/48",
            "255.255.255.255",
        ];
        let networks = networks.map(|text| text.parse::<Prefix>().unwrap());
        let blocked = NetworkSet::new(networks.to_vec());
        assert_eq!(blocked.0.len(), 5);
        for client in [
            "9.255.255.255",
            "10.0.0.0",
            "10.255.255.255",
            "11.0.0.0",
            "192.0.1.255",
            "192.0.2.0",
            "192.0.2.7",
            "192.0.2.255",
            "192.0.3.255",
            "192.0.4.0",
            "255.255.255.254",
            "255.255.255.255",
            "::",
            "2001:db7:ffff::",
            "2001:db8::",
            "2001:db8:ffff::1",
            "2001:db9::",
        ] {
            let client = client.parse().unwrap();
            let in_one = networks.iter().any(|network| network.contains(client));
            assert_eq!(blocked.contains(client), in_one, "{client}");
        }
        assert!(!NetworkSet::default().contains([10, 0, 0, 1].into()));
    }

    #[test]
    fn blocking_one_ip_version_leaves_the_other() {
        let (v4, v6) = ([192, 0, 2, 1].into(), "2001:db8::1".parse().unwrap());
        for (all, blocked) in [("0.0.0.0/0", [true, false]), ("::/0", [false, true])] {
            let found = NetworkSet::new(vec![all.parse().unwrap()]);
            assert_eq!(
                [v4, v6].map(|client| found.contains(client)),
                blocked,
                "{all}"
            );
        }
    }
}
