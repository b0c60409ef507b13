//! A set to which several owners can add the same key.

use std::collections::{BTreeMap, btree_map::Entry};

/// A set with a reference count for each key. A key stays until it has been removed as often as it was added.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Counted<K>(BTreeMap<K, usize>);

impl<K: Ord> Counted<K> {
    /// Adds a reference, and returns whether the key is new.
    pub fn add(&mut self, key: K) -> bool {
        let count = self.0.entry(key).or_default();
        *count += 1;
        *count == 1
    }

    /// Removes a reference, and returns whether it was the last one.
    ///
    /// # Panics
    /// Panics if the key has no reference.
    pub fn remove(&mut self, key: K) -> bool {
        let Entry::Occupied(mut count) = self.0.entry(key) else { panic!("a key is removed only after it was added") };
        *count.get_mut() -= 1;
        let was_last = *count.get() == 0;
        if was_last {
            count.remove();
        }
        was_last
    }

    /// Replaces the references `old` with `new`, and returns whether any key has appeared or disappeared.
    pub fn replace<I: IntoIterator<Item = K>>(&mut self, old: I, new: I) -> bool {
        let mut has_changed = false;
        for key in new {
            has_changed |= self.add(key);
        }
        for key in old {
            has_changed |= self.remove(key);
        }
        has_changed
    }

    #[must_use]
    pub fn contains(&self, key: &K) -> bool {
        self.0.contains_key(key)
    }

    /// Returns the number of references to `key`.
    #[must_use]
    pub fn count(&self, key: &K) -> usize {
        self.0.get(key).copied().unwrap_or(0)
    }

    /// Returns each key once, in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = &K> {
        self.0.keys()
    }
}

impl<K> Default for Counted<K> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_stays_until_its_last_reference_is_removed() {
        let mut set = Counted::default();
        assert!(set.replace(vec![], vec![1, 1, 2]));
        assert!(!set.replace(vec![1, 2], vec![2]));
        assert!(set.replace(vec![1], vec![]));
        assert_eq!(Vec::from_iter(set.iter()), [&2]);
    }
}
