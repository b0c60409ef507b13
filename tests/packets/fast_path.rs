//! Differential test that checks that the XDP fast path and slow path handle common packets identically.

use announcer_ebpf::abi::{RUNTIME_CAPTURING, Runtime, ServiceEntry, TableRef};
use anyhow::{Context, Result, ensure};

use super::{
    frames::{End, Packet},
    random::{Random, seed},
    rig::{Hook, Rig},
    scene::{CLIENT_MAC, Lan, NODE_MACS, OTHER_VIP_INDEX, OWN, PORT, V4, V6, VIP_INDEX, one, served_by, with_list},
};

/// Number of packets per scenario.
const PACKETS: u32 = 6_000;

type Arrange = fn(&mut Rig) -> Result<ServiceEntry>;

/// The Service configurations under test.
static SCENES: [(&str, Arrange); 5] = [
    ("all flows map to one peer", |_| Ok(served_by(1, one(1)))),
    ("all flows map to this node", |_| with_list(&[0], one(1))),
    ("flows are spread over three nodes", |rig| {
        let owners: Vec<u16> = (0..251).map(|row| row % 3).collect();
        let local = rig.table(1_024, &[1, 2, 3])?;
        Ok(ServiceEntry { newest: rig.table(0, &owners)?, ..with_list(&[0, 1], local)? })
    }),
    ("previous Maglev tables select other nodes", |_| with_list(&[0, 2, 1], one(2))),
    ("empty Maglev table", |_| Ok(ServiceEntry { newest: TableRef::default(), ..served_by(0, one(1)) })),
];

/// Generates a random TCP or UDP packet that arrives from a client or from a VIP's leader. The packet belongs to a
/// small set of flows, so most flows occur more than once.
fn usual(random: &mut Random, lan: &Lan) -> Vec<u8> {
    let mac = *random.of(&[CLIENT_MAC, CLIENT_MAC, NODE_MACS[1], NODE_MACS[2]]);
    let client = *random.of(&[lan.client, lan.client, lan.stranger, lan.nodes[1]]);
    let from: End = (mac, client, 40_000 + random.below(30) as u16);
    let to: End = (
        OWN,
        *random.of(&[lan.vip, lan.vip, lan.vip, lan.other_vip, lan.nodes[0]]),
        PORT + u16::from(random.one_in(20)),
    );
    let packet = match random.below(8) {
        0 | 1 => Packet::syn(from, to),
        2 => Packet::udp(from, to).without_udp_checksum(),
        3 | 4 => Packet::udp(from, to),
        _ => {
            let (fin, rst) = (random.one_in(12), random.one_in(20));
            Packet::tcp(from, to).flags(|tcp| (tcp.fin, tcp.rst) = (fin, rst))
        }
    };
    let packet =
        packet.payload(vec![random.number() as u8; random.below(200)]).ttl(*random.of(&[64, 64, 64, 128, 2, 1]));
    let mut frame = if random.one_in(30) { packet.options() } else { packet }.bytes();
    if random.one_in(6) {
        frame.resize(frame.len() + random.below(20), 0);
    }
    frame
}

/// Runs each packet through the fast path and the slow path, with separate BPF maps, and compares the verdicts, output
/// frames and counters.
pub fn fast_path_matches_slow_path() -> Result<()> {
    agree(0)
}

/// Checks that the fast path still produces the same results as the slow path while packet capture is enabled.
pub fn capture_does_not_affect_packets() -> Result<()> {
    agree(RUNTIME_CAPTURING)
}

/// Checks that the XDP fast path and slow path produce the same results. `flags` are the runtime flags to set for the
/// fast path.
fn agree(flags: u32) -> Result<()> {
    let (mut fast, mut slow) = (Rig::lan()?, Rig::lan()?);
    slow.load_also(Hook::SlowPath)?;
    let seed = seed()?;
    for (stream, (lan, (scene, entry))) in
        (0..).zip([&V4, &V6].into_iter().flat_map(|lan| SCENES.iter().map(move |scene| (lan, scene))))
    {
        for rig in [&mut fast, &mut slow] {
            rig.lan = lan;
            rig.clear()?;
            rig.set_up()?;
            rig.pods()?;
            rig.vip(lan.other_vip, OTHER_VIP_INDEX, true, 0)?;
            let entry = entry(rig)?;
            rig.services(entry)?;
        }
        let runtime = fast.read_runtime()?;
        fast.runtime(Runtime { flags, ..runtime })?;
        let mut random = Random::new(seed, stream);
        for n in 0..PACKETS {
            // Reset the reject rate limit, which a fast machine would hit at different packets on the two paths.
            if n % 500 == 0 {
                fast.reset_reject_limit()?;
                slow.reset_reject_limit()?;
            }
            let frame = usual(&mut random, lan);
            let (a, b) = (fast.run(Hook::Xdp, &frame)?, slow.run(Hook::SlowPath, &frame)?);
            // The contents of a dropped frame are unspecified.
            let same = a.verdict == b.verdict && (a.frame == b.frame || a.verdict == super::rig::Verdict::Drop);
            ensure!(
                same,
                "{}, {scene}, seed {seed}, packet {n} {frame:02x?}: fast path {a:02x?}, slow path {b:02x?}",
                lan.family
            );
        }
        same_counters(&fast, &slow).with_context(|| format!("{}, {scene}, seed {seed}", lan.family))?;
    }
    Ok(())
}

fn same_counters(fast: &Rig, slow: &Rig) -> Result<()> {
    let (a, b) = (fast.outcomes()?, slow.outcomes()?);
    ensure!(a == b, "fast path {a:?}, slow path {b:?}");
    for index in [VIP_INDEX, OTHER_VIP_INDEX] {
        let (a, b) = (fast.vip_counters(index)?, slow.vip_counters(index)?);
        ensure!(a == b, "VIP {index}: fast path {a:?}, slow path {b:?}");
    }
    Ok(())
}
