//! Checks each interface that docs/reference/stability.md declares stable against its golden file.

mod crd_schema;
mod serde_types;
mod tests;

use announcer_core::{
    forwarding::table_sync::SHARDS,
    stable_hash::{FNV_OFFSET_BASIS, fnv1a},
    state::Mac,
    status_reason::StatusReason,
};
use announcer_ebpf::{
    abi::{self, Addr, Outcome},
    handover::wire,
    packet::liveness::{self, LivenessMessage},
};
use announcer_node::peers::{datagram, key::Keys, probe::frames};
use clap::CommandFactory;
use strum::VariantNames;

use self::serde_types::{Encoding, Types};
use super::{contract::Contract, doc_comments, metrics, pages::repository};

/// Guarantees the value of each expression, with its text as the subject.
macro_rules! guarantee_values {
    ($contract:ident: $($value:expr),+ $(,)?) => {
        $($contract.guarantee(stringify!($value), $value);)+
    };
}

/// Describes the types in `roots`, each of which is an encoding, a subject and the name of a type.
fn serialized(roots: &[(Encoding, &str, &str)]) -> Contract {
    let (mut contract, mut types) = (Contract::default(), Types::default());
    types.add_directory(&repository().join("announcer"));
    for (encoding, subject, name) in roots {
        types.describe(&mut contract, *encoding, subject, name);
    }
    contract
}

#[test]
fn crds_are_compatible() {
    let mut contract = Contract::default();
    for (_, yaml) in announcer_kube::crd::crds() {
        crd_schema::add_crd(&mut contract, &serde_saphyr::from_str(&yaml).unwrap());
    }
    contract.assert_compatible("crds.txt");
}

#[test]
fn annotations_and_other_api_names_are_compatible() {
    let mut contract = Contract::default();
    doc_comments::api_names().iter().for_each(|name| contract.guarantee(name, "name"));
    StatusReason::VARIANTS.iter().for_each(|reason| contract.guarantee(reason, "reason"));
    contract.assert_compatible("names.txt");
}

#[test]
fn flags_are_compatible() {
    let mut contract = Contract::default();
    contract.add_command("announcer", &crate::commands::Cli::command());
    contract.assert_compatible("flags.txt");
}

#[test]
fn metrics_are_compatible() {
    let mut contract = Contract::default();
    for [name, kind, labels, _] in metrics::rows() {
        // A new label is incompatible too, because it splits the series that existing queries select.
        contract.guarantee(name.trim_matches('`'), format!("{kind} {{{}}}", labels.replace('`', "")));
    }
    Outcome::ALL.iter().for_each(|outcome| contract.guarantee(outcome.name(), "outcome"));
    contract.assert_compatible("metrics.txt");
}

#[test]
fn json_output_is_compatible() {
    let commands = [
        ("cleanup", "Removed"),
        ("explain", "Conclusion"),
        ("migrate", "MigrationOutput"),
        ("monitor", "Packet"),
        ("plugin cleanup[]", "Outcome"),
        ("pools", "DatedReport"),
        ("pools diff", "DiffOutput"),
        // The items of these lists, and the output of `status --node`, are parts of the output of `status`.
        ("services,vips,bgp", "List"),
        ("status", "ClusterView"),
        ("top", "Top"),
        ("version", "Versions"),
    ];
    serialized(&commands.map(|(command, name)| (Encoding::JsonOutput, command, name))).assert_compatible("json.txt");
}

#[test]
fn peer_protocol_is_compatible() {
    let mut contract = serialized(&[
        (Encoding::Postcard, "datagram", "Datagram"),
        (Encoding::Postcard, "message", "PeerMessage"),
        (Encoding::JsonMessage, "update", "NodeUpdate"),
        (Encoding::JsonMessage, "conflict annotation", "ConflictingHost"),
        (Encoding::JsonMessage, "dhcp annotation", "DhcpLease"),
        (Encoding::JsonMessage, "failover annotation", "Failover"),
    ]);
    let keys = Keys::parse(&"k".repeat(32)).unwrap();
    let message = LivenessMessage { kind: 3, silence: 4, nonce: 5, vip: Addr { high: 6, low: 7 }, term: 8 };
    let frame = frames::write(Mac([1; 6]), Mac([2; 6]), &message, keys.probe_keys()[0]);
    let tunnelled = frames::in_udp(&frame, [192, 0, 2, 1].into(), [192, 0, 2, 2].into(), 9);
    let routed = frames::in_udp(&frame, [1_u16; 8].into(), [2_u16; 8].into(), 9);
    let signed = datagram::sign(b"body", &keys);
    for (subject, bytes) in [
        ("liveness frame", frame),
        ("liveness frame in UDP", tunnelled),
        ("liveness frame in UDP over IPv6", routed),
        ("signature", signed),
    ] {
        contract.guarantee(subject, format!("{bytes:02x?}").replace(", ", ""));
    }
    guarantee_values! { contract:
        SHARDS, abi::TICK_SHIFT, abi::Ticks::BITS, datagram::MAX_DATAGRAM,
        liveness::STATE, liveness::PROBE, liveness::ALIVE, liveness::YIELD_REQUEST, liveness::YIELDED, liveness::NOT_UP,
        wire::ETHER_TYPE_NEW_FLOW, wire::PROTOCOL_HANDOVER, wire::PROTOCOL_NEW_FLOW, wire::PROBE_IN_SEGMENT,
        wire::SOURCE_TRANSLATED, wire::source_digest(0x0102_0304, 5), liveness::routed_term(message.vip),
        wire::encode_first_byte(0x6B, true, 3), wire::encode_coalesced(254, 0xB0),
        wire::encode_in_version(253, 0x35), wire::encode_in_version(254, 0xAB),
    }
    contract.assert_compatible("peer-protocol.txt");
}

#[test]
fn layout_description_is_compatible() {
    let mut contract = serialized(&[(Encoding::JsonMessage, "description", "Layout")]);
    guarantee_values! { contract: abi::FORMAT }
    let mut digest = FNV_OFFSET_BASIS;
    for record in abi::RECORDS {
        // An upgrade copies fields by name. Fields may move, and nested records may change their size and number.
        for field in record.fields.iter().filter(|field| !field.name.starts_with('_')) {
            let subject = format!("{}.{}", record.name, field.name);
            contract.guarantee(&subject, field.of.map_or_else(|| format!("{} bytes", field.size), str::to_owned));
            digest = fnv1a(digest, format!("{subject} {} {} {}", field.offset, field.size, record.size).as_bytes());
        }
    }
    // Maps of the same version are adopted without conversion, so any other layout needs a new version.
    contract.restrict(&format!("LAYOUT_VERSION {}", abi::LAYOUT_VERSION), format!("digest {digest:016x}"));
    contract.assert_compatible("layout.txt");
}
