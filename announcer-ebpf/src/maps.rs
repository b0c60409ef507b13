//! The BPF maps that the agent pins by name. It can change `max_entries` at load time. Maps that are private to each
//! loaded instance are declared where they are used.
//!
//! Maps with `BPF_F_NO_PREALLOC` allocate on demand, so their size is a limit rather than memory in use.

use announcer_ebpf::abi::{
    self, Addr, AffinityEntry, DEFAULT_FLOWS, EVENTS_BYTES, EgressPod, FlowEntry, FlowKey, FlowTableKey, FragmentEntry,
    FragmentKey, HALF_OPEN_FLOWS, HalfOpenFlow, KnownReply, MAX_AFFINITIES, MAX_DIRECT_SENDERS, MAX_EGRESS_PODS,
    MAX_FRAGMENTS, MAX_NODE_PORTS, MAX_OUTCOMES, MAX_PEERS, MAX_RANGES, MAX_SERVICES, MAX_SLOTS, MAX_SOURCES, MAX_VIPS,
    MainTables, PeerEntry, PeerKey, RangeKey, SLOTS_PER_WORD, ServiceEntry, SourceEntry, Ticks, VipCounters,
};
use aya_ebpf::Global;
use aya_ebpf::bindings::{BPF_F_MMAPABLE, BPF_F_NO_PREALLOC};
use aya_ebpf::macros::map;
use aya_ebpf::maps::{Array, HashMap, LpmTrie, LruHashMap, PerfEventByteArray, ProgramArray, RingBuf};

use crate::kernel::PerCpu;

/// Index of the interface that this program instance is attached to, less than `MAX_LINKS`. Set by the loader.
#[expect(unsafe_code, reason = "the loader finds the variable by its name")]
#[unsafe(no_mangle)]
pub(crate) static LINK: Global<u32> = Global::new(0);

/// The source MAC that marks a frame as already delivered, as a `Mac` word. The loader sets a random one, so that no
/// host on the LAN can send a marked frame.
#[expect(unsafe_code, reason = "the loader finds the variable by its name")]
#[unsafe(no_mangle)]
pub(crate) static DELIVERY_MARK: Global<u64> = Global::new(0);

#[map]
pub(crate) static CAPTURES: PerfEventByteArray = PerfEventByteArray::new(0);
#[map]
pub(crate) static TABLES: Array<MainTables> = Array::with_max_entries(1, BPF_F_MMAPABLE);
#[map]
pub(crate) static SERVICES: Array<ServiceEntry> = Array::with_max_entries(MAX_SERVICES, BPF_F_MMAPABLE);
#[map]
pub(crate) static SLOTS: Array<[u16; SLOTS_PER_WORD as usize]> =
    Array::with_max_entries(MAX_SLOTS / SLOTS_PER_WORD, BPF_F_MMAPABLE);
#[map]
pub(crate) static VIP_COUNTERS: PerCpu<VipCounters> = PerCpu::with_max_entries(MAX_VIPS);
#[map]
pub(crate) static OUTCOMES: PerCpu<u64> = PerCpu::with_max_entries(MAX_OUTCOMES);
#[map]
pub(crate) static PEERS: HashMap<PeerKey, PeerEntry> = HashMap::with_max_entries(MAX_PEERS, BPF_F_NO_PREALLOC);
#[map]
pub(crate) static SOURCES: LpmTrie<Addr, SourceEntry> = LpmTrie::with_max_entries(MAX_SOURCES, BPF_F_NO_PREALLOC);
#[map]
pub(crate) static RANGES: LpmTrie<RangeKey, u32> = LpmTrie::with_max_entries(MAX_RANGES, BPF_F_NO_PREALLOC);
#[map]
pub(crate) static EGRESS_PODS: HashMap<Addr, EgressPod> = HashMap::with_max_entries(MAX_EGRESS_PODS, BPF_F_NO_PREALLOC);

#[map]
pub(crate) static NODE_PORTS: HashMap<u32, u32> = HashMap::with_max_entries(MAX_NODE_PORTS, BPF_F_NO_PREALLOC);

#[map]
pub(crate) static DIRECT_SENDERS: LruHashMap<FlowTableKey, Ticks> = LruHashMap::with_max_entries(MAX_DIRECT_SENDERS, 0);

#[map]
pub(crate) static FLOWS: HashMap<FlowTableKey, FlowEntry> = HashMap::with_max_entries(DEFAULT_FLOWS, BPF_F_NO_PREALLOC);
#[map]
// An mmappable map is page-aligned, so each slot is exactly one cache line.
pub(crate) static HALF_OPEN: Array<HalfOpenFlow> = Array::with_max_entries(HALF_OPEN_FLOWS, BPF_F_MMAPABLE);
#[map]
pub(crate) static SHARED_PORTS: Array<u32> = Array::with_max_entries(abi::SHARED_PORTS, 0);
#[map]
pub(crate) static AFFINITY: HashMap<FlowKey, AffinityEntry> =
    HashMap::with_max_entries(MAX_AFFINITIES, BPF_F_NO_PREALLOC);
#[map]
pub(crate) static FRAGMENTS: LruHashMap<FragmentKey, FragmentEntry> = LruHashMap::with_max_entries(MAX_FRAGMENTS, 0);
#[map]
pub(crate) static TAIL_CALLS: ProgramArray = ProgramArray::with_max_entries(1, 0);
#[map]
pub(crate) static KNOWN_REPLY: PerCpu<KnownReply> = PerCpu::with_max_entries(1);
#[map]
pub(crate) static EVENTS: RingBuf = RingBuf::with_byte_size(EVENTS_BYTES, 0);
