//! Lists that many virtual services have in common, such as their servers (ADR-0041).
//!
//! Invariant: sharing is only an optimization. No result depends on whether two equal lists use the
//! same allocation, so ATMs agree regardless of which lists they share in memory (P4).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

/// A copy-on-write list. Cloning it takes constant time, as does comparing it with a clone.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SharedList<T>(Arc<Vec<T>>);

impl<T> SharedList<T> {
    /// Skips the lists that are clones of earlier ones.
    pub fn distinct<'a>(lists: impl Iterator<Item = &'a Self>) -> impl Iterator<Item = &'a Self>
    where
        T: 'a,
    {
        let mut seen = BTreeSet::new();
        lists.filter(move |list| seen.insert(list.address()))
    }

    fn address(&self) -> usize {
        Arc::as_ptr(&self.0).addr()
    }
}

impl<T> Default for SharedList<T> {
    fn default() -> Self {
        Vec::new().into()
    }
}

impl<T> Deref for SharedList<T> {
    type Target = Vec<T>;

    fn deref(&self) -> &Vec<T> {
        &self.0
    }
}

impl<T: Clone> DerefMut for SharedList<T> {
    fn deref_mut(&mut self) -> &mut Vec<T> {
        Arc::make_mut(&mut self.0)
    }
}

impl<T> From<Vec<T>> for SharedList<T> {
    fn from(list: Vec<T>) -> Self {
        Self(Arc::new(list))
    }
}

impl<T> FromIterator<T> for SharedList<T> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        Vec::from_iter(items).into()
    }
}

impl<'a, T> IntoIterator for &'a SharedList<T> {
    type Item = &'a T;
    type IntoIter = std::slice::Iter<'a, T>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.iter()
    }
}

impl<T: PartialEq> PartialEq<Vec<T>> for SharedList<T> {
    fn eq(&self, other: &Vec<T>) -> bool {
        *self.0 == *other
    }
}

impl<T: PartialEq, const N: usize> PartialEq<[T; N]> for SharedList<T> {
    fn eq(&self, other: &[T; N]) -> bool {
        *self.0 == *other
    }
}

/// Caches one value per list allocation. The cache keeps each list alive, so that its address
/// cannot be reused.
#[derive(Debug)]
pub struct PerList<T, V>(BTreeMap<usize, (SharedList<T>, V)>);

impl<T, V> Default for PerList<T, V> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T: Clone, V> PerList<T, V> {
    /// Returns the cached value for `list`, calling `compute` on a miss.
    pub fn get(&mut self, list: &SharedList<T>, compute: impl FnOnce() -> V) -> &mut V {
        let entry = self.0.entry(list.address());
        &mut entry.or_insert_with(|| (list.clone(), compute())).1
    }

    /// Returns each list with its value. Callers must not depend on the order.
    pub fn into_entries(self) -> impl Iterator<Item = (SharedList<T>, V)> {
        self.0.into_values()
    }
}

/// Replaces equal lists with clones of the first one.
#[derive(Debug)]
pub struct ListInterner<T> {
    seen: PerList<T, SharedList<T>>,
    first: BTreeSet<SharedList<T>>,
}

impl<T> Default for ListInterner<T> {
    fn default() -> Self {
        Self {
            seen: PerList::default(),
            first: BTreeSet::new(),
        }
    }
}

impl<T: Clone + Ord> ListInterner<T> {
    /// Returns a clone of the first list that was equal to `list`.
    pub fn intern(&mut self, list: &SharedList<T>) -> SharedList<T> {
        let find = || {
            self.first.insert(list.clone());
            self.first.get(list).unwrap_or(list).clone()
        };
        self.seen.get(list, find).clone()
    }
}
