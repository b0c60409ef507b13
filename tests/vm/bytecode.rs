//! Loads and attaches tc programs of a few instructions, which need no compiler.

use std::{
    ffi::c_long,
    io,
    os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd},
};

/// The `bpf(2)` command that loads a program. This value, and the command and program type below, are from
/// `linux/bpf.h`.
const PROG_LOAD: c_long = 5;
const LINK_CREATE: c_long = 28;
const SCHED_CLS: u32 = 3;

/// A BPF instruction (`struct bpf_insn`). The upper four bits of `registers` hold the source register.
#[repr(C)]
pub(super) struct Instruction {
    pub(super) code: u8,
    pub(super) registers: u8,
    pub(super) offset: i16,
    pub(super) constant: i32,
}

/// Attaches `program` to the interface with this index, and returns the BPF link. `hook` is an `enum bpf_attach_type`.
pub(super) fn attach(index: u32, hook: u32, program: &[Instruction]) -> io::Result<OwnedFd> {
    let (code, licence) = (program.as_ptr() as u64, c"MIT".as_ptr() as u64);
    let length = u32::try_from(program.len()).map_err(io::Error::other)?;
    let program = bpf(PROG_LOAD, &[pair(SCHED_CLS, length), code, licence])?;
    bpf(LINK_CREATE, &[pair(descriptor(&program)?, index), pair(hook, 0)])
}

/// Packs two consecutive 32-bit fields into one word.
fn pair(first: u32, second: u32) -> u64 {
    let mut bytes = [0; 8];
    bytes[..4].copy_from_slice(&first.to_ne_bytes());
    bytes[4..].copy_from_slice(&second.to_ne_bytes());
    u64::from_ne_bytes(bytes)
}

fn descriptor(of: &OwnedFd) -> io::Result<u32> {
    u32::try_from(of.as_raw_fd()).map_err(io::Error::other)
}

/// Calls `bpf(2)` and returns the new file descriptor. `fields` holds the first fields of `bpf_attr`, as 64-bit words.
fn bpf(command: c_long, fields: &[u64]) -> io::Result<OwnedFd> {
    let size = size_of_val(fields);
    // SAFETY: the kernel reads `size` bytes of `fields` and the program and C string they point to, which outlive the
    // call.
    let done = unsafe { libc::syscall(libc::SYS_bpf, command, fields.as_ptr(), size) };
    if done < 0 {
        return Err(io::Error::last_os_error());
    }
    let descriptor = RawFd::try_from(done).map_err(io::Error::other)?;
    // SAFETY: the call just created this descriptor, so it has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(descriptor) })
}
