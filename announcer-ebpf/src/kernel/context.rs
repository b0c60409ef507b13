//! The contexts of XDP and tc programs: their fields, and the helpers that take them. The methods are named after the
//! helpers of bpf-helpers(7), and return whether the helper succeeded.

use core::ffi::c_void;

use announcer_ebpf::abi::Pod;
use aya_ebpf::{
    EbpfContext,
    bindings::{__sk_buff, bpf_adj_room_mode::BPF_ADJ_ROOM_MAC, xdp_md},
    helpers::*,
    maps::ProgramArray,
    programs::{TcContext, XdpContext},
};

use super::{
    memory::{Chunk, chunk_len},
    packet_pointer::PacketPointer,
};

/// The context of an XDP program.
#[derive(Clone, Copy)]
pub(crate) struct Xdp(pub(super) *mut xdp_md);

/// The context of a tc program.
#[derive(Clone, Copy)]
pub(crate) struct Skb(pub(super) *mut __sk_buff);

/// A context of either type.
pub(crate) enum AnyContext {
    Xdp(Xdp),
    Skb(Skb),
}

/// The operations that XDP and tc have in common.
pub(crate) trait Context: Copy + EbpfContext {
    /// The type that aya passes to an entry point.
    type Aya;

    fn into_any(self) -> AnyContext;

    /// Returns the linear part of the packet.
    fn frame(self) -> PacketPointer;

    /// Returns the length of the frame in bytes, including its non-linear data.
    fn len(self) -> u32;

    /// Copies `len` bytes at `offset` out of the packet, including from non-linear data. `len` must be between 1 and
    /// the size of `to`.
    fn load_bytes(self, offset: u32, to: &mut Chunk, len: u32) -> bool;
}

/// Reads a context's `data` and `data_end`. The loads are volatile, so that the optimizer passes the context itself to
/// functions, instead of these two fields.
macro_rules! frame {
    ($context:expr) => {
        // SAFETY: context access.
        unsafe {
            let data = (&raw const (*$context).data).read_volatile();
            PacketPointer::new(data, (&raw const (*$context).data_end).read_volatile())
        }
    };
}

impl EbpfContext for Xdp {
    #[inline(always)]
    fn as_ptr(&self) -> *mut c_void {
        self.0.cast()
    }
}

impl Context for Xdp {
    type Aya = XdpContext;

    #[inline(always)]
    fn into_any(self) -> AnyContext {
        AnyContext::Xdp(self)
    }

    #[inline(always)]
    fn frame(self) -> PacketPointer {
        frame!(self.0)
    }

    #[inline(always)]
    fn len(self) -> u32 {
        // SAFETY: helper arguments.
        unsafe { bpf_xdp_get_buff_len(self.0) as u32 }
    }

    #[inline(always)]
    fn load_bytes(self, offset: u32, to: &mut Chunk, len: u32) -> bool {
        // SAFETY: helper arguments. The length is at most that of `to`.
        unsafe { bpf_xdp_load_bytes(self.0, offset, to.as_mut_ptr().cast(), chunk_len(len)) == 0 }
    }
}

impl Xdp {
    /// Moves the start of the frame by `bytes`. A negative value extends the frame.
    #[inline(always)]
    pub(crate) fn adjust_head(self, bytes: i32) -> bool {
        // SAFETY: helper arguments.
        unsafe { bpf_xdp_adjust_head(self.0, bytes) == 0 }
    }

    /// Moves the end of the frame by `bytes`. A positive value extends the frame.
    #[inline(always)]
    pub(crate) fn adjust_tail(self, bytes: i32) -> bool {
        // SAFETY: helper arguments.
        unsafe { bpf_xdp_adjust_tail(self.0, bytes) == 0 }
    }
}

impl EbpfContext for Skb {
    #[inline(always)]
    fn as_ptr(&self) -> *mut c_void {
        self.0.cast()
    }
}

impl Context for Skb {
    type Aya = TcContext;

    #[inline(always)]
    fn into_any(self) -> AnyContext {
        AnyContext::Skb(self)
    }

    #[inline(always)]
    fn frame(self) -> PacketPointer {
        frame!(self.0)
    }

    #[inline(always)]
    fn len(self) -> u32 {
        // SAFETY: context access.
        unsafe { (*self.0).len }
    }

    #[inline(always)]
    fn load_bytes(self, offset: u32, to: &mut Chunk, len: u32) -> bool {
        // SAFETY: helper arguments. The length is at most that of `to`.
        unsafe { bpf_skb_load_bytes(self.as_ptr(), offset, to.as_mut_ptr().cast(), chunk_len(len)) == 0 }
    }
}

/// Declares a method that reads each of these fields of `__sk_buff`.
macro_rules! fields {
    ($($name:ident),+) => {$(
        #[inline(always)]
        pub(crate) fn $name(self) -> u32 {
            // SAFETY: context access.
            unsafe { (*self.0).$name }
        }
    )+};
}

impl Skb {
    fields!(gso_segs, gso_size, pkt_type, protocol, vlan_present, vlan_tci);

    /// Returns the index of the interface. The load is volatile, because LLVM would merge it with that of an index in a
    /// map, and the verifier rejects one instruction for both kinds of pointer.
    #[inline(always)]
    pub(crate) fn ifindex(self) -> u32 {
        // SAFETY: context access.
        unsafe { (&raw const (*self.0).ifindex).read_volatile() }
    }

    #[inline(always)]
    pub(crate) fn clear_tc_classid(self) {
        // SAFETY: context access.
        unsafe { (*self.0).tc_classid = 0 };
    }

    #[inline(always)]
    pub(crate) fn clear_queue_mapping(self) {
        // SAFETY: context access.
        unsafe { (*self.0).queue_mapping = 0 };
    }

    /// Returns `cb[2]` and `cb[3]` as one word. `cb` is scratch space that survives a redirect. These bytes are part of
    /// `IPCB` and `IP6CB`, which the IP stack clears when it receives a packet.
    #[inline(always)]
    pub(crate) fn scratch(self) -> u64 {
        // SAFETY: context access. The word has an offset of 56 bytes, so it is aligned.
        unsafe { (&raw const (*self.0).cb).cast::<u64>().add(1).read() }
    }

    #[inline(always)]
    pub(crate) fn set_scratch(self, value: u64) {
        // SAFETY: context access. The word has an offset of 56 bytes, so it is aligned.
        unsafe { (&raw mut (*self.0).cb).cast::<u64>().add(1).write(value) };
    }

    /// Makes the first `len` bytes linear. Fails if the packet is shorter.
    #[inline(always)]
    pub(crate) fn pull_data(self, len: u32) -> bool {
        // SAFETY: helper arguments.
        unsafe { bpf_skb_pull_data(self.0, len) == 0 }
    }

    /// Adds `bytes` bytes in front of the packet.
    #[inline(always)]
    pub(crate) fn change_head(self, bytes: u32) -> bool {
        // SAFETY: helper arguments.
        unsafe { bpf_skb_change_head(self.0, bytes, 0) == 0 }
    }

    /// Shortens or extends the frame to `len` bytes.
    #[inline(always)]
    pub(crate) fn change_tail(self, len: u32) -> bool {
        // SAFETY: helper arguments.
        unsafe { bpf_skb_change_tail(self.0, len, 0) == 0 }
    }

    /// Inserts `bytes` bytes after the Ethernet header, or removes them if `bytes` is negative.
    #[inline(always)]
    pub(crate) fn adjust_room_at_mac(self, bytes: i32, flags: u32) -> bool {
        // SAFETY: helper arguments.
        unsafe { bpf_skb_adjust_room(self.0, bytes, BPF_ADJ_ROOM_MAC, flags.into()) == 0 }
    }

    #[inline(always)]
    pub(crate) fn vlan_push(self, ether_type: u16, id: u16) -> bool {
        // SAFETY: helper arguments.
        unsafe { bpf_skb_vlan_push(self.0, ether_type, id) == 0 }
    }

    #[inline(always)]
    pub(crate) fn vlan_pop(self) -> bool {
        // SAFETY: helper arguments.
        unsafe { bpf_skb_vlan_pop(self.0) == 0 }
    }

    #[inline(always)]
    pub(crate) fn store_bytes<T: Pod>(self, offset: u32, value: &T, flags: u32) -> bool {
        let (from, len) = (core::ptr::from_ref(value).cast(), size_of::<T>() as u32);
        // SAFETY: helper arguments. The helper reads only `value`.
        unsafe { bpf_skb_store_bytes(self.0, offset, from, len, flags.into()) == 0 }
    }

    /// Updates the IPv4 header checksum at `offset` for a changed 32-bit word.
    #[inline(always)]
    pub(crate) fn l3_csum_replace(self, offset: u32, old: u32, new: u32) -> bool {
        // SAFETY: helper arguments.
        unsafe { bpf_l3_csum_replace(self.0, offset, old.into(), new.into(), 4) == 0 }
    }

    /// Updates the L4 checksum at `offset`. `flags` includes the size of the changed word, or 0 if `new` is a delta.
    #[inline(always)]
    pub(crate) fn l4_csum_replace(self, offset: u32, old: u32, new: u32, flags: u32) -> bool {
        // SAFETY: helper arguments.
        unsafe { bpf_l4_csum_replace(self.0, offset, old.into(), new.into(), flags.into()) == 0 }
    }

    /// Adds `delta` to the checksum of the whole packet, if the NIC has provided one.
    #[inline(always)]
    pub(crate) fn csum_update(self, delta: u32) {
        // SAFETY: helper arguments.
        unsafe { bpf_csum_update(self.0, delta) };
    }

    /// Returns whether the packet fits the MTU of the interface `ifindex`.
    #[inline(always)]
    pub(crate) fn fits_mtu(self, ifindex: u32) -> bool {
        let mut mtu = 0;
        // SAFETY: helper arguments. The helper writes only `mtu`.
        unsafe { bpf_check_mtu(self.as_ptr(), ifindex, &raw mut mtu, 0, 0) == 0 }
    }

    /// Continues with the program at `index`. Returns only if there is none.
    #[inline(always)]
    pub(crate) fn tail_call(self, programs: &ProgramArray, index: u32) {
        // SAFETY: helper arguments. Like an exit, the call skips destructors, on which no soundness depends.
        unsafe { programs.tail_call(&self, index) };
    }
}
