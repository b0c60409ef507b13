use core::mem::offset_of;

use super::{
    BUCKETS, Bucket, EndpointEntry, MAX_ENDPOINTS, MAX_LINKS, MAX_NODES, MAX_SERVICES, MAX_SLOTS, MAX_VIPS, NodeEntry,
    SLOTS_PER_WORD, ServiceEntry, TablesHeader, VipEntry,
};

/// The datapath's configuration as the agent sees it: three maps, mmapped contiguously. Array lengths are powers of
/// two, so masking keeps every index in bounds. Never held by value.
///
/// `TABLES` holds everything before [`Tables::services`], so a program needs one lookup plus pointer arithmetic.
/// `SERVICES` and `SLOTS` hold the rest. They are smaller on nodes with little memory; the lengths here are the
/// maximum.
#[repr(C)]
#[expect(missing_debug_implementations, reason = "never held by value")]
pub struct Tables {
    /// The settings and Bloom filters that are read for every packet.
    pub header: TablesHeader,
    #[doc(hidden)]
    pub _pad: [u64; TO_PAGE / 8],
    /// The hash table that maps Service and VIP keys to entry indices.
    pub hash_index: [Bucket; BUCKETS as usize],
    /// Indexed by the result of a lookup in `hash_index`. Entry 0 is never used.
    pub vips: [VipEntry; MAX_VIPS as usize],
    /// Indexed by interface slot * [`MAX_NODES`] + node index.
    pub nodes: [NodeEntry; (MAX_LINKS * MAX_NODES) as usize],
    /// The local endpoints, which flow entries refer to by index.
    pub endpoints: [EndpointEntry; MAX_ENDPOINTS as usize],
    /// Indexed by the result of a lookup in `hash_index`. Entry 0 is never used.
    pub services: [ServiceEntry; MAX_SERVICES as usize],
    /// Backing storage for all Maglev tables, both of nodes and of local endpoints. Each element holds four 16-bit
    /// slots.
    pub slots: [u64; (MAX_SLOTS / SLOTS_PER_WORD) as usize],
}

/// Page size in bytes. Each map starts on a page boundary.
pub const PAGE: usize = 4_096;
/// Number of padding bytes between the end of the header and the next page boundary.
const TO_PAGE: usize = PAGE - size_of::<TablesHeader>() % PAGE;

/// The value of the map `TABLES`: the beginning of [`Tables`], 4.2 MiB.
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
    assert!(offset_of!(Tables, services).is_multiple_of(PAGE) && offset_of!(Tables, slots).is_multiple_of(PAGE));
    assert!(size_of::<MainTables>() < 5 << 20 && size_of::<Tables>().is_multiple_of(8));
};
