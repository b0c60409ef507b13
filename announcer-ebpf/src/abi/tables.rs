use core::mem::offset_of;

use super::{
    BUCKETS, Bucket, EndpointEntry, MAX_ENDPOINTS, MAX_LINKS, MAX_NODES, MAX_SERVICES, MAX_SLOTS, MAX_VIPS, NodeEntry,
    SLOTS_PER_WORD, ServiceEntry, TablesHeader, VipEntry,
};

/// The agent's view of the datapath's configuration: three BPF maps that are mapped contiguously into memory.
///
/// This struct is never held by value. Its array lengths are powers of two, so masking an index keeps it in bounds.
///
/// The `TABLES` map holds all fields before [`Tables::services`], so a BPF program can reach any of them with one map
/// lookup and pointer arithmetic. The `SERVICES` and `SLOTS` maps hold the remaining fields. These two maps are smaller
/// on nodes with little memory; the lengths that are declared here are the maximums.
#[repr(C)]
#[expect(missing_debug_implementations, reason = "never held by value")]
pub struct Tables {
    /// The settings and Bloom filters that are read for every packet.
    pub header: TablesHeader,
    #[doc(hidden)]
    pub _pad: [u64; TO_PAGE / 8],
    /// The hash table that maps Service and VIP keys to entry indices.
    pub hash_index: [Bucket; BUCKETS as usize],
    /// The entries that `hash_index` refers to by index. Entry 0 is never used.
    pub vips: [VipEntry; MAX_VIPS as usize],
    /// The entries that describe how to reach each node from each local interface. The index is interface slot *
    /// [`MAX_NODES`] + node index.
    pub nodes: [NodeEntry; (MAX_LINKS * MAX_NODES) as usize],
    /// The local endpoints, which flow entries refer to by index.
    pub endpoints: [EndpointEntry; MAX_ENDPOINTS as usize],
    /// The entries that `hash_index` refers to by index. Entry 0 is never used.
    pub services: [ServiceEntry; MAX_SERVICES as usize],
    /// Backing storage for all Maglev tables, both of nodes and of local endpoints. Each element holds four 16-bit
    /// slots.
    pub slots: [u64; (MAX_SLOTS / SLOTS_PER_WORD) as usize],
}

/// The largest page size of arm64 and amd64 kernels, in bytes. Each map starts at a multiple of it, so that it can be
/// mmapped with any page size.
pub const MAX_PAGE_SIZE: usize = 65_536;
/// Number of padding bytes between the end of the header and the next multiple of [`MAX_PAGE_SIZE`].
const TO_PAGE: usize = MAX_PAGE_SIZE - size_of::<TablesHeader>() % MAX_PAGE_SIZE;

/// Value of the `TABLES` map: the first 4.5 MiB of [`Tables`].
#[repr(C)]
#[expect(missing_debug_implementations, reason = "never held by value")]
pub struct MainTables([u64; offset_of!(Tables, services) / 8]);

const _: () = {
    let lengths = [BUCKETS, MAX_SERVICES, MAX_VIPS, MAX_LINKS * MAX_NODES, MAX_ENDPOINTS, MAX_SLOTS];
    let mut index = 0;
    while index < lengths.len() {
        assert!(lengths[index].is_power_of_two());
        index += 1;
    }
    assert!(offset_of!(Tables, services).is_multiple_of(MAX_PAGE_SIZE));
    assert!(offset_of!(Tables, slots).is_multiple_of(MAX_PAGE_SIZE));
    assert!(size_of::<MainTables>() < 5 << 20 && size_of::<Tables>().is_multiple_of(8));
};
