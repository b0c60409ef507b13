//! The kernel programs, which exist only for the BPF target. On the host this binary is empty.

#![cfg_attr(target_arch = "bpf", no_std, no_main, feature(asm_experimental_arch))]
#![deny(unsafe_code)]

#[cfg(target_arch = "bpf")]
#[expect(unsafe_code, reason = "the one module that provides safe access to the kernel")]
mod kernel;
#[cfg(target_arch = "bpf")]
mod maps;
#[cfg(target_arch = "bpf")]
#[expect(
    clippy::needless_borrows_for_generic_args,
    reason = "passing keys by value would copy them to the 512-byte stack"
)]
mod programs;
#[cfg(target_arch = "bpf")]
mod results;

#[cfg(target_arch = "bpf")]
#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    loop {}
}

#[cfg(not(target_arch = "bpf"))]
fn main() {}

/// The license that is declared to the kernel. Some BPF helpers are available only to GPL-compatible programs.
#[cfg(target_arch = "bpf")]
#[expect(unsafe_code, reason = "the loader finds the license by its section")]
#[unsafe(link_section = "license")]
#[unsafe(no_mangle)]
static LICENSE: [u8; 13] = *b"Dual MIT/GPL\0";
