//! An ordered map that is cloned in constant time.

use std::{
    fmt, iter,
    ops::{Index, RangeBounds},
    sync::Arc,
};

use immutable_chunkmap::map::Map;

/// Maximum number of entries in a tree node. The first write to a node after a clone copies its keys.
const NODE_SIZE: usize = 32;

/// A copy-on-write map with the interface of [`BTreeMap`](std::collections::BTreeMap).
///
/// [`ClusterState`](super::ClusterState) uses it for everything that grows with the number of Services. The agent can
/// therefore pass a copy of the state to another thread without delaying its event loop.
#[derive(Clone, PartialEq, Eq)]
pub struct SharedMap<K: Ord + Clone, V>(Map<K, Arc<V>, NODE_SIZE>);

impl<K: Ord + Clone, V> SharedMap<K, V> {
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    #[must_use]
    pub fn get(&self, key: &K) -> Option<&V> {
        self.0.get(key).map(Arc::as_ref)
    }

    #[must_use]
    pub fn get_key_value(&self, key: &K) -> Option<(&K, &V)> {
        self.0.get_full(key).map(|(key, value)| (key, value.as_ref()))
    }

    #[must_use]
    pub fn contains_key(&self, key: &K) -> bool {
        self.0.get(key).is_some()
    }

    /// Returns the entries in ascending order of their keys.
    pub fn iter(&self) -> <&Self as IntoIterator>::IntoIter {
        self.into_iter()
    }

    /// Returns the entries whose keys are in `range`, in ascending order.
    pub fn range<'m>(&'m self, range: impl RangeBounds<K> + 'm) -> impl Iterator<Item = (&'m K, &'m V)> {
        self.0.range(range).map(|(key, value)| (key, value.as_ref()))
    }

    pub fn keys(&self) -> impl Iterator<Item = &K> {
        self.iter().map(|(key, _)| key)
    }

    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    /// Inserts or replaces an entry, and returns the previous value, which clones of the map may still share.
    pub fn insert(&mut self, key: K, value: V) -> Option<Arc<V>> {
        self.0.insert_cow(key, Arc::new(value))
    }

    /// Removes an entry, and returns its value, which clones of the map may still share.
    pub fn remove(&mut self, key: &K) -> Option<Arc<V>> {
        self.0.remove_cow(key)
    }

    /// Returns a map that shares the entries for `keys` with this one, and has no others.
    pub(super) fn only<'k>(&self, keys: impl Iterator<Item = &'k K>) -> Self
    where
        K: 'k,
    {
        let mut subset = Self::default();
        for (key, value) in keys.filter_map(|key| self.0.get_full(key)) {
            subset.0.insert_cow(key.clone(), Arc::clone(value));
        }
        subset
    }

    pub fn clear(&mut self) {
        *self = Self::default();
    }
}

impl<K: Ord + Clone, V: Clone> SharedMap<K, V> {
    /// Returns a value for modification. If a clone of the map shares the value, it is copied first.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.0.get_mut_cow(key).map(Arc::make_mut)
    }

    /// Returns all entries for modification, and copies the values that a clone of the map shares.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&K, &mut V)> {
        self.0.iter_mut_cow().map(|(key, value)| (key, Arc::make_mut(value)))
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.iter_mut().map(|(_, value)| value)
    }

    /// Returns a value for modification, after inserting the default value if there is none.
    pub fn get_or_default(&mut self, key: K) -> &mut V
    where
        V: Default,
    {
        Arc::make_mut(self.0.get_or_default_cow(key))
    }
}

impl<K: Ord + Clone, V> Default for SharedMap<K, V> {
    fn default() -> Self {
        Self(Map::new())
    }
}

impl<K: Ord + Clone + fmt::Debug, V: fmt::Debug> fmt::Debug for SharedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl<K: Ord + Clone, V> Index<&K> for SharedMap<K, V> {
    type Output = V;

    fn index(&self, key: &K) -> &V {
        &self.0[key]
    }
}

impl<'m, K: Ord + Clone, V> IntoIterator for &'m SharedMap<K, V> {
    type Item = (&'m K, &'m V);
    type IntoIter =
        iter::Map<<&'m Map<K, Arc<V>, NODE_SIZE> as IntoIterator>::IntoIter, fn((&'m K, &'m Arc<V>)) -> Self::Item>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter().map(|(key, value)| (key, value.as_ref()))
    }
}

impl<K: Ord + Clone, V, const N: usize> From<[(K, V); N]> for SharedMap<K, V> {
    fn from(entries: [(K, V); N]) -> Self {
        entries.into_iter().collect()
    }
}

impl<K: Ord + Clone, V> Extend<(K, V)> for SharedMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        entries.into_iter().for_each(|(key, value)| _ = self.insert(key, value));
    }
}

impl<K: Ord + Clone, V> FromIterator<(K, V)> for SharedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = Self::default();
        map.extend(entries);
        map
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn behaves_like_btree_map_and_writes_do_not_affect_clones(
            steps in prop::collection::vec((0..8_u8, 0..300_u16, any::<u8>()), 1..1_500),
        ) {
            let (mut map, mut model) = (SharedMap::default(), BTreeMap::new());
            let mut clones = Vec::new();
            for (operation, key, value) in steps {
                match operation {
                    0..3 => prop_assert_eq!(map.insert(key, value).map(|old| *old), model.insert(key, value)),
                    3..5 => prop_assert_eq!(map.remove(&key).map(|old| *old), model.remove(&key)),
                    5 => prop_assert_eq!(
                        map.get_mut(&key).map(|old| *old ^= value),
                        model.get_mut(&key).map(|old| *old ^= value)
                    ),
                    6 => (*map.get_or_default(key), *model.entry(key).or_default()) = (value, value),
                    _ if value < 16 => clones.push((map.clone(), model.clone())),
                    _ if value < 32 => {
                        map.values_mut().for_each(|old| *old ^= value);
                        model.values_mut().for_each(|old| *old ^= value);
                    }
                    _ => {
                        let range = key..key + u16::from(value);
                        prop_assert!(map.range(range.clone()).eq(model.range(range)));
                        prop_assert!(map.range(key..).eq(model.range(key..)));
                        prop_assert!(map.range(..key).eq(model.range(..key)));
                    }
                }
            }
            for (map, model) in clones.into_iter().chain([(map, model)]) {
                prop_assert!(map.len() == model.len() && map.iter().eq(&model));
                prop_assert!((0..300).all(|key| map.get_key_value(&key) == model.get_key_value(&key)));
                prop_assert_eq!(map, model.into_iter().collect());
            }
        }
    }
}
