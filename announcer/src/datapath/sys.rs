//! Wrappers for the bpf(2) commands that aya does not expose.

use std::{
    ffi::CString,
    io,
    os::{
        fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd},
        unix::ffi::OsStrExt,
    },
    path::Path,
};

use aya::Pod;

// From <linux/bpf.h>, enum bpf_cmd.
const BPF_MAP_LOOKUP_ELEM: libc::c_int = 1;
const BPF_MAP_UPDATE_ELEM: libc::c_int = 2;
const BPF_MAP_DELETE_ELEM: libc::c_int = 3;
const BPF_OBJ_GET: libc::c_int = 7;
const BPF_OBJ_GET_INFO_BY_FD: libc::c_int = 15;
const BPF_MAP_LOOKUP_BATCH: libc::c_int = 24;
const BPF_LINK_DETACH: libc::c_int = 34;
/// The XDP link type in the kernel's `enum bpf_link_type`.
const BPF_LINK_TYPE_XDP: u32 = 6;

/// Flag of [`update`]: fail with EEXIST if the key exists.
pub(super) const BPF_NOEXIST: u64 = 1;

/// The member of `union bpf_attr` for the `BPF_MAP_*_ELEM` commands.
#[repr(C)]
#[derive(Default)]
struct ElementAttr {
    map_fd: u32,
    _pad: u32,
    key: u64,
    value: u64,
    flags: u64,
}

/// The `batch` member of `union bpf_attr`, for the `BPF_MAP_*_BATCH` commands.
#[repr(C)]
#[derive(Default)]
struct BatchAttr {
    in_batch: u64,
    out_batch: u64,
    keys: u64,
    values: u64,
    count: u32,
    map_fd: u32,
    elem_flags: u64,
    flags: u64,
}

#[repr(C)]
#[derive(Default)]
struct ObjAttr {
    pathname: u64,
    bpf_fd: u32,
    file_flags: u32,
}

#[repr(C)]
#[derive(Default)]
struct InfoAttr {
    bpf_fd: u32,
    info_len: u32,
    info: u64,
}

#[repr(C)]
#[derive(Default)]
struct LinkAttr {
    link_fd: u32,
}

/// The leading fields of the kernel's `struct bpf_link_info`. For XDP and tcx links, `ifindex` is the first field of
/// its type-specific union.
#[repr(C)]
#[derive(Default, Clone, Copy)]
struct LinkInfo {
    kind: u32,
    id: u32,
    prog_id: u32,
    _pad: u32,
    ifindex: u32,
    _rest: [u32; 27],
}

/// Invokes bpf(2) with `attr` as its `union bpf_attr` argument.
///
/// # Safety
/// Every pointer inside `attr` must be valid for what `command` does with it.
unsafe fn bpf<A>(command: libc::c_int, attr: &mut A) -> io::Result<i32> {
    // SAFETY: attr is a live structure of this size; the caller guarantees that its pointers are valid.
    let done = unsafe { libc::syscall(libc::SYS_bpf, command, std::ptr::from_mut(attr), size_of::<A>()) };
    if done < 0 { Err(io::Error::last_os_error()) } else { Ok(done as i32) }
}

/// Returns the raw bytes of a map key or value.
pub(super) fn bytes_of<T: Pod>(value: &T) -> &[u8] {
    // SAFETY: plain data without padding, alive as long as the reference.
    unsafe { std::slice::from_raw_parts(std::ptr::from_ref(value).cast(), size_of::<T>()) }
}

/// Looks up a key, and returns false if it does not exist. The buffers must match the map's key and value sizes; a
/// per-CPU map needs a larger value buffer.
///
/// # Errors
/// Fails if bpf(2) fails.
pub(super) fn lookup(map: BorrowedFd<'_>, key: &[u8], value: &mut [u8]) -> io::Result<bool> {
    let (key, value) = (key.as_ptr() as u64, value.as_mut_ptr() as u64);
    let mut attr = ElementAttr { map_fd: map.as_raw_fd() as u32, key, value, ..ElementAttr::default() };
    // SAFETY: key and value live until the call returns, and have the map's sizes by the function's contract.
    match unsafe { bpf(BPF_MAP_LOOKUP_ELEM, &mut attr) } {
        Ok(_) => Ok(true),
        Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Writes a map entry. The buffers must match the map's key and value sizes.
///
/// # Errors
/// Fails if bpf(2) fails.
pub(super) fn update(map: BorrowedFd<'_>, key: &[u8], value: &[u8], flags: u64) -> io::Result<()> {
    let (key, value) = (key.as_ptr() as u64, value.as_ptr() as u64);
    let mut attr = ElementAttr { map_fd: map.as_raw_fd() as u32, key, value, flags, ..ElementAttr::default() };
    // SAFETY: the buffers outlive the call, and the function's contract requires them to have the map's sizes.
    unsafe { bpf(BPF_MAP_UPDATE_ELEM, &mut attr) }.map(drop)
}

/// Deletes a map entry, and returns false if it does not exist. `key` must match the map's key size.
///
/// # Errors
/// Fails if bpf(2) fails.
pub(super) fn delete(map: BorrowedFd<'_>, key: &[u8]) -> io::Result<bool> {
    let mut attr = ElementAttr { map_fd: map.as_raw_fd() as u32, key: key.as_ptr() as u64, ..ElementAttr::default() };
    // SAFETY: the buffers outlive the call, and the function's contract requires them to have the map's sizes.
    match unsafe { bpf(BPF_MAP_DELETE_ELEM, &mut attr) } {
        Ok(_) => Ok(true),
        Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Deletes a map entry. In an array map, whose entries cannot be deleted, zeroes the value instead. `value` is a
/// scratch buffer of the map's value size.
///
/// # Errors
/// Fails if the system call fails.
pub(super) fn remove(map: BorrowedFd<'_>, key: &[u8], value: &mut [u8]) -> io::Result<()> {
    match delete(map, key) {
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {
            value.fill(0);
            update(map, key, value, 0)
        }
        done => done.map(drop),
    }
}

/// Calls `each` for every entry of a hash map. `K` and `V` must match the map's key and value sizes. Entries that are
/// added or removed concurrently may be missed. Requires Linux 5.6.
///
/// # Errors
/// Fails if bpf(2) fails.
pub(super) fn for_each<K: Pod, V: Pod>(map: BorrowedFd<'_>, mut each: impl FnMut(&K, &V)) -> io::Result<()> {
    for_each_entry(map, size_of::<K>(), size_of::<V>(), |key, value| {
        let (key, value) = (key.as_ptr().cast::<K>(), value.as_ptr().cast::<V>());
        // SAFETY: both have as many bytes as their types, which are plain data; read unaligned.
        unsafe { each(&key.read_unaligned(), &value.read_unaligned()) };
    })
}

/// Like [`for_each`], but passes keys and values as byte slices of these sizes. Works for hash maps and LPM tries.
///
/// # Errors
/// Fails if the system call fails.
pub(super) fn for_each_entry(
    map: BorrowedFd<'_>,
    key_size: usize,
    value_size: usize,
    mut each: impl FnMut(&[u8], &[u8]),
) -> io::Result<()> {
    // Entries per call: more than any bucket of a well-distributed map holds. Doubled when the kernel returns ENOSPC.
    let mut batch_size = 4_096_usize;
    let (mut keys, mut values) = (Vec::new(), Vec::new());
    // The kernel's cursor: 4 bytes for a hash map, a key for a trie.
    let mut cursor = vec![0_u8; key_size.max(4)];
    let mut next = cursor.clone();
    let mut first = true;
    // A map of n entries takes at most n steps. The bound only guards against an endless iteration.
    for _ in 0..1_000_000 {
        keys.resize(batch_size * key_size, 0_u8);
        values.resize(batch_size * value_size, 0_u8);
        let mut attr = BatchAttr {
            in_batch: if first { 0 } else { cursor.as_ptr() as u64 },
            out_batch: next.as_mut_ptr() as u64,
            keys: keys.as_mut_ptr() as u64,
            values: values.as_mut_ptr() as u64,
            count: batch_size as u32,
            map_fd: map.as_raw_fd() as u32,
            ..BatchAttr::default()
        };
        // SAFETY: `keys` and `values` have room for `count` entries of these sizes. The kernel does not check the
        // sizes, so they must be the map's: callers either query them from the kernel or open the map with its own
        // types.
        let result = unsafe { bpf(BPF_MAP_LOOKUP_BATCH, &mut attr) };
        let ended = match result {
            Ok(_) => false,
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => true,
            Err(error) if error.raw_os_error() == Some(libc::ENOSPC) && batch_size < 1 << 20 => {
                batch_size *= 2;
                continue;
            }
            Err(error) => return Err(error),
        };
        let entries = keys.chunks_exact(key_size).zip(values.chunks_exact(value_size));
        entries.take(attr.count as usize).for_each(|(key, value)| each(key, value));
        if ended {
            return Ok(());
        }
        std::mem::swap(&mut cursor, &mut next);
        first = false;
    }
    Ok(())
}

/// Opens the BPF object pinned at `path`.
///
/// # Errors
/// Fails with ENOENT if the path does not exist, EACCES if it is not a pin, or EPERM without CAP_BPF.
pub(super) fn open_pin(path: &Path) -> io::Result<OwnedFd> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    let mut attr = ObjAttr { pathname: path.as_ptr() as u64, ..ObjAttr::default() };
    // SAFETY: pathname is a string that lives until the call returns.
    let fd = unsafe { bpf(BPF_OBJ_GET, &mut attr) }?;
    // SAFETY: the descriptor is newly created and has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Returns the ifindex that an XDP or tcx link is attached to, or 0 if the interface was deleted.
///
/// # Errors
/// Fails if bpf(2) fails.
pub(super) fn link_ifindex(link: BorrowedFd<'_>) -> io::Result<u32> {
    link_info(link).map(|info| info.ifindex)
}

/// Returns the ifindex that an XDP link is attached to, or `None` for any other link type.
///
/// # Errors
/// Fails if bpf(2) fails.
pub(super) fn xdp_ifindex(link: BorrowedFd<'_>) -> io::Result<Option<u32>> {
    link_info(link).map(|info| (info.kind == BPF_LINK_TYPE_XDP).then_some(info.ifindex))
}

fn link_info(link: BorrowedFd<'_>) -> io::Result<LinkInfo> {
    let mut info = LinkInfo::default();
    let mut attr = InfoAttr {
        bpf_fd: link.as_raw_fd() as u32,
        info_len: size_of::<LinkInfo>() as u32,
        info: (&raw mut info) as u64,
    };
    // SAFETY: info is a live structure of info_len bytes.
    unsafe { bpf(BPF_OBJ_GET_INFO_BY_FD, &mut attr) }?;
    Ok(info)
}

/// Detaches a BPF link immediately, even if other processes hold references to it.
///
/// # Errors
/// Fails with EINVAL if `link` is not a BPF link, or ENOLINK if the interface was deleted.
pub(super) fn detach_link(link: BorrowedFd<'_>) -> io::Result<()> {
    let mut attr = LinkAttr { link_fd: link.as_raw_fd() as u32 };
    // SAFETY: the structure has no pointers.
    unsafe { bpf(BPF_LINK_DETACH, &mut attr) }.map(drop)
}
