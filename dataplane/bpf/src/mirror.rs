//! Updates a BPF map by writing only the entries that differ.

use std::collections::BTreeMap;
use std::io;

use aya::Pod;
use aya::maps::{HashMap, MapData, MapError};

use crate::flatten_error;

pub(crate) type Hashed<K, V> = Mirror<HashMap<MapData, K, V>, K, V>;

/// A map of the kernel, with a copy of its contents.
pub(crate) struct Mirror<M, K, V> {
    map: M,
    contents: BTreeMap<K, V>,
}

impl<M: Store<K, V>, K: Copy + Ord, V: Copy + PartialEq> Mirror<M, K, V> {
    pub(crate) const fn new(map: M) -> Self {
        let contents = BTreeMap::new();
        Self { map, contents }
    }

    pub(crate) fn add(&mut self, wanted: &BTreeMap<K, V>) -> io::Result<()> {
        for (key, value) in wanted {
            if self.contents.get(key) != Some(value) {
                self.map.set(*key, Some(*value)).map_err(flatten_error)?;
                self.contents.insert(*key, *value);
            }
        }
        Ok(())
    }

    pub(crate) fn prune(&mut self, wanted: &BTreeMap<K, V>) -> io::Result<()> {
        let keys = self.contents.keys().copied();
        for key in Vec::from_iter(keys.filter(|key| !wanted.contains_key(key))) {
            self.map.set(key, None).map_err(flatten_error)?;
            self.contents.remove(&key);
        }
        Ok(())
    }
}

pub(crate) trait Store<K, V> {
    /// Writes a value, or removes the key.
    fn set(&mut self, key: K, value: Option<V>) -> Result<(), MapError>;
}

impl<K: Pod, V: Pod> Store<K, V> for HashMap<MapData, K, V> {
    fn set(&mut self, key: K, value: Option<V>) -> Result<(), MapError> {
        match value {
            Some(value) => self.insert(key, value, 0),
            None => self.remove(&key),
        }
    }
}
