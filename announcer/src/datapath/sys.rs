//! Wrappers for the bpf(2) commands that aya does not expose.

use std::{
    ffi::CString,
    io,
    os::{
        fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd},
        unix::ffi::OsStrExt,
    },
    path::Path,
};

use aya::{Pod, maps::MapData};

// From <linux/bpf.h>, enum bpf_cmd.
const BPF_MAP_LOOKUP_ELEM: libc::c_int = 1;
const BPF_MAP_UPDATE_ELEM: libc::c_int = 2;
const BPF_MAP_DELETE_ELEM: libc::c_int = 3;
const BPF_OBJ_GET: libc::c_int = 7;
const BPF_OBJ_GET_INFO_BY_FD: libc::c_int = 15;
const BPF_PROG_QUERY: libc::c_int = 16;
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

/// The `query` member of `union bpf_attr`. The kernel writes its last field, so it must be complete.
#[repr(C)]
#[derive(Default)]
struct QueryAttr {
    ifindex: u32,
    attach_type: u32,
    _flags: [u32; 2],
    prog_ids: u64,
    count: u32,
    _rest: [u32; 9],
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
    /// Valid only for tcx links.
    attach_type: u32,
    _rest: [u32; 26],
}

/// The leading fields of the kernel's `struct bpf_map_info`.
#[repr(C)]
#[derive(Default)]
struct MapInfo {
    kind: u32,
    id: u32,
    key_size: u32,
    value_size: u32,
}

/// A BPF map with the key and value sizes that the kernel reports. The kernel copies that many bytes without knowing
/// the size of a buffer, so every access checks its buffers first.
#[derive(Debug, Clone, Copy)]
pub(super) struct Map<'a> {
    fd: BorrowedFd<'a>,
    key_size: usize,
    value_size: usize,
}

impl<'a> Map<'a> {
    /// Queries the sizes of a map.
    ///
    /// # Errors
    /// Fails if bpf(2) fails, or if the map is not a hash map, array or trie with one value for each key.
    pub(super) fn of(map: &'a MapData) -> io::Result<Self> {
        // From enum bpf_map_type: HASH, ARRAY, LRU_HASH and LPM_TRIE.
        const KINDS: [u32; 4] = [1, 2, 9, 11];
        let (fd, mut info) = (map.fd().as_fd(), MapInfo::default());
        let mut attr = InfoAttr {
            bpf_fd: fd.as_raw_fd() as u32,
            info_len: size_of::<MapInfo>() as u32,
            info: (&raw mut info) as u64,
        };
        // SAFETY: info is a live structure of info_len bytes.
        unsafe { bpf(BPF_OBJ_GET_INFO_BY_FD, &mut attr) }?;
        if !KINDS.contains(&info.kind) {
            return Err(io::Error::other(format!("unsupported BPF map type {}", info.kind)));
        }
        Ok(Self { fd, key_size: info.key_size as usize, value_size: info.value_size as usize })
    }

    /// Returns the file descriptor if the key and value sizes are the map's.
    fn checked(self, key_size: usize, value_size: usize) -> io::Result<u32> {
        let (given, own) = ((key_size, value_size), (self.key_size, self.value_size));
        if given != own {
            return Err(io::Error::other(format!("the map's key and value sizes are {own:?}, not {given:?}")));
        }
        Ok(self.fd.as_raw_fd() as u32)
    }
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

/// Looks up a key, and returns false if it does not exist.
///
/// # Errors
/// Fails if bpf(2) fails.
pub(super) fn lookup(map: Map<'_>, key: &[u8], value: &mut [u8]) -> io::Result<bool> {
    let map_fd = map.checked(key.len(), value.len())?;
    let (key, value) = (key.as_ptr() as u64, value.as_mut_ptr() as u64);
    let mut attr = ElementAttr { map_fd, key, value, ..ElementAttr::default() };
    // SAFETY: key and value live until the call returns, and were checked to have the map's sizes.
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
pub(super) fn update(map: Map<'_>, key: &[u8], value: &[u8], flags: u64) -> io::Result<()> {
    let map_fd = map.checked(key.len(), value.len())?;
    let (key, value) = (key.as_ptr() as u64, value.as_ptr() as u64);
    let mut attr = ElementAttr { map_fd, key, value, flags, ..ElementAttr::default() };
    // SAFETY: the buffers outlive the call, and were checked to have the map's sizes.
    unsafe { bpf(BPF_MAP_UPDATE_ELEM, &mut attr) }.map(drop)
}

/// Deletes a map entry, and returns false if it does not exist. `key` must match the map's key size.
///
/// # Errors
/// Fails if bpf(2) fails.
pub(super) fn delete(map: Map<'_>, key: &[u8]) -> io::Result<bool> {
    let map_fd = map.checked(key.len(), map.value_size)?;
    let mut attr = ElementAttr { map_fd, key: key.as_ptr() as u64, ..ElementAttr::default() };
    // SAFETY: the buffers outlive the call, and were checked to have the map's sizes.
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
pub(super) fn remove(map: Map<'_>, key: &[u8], value: &mut [u8]) -> io::Result<()> {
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
pub(super) fn for_each<K: Pod, V: Pod>(map: Map<'_>, mut each: impl FnMut(&K, &V)) -> io::Result<()> {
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
    map: Map<'_>,
    key_size: usize,
    value_size: usize,
    mut each: impl FnMut(&[u8], &[u8]),
) -> io::Result<()> {
    let map_fd = map.checked(key_size, value_size)?;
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
            map_fd,
            ..BatchAttr::default()
        };
        // SAFETY: `keys` and `values` have room for `count` entries of these sizes. They were checked to be the map's.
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

/// Whether a tcx link's program is the first in its chain. The link's interface must be in this thread's network
/// namespace.
///
/// # Errors
/// Fails if the link is detached or is not a tcx link.
pub(super) fn is_first_in_chain(link: BorrowedFd<'_>) -> io::Result<bool> {
    let LinkInfo { prog_id, ifindex, attach_type, .. } = link_info(link)?;
    Ok(tcx_programs(ifindex, attach_type)?.first() == Some(&prog_id))
}

/// From `enum bpf_attach_type` of <linux/bpf.h>.
pub(super) const BPF_TCX_INGRESS: u32 = 46;
pub(super) const BPF_TCX_EGRESS: u32 = 47;

/// Returns the program IDs of a tcx chain, in order. Unlike aya's query, this does not open each program, which
/// needs `CAP_SYS_ADMIN`.
///
/// # Errors
/// Fails before Linux 6.6, or if this thread's network namespace has no such interface.
pub(super) fn tcx_programs(ifindex: u32, attach_type: u32) -> io::Result<Vec<u32>> {
    /// `BPF_MPROG_MAX` of the kernel's include/linux/bpf_mprog.h.
    const MAX_PROGRAMS: u32 = 64;
    let mut ids = [0_u32; MAX_PROGRAMS as usize];
    let mut attr = QueryAttr {
        ifindex,
        attach_type,
        prog_ids: ids.as_mut_ptr() as u64,
        count: MAX_PROGRAMS,
        ..QueryAttr::default()
    };
    // SAFETY: `ids` is live and has room for `count` IDs. The other pointers are null, which the kernel ignores.
    unsafe { bpf(BPF_PROG_QUERY, &mut attr) }?;
    Ok(ids.into_iter().take(attr.count as usize).collect())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn map_access_with_wrong_buffer_size_fails_before_system_call() {
        let stdin = io::stdin();
        let map = Map { fd: stdin.as_fd(), key_size: 4, value_size: 8 };
        for error in [
            lookup(map, &[0; 4], &mut [0; 4]).unwrap_err(),
            update(map, &[0; 2], &[0; 8], 0).unwrap_err(),
            delete(map, &[0; 2]).unwrap_err(),
            for_each(map, |_: &u32, _: &u32| {}).unwrap_err(),
        ] {
            assert_eq!(error.raw_os_error(), None, "{error}");
        }
    }
}
