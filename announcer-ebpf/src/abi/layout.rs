//! A description of every map record, used for upgrades and downgrades.
//!
//! Each agent pins this description alongside its maps. An agent with a different layout matches fields by name and
//! converts the records. Unknown fields are ignored and missing fields become zero, so a new field must be optional,
//! and zero must mean "unknown".

use core::mem::offset_of;

use super::{
    Addr, AffinityEntry, BUCKETS, CaptureFilter, EarlierTable, EgressPod, EndpointEntry, FlowEntry, FlowKey,
    FlowTableKey, FragmentEntry, FragmentKey, HalfOpenFlow, HalfOpenPlaces, LinkEntry, MAX_NODES, NodeEntry, PeerEntry,
    PeerKey, RangeKey, Runtime, ServiceEntry, ServiceKey, SourceEntry, Subnet, TableRef, Tables, TablesHeader,
    VipEntry,
};

/// The format version of the BPF map keys and values, which defines what their fields mean. An agent reads only maps
/// whose format version equals its own.
///
/// Increment the version in any of these cases:
///
/// - The meaning of a field changes, so that an old value would misdirect packets.
/// - A mandatory field is added.
/// - A hash function or an array stride changes.
pub const FORMAT: u32 = 5;
const _: () = assert!(
    MAX_NODES == 1_024 && BUCKETS == 32_768,
    "MAX_NODES or BUCKETS has changed, and with it the size of BPF map entries; increment FORMAT and update this \
     assertion"
);

/// Describes the layout of a struct that is stored in a BPF map.
#[derive(Debug, Clone, Copy)]
pub struct Record {
    pub name: &'static str,
    /// Size of the record in bytes.
    pub size: usize,
    pub fields: &'static [Field],
}

/// A field of a struct that is stored in a BPF map. A name that begins with `_` marks padding.
#[derive(Debug, Clone, Copy)]
pub struct Field {
    pub name: &'static str,
    /// Offset in bytes from the beginning of the record.
    pub offset: usize,
    /// Size of the field in bytes.
    pub size: usize,
    /// If the field is a struct or an array of structs, the name of that struct type.
    pub of: Option<&'static str>,
}

const fn size_of_field<R, F>(_: fn(&R) -> &F) -> usize {
    size_of::<F>()
}

macro_rules! name {
    () => {
        None
    };
    ($of:ident) => {
        Some(stringify!($of))
    };
}

macro_rules! records {
    ($($record:ident { $($(#[$when:meta])? $field:ident $(: $of:ident)?),+ $(,)? })+) => {
        /// The layouts of all BPF map structs that another announcer version may need to read in an upgrade or
        /// downgrade.
        pub const RECORDS: &[Record] = &[$(Record {
            name: stringify!($record),
            size: size_of::<$record>(),
            fields: &[$($(#[$when])? Field {
                name: stringify!($field),
                offset: offset_of!($record, $field),
                size: size_of_field(|record: &$record| &record.$field),
                of: name!($($of)?),
            }),+],
        }),+];
        // Compile error if a field is missing above.
        $(const _: fn(&$record) = |$record { $($(#[$when])? $field: _),+ }| {};)+
    };
}

records! {
    Addr { high, low }
    Tables {
        header: TablesHeader, _pad, hash_index, vips: VipEntry, nodes: NodeEntry, endpoints: EndpointEntry,
        services: ServiceEntry, slots,
    }
    TablesHeader {
        runtime: Runtime, links: LinkEntry, bloom_filter, udp_quotas, direct_clients, not_up_at, _pad, transmit_token,
    }
    Runtime {
        flow_hash_key, deadline, flags, own_node, policy, clock, agent_heartbeat, peer_keys, half_open: HalfOpenPlaces,
        capture: CaptureFilter, tunnel_port, bfd_port, disturbed_at, _pad,
    }
    CaptureFilter { addr, max_len, _pad }
    HalfOpenPlaces { key, mask, _pad }
    LinkEntry { mac, mtu, ifindex, flags, v4, v6, gateway_v4, gateway_v6 }
    ServiceEntry {
        key: ServiceKey, newest: TableRef, vip, flags, earlier_len, local_endpoints: TableRef, table_added,
        affinity_timeout, source_ranges, node_port, displaced_flows, earlier: EarlierTable, pod_nodes, port_ranges,
    }
    ServiceKey { addr, port, protocol, _pad }
    TableRef { base, rows }
    EarlierTable { table: TableRef, superseded }
    VipEntry { addr, leader_links, flags, term, link, is_taken }
    NodeEntry { mac, flags, rank, #[cfg(feature = "next-layout")] _spare, addr, detour, mtu, _pad }
    EndpointEntry { addr, port, flags, generation }
    EgressPod { vip, budget, endpoint, vip_index, link, _pad, other_subnets: Subnet }
    Subnet { network, netmask }
    PeerKey { mac, link }
    PeerEntry { node, _pad }
    SourceEntry { kind, node }
    RangeKey { group, addr }
    FlowKey { client, vip, client_port, port, protocol, _pad }
    FlowTableKey { client, client_port, protocol, direction, other_end }
    FlowEntry {
        #[cfg(feature = "next-layout")] _spare, vip, port, client_port, port_at_pod, endpoint, generation, seen, state,
        vip_index, leader, link, answer, protocol, direction, check,
    }
    HalfOpenFlow { client, flow: FlowEntry }
    AffinityEntry { endpoint, has_returned, is_provisional, generation, seen }
    FragmentKey { source, destination, id, protocol, handover, sender }
    FragmentEntry { addr, seen, route, search, node }
}
