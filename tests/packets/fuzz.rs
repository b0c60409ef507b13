//! Fuzzes the datapath with a million random and mutated frames. Each program verdict must match the outcome counter
//! that was incremented, and non-VIP traffic must pass unmodified.

use std::collections::BTreeMap;

use announcer_ebpf::abi::{
    self, LINK_PARTIAL_CHECKSUMS, Outcome, POLICY_REPLY_BY_LEADER, SERVICE_AFFINITY, SERVICE_PASSTHROUGH,
    SERVICE_SOURCE_RANGES, ServiceEntry, TableRef, VIP_PASSTHROUGH, ticks_of_ms,
};
use anyhow::{Context, Result, ensure};
use etherparse::ArpOperation;

use super::{
    frames::{BROADCAST, Packet, arp},
    random::{Random, seed},
    rig::{Hook, Rig, Verdict},
    rows::{egress, liveness, ndp, tunnels},
    scene::{
        CLIENT, CLIENT_MAC, CLIENT_PORT, Lan, NODE_MACS, OWN, PORT, V4, V6, VIP, VIP_INDEX, one, served_by, with_list,
    },
};

/// Number of frames in each fuzzing run.
const FRAMES: u32 = 250_000;

/// The fuzzing runs, as (test name, program, IP family). Each is a separate test case, so that they can run in
/// parallel.
pub const CASES: [(&str, Hook, &Lan); 4] = [
    ("XDP verdicts match counters for 250,000 fuzzed IPv4 frames", Hook::Xdp, &V4),
    ("XDP verdicts match counters for 250,000 fuzzed IPv6 frames", Hook::Xdp, &V6),
    ("tc ingress verdicts match counters for 250,000 fuzzed frames", Hook::Ingress, &V4),
    ("tc egress verdicts match counters for 250,000 fuzzed frames", Hook::Egress, &V4),
];

/// Number of frames between counter checks.
const ROUND: u32 = 1_000;

/// The datapath outcomes for which the frame must be unmodified.
///
/// `Passthrough` is not one of them. If another node redirected the frame to this node, the datapath converts it back to
/// a regular IP packet before passing it to the kernel.
const UNTOUCHED: [Outcome; 7] = [
    Outcome::NotOurs,
    Outcome::Expired,
    Outcome::LeftToTc,
    Outcome::ArpForeignClaim,
    Outcome::NdpForeignClaim,
    Outcome::PeerAnswer,
    Outcome::ReplyNotOurs,
];

type Arrange = fn(&mut Rig) -> Result<ServiceEntry>;

/// The node configurations under test. The frames of a fuzzing run are divided equally among them.
static SCENES: [(&str, Arrange); 8] = [
    ("leader", |_| Ok(served_by(1, one(1)))),
    ("backend node", |rig| {
        let local = rig.table(64, &[1, 2, 3])?;
        with_list(&[0], local)
    }),
    ("previous backend nodes", |_| with_list(&[0, 2, 1], one(1))),
    ("no local pod", |_| with_list(&[0, 2], TableRef::default())),
    ("node on another L2 segment", |rig| {
        tunnels::remote(rig)?;
        rig.policy(POLICY_REPLY_BY_LEADER)?;
        with_list(&[1, 0], one(1))
    }),
    ("partial checksums", |rig| {
        rig.link(LINK_PARTIAL_CHECKSUMS)?;
        with_list(&[0, 1], one(1))
    }),
    ("session affinity and source ranges", |_| {
        let flags = SERVICE_AFFINITY | SERVICE_SOURCE_RANGES;
        Ok(ServiceEntry { flags, affinity_timeout: ticks_of_ms(60_000), ..with_list(&[0, 2], one(1))? })
    }),
    ("passthrough", |rig| {
        rig.vip(rig.lan.vip, VIP_INDEX, true, VIP_PASSTHROUGH)?;
        Ok(ServiceEntry { flags: SERVICE_PASSTHROUGH, ..served_by(0, one(1)) })
    }),
];

/// Returns the seed frames that the fuzzer mutates. They reach branches of the datapath that random bytes rarely reach.
fn seeds(lan: &Lan) -> Vec<Vec<u8>> {
    let (client, leader, vip) = (lan.from(), lan.via_leader(), lan.to());
    let back = (CLIENT_MAC, lan.client, CLIENT_PORT);
    let (client_end, vip_end) = ((CLIENT_MAC, lan.client), (OWN, lan.vip));
    let sent = Packet::tcp((OWN, lan.vip, PORT), back).payload([7; 90]);
    let received = Packet::udp((OWN, lan.client, CLIENT_PORT), lan.pod(0)).payload([7; 90]);
    let kind = if lan.vip.is_ipv4() { [3, 4] } else { [2, 0] };
    let protocol = if lan.vip.is_ipv4() { 4 } else { 41 };
    let tunnelled = |inner: &Packet, protocol| {
        Packet::other((NODE_MACS[1], lan.nodes[1]), (OWN, lan.nodes[0]), protocol).payload(&inner.bytes()[14..])
    };
    let packets = [
        Packet::syn(client, vip),
        Packet::tcp(client, vip).payload(*b"payload"),
        Packet::syn(leader, vip),
        Packet::tcp(leader, vip).payload(*b"payload"),
        Packet::tcp(leader, vip).options(),
        Packet::tcp(client, (OWN, lan.vip, 81)).payload([3; 100]),
        Packet::udp(client, (OWN, lan.vip, 81)).payload([3; 100]),
        Packet::udp(client, vip).payload(*b"payload"),
        Packet::udp(leader, vip).payload([1; 24]).fragment(0, true),
        Packet::other(client_end, vip_end, 17).payload([1; 24]).fragment(4, true),
        Packet::tcp(leader, vip).handed(0x88b5, 1),
        Packet::udp(leader, vip).handed(0x88b6, 7),
        Packet::echo(client_end, vip_end, 7, 1, false).payload([9; 30]),
        Packet::error((CLIENT_MAC, lan.stranger), vip_end, kind, [0, 0, 5, 0]).payload(sent.quoted(80)),
        Packet::error((OWN, lan.pods[0]), client_end, kind, [0, 0, 5, 0]).payload(received.quoted(80)),
        Packet::tcp(client, (OWN, lan.nodes[0], 22)),
        Packet::tcp(lan.pod(0), back).payload(*b"reply"),
        Packet::udp(lan.pod(0), back).payload([2; 24]).fragment(0, true),
        tunnelled(&Packet::syn(client, vip), protocol),
        tunnelled(&Packet::tcp(client, vip).handed(0, 2), 253),
        tunnelled(&sent, protocol),
    ];
    packets.into_iter().map(|packet| packet.bytes()).collect()
}

/// Returns the common seed frames plus liveness probes and the family's ARP or NDP frames.
fn all_seeds(lan: &Lan) -> Vec<Vec<u8>> {
    let mut all = seeds(lan);
    all.extend(liveness::samples(lan));
    if lan.vip.is_ipv4() {
        let asked = (CLIENT_MAC, CLIENT);
        all.push(arp((CLIENT_MAC, BROADCAST), ArpOperation::REQUEST, asked, ([0; 6], VIP)));
        all.push(arp((CLIENT_MAC, BROADCAST), ArpOperation::REPLY, (CLIENT_MAC, VIP), ([0; 6], VIP)));
    } else {
        all.extend(ndp::samples());
    }
    all
}

/// Generates a fuzzed frame. One in eight frames is random apart from a short prefix; the others are mutated, truncated
/// or extended copies of a seed frame.
fn frame(random: &mut Random, seeds: &[Vec<u8>]) -> Vec<u8> {
    let mut frame = random.of(seeds).clone();
    if random.one_in(8) {
        let kept = random.below(55).min(frame.len());
        frame.truncate(kept);
        let length = 14 + random.below(300);
        frame.extend((kept..length).map(|_| random.number() as u8));
        return frame;
    }
    for _ in 0..random.below(4) {
        let at = random.below(frame.len());
        frame[at] = match random.below(3) {
            0 => random.number() as u8,
            1 => frame[at] ^ (1 << random.below(8)),
            _ => *random.of(&[0, 1, 4, 0x2c, 0x3c, 0x45, 0x60, 0x7f, 0x80, 0xff]),
        };
    }
    if random.one_in(6) {
        let length = 14 + random.below(frame.len());
        frame.resize(length, 0);
    }
    frame
}

/// Runs `FRAMES` fuzzed frames through the program at `hook`, divided among all node configurations. The tc programs
/// get frames of both IP families.
pub fn play(hook: Hook, lan: &'static Lan) -> Result<()> {
    let seed = seed()?;
    let mut rig = Rig::lan()?;
    let families: &[&'static Lan] = if hook == Hook::Xdp { &[lan] } else { &[&V4, &V6] };
    let parts = SCENES.len() * families.len();
    for (part, (scene, family)) in
        SCENES.iter().flat_map(|scene| families.iter().map(move |family| (scene, *family))).enumerate()
    {
        let frames = FRAMES / parts as u32;
        let random = || Random::new(seed, part as u64 + 1);
        let Err(error) = part_of(&mut rig, hook, family, scene.1, random(), frames, ROUND) else { continue };
        // Repeat with a check after every frame, to identify the offending one.
        part_of(&mut rig, hook, family, scene.1, random(), frames, 1)
            .and(Err(error))
            .with_context(|| format!("seed {seed}, {}, {}", family.family, scene.0))?;
    }
    Ok(())
}

fn part_of(
    rig: &mut Rig,
    hook: Hook,
    lan: &'static Lan,
    arrange: Arrange,
    mut random: Random,
    frames: u32,
    round: u32,
) -> Result<()> {
    rig.lan = lan;
    rig.clear()?;
    rig.set_up()?;
    egress::answering(rig)?;
    liveness::with_keys(rig)?;
    let entry = arrange(rig)?;
    rig.services(entry)?;
    let seeds = all_seeds(lan);
    let (mut seen, mut before) = (VerdictCounts::default(), rig.outcomes()?);
    for n in 1..=frames {
        let mut frame = frame(&mut random, &seeds);
        // Equal MAC addresses mark a frame that was already delivered to a node-local proxy and counted, so tc does not
        // count it again. `rows/local_proxy.rs` tests that. The fuzzer keeps the rest of such a frame.
        if hook == Hook::Ingress && frame[..6] == frame[6..12] {
            frame[6..12].copy_from_slice(&CLIENT_MAC);
            frame[..6].copy_from_slice(&OWN);
        }
        match rig.run(hook, &frame) {
            Ok(ran) => seen.add(&ran.frame, ran.verdict, &frame),
            // For tc, `BPF_PROG_TEST_RUN` rejects frames that end within the IP header.
            Err(_) if matches!(hook, Hook::Ingress | Hook::Egress) && frame.len() < 54 => {}
            Err(error) => return Err(error.context(format!("frame {n}: {frame:02x?}"))),
        }
        if n.is_multiple_of(round) || n == frames {
            let after = rig.outcomes()?;
            seen.check(hook, &before, &after).with_context(|| format!("up to frame {n}: {frame:02x?}"))?;
            (seen, before) = (VerdictCounts::default(), after);
            // Reset the reject rate limit, or nearly all rejects after the first thousand would become drops.
            rig.reset_reject_limit()?;
            rig.events();
        }
    }
    Ok(())
}

/// Number of frames observed with each verdict.
#[derive(Debug, Default)]
struct VerdictCounts {
    passed_as_it_came: u64,
    passed_changed: u64,
    dropped: u64,
    sent: u64,
}

impl VerdictCounts {
    fn add(&mut self, out: &[u8], verdict: Verdict, frame: &[u8]) {
        match verdict {
            Verdict::Pass if out == frame => self.passed_as_it_came += 1,
            Verdict::Pass => self.passed_changed += 1,
            Verdict::Drop => self.dropped += 1,
            Verdict::Tx => self.sent += 1,
        }
    }

    /// Checks that the observed verdicts match the increase in the outcome counters, and that frames with an
    /// [`UNTOUCHED`] outcome are unmodified.
    fn check(&self, hook: Hook, before: &BTreeMap<Outcome, u64>, after: &BTreeMap<Outcome, u64>) -> Result<()> {
        let more = |outcome: &Outcome| {
            after.get(outcome).copied().unwrap_or_default() - before.get(outcome).copied().unwrap_or_default()
        };
        let of = |verdict| Outcome::ALL.iter().filter(|outcome| outcome.verdict() == verdict).map(more).sum::<u64>();
        let (pass, drop, transmit) = (of(abi::Verdict::Pass), of(abi::Verdict::Drop), of(abi::Verdict::Transmit));
        let passed = self.passed_as_it_came + self.passed_changed;
        let counted = || Outcome::ALL.iter().filter(|outcome| more(outcome) > 0).map(|o| (o.name(), more(o)));
        ensure!(drop == self.dropped, "{self:?}, but counted {:?}", counted().collect::<Vec<_>>());
        // tc reinjects handover frames after restoring their EtherType.
        let reinjected = if hook == Hook::Ingress { self.sent.checked_sub(transmit) } else { Some(0) };
        ensure!(
            reinjected.is_some_and(|reinjected| pass == passed + reinjected)
                && (hook == Hook::Ingress || transmit == self.sent),
            "{self:?}, but counted {:?}",
            counted().collect::<Vec<_>>()
        );
        let untouched: u64 = UNTOUCHED.iter().map(more).sum();
        ensure!(
            (untouched..=untouched + more(&Outcome::Passthrough)).contains(&self.passed_as_it_came),
            "{self:?}, of which {untouched} should be untouched: {:?}",
            counted().collect::<Vec<_>>()
        );
        Ok(())
    }
}
