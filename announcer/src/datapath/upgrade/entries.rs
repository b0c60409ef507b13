//! Copies BPF maps entry by entry during a datapath upgrade. This covers all maps except `TABLES`.
//!
//! The agent writes the maps for peers, sources and source ranges. The datapath writes those for flows, session
//! affinities and fragments.

use std::{fs::File, io, mem::offset_of, os::fd::AsRawFd};

use announcer_ebpf::abi::{AffinityEntry, FlowEntry, FragmentEntry, HalfOpenFlow, Ticks, map, ticks_of_ms};
use aya::maps::MapData;
use tracing::warn;

use super::layout::{Conversion, Incompatible, Layout};
use crate::datapath::{Error, Pins, sys};

/// Describes the key and value types of a BPF map that is copied during a datapath upgrade.
#[derive(Debug, Clone, Copy)]
pub(super) struct MapKind {
    map: &'static str,
    /// Number of bytes that precede the key struct in a map key. In an LPM trie, this is 4, because each key starts
    /// with the prefix length.
    prefix: usize,
    /// Name of the key struct in the map layout description, or `None` if the key is a plain `u32`.
    key: Option<&'static str>,
    /// Name of the value struct in the map layout description, or `None` if the value is a plain `u32` (a flag or a
    /// placeholder).
    value: Option<&'static str>,
    /// Location of the timestamp within a map value in this version's layout, or `None` if the map's entries have no
    /// timestamp.
    stamp: Option<StampOffsets>,
}

/// Byte offsets of the timestamp and state fields within a map value.
#[derive(Debug, Clone, Copy)]
struct StampOffsets {
    seen: usize,
    state: Option<usize>,
}

/// The maps that the agent writes, other than `TABLES`.
pub(super) const CONFIG_MAPS: [MapKind; 6] = [
    MapKind { map: map::PEERS, prefix: 0, key: Some("PeerKey"), value: Some("PeerEntry"), stamp: None },
    MapKind { map: map::SOURCES, prefix: 4, key: Some("Addr"), value: Some("SourceEntry"), stamp: None },
    MapKind { map: map::RANGES, prefix: 4, key: Some("RangeKey"), value: None, stamp: None },
    MapKind { map: map::EGRESS_PODS, prefix: 0, key: Some("Addr"), value: Some("EgressPod"), stamp: None },
    MapKind { map: map::NODE_PORTS, prefix: 0, key: None, value: None, stamp: None },
    MapKind { map: map::DIRECT_SENDERS, prefix: 0, key: Some("FlowTableKey"), value: None, stamp: None },
];

/// The maps that the datapath writes.
pub(super) const FLOW_STATE_MAPS: [MapKind; 5] = [
    MapKind {
        map: map::FLOWS,
        prefix: 0,
        key: Some("FlowTableKey"),
        value: Some("FlowEntry"),
        stamp: Some(flow_stamp(0)),
    },
    MapKind {
        map: map::HALF_OPEN,
        prefix: 0,
        key: None,
        value: Some("HalfOpenFlow"),
        stamp: Some(flow_stamp(offset_of!(HalfOpenFlow, flow))),
    },
    MapKind { map: map::SHARED_PORTS, prefix: 0, key: None, value: None, stamp: None },
    MapKind {
        map: map::AFFINITY,
        prefix: 0,
        key: Some("FlowKey"),
        value: Some("AffinityEntry"),
        stamp: Some(StampOffsets { seen: offset_of!(AffinityEntry, seen), state: None }),
    },
    MapKind {
        map: map::FRAGMENTS,
        prefix: 0,
        key: Some("FragmentKey"),
        value: Some("FragmentEntry"),
        stamp: Some(StampOffsets { seen: offset_of!(FragmentEntry, seen), state: None }),
    },
];

/// Returns the timestamp and state offsets for a map value that contains a `FlowEntry` at offset `at`.
const fn flow_stamp(at: usize) -> StampOffsets {
    StampOffsets { seen: at + offset_of!(FlowEntry, seen), state: Some(at + offset_of!(FlowEntry, state)) }
}

/// Whether a `HALF_OPEN` value is an unused slot.
fn is_free(value: &[u8]) -> bool {
    const CHECK: usize = offset_of!(HalfOpenFlow, flow) + offset_of!(FlowEntry, check);
    value[CHECK..CHECK + 2] == [0, 0]
}

impl MapKind {
    /// Returns the conversions of this map's keys and values from the installed datapath's layout (`theirs`) to this
    /// version's layout (`own`).
    pub(super) fn conversions(&self, theirs: &Layout, own: &Layout) -> Result<(Conversion, Conversion), Incompatible> {
        let conversion = |record: Option<&str>| match record {
            Some(record) => theirs.conversion(own, record),
            None => Ok(Conversion::unchanged(size_of::<u32>())),
        };
        Ok((conversion(self.key)?.after_prefix(self.prefix), conversion(self.value)?))
    }
}

/// The fields that determine which of two entries with the same key is newer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Stamp {
    /// When a packet last updated the entry.
    seen: Ticks,
    /// The flow's `FLOW_*` state flags. Flags are added as a connection progresses, so the entry with more flags is
    /// newer.
    state: u16,
}

fn ticks_at(entry: &[u8], at: usize) -> Ticks {
    entry.get(at..at + 4).and_then(|bytes| bytes.try_into().ok()).map_or(0, Ticks::from_ne_bytes)
}

impl Stamp {
    fn read(entry: &[u8], StampOffsets { seen, state }: StampOffsets) -> Self {
        let state = state.and_then(|at| entry.get(at..at + 2)?.try_into().ok()).map_or(0, u16::from_ne_bytes);
        Self { seen: ticks_at(entry, seen), state }
    }

    /// Whether this flow entry is newer than `other`.
    fn is_later_than(self, other: Self) -> bool {
        let more_has_ended = self.state != other.state && self.state & other.state == other.state;
        match self.seen.wrapping_sub(other.seen).cast_signed() {
            0 => more_has_ended,
            ticks => ticks > 0,
        }
    }
}

/// Copies the entries of a BPF map that uses another layout version into the corresponding map of this version.
#[derive(Debug)]
pub(super) struct MapCopy {
    kind: MapKind,
    from: MapData,
    to: MapData,
    key: Conversion,
    value: Conversion,
}

/// The number of entries that were inserted and updated when copying a BPF map.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Copied {
    pub(super) new: u64,
    pub(super) changed: u64,
}

impl MapCopy {
    /// Opens the source map, which has layout `theirs` and is pinned under `from`, and the destination map under `to`.
    ///
    /// # Errors
    /// Fails if a map is missing, or if its key or value size does not match its layout description.
    pub(super) fn open(kind: MapKind, theirs: &Layout, from: &Pins, to: &Pins) -> Result<Self, Error> {
        let (key, value) =
            kind.conversions(theirs, &Layout::own()).map_err(|reason| Error::of_map(kind.map, reason))?;
        let open = |pins: &Pins, expected: (usize, usize)| {
            let opened = MapData::from_pin(pins.map(kind.map)).and_then(|map| Ok((map.info()?, map)));
            let (info, map) = opened.map_err(|error| Error::of_map(kind.map, error))?;
            let found = (info.key_size() as usize, info.value_size() as usize);
            if found == expected { Ok(map) } else { Err(Error::layout_mismatch(pins.map(kind.map), found, expected)) }
        };
        Ok(Self { from: open(from, (key.from, value.from))?, to: open(to, (key.to, value.to))?, kind, key, value })
    }

    /// Copies the entries that are missing or older in the destination map. If `since` is set, only entries updated
    /// since that time are copied.
    ///
    /// # Errors
    /// Fails if a map cannot be read or written.
    pub(super) fn copy(&self, since: Option<Ticks>) -> Result<Copied, Error> {
        let open = |map| sys::Map::of(map).map_err(|error| Error::of_map(self.kind.map, error));
        let (from, to) = (open(&self.from)?, open(&self.to)?);
        let (mut key, mut value, mut current) = (vec![0; self.key.to], vec![0; self.value.to], vec![0; self.value.to]);
        let (mut copied, mut failed, mut left_out) = (Copied::default(), None, 0_u64);
        let (stamp_at, mut retries) = (self.kind.stamp, RETRIES);
        // Most entries are old. Skip them before the conversion.
        let source_seen = stamp_at.and_then(|stamp| self.value.source_offset(stamp.seen)).zip(since);
        let mut copy = |from_key: &[u8], from_value: &[u8]| -> Result<(), Error> {
            if let Some((at, since)) = source_seen
                && ticks_at(from_value, at).wrapping_sub(since).cast_signed() < 0
            {
                return Ok(());
            }
            // This cannot happen: no record of these maps has an array that might not fit.
            if self.value.convert(from_value, &mut value).is_err() || self.key.convert(from_key, &mut key).is_err() {
                return Ok(());
            }
            let failed = |error| Error::of_map(self.kind.map, error);
            if self.kind.map == map::SHARED_PORTS {
                // An array, whose entries are all there. A flag stays set.
                let is_set = value.iter().any(|byte| *byte != 0);
                return if is_set { sys::update(to, &key, &value, 0).map_err(failed) } else { Ok(()) };
            }
            let is_half_open = self.kind.map == map::HALF_OPEN;
            if is_half_open && is_free(&value) {
                return Ok(());
            }
            // In an array, all entries exist.
            match insert(to, &key, &value, &mut retries) {
                Err(error) if error.raw_os_error() == Some(libc::EEXIST) => {}
                Err(error)
                    if stamp_at.is_some() && matches!(error.raw_os_error(), Some(libc::E2BIG | libc::ENOMEM)) =>
                {
                    // Skip this flow rather than delay the node's other connections.
                    left_out += 1;
                    return Ok(());
                }
                done => {
                    copied.new += 1;
                    return done.map_err(failed);
                }
            }
            if let Some(at) = stamp_at
                && sys::lookup(to, &key, &mut current).map_err(failed)?
                && (is_half_open && is_free(&current)
                    || Stamp::read(&value, at).is_later_than(Stamp::read(&current, at)))
            {
                copied.changed += 1;
                return sys::update(to, &key, &value, 0).map_err(failed);
            }
            Ok(())
        };
        sys::for_each_entry(from, self.key.from, self.value.from, |key, value| {
            if failed.is_none() {
                failed = copy(key, value).err();
            }
        })
        .map_err(|error| Error::of_map(self.kind.map, error))?;
        if left_out > 0 {
            warn!(
                map = self.kind.map,
                left_out,
                "some BPF map entries were not copied during the upgrade because the new map is full or the pod \
                 has reached its memory limit"
            );
        }
        failed.map_or(Ok(copied), Err)
    }

    /// Whether the map being copied is a flow table.
    pub(super) fn has_flows(&self) -> bool {
        matches!(self.kind.map, map::FLOWS | map::HALF_OPEN)
    }
}

/// Maximum number of insertions that are retried after ENOMEM while copying one BPF map.
const RETRIES: u32 = 64;

/// Inserts a map entry if its key does not exist, retrying on ENOMEM.
///
/// The kernel does not reclaim memory to allocate a map entry. Under a memory limit, the insertion can therefore fail
/// if readahead of the agent's binary has filled the page cache. The binary's cached pages are dropped before each
/// retry.
fn insert(map: sys::Map<'_>, key: &[u8], value: &[u8], retries: &mut u32) -> io::Result<()> {
    loop {
        match sys::update(map, key, value, sys::BPF_NOEXIST) {
            Err(error) if error.raw_os_error() == Some(libc::ENOMEM) && *retries > 0 => *retries -= 1,
            done => return done,
        }
        if let Ok(program) = File::open("/proc/self/exe") {
            // SAFETY: the descriptor is open, and advice changes no memory of this process.
            unsafe { libc::posix_fadvise(program.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) };
        }
    }
}

/// Overlap between the time ranges that consecutive incremental copies of a map cover.
///
/// The datapath's coarse clock can lag slightly behind the agent's clock, so without an overlap some updates could be
/// missed.
pub(super) const SLACK: Ticks = ticks_of_ms(50);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upgrade_keeps_more_recent_of_two_copies_of_flow_entry() {
        let at = |seen, state| Stamp { seen, state };
        assert!(at(5, 0).is_later_than(at(4, 7)) && !at(4, 7).is_later_than(at(5, 0)));
        assert!(at(1, 0).is_later_than(at(Ticks::MAX, 0)), "across the wrap");
        assert!(at(5, 3).is_later_than(at(5, 1)) && at(5, 1).is_later_than(at(5, 0)));
        assert!(!at(5, 1).is_later_than(at(5, 2)) && !at(5, 2).is_later_than(at(5, 2)));
    }

    #[test]
    fn timestamp_and_state_offsets_match_flow_entry_layout() {
        let state = announcer_ebpf::conntrack::Phase::Answered.into();
        let entry = FlowEntry { seen: 0x0102_0304, state, ..FlowEntry::default() };
        // SAFETY: plain data, read as bytes.
        let bytes: [u8; size_of::<FlowEntry>()] = unsafe { std::mem::transmute(entry) };
        assert_eq!(Stamp::read(&bytes, FLOW_STATE_MAPS[0].stamp.unwrap()), Stamp { seen: 0x0102_0304, state: 64 });
    }
}
