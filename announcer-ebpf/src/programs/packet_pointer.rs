//! Access to a packet's memory: a pointer, and the end of the contiguous part.
//!
//! SAFETY of every access: the verifier rejects a program in which a load or store is not covered by a comparison with
//! `end`. So a mistake here makes loading fail, and never reads wrong memory. On the machines that we support, BPF
//! loads need no alignment.

use core::arch::asm;

use announcer_ebpf::packet::{Frame, MAX_PART};
use aya_ebpf::bindings::{__sk_buff, xdp_md};

#[derive(Clone, Copy)]
pub(super) struct PacketPointer {
    data: *mut u8,
    end: *mut u8,
}

impl PacketPointer {
    /// Returns a pointer to the packet of an XDP program.
    ///
    /// The context's `data` and `data_end` fields are declared as 32-bit integers, but the kernel turns them into
    /// pointers. They are read with volatile loads, so that the optimizer passes the context itself to functions,
    /// instead of these two fields.
    #[inline(always)]
    pub(super) fn of_xdp(ctx: *mut xdp_md) -> Self {
        // SAFETY: the kernel passes a valid context.
        let (data, end) =
            unsafe { ((&raw const (*ctx).data).read_volatile(), (&raw const (*ctx).data_end).read_volatile()) };
        Self { data: data as usize as *mut u8, end: end as usize as *mut u8 }
    }

    /// Returns the contiguous part of a tc program's packet.
    #[inline(always)]
    pub(super) fn of_skb(skb: *mut __sk_buff) -> Self {
        // SAFETY: the kernel passes a valid context.
        let (data, end) =
            unsafe { ((&raw const (*skb).data).read_volatile(), (&raw const (*skb).data_end).read_volatile()) };
        Self { data: data as usize as *mut u8, end: end as usize as *mut u8 }
    }
}

const _: () = assert!(MAX_PART == 508);

impl Frame for PacketPointer {
    #[inline(always)]
    fn has(self, len: usize) -> bool {
        self.data.wrapping_add(len) <= self.end
    }

    #[inline(always)]
    unsafe fn part(self, offset: usize) -> Self {
        Self { data: self.data.wrapping_add(offset), end: self.end }
    }

    /// Returns the part of the packet that starts at a variable offset.
    ///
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
                "{offset} &= 508",
                "{data} += {offset}",
                offset = inout(reg) offset => _,
                data = inout(reg) data,
                options(pure, nomem, nostack),
            );
        }
        Self { data, end: self.end }
    }

    #[inline(always)]
    unsafe fn load<T: Copy>(self, offset: usize) -> T {
        // SAFETY: the verifier rejects the program unless this access is covered by a bounds check against `end`.
        unsafe { *self.data.wrapping_add(offset).cast::<T>() }
    }

    #[inline(always)]
    unsafe fn store<T: Copy>(self, offset: usize, value: T) {
        // SAFETY: the verifier rejects the program unless this access is covered by a bounds check against `end`.
        unsafe { *self.data.wrapping_add(offset).cast::<T>() = value }
    }
}
