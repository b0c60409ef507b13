//! Loads the eBPF object: once to create its maps, then once per interface. All instances share the pinned maps.

use std::{
    hash::{BuildHasher, RandomState},
    sync::LazyLock,
};

use announcer_ebpf::{
    abi::{self, SLOTS_PER_WORD, map, program},
    packet::ethernet::Mac,
};
use aya::{
    Ebpf, EbpfLoader, VerifierLogLevel,
    maps::{MapInfo, ProgramArray},
    programs::{ProgramError, SchedClassifier},
};
use tracing::warn;

use super::{Error, Pins, Sizes};

/// The ELF file with all programs and maps; empty if the build had no BPF toolchain.
pub static OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/announcer-ebpf"));

/// Name, key size and value size of each map. An LPM trie's key starts with the prefix length (4 bytes).
const LAYOUT: [(&str, usize, usize); 20] = [
    (map::TABLES, 4, size_of::<abi::MainTables>()),
    (map::SERVICES, 4, size_of::<abi::ServiceEntry>()),
    (map::SLOTS, 4, 8),
    (map::VIP_COUNTERS, 4, size_of::<abi::VipCounters>()),
    (map::OUTCOMES, 4, 8),
    (map::PEERS, size_of::<abi::PeerKey>(), size_of::<abi::PeerEntry>()),
    (map::SOURCES, 4 + size_of::<abi::Addr>(), size_of::<abi::SourceEntry>()),
    (map::RANGES, 4 + size_of::<abi::RangeKey>(), 4),
    (map::EGRESS_PODS, size_of::<abi::Addr>(), size_of::<abi::EgressPod>()),
    (map::NODE_PORTS, 4, 4),
    (map::DIRECT_SENDERS, size_of::<abi::FlowTableKey>(), 4),
    (map::FLOWS, size_of::<abi::FlowTableKey>(), size_of::<abi::FlowEntry>()),
    (map::HALF_OPEN, 4, size_of::<abi::HalfOpenFlow>()),
    (map::SHARED_PORTS, 4, 4),
    (map::AFFINITY, size_of::<abi::FlowKey>(), size_of::<abi::AffinityEntry>()),
    (map::FRAGMENTS, size_of::<abi::FragmentKey>(), size_of::<abi::FragmentEntry>()),
    (map::TAIL_CALLS, 4, 4),
    (map::KNOWN_REPLY, 4, size_of::<abi::KnownReply>()),
    (map::EVENTS, 0, 0),
    (map::CAPTURES, 4, 4),
];

/// The source MAC with which the datapath marks frames that it has already delivered: a random, locally administered
/// unicast address. Marked frames skip the source ranges, so it must not be predictable.
static DELIVERY_MARK: LazyLock<u64> = LazyLock::new(|| {
    // The standard library seeds each `RandomState` from the kernel's random number generator.
    let [a, b, c, d, e, f, ..] = RandomState::new().hash_one(()).to_ne_bytes();
    Mac::new([a << 2 | 0b10, b, c, d, e, f]).word()
});

/// Loads the eBPF object with the given global variables. Reuses pinned maps, and creates and pins missing ones. No
/// program is loaded into the kernel yet.
///
/// # Errors
/// Fails if a map cannot be created, or a pinned map has an unexpected key or value size.
pub(super) fn load(pins: &Pins, sizes: Sizes, globals: &[(&str, u32)]) -> Result<Ebpf, Error> {
    let chosen = |name| match name {
        map::FLOWS => Some(sizes.flows.max(1)),
        map::HALF_OPEN => Some(sizes.half_open.next_power_of_two().max(abi::HALF_OPEN_WAYS)),
        map::SERVICES => Some(sizes.services.clamp(2, abi::MAX_SERVICES)),
        map::SLOTS => Some(sizes.slots.clamp(SLOTS_PER_WORD, abi::MAX_SLOTS) / SLOTS_PER_WORD),
        _ => None,
    };
    let mut loader = EbpfLoader::new();
    loader.override_global("DELIVERY_MARK", &*DELIVERY_MARK, true);
    for (name, value) in globals {
        loader.override_global(name, value, true);
    }
    for (name, key, value) in LAYOUT {
        let path = pins.map(name);
        let pinned = if path.exists() { Some(pinned_size(&path, name, key, value)?) } else { None };
        if let (Some(pinned), Some(chosen), map::FLOWS) = (pinned, chosen(name), name)
            && pinned != chosen
        {
            warn!(
                map = name,
                entries = pinned,
                "a pinned BPF map cannot be resized and keeps its current size; to apply the new size, run `announcer \
                 cleanup` on this node and restart the agent"
            );
        }
        if let Some(size) = pinned.or_else(|| chosen(name)) {
            loader.map_max_entries(name, size);
        }
        loader.map_pin_path(name, path);
    }
    // The default level appends statistics, whose format changes between kernels, to the line with the error.
    loader.verifier_log_level(VerifierLogLevel::DEBUG);
    loader.load(OBJECT).map_err(|error| Error::of_load("creating its maps", error))
}

/// Loads the BPF program that the egress program tail-calls to translate replies on the fast path, and stores it in the
/// `TAIL_CALLS` map. Without it, all replies take the slow path.
///
/// # Errors
/// Fails if the kernel rejects the program.
pub fn load_tail_calls(object: &mut Ebpf) -> Result<(), Error> {
    let refused = |error: ProgramError| Error::of_load(format!("loading program {}", program::KNOWN_REPLY), error);
    let callee = object.program_mut(program::KNOWN_REPLY).ok_or(Error::NoObject)?;
    let callee: &mut SchedClassifier = callee.try_into().map_err(refused)?;
    if callee.fd().is_ok() {
        return Ok(());
    }
    callee.load().map_err(refused)?;
    let callee = callee.fd().map_err(refused)?.try_clone().map_err(|error| Error::of_map(map::TAIL_CALLS, error))?;
    let calls = ProgramArray::try_from(object.map_mut(map::TAIL_CALLS).ok_or(Error::NoObject)?);
    let set = calls.and_then(|mut calls| calls.set(abi::TAIL_CALL_KNOWN_REPLY, &callee, 0));
    set.map_err(|error| Error::of_map(map::TAIL_CALLS, error))
}

/// The BPF maps that hold the configuration written by the agent. They are shared with the private copy of the datapath
/// that is used to trace synthetic packets.
///
/// The copy only reads these maps, with one exception: a synthetic UDP datagram may count against the quota for UDP
/// flow entries until the next flow table scan.
const CONFIG_MAPS: [&str; 6] = [map::TABLES, map::SERVICES, map::SLOTS, map::PEERS, map::SOURCES, map::RANGES];

/// Loads a private copy of the eBPF object for the interface in `slot`. No program is loaded into the kernel yet.
///
/// The copy shares the pinned configuration maps, and gets minimal private instances of all other maps.
///
/// # Errors
/// Fails if a map is not pinned, has an unexpected key or value size, or cannot be created.
pub(super) fn load_copy(pins: &Pins, slot: u32) -> Result<Ebpf, Error> {
    let mut loader = EbpfLoader::new();
    loader.override_global("DELIVERY_MARK", &*DELIVERY_MARK, true);
    loader.override_global("LINK", &slot, true);
    for (name, key, value) in LAYOUT {
        if CONFIG_MAPS.contains(&name) {
            let path = pins.map(name);
            loader.map_max_entries(name, pinned_size(&path, name, key, value)?);
            loader.map_pin_path(name, path);
        } else if !matches!(name, map::OUTCOMES | map::EVENTS | map::CAPTURES) {
            // The datapath treats a missing slot like a full map, and continues.
            loader.map_max_entries(name, abi::HALF_OPEN_WAYS);
        }
    }
    loader.load(OBJECT).map_err(|error| Error::of_bpf("loading a copy of the datapath for packet tracing", error))
}

/// Returns the capacity of a pinned map. Fails if its key or value size differs from this version's.
fn pinned_size(path: &std::path::Path, name: &str, key: usize, value: usize) -> Result<u32, Error> {
    let info =
        MapInfo::from_pin(path).map_err(|error| Error::of_bpf(format!("opening the pinned map {name}"), error))?;
    let found = (info.key_size() as usize, info.value_size() as usize);
    if found == (key, value) {
        return Ok(info.max_entries());
    }
    Err(Error::layout_mismatch(path.to_owned(), found, (key, value)))
}
