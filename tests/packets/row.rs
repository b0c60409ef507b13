//! A row of a table-driven packet test. It sets up the BPF maps, then sends a sequence of packets and checks each
//! result.

use std::fmt;

use announcer_ebpf::abi::{Outcome, VipCounters};
use anyhow::{Context, Result, ensure};

use super::frames::Packet;
use super::rig::{Hook, Ran, Rig, Verdict};
use super::scene::{Lan, OTHER_VIP_INDEX, V4, VIP_INDEX};

type Act = Box<dyn Fn(&mut Rig) -> Result<()>>;

/// A function that validates an output frame.
type Judge = fn(&[u8]) -> Result<()>;

/// A test of one datapath behaviour.
pub struct Row {
    /// The test name.
    pub name: String,
    lan: &'static Lan,
    /// The program that receives frames from the LAN.
    ingress: Hook,
    arrange: Act,
    steps: Vec<Step>,
}

impl fmt::Debug for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Row").field("name", &self.name).finish_non_exhaustive()
    }
}

enum Step {
    Send { hook: Hook, frame: Vec<u8>, expect: Expect },
    Act(&'static str, Act),
}

/// The expected result for a packet.
#[derive(Debug)]
pub struct Expect {
    verdict: Verdict,
    /// The expected output frame. `None` means unmodified.
    frame: Option<Vec<u8>>,
    /// A function that validates the output frame, for frames whose bytes depend on the current time.
    judge: Option<Judge>,
    outcome: Outcome,
    /// The expected increase in the counters of the VIP at [`VIP_INDEX`]. The counters of other VIPs must not change.
    counted: VipCounters,
}

impl Expect {
    /// Creates the expected result for a packet. If `frame` is `None`, the frame must be unmodified. `counted` is the
    /// expected increase in the VIP's counters.
    pub fn new(verdict: Verdict, frame: Option<Vec<u8>>, outcome: Outcome, counted: VipCounters) -> Self {
        Self { verdict, frame, judge: None, outcome, counted }
    }
}

/// A value that can be serialized to an Ethernet frame.
pub trait Frame {
    fn frame(self) -> Vec<u8>;
}

impl Frame for Packet {
    fn frame(self) -> Vec<u8> {
        self.bytes()
    }
}

impl Frame for Vec<u8> {
    fn frame(self) -> Vec<u8> {
        self
    }
}

/// Expects the frame to pass unmodified.
pub fn pass(outcome: Outcome) -> Expect {
    Expect::new(Verdict::Pass, None, outcome, VipCounters::default())
}

/// Expects the frame to be dropped, and the VIP's drop counter to be incremented.
pub fn dropped(outcome: Outcome) -> Expect {
    let oversized = u32::from(outcome == Outcome::DropTooBig);
    let counted = VipCounters { dropped: 1, oversized, ..VipCounters::default() };
    Expect::new(Verdict::Drop, None, outcome, counted)
}

/// Expects the frame to be dropped without changing any VIP's counters.
pub fn dropped_uncounted(outcome: Outcome) -> Expect {
    Expect { counted: VipCounters::default(), ..dropped(outcome) }
}

/// Expects `frame` to be sent to a backend node.
pub fn forwarded(frame: impl Frame) -> Expect {
    let frame = frame.frame();
    let counted = VipCounters { forwarded_packets: 1, forwarded_bytes: size(&frame), ..VipCounters::default() };
    Expect::new(Verdict::Tx, Some(frame), Outcome::Forwarded, counted)
}

/// Expects `frame` to be handed over to another backend node, without changing the VIP's counters.
pub fn handed(outcome: Outcome, frame: impl Frame) -> Expect {
    Expect::new(Verdict::Tx, Some(frame.frame()), outcome, VipCounters::default())
}

/// Expects the packet to be rejected with the reply `frame`.
pub fn refused(outcome: Outcome, frame: impl Frame) -> Expect {
    let oversized = u32::from(outcome == Outcome::RejectedFragmentable);
    let counted = VipCounters { dropped: 1, oversized, ..VipCounters::default() };
    Expect::new(Verdict::Tx, Some(frame.frame()), outcome, counted)
}

/// Returns the length of an IP frame without Ethernet padding.
fn size(frame: &[u8]) -> u64 {
    if frame[12..14] == [0x86, 0xdd] {
        14 + 40 + u64::from(u16::from_be_bytes([frame[18], frame[19]]))
    } else {
        14 + u64::from(u16::from_be_bytes([frame[16], frame[17]]))
    }
}

/// Expects the datapath itself to reply with `frame`, for example to ARP, NDP or an echo request.
pub fn answered(outcome: Outcome, frame: impl Frame) -> Expect {
    let answers = u32::from(matches!(outcome, Outcome::ArpAnswered | Outcome::NdpAnswered));
    let counted = VipCounters { answers, ..VipCounters::default() };
    Expect::new(Verdict::Tx, Some(frame.frame()), outcome, counted)
}

/// Expects the datapath itself to send a reply, and validates that reply with the function `judge`.
pub fn judged(outcome: Outcome, judge: Judge) -> Expect {
    Expect { judge: Some(judge), ..Expect::new(Verdict::Tx, None, outcome, VipCounters::default()) }
}

/// Expects `frame` to be delivered to a pod.
pub fn delivered(outcome: Outcome, frame: impl Frame) -> Expect {
    let frame = frame.frame();
    let counted = VipCounters { delivered_packets: 1, delivered_bytes: size(&frame), ..VipCounters::default() };
    Expect::new(Verdict::Pass, Some(frame), outcome, counted)
}

/// Expects a pod's reply to be translated to `frame`.
pub fn replied(frame: impl Frame) -> Expect {
    let frame = frame.frame();
    let counted = VipCounters { replied_packets: 1, replied_bytes: frame.len() as u64, ..VipCounters::default() };
    Expect::new(Verdict::Pass, Some(frame), Outcome::ReplyTranslated, counted)
}

/// Expects a pod's reply to be translated to `frame`, and to leave through a different interface than the one that
/// received the request. This happens if the receiving interface has no known gateway.
pub fn replied_by_other_link(frame: impl Frame) -> Expect {
    Expect { outcome: Outcome::ReplyByOtherLink, ..replied(frame) }
}

impl Row {
    /// Creates a packet test that runs over IPv4 through XDP. `arrange` sets up the BPF maps.
    pub fn new(name: impl Into<String>, arrange: impl Fn(&mut Rig) -> Result<()> + 'static) -> Self {
        let name = name.into();
        Self { name, lan: &V4, ingress: Hook::Xdp, arrange: Box::new(arrange), steps: Vec::new() }
    }

    /// Makes this packet test use the IP family of `lan`.
    #[must_use]
    pub fn over(self, lan: &'static Lan) -> Self {
        Self { name: format!("{}, over {}", self.name, lan.family), lan, ..self }
    }

    /// Makes this packet test use the tc ingress program instead of XDP.
    #[must_use]
    pub fn by_tc(self) -> Self {
        Self { name: format!("{}, via tc", self.name), ingress: Hook::Ingress, ..self }
    }

    /// Adds a step that receives a frame from the LAN.
    #[must_use]
    pub fn ingress(self, frame: impl Frame, expect: Expect) -> Self {
        self.send(Hook::Xdp, frame.frame(), expect)
    }

    /// Adds a step that sends a frame out of the node.
    #[must_use]
    pub fn egress(self, frame: impl Frame, expect: Expect) -> Self {
        self.send(Hook::Egress, frame.frame(), expect)
    }

    /// Adds a step that runs a frame through the program at `hook`. [`Hook::Xdp`] selects this test's ingress program,
    /// which may be XDP or tc.
    #[must_use]
    pub fn send(mut self, hook: Hook, frame: Vec<u8>, expect: Expect) -> Self {
        self.steps.push(Step::Send { hook, frame, expect });
        self
    }

    /// Adds a step that changes or inspects the BPF maps.
    #[must_use]
    pub fn then(mut self, what: &'static str, act: impl Fn(&mut Rig) -> Result<()> + 'static) -> Self {
        self.steps.push(Step::Act(what, Box::new(act)));
        self
    }

    /// Returns the datapath outcomes that this test covers.
    pub fn outcomes(&self) -> impl Iterator<Item = Outcome> {
        self.steps.iter().filter_map(|step| match step {
            Step::Send { expect, .. } => Some(expect.outcome),
            Step::Act(..) => None,
        })
    }

    /// Resets the BPF maps and runs all steps of this test.
    pub fn play(&self, rig: &mut Rig) -> Result<()> {
        rig.lan = self.lan;
        rig.clear()?;
        rig.set_up()?;
        (self.arrange)(rig).context("arrange")?;
        for (at, step) in self.steps.iter().enumerate() {
            match step {
                Step::Send { hook, frame, expect } => {
                    let hook = if *hook == Hook::Xdp { self.ingress } else { *hook };
                    expect.check(rig, hook, frame).with_context(|| format!("step {}", at + 1))?;
                }
                Step::Act(what, act) => act(rig).with_context(|| format!("step {}: {what}", at + 1))?,
            }
        }
        Ok(())
    }
}

impl Expect {
    fn check(&self, rig: &Rig, hook: Hook, frame: &[u8]) -> Result<()> {
        let (outcomes, vip, other) = counters(rig)?;
        let ran = rig.run(hook, frame)?;
        let (outcomes_after, vip_after, other_after) = counters(rig)?;
        let counted: Vec<_> = outcomes_after
            .iter()
            .filter_map(|(outcome, after)| {
                let more = after - outcomes.get(outcome).copied().unwrap_or(0);
                (more > 0).then_some((outcome.name(), more))
            })
            .collect();
        ensure!(
            counted == [(self.outcome.name(), 1)],
            "expected one {}, counted {counted:?}; verdict {:?}",
            self.outcome.name(),
            ran.verdict
        );
        // tc reinjects a handover frame, so that the stack sees the restored EtherType.
        let reinjected =
            hook == Hook::Ingress && matches!(frame[12..14], [0x88, 0xb5 | 0xb6]) && ran.verdict == Verdict::Tx;
        let verdict = if reinjected && self.verdict == Verdict::Pass { Verdict::Pass } else { ran.verdict };
        ensure!(verdict == self.verdict, "expected {:?}, got {verdict:?}", self.verdict);
        // The contents of a dropped frame are unspecified.
        let expected = self.frame.as_deref().unwrap_or(frame);
        if let Some(judge) = self.judge {
            judge(&ran.frame).with_context(|| format!("frame {:02x?}", ran.frame))?;
        } else if self.verdict != Verdict::Drop {
            ensure!(ran.frame == expected, "frame differs\n{}", Difference { expected, ran: &ran });
        }
        let difference = difference(&vip, &vip_after);
        ensure!(difference == self.counted, "VIP counters: expected {:?}, got {difference:?}", self.counted);
        ensure!(other == other_after, "counters of an unrelated VIP changed from {other:?} to {other_after:?}");
        Ok(())
    }
}

fn counters(rig: &Rig) -> Result<(std::collections::BTreeMap<Outcome, u64>, VipCounters, VipCounters)> {
    Ok((rig.outcomes()?, rig.vip_counters(VIP_INDEX)?, rig.vip_counters(OTHER_VIP_INDEX)?))
}

fn difference(before: &VipCounters, after: &VipCounters) -> VipCounters {
    VipCounters {
        forwarded_packets: after.forwarded_packets - before.forwarded_packets,
        forwarded_bytes: after.forwarded_bytes - before.forwarded_bytes,
        delivered_packets: after.delivered_packets - before.delivered_packets,
        delivered_bytes: after.delivered_bytes - before.delivered_bytes,
        replied_packets: after.replied_packets - before.replied_packets,
        replied_bytes: after.replied_bytes - before.replied_bytes,
        answers: after.answers - before.answers,
        oversized: after.oversized - before.oversized,
        dropped: after.dropped - before.dropped,
    }
}

/// Displays two frames in hex, with the offset of the first difference.
struct Difference<'a> {
    expected: &'a [u8],
    ran: &'a Ran,
}

impl fmt::Display for Difference<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let got = &self.ran.frame;
        let first = self.expected.iter().zip(got).position(|(a, b)| a != b);
        let first = first.unwrap_or(self.expected.len().min(got.len()));
        writeln!(f, "first at byte {first} (lengths {} and {})", self.expected.len(), got.len())?;
        for (name, frame) in [("expected", self.expected), ("got     ", got.as_slice())] {
            write!(f, "{name}")?;
            for (at, byte) in frame.iter().take(96).enumerate() {
                let mark = if at == 14 || at == 34 {
                    " | "
                } else if at % 4 == 2 {
                    " "
                } else {
                    ""
                };
                write!(f, "{mark}{byte:02x}")?;
            }
            writeln!(f)?;
        }
        Ok(())
    }
}
