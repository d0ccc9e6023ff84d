//! Allocates the IDs of servers and virtual services. An ID is stable across configuration
//! versions, and is not reused while connections refer to it.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::config::entries::{ServerEntry, ServiceEntry};
use crate::ids::{ServerId, VirtualServiceId};
use crate::response::Refusal;

/// A table entry that keeps its ID across configuration versions.
pub(crate) trait Numbered: Clone {
    const WHAT: &'static str;
    /// Returns true if both entries describe the same server or service.
    fn is_same(&self, other: &Self) -> bool;
    /// Returns a lookup address. Entries for which `is_same` holds have the same address.
    fn address(&self) -> IpAddr;
    fn is_configured(&self) -> bool;
    fn retire(&mut self);
    /// Copies the data that live connections still need from the previous version's entry.
    /// `_in_use` returns true if that entry has connections.
    fn inherit(&mut self, _before: &Self, _in_use: impl FnOnce() -> bool) {}
}

impl Numbered for ServerEntry {
    const WHAT: &'static str = "server";

    fn address(&self) -> IpAddr {
        self.address
    }
    fn is_same(&self, other: &Self) -> bool {
        (
            &self.name,
            self.address,
            self.method,
            self.source,
            self.port,
        ) == (
            &other.name,
            other.address,
            other.method,
            other.source,
            other.port,
        )
    }
    fn is_configured(&self) -> bool {
        self.configured
    }
    fn retire(&mut self) {
        self.configured = false;
    }
}

impl Numbered for ServiceEntry {
    const WHAT: &'static str = "virtual service";

    fn address(&self) -> IpAddr {
        self.vip
    }
    /// A service keeps its identity when its ports change, as long as the old and new sets overlap.
    /// The server-side port must match, because connections cannot move to another one.
    fn is_same(&self, other: &Self) -> bool {
        (self.vip, self.protocol, self.is_outbound())
            == (other.vip, other.protocol, other.is_outbound())
            && self.server_port == other.server_port
            && ((self.ports == other.ports && !self.ports.is_empty())
                || !self.ports.common(&other.ports).is_empty())
    }
    fn inherit(&mut self, before: &Self, in_use: impl FnOnce() -> bool) {
        if before.ports == self.ports && before.former_ports.is_empty() {
            return;
        }
        let mut had = before.ports.clone();
        if in_use() {
            had = had.with(&before.former_ports);
        }
        self.former_ports = had.without(&self.ports);
    }
    fn is_configured(&self) -> bool {
        self.configured
    }
    fn retire(&mut self) {
        self.configured = false;
    }
}

impl From<u16> for ServerId {
    fn from(raw: u16) -> Self {
        Self(raw)
    }
}

impl From<u16> for VirtualServiceId {
    fn from(raw: u16) -> Self {
        Self(raw)
    }
}

/// Returns true if `id` refers to the same server or service in both tables.
pub(crate) fn keeps_number<I: Ord, T: Numbered>(
    before: &BTreeMap<I, T>,
    after: &BTreeMap<I, T>,
    id: I,
) -> bool {
    match (before.get(&id), after.get(&id)) {
        (Some(before), Some(after)) => before.is_same(after),
        (Some(_) | None, Some(_) | None) => false,
    }
}

/// Builds the table for the next configuration version.
///
/// Entries that are still configured keep their IDs. Removed entries stay while they have
/// connections (P8). New entries get the lowest free ID. IDs from the previous version are reused
/// only as a last resort, so that an in-flight record or verdict is not applied to the wrong entry.
pub(crate) fn renumber<I, T>(
    old: &BTreeMap<I, T>,
    wanted: Vec<T>,
    in_use: impl Fn(I) -> bool,
) -> Result<BTreeMap<I, T>, Refusal>
where
    I: Copy + Ord + From<u16>,
    T: Numbered,
{
    let mut next = BTreeMap::new();
    let mut new = Vec::new();
    let mut by_address = Vec::from_iter(old.iter().map(|it| (it.1.address(), it)));
    by_address.sort_by_key(|it| it.0);
    for mut entry in wanted {
        let rest = &by_address[by_address.partition_point(|it| it.0 < entry.address())..];
        let there = rest.iter().take_while(|it| it.0 == entry.address());
        let same = there.map(|it| it.1).filter(|(_, old)| old.is_same(&entry));
        let known = same.filter(|(id, _)| !next.contains_key(*id));
        // Prefer a configured entry, because a removed service may share a port with it.
        match known.min_by_key(|(_, known)| !known.is_configured()) {
            Some((id, known)) => {
                entry.inherit(known, || in_use(*id));
                next.insert(*id, entry);
            }
            None => new.push(entry),
        }
    }
    for (id, entry) in old {
        if !next.contains_key(id) && in_use(*id) {
            let mut entry = entry.clone();
            entry.retire();
            next.insert(*id, entry);
        }
    }
    let fresh = (1..=u16::MAX).filter(|id| !old.contains_key(&I::from(*id)));
    let mut numbers = fresh.chain(1..=u16::MAX).map(I::from);
    for entry in new {
        let id = numbers
            .by_ref()
            .find(|id| !next.contains_key(id))
            .ok_or(Refusal::NoNumber(T::WHAT))?;
        next.insert(id, entry);
    }
    Ok(next)
}
