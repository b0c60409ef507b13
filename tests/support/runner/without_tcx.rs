//! Makes the host's kernel refuse tcx, as Linux before 6.6 does, so that the lab can test the agent's fallback to clsact.
//!
//! A seccomp filter cannot read the argument of `bpf` that names the attach type. It therefore passes the two relevant
//! commands to a supervisor thread, which can (seccomp_unotify(2)).

use std::{
    fs::File,
    io, mem,
    os::{
        fd::{AsRawFd, FromRawFd, OwnedFd},
        unix::fs::FileExt,
    },
    sync::mpsc,
    thread,
};

use anyhow::{Context, ensure};

use crate::support::lab::{foreign::Place, kernel};

// From <linux/bpf.h>.
const BPF_PROG_QUERY: u32 = 16;
const BPF_LINK_CREATE: u32 = 28;

/// Makes `bpf` fail with `EINVAL` for tcx links and queries, in the calling thread and in all threads and processes
/// that it starts from now on.
pub(super) fn install() -> anyhow::Result<()> {
    // The supervisor starts first, so that the filter does not apply to it.
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || receiver.recv().map(|listener| supervise(&listener)));
    sender.send(install_filter().context("installing the seccomp filter")?)?;
    ensure!(!kernel::has_tcx(), "the seccomp filter does not refuse tcx");
    Ok(())
}

/// Installs the filter, and returns the descriptor on which its notifications arrive.
fn install_filter() -> io::Result<OwnedFd> {
    let statement = |code: u32, k: u32| libc::sock_filter { code: code as u16, jt: 0, jf: 0, k };
    let load = |offset: usize| statement(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, offset as u32);
    let if_equal = |k, jt, jf| libc::sock_filter { jt, jf, ..statement(libc::BPF_JMP | libc::BPF_JEQ, k) };
    let mut instructions = [
        load(mem::offset_of!(libc::seccomp_data, nr)),
        if_equal(libc::SYS_bpf as u32, 0, 4),
        // On a little-endian machine, this is the lower half of the first argument.
        load(mem::offset_of!(libc::seccomp_data, args)),
        if_equal(BPF_PROG_QUERY, 1, 0),
        if_equal(BPF_LINK_CREATE, 0, 1),
        statement(libc::BPF_RET, libc::SECCOMP_RET_USER_NOTIF),
        statement(libc::BPF_RET, libc::SECCOMP_RET_ALLOW),
    ];
    let program = libc::sock_fprog { len: instructions.len() as u16, filter: instructions.as_mut_ptr() };
    // Without the second flag, some kernels enable a speculation mitigation that slows down the whole lab.
    let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER | libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW;
    // SAFETY: `program` and the instructions that it points to outlive the call.
    let fd = unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &raw const program) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the kernel returned a new descriptor, which nothing else owns.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as i32) })
}

/// Answers notifications until the process exits.
fn supervise(listener: &OwnedFd) {
    loop {
        // SAFETY: the structure consists of integers. The kernel requires it to be zeroed.
        let mut call: libc::seccomp_notif = unsafe { mem::zeroed() };
        // SAFETY: this request writes one `seccomp_notif`.
        if unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_RECV, &raw mut call) } < 0 {
            // The caller was killed or interrupted in the meantime.
            continue;
        }
        let mut response = libc::seccomp_notif_resp { id: call.id, val: 0, error: 0, flags: 0 };
        if is_for_tcx(&call) {
            response.error = -libc::EINVAL;
        } else {
            response.flags = libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32;
        }
        // SAFETY: this request reads one `seccomp_notif_resp`. It fails only if the caller no longer waits.
        unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SEND, &raw mut response) };
    }
}

/// Whether the call's `union bpf_attr` has a tcx attach type.
fn is_for_tcx(call: &libc::seccomp_notif) -> bool {
    let [command, attributes, ..] = call.data.args;
    let offset = if command as u32 == BPF_PROG_QUERY { 4 } else { 8 };
    let mut attach_type = [0; 4];
    let memory = File::open(format!("/proc/{}/mem", call.pid));
    let read = memory.and_then(|memory| memory.read_exact_at(&mut attach_type, attributes + offset));
    read.is_ok() && [Place::TcxIngress as u32, Place::TcxEgress as u32].contains(&u32::from_ne_bytes(attach_type))
}
