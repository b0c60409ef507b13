//! Maps in which each CPU has its own values.

use core::{
    cell::{Cell, UnsafeCell},
    mem,
    ops::{Deref, DerefMut},
};

use announcer_ebpf::abi::Pod;
use aya_ebpf::maps::PerCpuArray;

/// A per-CPU array of small values, which are copied in and out.
#[repr(transparent)]
pub(crate) struct PerCpu<T>(PerCpuArray<Cell<T>>);

// SAFETY: one program per CPU. A lookup returns only the current CPU's value.
unsafe impl<T: Pod> Sync for PerCpu<T> {}

impl<T: Pod> PerCpu<T> {
    pub(crate) const fn with_max_entries(entries: u32) -> Self {
        Self(PerCpuArray::with_max_entries(entries, 0))
    }

    #[inline(always)]
    pub(crate) fn get(&self, index: u32) -> Option<&Cell<T>> {
        self.0.get(index)
    }
}

/// One value per CPU that is too large for the stack. It starts as all zeros, and keeps its contents between packets.
///
/// Such a map is private to each loaded instance, so it is neither pinned nor part of the versioned map layout.
#[repr(transparent)]
pub(crate) struct Scratch<T>(PerCpuArray<Slot<T>>);

// SAFETY: one program per CPU. A lookup returns only the current CPU's value.
unsafe impl<T: Send> Sync for Scratch<T> {}

#[repr(C)]
struct Slot<T> {
    value: UnsafeCell<T>,
    is_borrowed: Cell<bool>,
}

impl<T: Copy> Scratch<T> {
    pub(crate) const fn new() -> Self {
        // SAFETY: the compiler evaluates this constant, and fails unless all zeros is a valid `T`.
        let _valid = const { unsafe { mem::zeroed::<T>() } };
        Self(PerCpuArray::with_max_entries(1, 0))
    }

    /// Returns exclusive access to this CPU's value, or `None` if the program already has it.
    #[inline(always)]
    pub(crate) fn borrow(&self) -> Option<Borrowed<'_, T>> {
        let slot = self.0.get(0).filter(|slot| !slot.is_borrowed.get())?;
        slot.is_borrowed.set(true);
        Some(Borrowed(slot))
    }
}

/// Exclusive access to the value of a [`Scratch`]. Drop it before a tail call.
pub(crate) struct Borrowed<'a, T>(&'a Slot<T>);

impl<T> Deref for Borrowed<'_, T> {
    type Target = T;

    #[inline(always)]
    fn deref(&self) -> &T {
        // SAFETY: `is_borrowed` ensures that this is the only handle to the value.
        unsafe { &*self.0.value.get() }
    }
}

impl<T> DerefMut for Borrowed<'_, T> {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut T {
        // SAFETY: `is_borrowed` ensures that this is the only handle to the value.
        unsafe { &mut *self.0.value.get() }
    }
}

impl<T> Drop for Borrowed<'_, T> {
    #[inline(always)]
    fn drop(&mut self) {
        self.0.is_borrowed.set(false);
    }
}
