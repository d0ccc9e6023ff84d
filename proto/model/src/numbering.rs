//! Numbers of servers and virtual services: kept from version to version, and never two things under one while it matters.

use std::collections::BTreeMap;

use crate::command::Refusal;
use crate::ids::{ServerId, VirtualServiceId};
use crate::state::{ServerEntry, ServiceEntry};

/// Anything that keeps its number for as long as it is what it is.
pub(crate) trait Numbered: Clone {
    const WHAT: &'static str;
    /// The two are the same thing, in two versions.
    fn is_same(&self, other: &Self) -> bool;
    fn is_configured(&self) -> bool;
    fn retire(&mut self);
    /// Takes over what connections still need of the version before, which may have none.
    fn inherit(&mut self, _before: &Self, _in_use: bool) {}
}

impl Numbered for ServerEntry {
    const WHAT: &'static str = "server";
    fn is_same(&self, other: &Self) -> bool {
        (&self.name, self.address, self.method, self.source)
            == (&other.name, other.address, other.method, other.source)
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
    /// It may get ports and lose others.
    fn is_same(&self, other: &Self) -> bool {
        (self.vip, self.protocol, self.is_outbound())
            == (other.vip, other.protocol, other.is_outbound())
            && !self.ports.common(&other.ports).is_empty()
    }
    fn inherit(&mut self, before: &Self, in_use: bool) {
        let mut had = before.ports.clone();
        if in_use {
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

/// Whether a number means the same thing in two versions.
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

/// The next version's table: what is still wanted keeps its number, what is not stays while it has connections (P8),
/// what is new gets the lowest free number. Numbers of the version before come last: a record or a verdict that was on its
/// way when the version changed must not find another thing under its number.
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
    for mut entry in wanted {
        let free = old.iter().filter(|(id, _)| !next.contains_key(*id));
        let known = free.filter(|(_, known)| known.is_same(&entry));
        // One that left earlier may have had a port of one that is still there.
        match known.min_by_key(|(_, known)| !known.is_configured()) {
            Some((id, known)) => {
                entry.inherit(known, in_use(*id));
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
