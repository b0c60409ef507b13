//! Chooses the sizes of the BPF maps based on the node's memory and the agent pod's memory limit.

use std::fs;

use announcer_core::state::limits::SERVICE_ENTRIES;
use announcer_ebpf::abi::{HALF_OPEN_FLOWS, MAX_SLOTS, SLOTS_PER_WORD, map};
use aya::maps::MapInfo;

use super::Pins;

/// The sizes with which BPF maps are created. A map that is already pinned keeps its existing size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sizes {
    /// Capacity of `FLOWS`, which is not preallocated.
    pub flows: u32,
    /// Number of slots in `HALF_OPEN`, a power of two. Preallocated, 64 bytes each.
    pub half_open: u32,
    /// Number of entries in `SERVICES`, the same on every node. Preallocated, 320 bytes each.
    pub services: u32,
    /// Number of Maglev table slots, at most [`MAX_SLOTS`]. Preallocated, 2 bytes each.
    pub slots: u32,
}

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
/// Kernel memory used per `FLOWS` entry, in bytes.
const FLOW_BYTES: u64 = 128;

impl Sizes {
    /// Computes the BPF map sizes for this node from its available memory. `flows` is the configured flow table
    /// capacity.
    #[must_use]
    pub fn of_this_node(flows: u32) -> Self {
        Self::for_memory(flows, memory_of_node().unwrap_or(u64::MAX), limit_of_pod().unwrap_or(u64::MAX))
    }

    /// Increases the map sizes so that the contents of the maps pinned in `others` fit.
    pub(super) fn with_room_for(mut self, others: &[Pins]) -> Self {
        let entries = |pins: &Pins, name| MapInfo::from_pin(pins.map(name)).map_or(0, |info| info.max_entries());
        for pins in others {
            self.services = self.services.max(entries(pins, map::SERVICES));
            // Keep the size, so that half-open flows hash to the same slots.
            self.half_open = Some(entries(pins, map::HALF_OPEN)).filter(|places| *places > 0).unwrap_or(self.half_open);
            self.slots = self.slots.max(entries(pins, map::SLOTS).saturating_mul(SLOTS_PER_WORD));
        }
        self
    }

    /// Computes the map sizes from the node's memory and the pod's memory limit, both in bytes.
    fn for_memory(flows: u32, memory: u64, limit: u64) -> Self {
        let by_node = match memory {
            0..GIB => 16,
            GIB..7_516_192_768 => 8,
            _ => 1,
        };
        // The largest maps take 80 MiB, and an upgrade has two sets of them.
        let by_limit = match limit / MIB {
            0..192 => 16,
            192..512 => 8,
            _ => 1,
        };
        let part = by_node.max(by_limit);
        // Cap the flow table at a third of the limit, so that a flood cannot starve the agent of memory.
        let flows = flows.min(u32::try_from(limit / 3 / FLOW_BYTES).unwrap_or(u32::MAX));
        let half_open = if part == 1 { HALF_OPEN_FLOWS } else { HALF_OPEN_FLOWS / 4 };
        Self { flows, half_open, services: SERVICE_ENTRIES, slots: MAX_SLOTS / part }
    }
}

/// Returns the node's total memory in bytes.
fn memory_of_node() -> Option<u64> {
    let text = fs::read_to_string("/proc/meminfo").ok()?;
    let total = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    total.trim().trim_end_matches(" kB").parse::<u64>().ok().map(|kib| kib * 1_024)
}

/// The memory limit of this process's cgroup in bytes. `None` if it is unlimited or unreadable.
fn limit_of_pod() -> Option<u64> {
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    let limits = groups.lines().flat_map(|line| {
        let mut parts = line.splitn(3, ':').skip(1);
        let (controllers, group) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
        // Version 2 has one hierarchy. A container may see only its own group, as the root.
        let (root, file) = match controllers {
            "" => ("/sys/fs/cgroup", "memory.max"),
            _ if controllers.split(',').any(|name| name == "memory") => {
                ("/sys/fs/cgroup/memory", "memory.limit_in_bytes")
            }
            _ => return vec![],
        };
        vec![format!("{root}{group}/{file}"), format!("{root}/{file}")]
    });
    limits.filter_map(|path| fs::read_to_string(path).ok()?.trim().parse().ok()).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn map_sizes_scale_with_node_memory() {
        let at = |gib: u64| Sizes::for_memory(7, gib * GIB, u64::MAX);
        assert_eq!((at(8).services, at(8).slots), (SERVICE_ENTRIES, MAX_SLOTS));
        assert_eq!((at(4).services, at(4).slots), (SERVICE_ENTRIES, 2_097_152));
        assert_eq!((at(0).services, at(0).slots), (SERVICE_ENTRIES, 1_048_576));
        assert!(memory_of_node().is_some_and(|bytes| bytes > GIB / 4));
    }

    #[test]
    fn map_sizes_fit_within_pod_memory_limit() {
        let under = |mib: u64| Sizes::for_memory(262_144, 16 * GIB, mib * MIB);
        assert_eq!([96, 256, 512].map(|mib| under(mib).slots), [1_048_576, 2_097_152, MAX_SLOTS]);
        assert_eq!([48, 96, 512].map(|mib| under(mib).flows), [131_072, 262_144, 262_144]);
    }
}
