//! Direct access to a packet's memory.

use core::arch::asm;

use announcer_ebpf::{
    abi::Pod,
    packet::{Frame, MAX_PART},
};

/// A position in the packet, and the end of its linear part. A helper that changes the packet invalidates it.
#[derive(Clone, Copy)]
pub(crate) struct PacketPointer {
    data: *mut u8,
    end: *mut u8,
}

impl PacketPointer {
    /// Takes the fields `data` and `data_end` of a context, which the kernel turns into pointers.
    #[inline(always)]
    pub(super) fn new(data: u32, end: u32) -> Self {
        Self { data: data as usize as *mut u8, end: end as usize as *mut u8 }
    }
}

impl Frame for PacketPointer {
    #[inline(always)]
    fn has(self, len: usize) -> bool {
        self.data.wrapping_add(len) <= self.end
    }

    #[inline(always)]
    fn part(self, offset: usize) -> Self {
        Self { data: self.data.wrapping_add(offset), end: self.end }
    }

    /// The verifier remembers a length check only for the register that was checked, so the pointer must be computed
    /// only once. Inline assembly keeps the compiler from recomputing it for each access, and masking the offset gives
    /// the verifier an upper bound.
    #[inline(always)]
    #[expect(clippy::pointers_in_nomem_asm_block, reason = "the block only adds to the pointer")]
    fn part_at(self, offset: usize) -> Self {
        let mut data = self.data;
        // SAFETY: only arithmetic on registers.
        unsafe {
            asm!(
                "{offset} &= {mask}",
                "{data} += {offset}",
                offset = inout(reg) offset => _,
                data = inout(reg) data,
                mask = const MAX_PART,
                options(pure, nomem, nostack),
            );
        }
        Self { data, end: self.end }
    }

    #[inline(always)]
    fn read<T: Pod>(self, offset: usize) -> T {
        // SAFETY: packet bounds and alignment. Any bits are a valid `Pod`.
        unsafe { *self.data.wrapping_add(offset).cast::<T>() }
    }

    #[inline(always)]
    fn write<T: Pod>(self, offset: usize, value: T) {
        // SAFETY: packet bounds and alignment. No reference to the packet exists.
        unsafe { *self.data.wrapping_add(offset).cast::<T>() = value }
    }
}
