//! Tests the datapath's replies to a router's BFD control packets.

use announcer_ebpf::{
    abi::{
        NO_NODE,
        Outcome::{BfdAnswered, Expired, NotOurs},
        RUNTIME_EXPIRED, Runtime, SourceEntry, SourceKind,
    },
    packet::bfd::PORT,
};
use announcer_node::map_sync::Store;
use anyhow::Result;

use super::{
    super::{
        frames::{Mac, Packet},
        rig::Rig,
        row::{Row, answered, pass},
        scene::{CLIENT_MAC, Lan, OWN},
    },
    select_node::on_node_one as busy,
};

/// The router's MAC address. The router reuses the test client's addresses.
const ROUTER: Mac = CLIENT_MAC;
const ROUTERS_PORT: u16 = 49_152;

/// Builds a BFD control packet as FRR's bfdd sends it: version 1, Detect Mult 3, 100 ms intervals. `own` is this node's
/// discriminator.
fn control(state: u8, flags: u8, own: &[u8; 4]) -> Vec<u8> {
    let times = [100_000_u32, 100_000, 50_000].map(u32::to_be_bytes).concat();
    [&[0x20, state << 6 | flags, 3, 24, 1, 2, 3, 4], &own[..], &times].concat()
}

fn answer(state: u8, flags: u8) -> Vec<u8> {
    let times = [100_000_u32, 100_000, 0].map(u32::to_be_bytes).concat();
    [&[0x20, state << 6 | flags | 8, 3, 24], &b"annc"[..], &[1, 2, 3, 4], &times].concat()
}

fn asked(rig: &mut Rig) -> Result<()> {
    busy(rig)?;
    let router = SourceEntry { kind: SourceKind::Router as u16, node: NO_NODE };
    rig.maps.set_source(rig.lan.client.into(), &router)?;
    let runtime = rig.read_runtime()?;
    rig.runtime(Runtime { bfd_port: u64::from(PORT.to_be()), ..runtime })
}

pub fn rows(lan: &'static Lan) -> Vec<Row> {
    let router = (ROUTER, lan.client, ROUTERS_PORT);
    let from_router = |content: Vec<u8>| Packet::udp(router, (OWN, lan.nodes[0], PORT)).own().ttl(255).payload(content);
    let back = |content: Vec<u8>| {
        Packet::udp((OWN, lan.nodes[0], ROUTERS_PORT), (ROUTER, lan.client, PORT)).own().ttl(255).payload(content)
    };
    let [down, init, up] = [1, 2, 3];
    let to_other = Packet::udp(router, (OWN, lan.stranger, PORT)).own().ttl(255).payload(control(up, 0, b"annc"));
    vec![
        Row::new("BFD handshake reaches Up and Poll is answered with Final", asked)
            .ingress(from_router(control(down, 0, &[0; 4])), answered(BfdAnswered, back(answer(init, 0))))
            .ingress(from_router(control(init, 0, b"annc")), answered(BfdAnswered, back(answer(up, 0))))
            .ingress(from_router(control(up, 0x20, b"annc")), answered(BfdAnswered, back(answer(up, 0x10)))),
        Row::new("BFD packet that is truncated, multihop, or not for a local session is not answered", asked)
            .ingress(from_router(control(up, 0, &[9; 4])), pass(NotOurs))
            .ingress(from_router(control(up, 0, b"annc")).ttl(254), pass(NotOurs))
            .ingress(to_other, pass(NotOurs))
            .ingress(from_router(control(up, 0, b"annc")[..20].to_vec()), pass(NotOurs)),
        Row::new("BFD packet from unconfigured router is passed to the stack", |rig| {
            asked(rig)?;
            let node = SourceEntry { kind: SourceKind::Node as u16, node: 1 };
            Ok(rig.maps.set_source(rig.lan.client.into(), &node)?)
        })
        .ingress(from_router(control(up, 0, b"annc")), pass(NotOurs)),
        Row::new("BFD packet is passed to the stack when no router is configured", busy)
            .ingress(from_router(control(up, 0, b"annc")), pass(NotOurs)),
        Row::new("BFD is not answered after datapath timeout expires", |rig| {
            asked(rig)?;
            let runtime = rig.read_runtime()?;
            rig.runtime(Runtime { flags: RUNTIME_EXPIRED, ..runtime })
        })
        .ingress(from_router(control(up, 0, b"annc")), pass(Expired)),
    ]
}
