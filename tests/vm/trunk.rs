//! Turns a LAN port into a VLAN trunk: tags egress frames and accepts only ingress frames with that tag. Uses two small
//! BPF programs, because the host kernel may lack 802.1Q support.

use std::os::fd::OwnedFd;

use anyhow::Context;
use nix::net::if_::if_nametoindex;

use super::bytecode::{Instruction, attach};
use crate::support::lab::Namespace;

/// Values of `enum bpf_attach_type` in `linux/bpf.h`.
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
