//! Handles to map values that the agent or another CPU may change; see the exception in [`super`].

use core::{
    borrow::Borrow,
    mem::offset_of,
    ops::{Deref, DerefMut},
    ptr::NonNull,
};

use announcer_ebpf::abi::{FlowEntry, HalfOpenFlow, Pod};
use aya_ebpf::maps::{Array, HashMap, LruHashMap};

/// Read access to a map value, or to a part of one. The handle holds no reference between two reads.
#[derive(Clone, Copy)]
pub(crate) struct Shared<T>(pub(super) NonNull<T>);

/// Write access to a map value, or to a part of one. The handle cannot be copied, so the borrow checker rejects a write
/// while a reference from the same handle is live.
pub(crate) struct SharedMut<T>(pub(super) NonNull<T>);

impl<T: Pod> Deref for Shared<T> {
    type Target = T;

    #[inline(always)]
    fn deref(&self) -> &T {
        // SAFETY: value lifetime, and the exception for shared entries.
        unsafe { self.0.as_ref() }
    }
}

impl<T: Pod> Deref for SharedMut<T> {
    type Target = T;

    #[inline(always)]
    fn deref(&self) -> &T {
        // SAFETY: value lifetime, and the exception for shared entries.
        unsafe { self.0.as_ref() }
    }
}

impl<T: Pod> DerefMut for SharedMut<T> {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut T {
        // SAFETY: value lifetime, and the exception for shared entries.
        unsafe { self.0.as_mut() }
    }
}

impl<T> From<&'static T> for Shared<T> {
    /// Takes the result of a lookup in an `LpmTrie`, for which aya offers no pointer.
    #[inline(always)]
    fn from(value: &'static T) -> Self {
        Self(value.into())
    }
}

impl<T> SharedMut<T> {
    #[inline(always)]
    pub(crate) fn into_shared(self) -> Shared<T> {
        Shared(self.0)
    }
}

impl SharedMut<HalfOpenFlow> {
    #[inline(always)]
    pub(crate) fn into_flow(self) -> SharedMut<FlowEntry> {
        // SAFETY: the field is a part of the same value.
        SharedMut(unsafe { self.0.byte_add(offset_of!(HalfOpenFlow, flow)) }.cast())
    }
}

/// A map whose values all CPUs share.
pub(crate) trait SharedMap<K, V> {
    fn lookup_mut(&self, key: impl Borrow<K>) -> Option<SharedMut<V>>;

    #[inline(always)]
    fn lookup(&self, key: impl Borrow<K>) -> Option<Shared<V>> {
        self.lookup_mut(key).map(SharedMut::into_shared)
    }
}

impl<V> SharedMap<u32, V> for Array<V> {
    #[inline(always)]
    fn lookup_mut(&self, index: impl Borrow<u32>) -> Option<SharedMut<V>> {
        self.get_ptr_mut(*index.borrow()).and_then(NonNull::new).map(SharedMut)
    }
}

impl<K, V> SharedMap<K, V> for HashMap<K, V> {
    #[inline(always)]
    fn lookup_mut(&self, key: impl Borrow<K>) -> Option<SharedMut<V>> {
        self.get_ptr_mut(key).and_then(NonNull::new).map(SharedMut)
    }
}

impl<K, V> SharedMap<K, V> for LruHashMap<K, V> {
    #[inline(always)]
    fn lookup_mut(&self, key: impl Borrow<K>) -> Option<SharedMut<V>> {
        self.get_ptr_mut(key).and_then(NonNull::new).map(SharedMut)
    }
}
