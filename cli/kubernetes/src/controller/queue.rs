//! Orders the Services that wait for a write. The namespaces take turns, so a tenant with many
//! Services delays no other. Within a namespace, the oldest Service comes first.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::plan::Key;

/// The waiting Services of one namespace, by their time of creation and their name.
type Waiting<T> = BTreeMap<(Option<Time>, String), T>;

/// Each Service has a value `T`. No namespace has an empty entry.
pub(super) struct Queue<T> {
    namespaces: BTreeMap<String, Waiting<T>>,
    /// The namespace that had the last turn.
    last: String,
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Self {
            namespaces: BTreeMap::new(),
            last: String::new(),
        }
    }
}

impl<T> Queue<T> {
    /// `created` is `None` for a Service that no longer exists.
    pub(super) fn push(&mut self, key: Key, created: Option<Time>, value: T) {
        let waiting = self.namespaces.entry(key.namespace).or_default();
        waiting.insert((created, key.name), value);
    }

    pub(super) fn contains(&self, key: &Key, created: Option<Time>) -> bool {
        let waiting = self.namespaces.get(&key.namespace);
        waiting.is_some_and(|it| it.contains_key(&(created, key.name.clone())))
    }

    pub(super) fn pop(&mut self) -> Option<(Key, T)> {
        let later = self
            .namespaces
            .range::<String, _>((Excluded(&self.last), Unbounded));
        let namespace = later.chain(&self.namespaces).next()?.0.clone();
        let waiting = self.namespaces.get_mut(&namespace)?;
        let ((_, name), value) = waiting.pop_first()?;
        if waiting.is_empty() {
            self.namespaces.remove(&namespace);
        }
        self.last.clone_from(&namespace);
        Some((Key { namespace, name }, value))
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::jiff::Timestamp;

    use super::*;

    #[test]
    fn namespaces_take_turns_and_each_begins_with_its_oldest_service() {
        let mut queue = Queue::default();
        for (namespace, name, created) in
            [("a", "x", 3), ("a", "y", 1), ("a", "z", 2), ("b", "w", 9)]
        {
            let (namespace, name) = (namespace.to_owned(), name.to_owned());
            let created = Time(Timestamp::from_second(created).unwrap());
            queue.push(Key { namespace, name }, Some(created), ());
        }
        let order = std::iter::from_fn(|| queue.pop()).map(|(key, ())| key.name);
        assert_eq!(String::from_iter(order), "ywzx");
    }
}
