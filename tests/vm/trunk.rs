//! Turns a LAN port into a VLAN trunk: tags egress frames and accepts only ingress frames with that tag. Uses two small
//! BPF programs, because the host kernel may lack 802.1Q support.

use std::{
    ffi::c_long,
    io,
    os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd},
};

use anyhow::Context;
use nix::net::if_::if_nametoindex;

use crate::lab::Namespace;

/// The `bpf(2)` command that loads a program. This value, and the command, program type and attach types below, are
/// from `linux/bpf.h`.
const PROG_LOAD: c_long = 5;
const LINK_CREATE: c_long = 28;
const SCHED_CLS: u32 = 3;
const TCX_INGRESS: u32 = 46;
const TCX_EGRESS: u32 = 47;

/// Offset of `vlan_tci` in `struct __sk_buff`.
const VLAN_TCI: i16 = 24;
const SKB_VLAN_PUSH: i32 = 18;
const SKB_VLAN_POP: i32 = 19;
const TCX_PASS: i32 = 0;
const TCX_DROP: i32 = 2;
/// EtherType of an IEEE 802.1Q VLAN tag.
const TAG: u16 = 0x8100;

/// A guard that keeps a LAN switch port in VLAN trunk mode until the guard is dropped.
#[derive(Debug)]
pub(super) struct Trunk {
    /// The BPF links that keep both programs attached.
    _attached: [OwnedFd; 2],
}

impl Trunk {
    /// Makes interface `port` in namespace `lan` a trunk for `vlan`.
    pub(super) fn make(lan: &Namespace, port: &str, vlan: u16) -> anyhow::Result<Self> {
        let vlan = i32::from(vlan);
        let inward = [
            // r0 = drop; return it if the VLAN ID differs.
            Instruction { code: 0xb7, registers: 0x00, offset: 0, constant: TCX_DROP },
            Instruction { code: 0x61, registers: 0x12, offset: VLAN_TCI, constant: 0 },
            Instruction { code: 0x55, registers: 0x02, offset: 2, constant: vlan },
            Instruction { code: 0x85, registers: 0x00, offset: 0, constant: SKB_VLAN_POP },
            Instruction { code: 0xb7, registers: 0x00, offset: 0, constant: TCX_PASS },
            Instruction { code: 0x95, registers: 0x00, offset: 0, constant: 0 },
        ];
        let outward = [
            Instruction { code: 0xb7, registers: 0x02, offset: 0, constant: i32::from(TAG.to_be()) },
            Instruction { code: 0xb7, registers: 0x03, offset: 0, constant: vlan },
            Instruction { code: 0x85, registers: 0x00, offset: 0, constant: SKB_VLAN_PUSH },
            Instruction { code: 0xb7, registers: 0x00, offset: 0, constant: TCX_PASS },
            Instruction { code: 0x95, registers: 0x00, offset: 0, constant: 0 },
        ];
        let attach = || -> anyhow::Result<_> {
            let index = if_nametoindex(port)?;
            Ok([attach(index, TCX_INGRESS, &inward)?, attach(index, TCX_EGRESS, &outward)?])
        };
        let attached = lan.run(attach).with_context(|| format!("making {port} a trunk"))?;
        Ok(Self { _attached: attached })
    }
}

/// A BPF instruction (`struct bpf_insn`). The upper four bits of `registers` hold the source register.
#[repr(C)]
struct Instruction {
    code: u8,
    registers: u8,
    offset: i16,
    constant: i32,
}

fn attach(index: u32, hook: u32, program: &[Instruction]) -> io::Result<OwnedFd> {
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
