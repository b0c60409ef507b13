//! The interface to the kernel, and the only `unsafe` code of the XDP and tc programs.
//!
//! Every function that this module exports is sound in itself, or rests on one of the guarantees below, or on the one
//! exception. The `SAFETY` comments refer to them by name.
//!
//! # Guarantees
//!
//! The verifier (kernel/bpf/verifier.c) rejects a program unless it can prove these properties for every path. A
//! mistake therefore makes loading fail, and never accesses the wrong memory.
//!
//! - **Packet bounds** (`check_packet_access`): a comparison with the end of the packet covers each access, and no
//!   helper has moved the packet since. Before Linux 6.6.90 and 6.12.25, the verifier did not notice that a global
//!   function had moved the packet (CVE-2024-58098). Loading the same object on a newer kernel enforces the rule.
//! - **Context access** (`check_ctx_access`): the pointer is the program's context, and the program type may access
//!   that field.
//! - **Helper arguments** (`check_helper_call`): each argument has the type that the helper expects. The helpers check
//!   offsets into the packet at run time.
//! - **Value lifetime:** a pointer to a map value cannot be kept beyond the program's run, which is an RCU read-side
//!   critical section. The memory therefore stays valid even if the entry is deleted.
//!
//! Two more come from the rest of the kernel:
//!
//! - **Alignment:** Rust requires aligned accesses, but packet headers are not aligned, and LLVM compiles
//!   `read_unaligned` to a load for each byte. The packet is therefore accessed as in a C program. The verifier accepts
//!   a misaligned access only if the CPU supports it (`check_pkt_ptr_alignment`), and no code examines an address's
//!   low bits, on which LLVM could base an optimization.
//! - **One program per CPU:** the network stack runs XDP and tc programs with bottom halves disabled, so they neither
//!   migrate nor interrupt each other. A test that uses `BPF_PROG_TEST_RUN` must run one packet at a time.
//!   Real-time kernels (`PREEMPT_RT`) are unsupported, because they let programs preempt each other from Linux 6.18.
//!
//! # The exception for shared entries
//!
//! The agent or another CPU can change a map value at any time, and Rust has no reference for such memory. Copying each
//! value would take more stack than a program has. [`Shared`] and [`SharedMut`] therefore lend references to it, under
//! these rules:
//!
//! - The value is [`Pod`](announcer_ebpf::abi::Pod), so a concurrent write cannot make it invalid.
//! - A reference is short-lived. None is live across a write to that memory through another handle of this program, and
//!   a mutable one is not live across a read either.
//! - A word whose ordering matters is accessed with [`read_once`], [`write_once`] or [`atomic_add`].

mod context;
mod global_function;
mod helpers;
mod memory;
mod packet_pointer;
mod per_cpu;
mod shared;
mod tables;

pub(crate) use self::{
    context::{AnyContext, Context, Skb, Xdp},
    global_function::{Argument, entry_point, global_function},
    helpers::*,
    memory::*,
    packet_pointer::PacketPointer,
    per_cpu::{PerCpu, Scratch},
    shared::{Shared, SharedMap, SharedMut},
    tables::Tables,
};
