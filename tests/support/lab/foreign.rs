//! Minimal BPF programs that simulate other software on an interface, loaded with the `bpf` system call.

use std::{
    ffi::CString,
    fs, io,
    os::{
        fd::{AsRawFd, FromRawFd, OwnedFd},
        unix::ffi::OsStrExt,
    },
    path::{Path, PathBuf},
    sync::atomic::{AtomicU32, Ordering},
};

use anyhow::Context;

use super::{Namespace, RunId, kernel};

// From <linux/bpf.h>.
const BPF_MAP_CREATE: libc::c_long = 0;
const BPF_PROG_LOAD: libc::c_long = 5;
const BPF_OBJ_PIN: libc::c_long = 6;
const BPF_LINK_CREATE: libc::c_long = 28;
const BPF_MAP_TYPE_ARRAY: u32 = 2;
const BPF_PROG_TYPE_SCHED_CLS: u32 = 3;
const BPF_PROG_TYPE_XDP: u32 = 6;
/// The tc verdict that accepts a packet and skips all later programs in the chain.
const TC_ACT_OK: i32 = 0;
const TC_ACT_SHOT: i32 = 2;
/// The tc verdict that continues with the next program in the chain.
const TC_ACT_UNSPEC: i32 = -1;
const XDP_PASS: i32 = 2;

/// The attach point of a simulated third-party program. The values are those of the kernel's `enum bpf_attach_type`.
///
/// On a kernel without tcx, a tc program becomes a clsact filter with priority 1, as Cilium's does
/// (`pkg/datapath/loader/tc.go`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place {
    Xdp = 37,
    TcxIngress = 46,
    TcxEgress = 47,
}

/// `BPF_F_BEFORE`: attach ahead of all existing programs.
const FIRST: u32 = 1 << 3;

/// A simulated third-party BPF program. Dropping this value detaches it.
#[derive(Debug)]
pub struct Foreign(Attachment);

#[derive(Debug)]
enum Attachment {
    Link {
        link: OwnedFd,
        pin: Option<PathBuf>,
    },
    /// A clsact filter, and the arguments by which `tc filter` identifies it.
    Filter {
        namespace: Namespace,
        identity: String,
    },
}

impl Drop for Foreign {
    fn drop(&mut self) {
        match &self.0 {
            Attachment::Link { pin, .. } => drop(pin.as_ref().map(fs::remove_file)),
            Attachment::Filter { namespace, identity } => drop(namespace.text(&format!("tc filter del {identity}"))),
        }
    }
}

/// The leading fields of `union bpf_attr` for `BPF_PROG_LOAD`.
#[repr(C)]
#[derive(Default)]
struct Load {
    kind: u32,
    count: u32,
    instructions: u64,
    license: u64,
    /// Unused fields, which are all zero: the verifier's log level, log size and log buffer, the kernel version, and
    /// the flags.
    none: [u64; 3],
    name: [u8; 16],
}

/// The leading fields of `union bpf_attr` for `BPF_LINK_CREATE`. Without flags, a tcx program is attached last.
#[repr(C)]
#[derive(Default)]
struct Attach {
    program: u32,
    interface: u32,
    place: u32,
    flags: u32,
    more: [u64; 2],
}

impl Foreign {
    /// Attaches a BPF program that accepts every packet. On a tc hook, this prevents later programs in the chain from
    /// running, as Cilium's programs do.
    pub fn attach(namespace: &Namespace, link: &str, place: Place) -> anyhow::Result<Self> {
        Self::with_flags(namespace, link, place, "foreign", 0)
    }

    /// Attaches a program that accepts every packet, like [`Self::attach`], with the given program name (at most 15
    /// bytes).
    pub fn named(namespace: &Namespace, link: &str, place: Place, name: &str) -> anyhow::Result<Self> {
        Self::with_flags(namespace, link, place, name, 0)
    }

    /// Attaches a program that accepts every packet, like [`Self::attach`], but at the head of the tcx chain.
    pub fn attach_first(namespace: &Namespace, link: &str, place: Place) -> anyhow::Result<Self> {
        Self::with_flags(namespace, link, place, "foreign", FIRST)
    }

    /// Like [`Self::attach_program`], but attaches the program ahead of any existing programs.
    pub fn attach_program_first(
        namespace: &Namespace,
        link: &str,
        place: Place,
        instructions: &[u64],
    ) -> anyhow::Result<Self> {
        Self::load(namespace, link, (place, FIRST), "foreign", instructions)
    }

    /// Attaches a program as a clsact filter that runs after announcer's, even if the kernel has tcx.
    pub fn attach_later_filter(
        namespace: &Namespace,
        link: &str,
        place: Place,
        instructions: &[u64],
    ) -> anyhow::Result<Self> {
        Self::add_filter(namespace, link, (place, 2), "foreign", &load_program(place, "foreign", instructions)?)
    }

    /// Pins the program's BPF link until this value is dropped. A filter has no link to pin.
    pub fn pinned_at(mut self, path: PathBuf) -> anyhow::Result<Self> {
        if let Attachment::Link { link, pin: pinned } = &mut self.0 {
            pin(link, &path)?;
            *pinned = Some(path);
        }
        Ok(self)
    }

    fn with_flags(namespace: &Namespace, link: &str, place: Place, called: &str, flags: u32) -> anyhow::Result<Self> {
        let verdict = if place == Place::Xdp { XDP_PASS } else { TC_ACT_OK };
        Self::load(namespace, link, (place, flags), called, &[op(MOV, 0, 0, 0, verdict), op(EXIT, 0, 0, 0, 0)])
    }

    /// Loads a BPF program from raw instructions and attaches it after any existing programs.
    pub fn attach_program(
        namespace: &Namespace,
        link: &str,
        place: Place,
        called: &str,
        instructions: &[u64],
    ) -> anyhow::Result<Self> {
        Self::load(namespace, link, (place, 0), called, instructions)
    }

    fn load(
        namespace: &Namespace,
        link: &str,
        (place, flags): (Place, u32),
        called: &str,
        instructions: &[u64],
    ) -> anyhow::Result<Self> {
        let program = load_program(place, called, instructions)?;
        if place != Place::Xdp && !kernel::has_tcx() {
            return Self::add_filter(namespace, link, (place, 1), called, &program);
        }
        namespace.run(|| {
            let attach = Attach {
                program: program.as_raw_fd() as u32,
                interface: nix::net::if_::if_nametoindex(link)?,
                place: place as u32,
                flags,
                ..Attach::default()
            };
            let link = bpf(BPF_LINK_CREATE, &attach).with_context(|| format!("attaching it to {link} at {place:?}"))?;
            Ok(Self(Attachment::Link { link, pin: None }))
        })
    }

    /// Attaches `program` as a clsact filter, ahead of the other filters with its priority.
    fn add_filter(
        namespace: &Namespace,
        link: &str,
        (place, priority): (Place, u16),
        called: &str,
        program: &OwnedFd,
    ) -> anyhow::Result<Self> {
        static NEXT_HANDLE: AtomicU32 = AtomicU32::new(1);
        let handle = NEXT_HANDLE.fetch_add(1, Ordering::Relaxed);
        let direction = if place == Place::TcxIngress { "ingress" } else { "egress" };
        let identity = format!("dev {link} {direction} priority {priority} handle {handle} protocol all bpf");
        // tc takes the program from a pin, and names the filter after it.
        let run = RunId::of_namespace(namespace.name()).context("the namespace belongs to no lab")?;
        let path = run.bpffs().join(format!("filter-{handle}/{called}"));
        pin(program, &path)?;
        namespace.text(&format!("tc qdisc replace dev {link} clsact"))?;
        namespace.text(&format!("tc filter add {identity} direct-action object-pinned {}", path.display()))?;
        Ok(Self(Attachment::Filter { namespace: namespace.clone(), identity }))
    }
}

fn load_program(place: Place, called: &str, instructions: &[u64]) -> anyhow::Result<OwnedFd> {
    let kind = if place == Place::Xdp { BPF_PROG_TYPE_XDP } else { BPF_PROG_TYPE_SCHED_CLS };
    let mut name = [0; 16];
    name[..called.len()].copy_from_slice(called.as_bytes());
    let load = Load {
        kind,
        count: instructions.len() as u32,
        instructions: instructions.as_ptr() as u64,
        license: c"GPL".as_ptr() as u64,
        name,
        ..Load::default()
    };
    bpf(BPF_PROG_LOAD, &load).context("loading a foreign program")
}

/// Creates an array with one element, and pins it.
pub fn pin_map(path: &Path) -> anyhow::Result<()> {
    // The leading fields of `union bpf_attr`: the type, the sizes of a key and a value, and the number of elements.
    let map = bpf(BPF_MAP_CREATE, &[BPF_MAP_TYPE_ARRAY, 4, 4, 1]).context("creating a foreign map")?;
    pin(&map, path)
}

/// The leading fields of `union bpf_attr` for `BPF_OBJ_PIN`.
#[repr(C)]
struct Pin {
    path: u64,
    object: u32,
    flags: u32,
}

/// Pins a BPF object, and creates the directories above it.
fn pin(object: &OwnedFd, path: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(path.parent().context("a pin needs a directory")?)?;
    let name = CString::new(path.as_os_str().as_bytes())?;
    let attr = Pin { path: name.as_ptr() as u64, object: object.as_raw_fd() as u32, flags: 0 };
    // SAFETY: attr is a live structure of the size given, and the string that it points to outlives the call.
    if unsafe { libc::syscall(libc::SYS_bpf, BPF_OBJ_PIN, &raw const attr, size_of::<Pin>()) } < 0 {
        return Err(io::Error::last_os_error()).with_context(|| format!("pinning {}", path.display()));
    }
    Ok(())
}

// Opcodes from <linux/bpf.h>. The operand is an immediate, or a register for `_X`.
const MOV: u8 = 0xB7;
const MOV_X: u8 = 0xBF;
const ADD: u8 = 0x07;
const LOAD_WORD: u8 = 0x61;
const LOAD_HALF: u8 = 0x69;
const STORE_WORD_X: u8 = 0x63;
const IF_EQUAL: u8 = 0x15;
const IF_NOT_EQUAL: u8 = 0x55;
const IF_GREATER_X: u8 = 0x2D;
const CALL: u8 = 0x85;
const EXIT: u8 = 0x95;

/// Encodes a BPF instruction. `offset` is in bytes, or in instructions for a jump.
fn op(code: u8, to: u8, from: u8, offset: i16, number: i32) -> u64 {
    u64::from(code)
        | u64::from(to) << 8
        | u64::from(from) << 12
        | u64::from(offset as u16) << 16
        | u64::from(number as u32) << 32
}

/// Returns a BPF program that simulates Cilium's host programs (`bpf_host.c`, with kube-proxy replacement and the host
/// firewall).
///
/// Frames other than IP and ARP are dropped, and IPv4 packets are accepted for any destination MAC. Accepted frames
/// skip later programs.
pub fn cilium_program() -> [u64; 19] {
    const PACKET_OTHERHOST: i32 = 3;
    const SKB_CHANGE_TYPE: i32 = 32;
    // Offsets in `struct __sk_buff`.
    const KIND: i16 = 4;
    const DATA: i16 = 76;
    const DATA_END: i16 = 80;
    let ether_type = |number: u16| i32::from(number.to_be());
    [
        op(MOV_X, 6, 1, 0, 0),
        op(LOAD_WORD, 2, 1, DATA, 0),
        op(LOAD_WORD, 3, 1, DATA_END, 0),
        op(MOV_X, 4, 2, 0, 0),
        op(ADD, 4, 0, 0, 14),
        op(IF_GREATER_X, 4, 3, 11, 0),
        op(LOAD_HALF, 2, 2, 12, 0),
        op(IF_EQUAL, 2, 0, 7, ether_type(0x0806)),
        op(IF_EQUAL, 2, 0, 6, ether_type(0x86DD)),
        op(IF_NOT_EQUAL, 2, 0, 7, ether_type(0x0800)),
        op(LOAD_WORD, 3, 6, KIND, 0),
        op(IF_NOT_EQUAL, 3, 0, 3, PACKET_OTHERHOST),
        op(MOV_X, 1, 6, 0, 0),
        op(MOV, 2, 0, 0, 0),
        op(CALL, 0, 0, 0, SKB_CHANGE_TYPE),
        op(MOV, 0, 0, 0, TC_ACT_OK),
        op(EXIT, 0, 0, 0, 0),
        // Jump target for dropped frames.
        op(MOV, 0, 0, 0, TC_ACT_SHOT),
        op(EXIT, 0, 0, 0, 0),
    ]
}

/// Returns a program that drops every packet whose `tc_index` is not 0, and leaves the others to later programs.
///
/// Cilium keeps its own flags in that field. With bit 0 (`TC_INDEX_F_FROM_INGRESS_PROXY`), it skips the network policy.
pub fn tc_index_program() -> [u64; 5] {
    // Offset in `struct __sk_buff`.
    const TC_INDEX: i16 = 44;
    drop_unless_zero(TC_INDEX)
}

/// Offset of `queue_mapping` in `struct __sk_buff`.
const QUEUE_MAPPING: i16 = 12;

/// Returns a program that records receive queue 0 in every packet, as the drivers of physical NICs do.
pub fn receive_queue_program() -> [u64; 4] {
    [
        op(MOV, 2, 0, 0, 1),
        op(STORE_WORD_X, 1, 2, QUEUE_MAPPING, 0),
        op(MOV, 0, 0, 0, TC_ACT_UNSPEC),
        op(EXIT, 0, 0, 0, 0),
    ]
}

/// Returns a program that drops every packet whose `queue_mapping` is not 0. Cilium's bandwidth manager takes that
/// field for the ID of the sending pod, and applies the pod's limit.
pub fn bandwidth_manager_program() -> [u64; 5] {
    drop_unless_zero(QUEUE_MAPPING)
}

/// Returns a tc program that drops every packet.
pub fn drop_program() -> [u64; 2] {
    [op(MOV, 0, 0, 0, TC_ACT_SHOT), op(EXIT, 0, 0, 0, 0)]
}

/// Returns a program that writes `value` to `cb[2]` and `cb[3]` of every packet, and leaves the packet to later programs.
pub fn scratch_program(value: u64) -> [u64; 6] {
    // Offset in `struct __sk_buff`.
    const CB_2: i16 = 56;
    [
        op(MOV, 2, 0, 0, value as i32),
        op(STORE_WORD_X, 1, 2, CB_2, 0),
        op(MOV, 2, 0, 0, (value >> 32) as i32),
        op(STORE_WORD_X, 1, 2, CB_2 + 4, 0),
        op(MOV, 0, 0, 0, TC_ACT_UNSPEC),
        op(EXIT, 0, 0, 0, 0),
    ]
}

fn drop_unless_zero(field: i16) -> [u64; 5] {
    [
        op(LOAD_WORD, 2, 1, field, 0),
        op(MOV, 0, 0, 0, TC_ACT_UNSPEC),
        op(IF_EQUAL, 2, 0, 1, 0),
        op(MOV, 0, 0, 0, TC_ACT_SHOT),
        op(EXIT, 0, 0, 0, 0),
    ]
}

/// Returns a program that pushes an IEEE 802.1Q tag with this priority and VLAN ID onto every frame.
pub fn vlan_tag_program(tag: u16) -> [u64; 5] {
    const SKB_VLAN_PUSH: i32 = 18;
    [
        op(MOV, 2, 0, 0, i32::from(0x8100_u16.to_be())),
        op(MOV, 3, 0, 0, i32::from(tag)),
        op(CALL, 0, 0, 0, SKB_VLAN_PUSH),
        op(MOV, 0, 0, 0, TC_ACT_OK),
        op(EXIT, 0, 0, 0, 0),
    ]
}

fn bpf<A>(command: libc::c_long, attr: &A) -> io::Result<OwnedFd> {
    // SAFETY: attr is a live structure of the size given, and its pointers are to what the caller still holds.
    let fd = unsafe { libc::syscall(libc::SYS_bpf, command, std::ptr::from_ref(attr), size_of::<A>()) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the kernel returned a new descriptor, which nothing else owns.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as i32) })
}
