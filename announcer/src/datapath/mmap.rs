//! The maps of [`Tables`], mmapped into the agent. Writes are visible to the datapath immediately, without a system
//! call.
//!
//! All writes are whole 8-byte words, so the datapath never sees a torn word. Stores use release ordering: a program
//! that sees a word also sees everything stored before it. An entry is therefore written first, and the word that
//! refers to it last.

use std::{
    fmt, io,
    marker::PhantomData,
    mem::{MaybeUninit, offset_of},
    os::fd::{AsFd, AsRawFd},
    ptr::NonNull,
    sync::atomic::{AtomicU64, Ordering},
};

use announcer_ebpf::abi::{
    BUCKET_ENTRIES, BUCKETS, BloomFilter, DirectClients, EndpointEntry, LinkEntry, MAX_ENDPOINTS, MAX_LINKS, MAX_NODES,
    MAX_SERVICES, MAX_SLOTS, MAX_VIPS, NodeEntry, Quota, Runtime, SLOTS_PER_WORD, ServiceEntry, Tables, VipEntry, map,
};
use aya::{
    Pod,
    maps::{MapData, MapError},
};

use super::Error;

/// Word size in bytes.
const WORD: usize = size_of::<u64>();

/// Word-addressed memory that the datapath may read concurrently. Tests implement this trait to check consistency after
/// every write.
pub(super) trait WordStore: fmt::Debug {
    /// Loads the word at index `at` with acquire ordering. The index must be within [`Tables`].
    fn load(&self, at: usize) -> u64;
    /// Stores the word at index `at` with release ordering. The index must be within [`Tables`].
    fn store(&mut self, at: usize, word: u64);
    /// Whether the `count` words starting at index `at` are all zero.
    fn are_zero(&self, at: usize, count: usize) -> bool {
        (at..at + count).all(|at| self.load(at) == 0)
    }
}

/// A memory region that contains the mmapped values of several BPF maps. The region is accessed as atomic 64-bit words.
pub(super) struct MappedWords {
    start: NonNull<AtomicU64>,
    count: usize,
}

// SAFETY: the mapping is not tied to a thread, and all access is atomic.
unsafe impl Send for MappedWords {}
// SAFETY: all access to the mapping is atomic.
unsafe impl Sync for MappedWords {}

/// The BPF maps that make up [`Tables`], with their byte offsets.
pub(super) const PARTS: [(&str, usize); 3] =
    [(map::TABLES, 0), (map::SERVICES, offset_of!(Tables, services)), (map::SLOTS, offset_of!(Tables, slots))];

/// Opens the BPF maps listed in [`PARTS`] and mmaps them.
///
/// # Errors
/// Fails if a map cannot be opened or mmapped, or has a different layout.
pub(super) fn map_tables(
    open: &dyn Fn(&'static str) -> Result<MapData, MapError>,
) -> Result<(MappedWords, TablesInfo), Error> {
    let failed = |name| move |error| Error::of_map(name, error);
    let mut parts = Vec::new();
    for (name, offset) in PARTS {
        parts.push((open(name).map_err(failed(name))?, offset));
    }
    let info = |part: usize| parts[part].0.info().map_err(failed(PARTS[part].0));
    let sizes = TablesInfo {
        id: info(0)?.id(),
        services: info(1)?.max_entries(),
        slots: info(2)?.max_entries() * SLOTS_PER_WORD,
    };
    let words = MappedWords::new(&parts, size_of::<Tables>()).map_err(|error| Error::of_map(map::TABLES, error))?;
    Ok((words, sizes))
}

/// The ID and sizes of the BPF maps listed in [`PARTS`], as reported by the kernel.
#[derive(Debug, Clone, Copy)]
pub(super) struct TablesInfo {
    /// The kernel's ID of the `TABLES` map.
    pub(super) id: u32,
    /// Number of entries in [`Tables::services`], including the unused entry 0.
    pub(super) services: u32,
    /// Number of slots in [`Tables::slots`].
    pub(super) slots: u32,
}

impl MappedWords {
    /// Reserves `size` bytes of memory and mmaps each BPF map in `parts` at its offset, which must be a multiple of
    /// the running kernel's page size. The gaps are private, zero-filled memory.
    ///
    /// # Errors
    /// Fails if mmap(2) fails (EINVAL or ENOTSUPP if the map is not mmappable), or with `InvalidData` if a part is
    /// misaligned or overlaps the next one.
    pub(super) fn new(parts: &[(MapData, usize)], size: usize) -> io::Result<Self> {
        let protection = libc::PROT_READ | libc::PROT_WRITE;
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
        // SAFETY: a new mapping at an address of the kernel's choice.
        let address = unsafe { libc::mmap(std::ptr::null_mut(), size, protection, flags, -1, 0) };
        if address == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        let start = NonNull::new(address.cast()).ok_or_else(|| io::Error::other("mmap returned a null address"))?;
        // Unmaps everything if a part fails.
        let words = Self { start, count: size / WORD };
        for (n, (map, offset)) in parts.iter().enumerate() {
            let info = map.info().map_err(io::Error::other)?;
            let bytes = info.value_size() as usize * info.max_entries() as usize;
            let end = parts.get(n + 1).map_or(size, |(_, next)| *next);
            if !offset.is_multiple_of(page_size()) || offset + bytes > end {
                let message = format!(
                    "map of {bytes} bytes at offset {offset} is misaligned or overlaps the next map at offset {end}"
                );
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
            // SAFETY: replaces a part of the mapping made above, within its bounds. The kernel rounds the length up to
            // pages, as the map's is.
            let mapped = unsafe {
                let (at, flags) = (address.byte_add(*offset), libc::MAP_SHARED | libc::MAP_FIXED);
                libc::mmap(at, bytes, protection, flags, map.fd().as_fd().as_raw_fd(), 0)
            };
            if mapped == libc::MAP_FAILED {
                return Err(io::Error::last_os_error());
            }
        }
        Ok(words)
    }

    fn words(&self) -> &[AtomicU64] {
        // SAFETY: the mapping holds `count` page-aligned words until `drop`. The datapath never accesses more than one
        // word at a time.
        unsafe { std::slice::from_raw_parts(self.start.as_ptr(), self.count) }
    }
}

/// Returns the running kernel's page size in bytes.
fn page_size() -> usize {
    // SAFETY: the call takes no pointer, and cannot fail for this name.
    unsafe { libc::sysconf(libc::_SC_PAGESIZE) as usize }
}

impl WordStore for MappedWords {
    fn load(&self, at: usize) -> u64 {
        self.words()[at].load(Ordering::Acquire)
    }

    fn store(&mut self, at: usize, word: u64) {
        self.words()[at].store(word, Ordering::Release);
    }

    fn are_zero(&self, at: usize, count: usize) -> bool {
        self.words()[at..at + count].iter().all(|word| word.load(Ordering::Relaxed) == 0)
    }
}

impl Drop for MappedWords {
    fn drop(&mut self) {
        // SAFETY: the mapping made in `new`; no reference to it is left.
        unsafe { libc::munmap(self.start.as_ptr().cast(), self.count * WORD) };
    }
}

impl fmt::Debug for MappedWords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MappedWords").field("words", &self.count).finish_non_exhaustive()
    }
}

/// The position and length of an array of `T` inside [`Tables`].
#[derive(Debug)]
pub(super) struct Section<T> {
    /// Index of the array's first word.
    first: usize,
    len: u32,
    of: PhantomData<fn() -> T>,
}

impl<T> Clone for Section<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for Section<T> {}

impl<T> Section<T> {
    /// Words per element.
    const STRIDE: usize = {
        assert!(size_of::<T>().is_multiple_of(WORD), "element size must be a multiple of the word size");
        size_of::<T>() / WORD
    };

    /// Describes an array of `len` elements at a byte offset.
    pub(super) const fn new(offset: usize, len: u32) -> Self {
        assert!(offset.is_multiple_of(WORD));
        Self { first: offset / WORD, len, of: PhantomData }
    }

    /// The number of elements.
    pub(super) const fn len(self) -> u32 {
        self.len
    }
}

pub(super) const RUNTIME: Section<Runtime> = Section::new(offset_of!(Tables, header.runtime), 1);
pub(super) const LINKS: Section<LinkEntry> = Section::new(offset_of!(Tables, header.links), MAX_LINKS);
pub(super) const FILTER: Section<BloomFilter> = Section::new(offset_of!(Tables, header.bloom_filter), 1);
pub(super) const UDP_QUOTAS: Section<Quota> = Section::new(offset_of!(Tables, header.udp_quotas), 2);
pub(super) const DIRECT_CLIENTS: Section<DirectClients> = Section::new(offset_of!(Tables, header.direct_clients), 1);
pub(super) const NOT_UP_AT: Section<u64> = Section::new(offset_of!(Tables, header.not_up_at), 1);
pub(super) const TRANSMIT_TOKEN: Section<u64> = Section::new(offset_of!(Tables, header.transmit_token), 1);
/// The hash index for looking up Services and VIPs, as a flat array of all bucket slots.
pub(super) const HASH_INDEX: Section<u64> =
    Section::new(offset_of!(Tables, hash_index), BUCKETS * BUCKET_ENTRIES as u32);
pub(super) const SERVICES: Section<ServiceEntry> = Section::new(offset_of!(Tables, services), MAX_SERVICES);
pub(super) const VIPS: Section<VipEntry> = Section::new(offset_of!(Tables, vips), MAX_VIPS);
pub(super) const NODES: Section<NodeEntry> = Section::new(offset_of!(Tables, nodes), MAX_LINKS * MAX_NODES);
pub(super) const ENDPOINTS: Section<EndpointEntry> = Section::new(offset_of!(Tables, endpoints), MAX_ENDPOINTS);
/// The slots of the Maglev and endpoint tables, packed four per word.
pub(super) const SLOTS: Section<u64> = Section::new(offset_of!(Tables, slots), MAX_SLOTS / SLOTS_PER_WORD);

/// Typed access to [`Tables`].
#[derive(Debug)]
pub(super) struct TablesView<W = MappedWords>(pub(super) W);

impl TablesView {
    /// Returns the indices of the elements whose last word is not zero.
    pub(super) fn with_last_word_set<T>(&self, section: Section<T>) -> impl Iterator<Item = u32> {
        let elements = self.0.words()[section.first..].chunks_exact(Section::<T>::STRIDE);
        let is_set = |words: &[AtomicU64]| words[Section::<T>::STRIDE - 1].load(Ordering::Acquire) != 0;
        (0..section.len).zip(elements).filter(move |(_, words)| is_set(words)).map(|(index, _)| index)
    }
}

impl<W: WordStore> TablesView<W> {
    /// Reads an element, or returns `None` if the index is out of bounds. Only individual words are read atomically.
    pub(super) fn read<T: Pod>(&self, section: Section<T>, index: u32) -> Option<T> {
        if index >= section.len {
            return None;
        }
        let first = section.first + index as usize * Section::<T>::STRIDE;
        let mut value = MaybeUninit::<T>::uninit();
        let to = value.as_mut_ptr().cast::<u64>();
        for word in 0..Section::<T>::STRIDE {
            // SAFETY: `value` has room for `STRIDE` words.
            unsafe { to.add(word).write_unaligned(self.0.load(first + word)) };
        }
        // SAFETY: every byte is written, and a Pod is valid whatever its bits are.
        Some(unsafe { value.assume_init() })
    }

    /// Reads every element.
    pub(super) fn read_all<T: Pod>(&self, section: Section<T>) -> Vec<T> {
        (0..section.len).filter_map(|index| self.read(section, index)).collect()
    }

    /// Writes an element word by word, in ascending order. An out-of-bounds index is ignored.
    pub(super) fn write<T: Pod>(&mut self, section: Section<T>, index: u32, value: &T) {
        self.write_part(section, index, 0, value);
    }

    /// Writes `part` at a byte offset within an element, in ascending word order. The offset and size must be
    /// word-aligned. Unchanged words are skipped to avoid invalidating other CPUs' caches.
    pub(super) fn write_part<T, P: Pod>(&mut self, section: Section<T>, index: u32, offset: usize, part: &P) {
        const { assert!(size_of::<P>().is_multiple_of(WORD), "part size must be a multiple of the word size") };
        if index >= section.len || !offset.is_multiple_of(WORD) || offset + size_of::<P>() > size_of::<T>() {
            debug_assert!(false, "out-of-bounds or misaligned write at element {index}, byte offset {offset}");
            return;
        }
        let first = section.first + index as usize * Section::<T>::STRIDE + offset / WORD;
        let from = std::ptr::from_ref(part).cast::<u64>();
        for word in 0..size_of::<P>() / WORD {
            // SAFETY: within `part`, whose padding is explicit, so every byte of it is initialized.
            let value = unsafe { from.add(word).read_unaligned() };
            if self.0.load(first + word) != value {
                self.0.store(first + word, value);
            }
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::{cell::RefCell, rc::Rc};

    use super::*;

    type Watcher = Rc<RefCell<Option<Box<dyn Fn()>>>>;

    /// An in-memory word store that invokes a callback after every write.
    #[derive(Clone)]
    pub(in crate::datapath) struct Watched {
        pub(in crate::datapath) words: Rc<RefCell<Vec<u64>>>,
        watcher: Watcher,
    }

    impl Watched {
        pub(in crate::datapath) fn new() -> Self {
            let words = Rc::new(RefCell::new(vec![0; size_of::<Tables>() / WORD]));
            Self { words, watcher: Watcher::default() }
        }

        pub(in crate::datapath) fn watch(&self, watcher: impl Fn() + 'static) {
            *self.watcher.borrow_mut() = Some(Box::new(watcher));
        }
    }

    impl fmt::Debug for Watched {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.debug_struct("Watched").finish_non_exhaustive()
        }
    }

    impl WordStore for Watched {
        fn load(&self, at: usize) -> u64 {
            self.words.borrow()[at]
        }

        fn store(&mut self, at: usize, word: u64) {
            self.words.borrow_mut()[at] = word;
            if let Some(watcher) = &*self.watcher.borrow() {
                watcher();
            }
        }
    }

    #[test]
    fn maps_are_aligned_for_every_page_size_of_arm64() {
        for (name, offset) in PARTS {
            assert!([4_096, 16_384, 65_536].iter().all(|size| offset.is_multiple_of(*size)), "{name} is at {offset}");
        }
    }

    #[test]
    fn full_and_partial_writes_leave_adjacent_elements_unchanged() {
        let mut memory = TablesView(Watched::new());
        let entry = VipEntry { leader_links: 3, flags: 4, term: 5, ..VipEntry::default() };
        memory.write(VIPS, 1, &entry);
        memory.write_part(VIPS, 1, offset_of!(VipEntry, term), &7_u64);
        assert_eq!(memory.read(VIPS, 1), Some(VipEntry { term: 7, ..entry }));
        assert_eq!(
            (memory.read(VIPS, 0), memory.read(VIPS, 2)),
            (Some(VipEntry::default()), Some(VipEntry::default()))
        );
        assert_eq!(memory.read(VIPS, MAX_VIPS), None);
    }

    #[test]
    fn writing_map_entry_stores_only_words_that_changed() {
        let words = Watched::new();
        let mut memory = TablesView(words.clone());
        let entry = VipEntry { leader_links: 3, flags: 4, term: 5, ..VipEntry::default() };
        memory.write(VIPS, 1, &entry);
        let stores = Rc::new(RefCell::new(0));
        let counted = Rc::clone(&stores);
        words.watch(move || *counted.borrow_mut() += 1);
        memory.write(VIPS, 1, &VipEntry { term: 6, ..entry });
        assert_eq!(*stores.borrow(), 1);
    }
}
