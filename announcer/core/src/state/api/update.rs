//! Applies watch updates to maps of objects.

use std::collections::BTreeMap;

use crate::{
    names,
    state::{ChangeSet, SharedMap, event::WatchUpdate},
};

/// Applies a watch update to a map that holds both Cilium's and announcer's objects. The update covers Cilium's objects
/// if `is_cilium` is true, and announcer's otherwise.
///
/// To detect a spec change, this function compares the UID and generation that `version` returns for each object.
pub(in crate::state) fn apply_update_of_owner<V: PartialEq + Clone>(
    map: &mut BTreeMap<String, V>,
    mut update: WatchUpdate<String, V>,
    is_cilium: bool,
    version: impl Fn(&V) -> (String, i64),
) -> ChangeSet {
    let versions = |map: &BTreeMap<String, V>| -> BTreeMap<String, _> {
        map.iter().map(|(name, object)| (name.clone(), version(object))).collect()
    };
    let before = versions(map);
    if let WatchUpdate::Replace(list) = &mut update {
        let others = map.iter().filter(|(name, _)| names::cilium_name(name).is_some() != is_cilium);
        list.extend(others.map(|(name, object)| (name.clone(), object.clone())));
    }
    let (changed, _) = apply_update(map, update);
    ChangeSet::OBJECT.when(changed) | ChangeSet::SPEC.when(versions(map) != before)
}

/// Sets `field` to `new`. Returns `change` if the value differs from the previous one.
pub(in crate::state) fn assign<T: PartialEq>(field: &mut T, new: T, change: ChangeSet) -> ChangeSet {
    let old = std::mem::replace(field, new);
    change.when(old != *field)
}

/// Applies a watch update to a map. Returns whether anything changed, and whether any object was deleted.
pub(in crate::state) fn apply_update<K: Ord, V: PartialEq>(
    map: &mut BTreeMap<K, V>,
    update: WatchUpdate<K, V>,
) -> (bool, bool) {
    match update {
        WatchUpdate::Replace(list) => {
            let new: BTreeMap<K, V> = list.into_iter().collect();
            let lost = map.keys().any(|key| !new.contains_key(key));
            let changed = *map != new;
            *map = new;
            (changed, lost)
        }
        WatchUpdate::Apply(key, value) => {
            let changed = map.get(&key) != Some(&value);
            if changed {
                map.insert(key, value);
            }
            (changed, false)
        }
        WatchUpdate::Delete(key) => {
            let lost = map.remove(&key).is_some();
            (lost, lost)
        }
    }
}

/// Applies a watch update to a [`SharedMap`]. Returns whether anything changed, and whether any object was deleted.
pub(in crate::state) fn apply_shared_update<K: Ord + Clone, V: PartialEq>(
    map: &mut SharedMap<K, V>,
    update: WatchUpdate<K, V>,
) -> (bool, bool) {
    match update {
        WatchUpdate::Apply(key, value) => (map.insert(key.clone(), value).as_deref() != map.get(&key), false),
        WatchUpdate::Replace(list) => {
            let old = std::mem::replace(map, list.into_iter().collect());
            (old != *map, old.keys().any(|key| !map.contains_key(key)))
        }
        WatchUpdate::Delete(key) => {
            let lost = map.remove(&key).is_some();
            (lost, lost)
        }
    }
}
