//! Datapath benchmark cases. The BPF maps are sized as in the benchmark of Katran that the report compares against: 100
//! VIPs with two protocols each, 100 nodes and a Maglev table of 65,537 rows.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    os::fd::AsFd,
    thread,
};

use announcer_ebpf::bench::{KNOWN, MANY, NEW, PAIRS, SAME};
use announcer_ebpf::{
    abi::{
        FlowEntry, FlowTableKey, HalfOpenFlow, NODE_HAS_PATH, NODE_UP, NodeEntry, Outcome, RUNTIME_CAPTURING, Runtime,
        ServiceEntry, map,
    },
    conntrack::Phase,
};
use anyhow::{Result, bail};
use aya::{
    maps::{Array, HashMap, Map, MapData, PerfEventArray},
    util::online_cpus,
};
use nix::{
    sched::{CpuSet, sched_setaffinity},
    unistd::Pid,
};

use crate::packets::frames::{BROADCAST, End, Mac, Packet, arp};
use crate::packets::rig::{Hook, Rig};
use crate::packets::scene::{
    CLIENT_MAC, Lan, NODE_MACS, OWN, PORT, TCP, UDP, V4, V6, VIP, VIP_INDEX, one, service_key, with_list,
};

/// A benchmark case: one row of the report.
pub(super) struct Case {
    pub name: &'static str,
    pub hook: Hook,
    pub lan: &'static Lan,
    pub arrange: fn(&mut Rig) -> Result<()>,
    pub frame: fn(&Lan) -> Vec<u8>,
    /// Selects how the flow varies between packets. The value is a constant from `announcer_ebpf::bench`.
    pub vary: u32,
    /// The datapath outcome counter that every packet is expected to increment.
    pub outcome: Outcome,
    pub goal: Option<u64>,
    pub katran: Option<&'static str>,
}

const NODES: u16 = 100;
const ROWS: u32 = 65_537;

pub(super) fn all() -> Vec<Case> {
    let mut all = leader();
    all.extend(aside());
    all.extend(backend());
    all.extend(replies());
    all
}

/// Returns the source addresses of a client packet, with `mac` as the MAC address. The benchmark program varies the
/// port and the low bits of the IP.
fn client(lan: &Lan, mac: Mac) -> End {
    let address = match lan.vip {
        IpAddr::V4(_) => Ipv4Addr::new(100, 64, 0, 0).into(),
        IpAddr::V6(_) => Ipv6Addr::new(0x2001, 0xdb8, 0x64, 0, 0, 0, 0, 0).into(),
    };
    (mac, address, 40_000)
}

/// Returns the source addresses of a packet received directly from the client.
fn direct(lan: &Lan) -> End {
    client(lan, CLIENT_MAC)
}

/// Returns the source addresses of a client packet forwarded by the leader.
fn by_leader(lan: &Lan) -> End {
    client(lan, NODE_MACS[1])
}

/// Payload about the size of a small DNS query.
const UDP_PAYLOAD: [u8; 18] = [0; 18];

fn leader() -> Vec<Case> {
    let case = |name, lan, frame, vary, goal, katran| Case {
        name,
        hook: Hook::Xdp,
        lan,
        arrange: leading,
        frame,
        vary,
        outcome: Outcome::Forwarded,
        goal: Some(goal),
        katran,
    };
    let tcp = |lan: &Lan| Packet::tcp(direct(lan), lan.to()).bytes();
    let syn = |lan: &Lan| Packet::syn(direct(lan), lan.to()).bytes();
    let udp = |lan: &Lan| Packet::udp(direct(lan), lan.to()).payload(UDP_PAYLOAD).bytes();
    vec![
        case("leader: TCP, one flow", &V4, tcp, SAME, 67, Some("76")),
        case("leader: TCP, 262,144 flows", &V4, tcp, MANY, 67, Some("140")),
        case("leader: SYN, new flow per packet", &V4, syn, NEW, 67, Some("611 (97 with its flood guard)")),
        case("leader: UDP, one flow", &V4, udp, SAME, 67, Some("103")),
        case("leader: UDP, 262,144 flows", &V4, udp, MANY, 67, None),
        Case { arrange: watched, goal: None, ..case("leader: TCP, capture enabled", &V4, tcp, SAME, 0, None) },
        case("leader: IPv6 TCP, one flow", &V6, tcp, SAME, 67, Some("70")),
        case("leader: IPv6 TCP, 262,144 flows", &V6, tcp, MANY, 67, None),
        case("leader: IPv6 SYN, new flow per packet", &V6, syn, NEW, 67, None),
        case("leader: IPv6 UDP, one flow", &V6, udp, SAME, 67, None),
    ]
}

fn aside() -> Vec<Case> {
    let case = |name, lan, frame, outcome, goal, katran| Case {
        name,
        hook: Hook::Xdp,
        lan,
        arrange: leading,
        frame,
        vary: SAME,
        outcome,
        goal,
        katran,
    };
    let to_node = |lan: &Lan| Packet::tcp(direct(lan), (OWN, lan.nodes[0], 22)).bytes();
    vec![
        case("non-VIP: TCP to the node", &V4, to_node, Outcome::NotOurs, Some(27), Some("27")),
        case("non-VIP: IPv6 TCP to the node", &V6, to_node, Outcome::NotOurs, Some(27), Some("28")),
        case("ARP request for a VIP, answered", &V4, request, Outcome::ArpAnswered, Some(62), None),
    ]
}

fn backend() -> Vec<Case> {
    let case = |name, lan, arrange, frame, vary, outcome, goal| Case {
        name,
        hook: Hook::Xdp,
        lan,
        arrange,
        frame,
        vary,
        outcome,
        goal,
        katran: None,
    };
    let tcp = |lan: &Lan| Packet::tcp(by_leader(lan), lan.to()).bytes();
    let syn = |lan: &Lan| Packet::syn(by_leader(lan), lan.to()).bytes();
    let udp = |lan: &Lan| Packet::udp(by_leader(lan), lan.to()).payload(UDP_PAYLOAD).bytes();
    vec![
        case("backend: TCP, known flow", &V4, knowing, tcp, SAME, Outcome::DeliveredKnown, Some(80)),
        case("backend: UDP, known flow", &V4, knowing, udp, SAME, Outcome::DeliveredKnown, Some(80)),
        case("backend: IPv6 TCP, known flow", &V6, knowing, tcp, SAME, Outcome::DeliveredKnown, Some(80)),
        case("backend: TCP, 65,536 known flows", &V4, knowing, tcp, KNOWN, Outcome::DeliveredKnown, Some(300)),
        case("backend: SYN, new flow per packet", &V4, serving, syn, NEW, Outcome::DeliveredNew, Some(300)),
        case("backend: SYN, then next segment", &V4, serving, syn, PAIRS, Outcome::DeliveredNew, Some(375)),
    ]
}

fn replies() -> Vec<Case> {
    let case = |name, lan, frame, outcome| Case {
        name,
        hook: Hook::Egress,
        lan,
        arrange: knowing,
        frame,
        vary: SAME,
        outcome,
        goal: (outcome == Outcome::ReplyTranslated).then_some(115),
        katran: None,
    };
    let tcp = |lan: &Lan| Packet::tcp(lan.pod(0), direct(lan)).bytes();
    let udp = |lan: &Lan| Packet::udp(lan.pod(0), direct(lan)).payload(UDP_PAYLOAD).bytes();
    let other = |lan: &Lan| Packet::tcp((OWN, lan.nodes[0], 22), direct(lan)).bytes();
    vec![
        case("reply: TCP (egress)", &V4, tcp, Outcome::ReplyTranslated),
        case("reply: UDP (egress)", &V4, udp, Outcome::ReplyTranslated),
        case("reply: IPv6 TCP (egress)", &V6, tcp, Outcome::ReplyTranslated),
        case("egress: not a reply", &V4, other, Outcome::ReplyNotOurs),
    ]
}

fn request(_: &Lan) -> Vec<u8> {
    let sender = (CLIENT_MAC, Ipv4Addr::new(10, 25, 150, 77));
    arp((CLIENT_MAC, BROADCAST), etherparse::ArpOperation::REQUEST, sender, ([0; 6], VIP))
}

/// Adds 100 VIPs to the BPF maps: the benchmarked VIP and the 99 addresses below it. Each VIP gets a TCP and a UDP
/// entry in the Service map, both set to `entry`.
fn services(rig: &mut Rig, entry: ServiceEntry) -> Result<()> {
    for n in 0..100 {
        let vip: IpAddr = match rig.lan.vip {
            IpAddr::V4(vip) => Ipv4Addr::from_bits(vip.to_bits() - n).into(),
            IpAddr::V6(vip) => Ipv6Addr::from_bits(vip.to_bits() - u128::from(n)).into(),
        };
        rig.vip(vip, if n == 0 { VIP_INDEX } else { 100 + n }, true, 0)?;
        for protocol in [TCP, UDP] {
            rig.service(service_key(vip, PORT, protocol), entry)?;
        }
    }
    Ok(())
}

/// Makes this node the leader, with all backends on other nodes.
fn leading(rig: &mut Rig) -> Result<()> {
    for node in 1..=NODES {
        let mac = [0x02, 0x0d, 0xe0, 0x02, 0, node as u8];
        let entry = NodeEntry { mac, flags: NODE_HAS_PATH | NODE_UP, ..NodeEntry::default() };
        rig.node_entry(node.into(), entry)?;
    }
    let owners: Vec<u16> = (0..ROWS).map(|row| 1 + (row as u16).wrapping_mul(40_503) % NODES).collect();
    let newest = rig.table(0, &owners)?;
    services(rig, ServiceEntry { newest, vip: VIP_INDEX, ..ServiceEntry::default() })
}

/// Makes this node the leader and enables packet capture, as `announcer monitor` does. A background thread drains the
/// capture buffers.
fn watched(rig: &mut Rig) -> Result<()> {
    leading(rig)?;
    let runtime = rig.read_runtime()?;
    rig.runtime(Runtime { flags: RUNTIME_CAPTURING, ..runtime })?;
    let Some(Map::PerfEventArray(captures)) = rig.bpf.map(map::CAPTURES) else {
        bail!("map {} not found", map::CAPTURES)
    };
    let captures = MapData::from_fd(captures.fd().as_fd().try_clone_to_owned()?)?;
    let mut captures = PerfEventArray::try_from(Map::PerfEventArray(captures))?;
    let online = online_cpus().map_err(|(_, error)| error)?;
    let mut buffers = online.iter().map(|cpu| captures.open(*cpu, Some(64))).collect::<Result<Vec<_>, _>>()?;
    // The thread runs until the process exits.
    thread::spawn(move || {
        let all = online.iter().try_fold(CpuSet::new(), |mut all, cpu| all.set(*cpu as usize).map(|()| all));
        // Unpin the thread, so that it can run off the measured CPU.
        let moved = all.and_then(|all| sched_setaffinity(Pid::from_raw(0), &all));
        while moved.is_ok() {
            buffers.iter_mut().for_each(|buffer| buffer.for_each(|_| ()));
        }
    });
    Ok(())
}

/// Makes this node a backend node with three pods.
fn serving(rig: &mut Rig) -> Result<()> {
    rig.pods()?;
    let local = rig.table(0, &[1, 2, 3])?;
    services(rig, with_list(&[0], local)?)
}

/// Makes this node a backend node with one pod and an established flow.
fn knowing(rig: &mut Rig) -> Result<()> {
    rig.pods()?;
    services(rig, with_list(&[0], one(1))?)?;
    let (from, to) = (by_leader(rig.lan), rig.lan.to());
    for packet in [Packet::syn(from, to), Packet::udp(from, to), Packet::udp(from, to)] {
        rig.run(Hook::Xdp, &packet.bytes())?;
    }
    establish_all(rig)
}

/// Moves all half-open flows to the flow table, as if their handshakes had completed.
pub(super) fn establish_all(rig: &mut Rig) -> Result<()> {
    let mut places: Array<_, HalfOpenFlow> = rig.map(map::HALF_OPEN)?;
    let mut taken = Vec::new();
    for at in 0..places.len() {
        let place = places.get(&at, 0)?;
        if !place.is_free() {
            taken.push(place);
            places.set(at, HalfOpenFlow::default(), 0)?;
        }
    }
    let mut flows: HashMap<_, FlowTableKey, FlowEntry> = rig.map(map::FLOWS)?;
    let state = Phase::Established.into();
    Ok(taken.iter().try_for_each(|place| flows.insert(place.key(), FlowEntry { state, ..place.flow }, 0))?)
}
