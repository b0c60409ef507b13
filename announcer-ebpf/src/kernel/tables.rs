//! A handle to the tables that the agent writes.

use core::ptr::NonNull;

use announcer_ebpf::abi::{
    self, BUCKETS, Bucket, EndpointEntry, FILTER_ADDR_BITS, LinkEntry, MAX_ENDPOINTS, MAX_LINKS, MAX_NODES, MAX_VIPS,
    MainTables, NodeEntry, Quota, Runtime, TablesHeader, Ticks, VipEntry,
};
use aya_ebpf::maps::Array;

use super::shared::{Shared, SharedMap, SharedMut};

/// The value of the `TABLES` map, which holds the fields of [`abi::Tables`] before `services`. Each method masks its
/// index, so any index returns some entry.
#[derive(Clone, Copy)]
pub(crate) struct Tables(NonNull<abi::Tables>);

/// Returns a handle to a field or an element of the tables.
macro_rules! part {
    ($tables:ident.$($path:tt)+) => {
        // SAFETY: this file names only fields that the map holds. Indexing checks its bounds, and the masks let the
        // compiler remove those checks.
        SharedMut(unsafe { NonNull::new_unchecked(&raw mut (*$tables.0.as_ptr()).$($path)+) })
    };
}

/// Returns an index that is less than `len`, which must be a power of two.
#[inline(always)]
const fn masked(index: u32, len: u32) -> usize {
    (index & (len - 1)) as usize
}

impl Tables {
    #[inline(always)]
    pub(crate) fn of(map: &Array<MainTables>) -> Option<Self> {
        map.lookup(0).map(|main| Self(main.0.cast()))
    }

    #[inline(always)]
    pub(crate) fn header(self) -> Shared<TablesHeader> {
        part!(self.header).into_shared()
    }

    #[inline(always)]
    pub(crate) fn runtime(self) -> Shared<Runtime> {
        part!(self.header.runtime).into_shared()
    }

    #[inline(always)]
    pub(crate) fn link(self, slot: u32) -> Shared<LinkEntry> {
        part!(self.header.links[masked(slot, MAX_LINKS)]).into_shared()
    }

    #[inline(always)]
    pub(crate) fn bucket(self, index: u32) -> Shared<Bucket> {
        part!(self.hash_index[masked(index, BUCKETS)]).into_shared()
    }

    #[inline(always)]
    pub(crate) fn endpoint(self, index: u16) -> Shared<EndpointEntry> {
        part!(self.endpoints[masked(index.into(), MAX_ENDPOINTS)]).into_shared()
    }

    #[inline(always)]
    pub(crate) fn vip(self, index: u32) -> Shared<VipEntry> {
        self.vip_mut(index).into_shared()
    }

    #[inline(always)]
    pub(crate) fn vip_mut(self, index: u32) -> SharedMut<VipEntry> {
        part!(self.vips[masked(index, MAX_VIPS)])
    }

    /// Returns the entry that describes how to reach node `index` from the interface in slot `link`.
    #[inline(always)]
    pub(crate) fn node(self, link: u32, index: u16) -> Shared<NodeEntry> {
        self.node_mut(link, index).into_shared()
    }

    #[inline(always)]
    pub(crate) fn node_mut(self, link: u32, index: u16) -> SharedMut<NodeEntry> {
        // In two steps, as Linux 6.1 loses the bounds of the sum.
        let row = part!(self.nodes[masked(link.wrapping_mul(MAX_NODES), MAX_LINKS * MAX_NODES)]);
        // SAFETY: the row starts at a multiple of `MAX_NODES`, and has that many entries.
        SharedMut(unsafe { row.0.add(masked(index.into(), MAX_NODES)) })
    }

    /// Returns [`Runtime::clock`].
    #[inline(always)]
    pub(crate) fn clock(self) -> SharedMut<u64> {
        part!(self.header.runtime.clock)
    }

    /// Returns [`Runtime::flags`].
    #[inline(always)]
    pub(crate) fn runtime_flags(self) -> SharedMut<u32> {
        part!(self.header.runtime.flags)
    }

    /// Returns [`TablesHeader::not_up_at`].
    #[inline(always)]
    pub(crate) fn not_up_at(self) -> SharedMut<Ticks> {
        part!(self.header.not_up_at)
    }

    /// Returns the word at `index` of [`TablesHeader::direct_clients`].
    #[inline(always)]
    pub(crate) fn direct_clients(self, index: u32) -> SharedMut<u64> {
        part!(self.header.direct_clients.0[masked(index, FILTER_ADDR_BITS / 64)])
    }

    /// Returns an element of [`TablesHeader::udp_quotas`].
    #[inline(always)]
    pub(crate) fn udp_quota<const MAP: usize>(self) -> SharedMut<Quota> {
        part!(self.header.udp_quotas[MAP])
    }
}
