//! Ordered accesses, like the kernel's `READ_ONCE` and `WRITE_ONCE`, views of a value as words or bytes, and hints for
//! the verifier.

use core::{arch::asm, ptr, slice};

use announcer_ebpf::abi::Pod;

/// Reads an integer with one load, which the compiler neither repeats nor omits.
#[inline(always)]
pub(crate) fn read_once<T: Pod>(word: &T) -> T {
    // SAFETY: the pointer comes from a reference.
    unsafe { ptr::read_volatile(word) }
}

/// Writes an integer with one store, which keeps its order relative to other such accesses.
#[inline(always)]
pub(crate) fn write_once<T: Pod>(word: &mut T, value: T) {
    // SAFETY: the pointer comes from a mutable reference.
    unsafe { ptr::write_volatile(word, value) }
}

/// Adds `change` to a 64-bit counter. Rust has no atomic addition for this target.
#[inline(always)]
pub(crate) fn atomic_add<T: Pod>(counter: &mut T, change: i64) {
    const { assert!(size_of::<T>() == 8 && align_of::<T>() == 8) };
    // SAFETY: the instruction accesses only the counter, and any result is a valid `Pod`.
    unsafe { asm!("lock *(u64 *)({} + 0) += {}", in(reg) ptr::from_mut(counter), in(reg) change, options(nostack)) };
}

/// Returns `flag`, and hides its origin from the optimizer, like libbpf's `barrier_var`.
#[inline(always)]
pub(crate) fn opaque(flag: bool) -> bool {
    let mut word = u64::from(flag);
    // SAFETY: only arithmetic on a register.
    unsafe { asm!("{0} &= 1", inout(reg) word, options(pure, nomem, nostack)) };
    word != 0
}

#[inline(always)]
pub(crate) fn bytes<T: Pod>(value: &T) -> &[u8] {
    // SAFETY: all bytes of a `Pod` are initialized.
    unsafe { slice::from_raw_parts(ptr::from_ref(value).cast(), size_of::<T>()) }
}

/// Returns a value as 64-bit words, so that adjacent fields can be read with one load.
#[inline(always)]
pub(crate) fn words<T: Pod>(value: &T) -> &[u64] {
    const { assert!(align_of::<T>() >= 8) };
    // SAFETY: the value is aligned, and all bytes of a `Pod` are initialized.
    unsafe { slice::from_raw_parts(ptr::from_ref(value).cast(), size_of::<T>() / 8) }
}

#[inline(always)]
pub(crate) fn words_mut<T: Pod>(value: &mut T) -> &mut [u64] {
    const { assert!(align_of::<T>() >= 8) };
    // SAFETY: the value is aligned, all bytes of a `Pod` are initialized, and any bits are a valid `Pod`.
    unsafe { slice::from_raw_parts_mut(ptr::from_mut(value).cast(), size_of::<T>() / 8) }
}

/// A buffer for a part of a packet.
pub(crate) type Chunk = [u8; 512];

/// Returns `len`, which must be between 1 and the size of a [`Chunk`], in a form from which the verifier can derive
/// these bounds. Any other value is wrapped into them.
#[inline(always)]
pub(super) fn chunk_len(len: u32) -> u32 {
    const MASK: usize = size_of::<Chunk>() - 1;
    let mut len = u64::from(len).wrapping_sub(1);
    // SAFETY: only arithmetic on a register.
    unsafe { asm!("{0} &= {1}", "{0} += 1", inout(reg) len, const MASK, options(pure, nomem, nostack)) };
    len as u32
}
