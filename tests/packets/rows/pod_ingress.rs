//! Tests that the tc program on pod interfaces sets a packet mark on replies of VIP flows, before the node's NAT rules
//! see them.

use announcer_ebpf::abi::{DEFAULT_MARK, program};
use anyhow::{Context, Result, bail, ensure};
use aya::programs::{Program, SchedClassifier, TestRun, TestRunOptions};

use super::egress::answering;
use crate::packets::{
    frames::Packet,
    rig::Rig,
    scene::{CLIENT_MAC, CLIENT_PORT, OWN, V4, V6},
};

/// Offset of `mark` in `struct __sk_buff`.
const MARK_AT: usize = 8;
/// Packet marks set by other software, with and without announcer's mark bit.
const FOREIGN_MARKS: [u32; 3] = [0x200, 0x1bd21, !DEFAULT_MARK];

/// Runs the pod ingress program on a frame with packet mark `before`, and returns the resulting mark. Fails if anything
/// else changed.
fn marked(rig: &Rig, frame: &[u8], before: u32) -> Result<u32> {
    let Some(Program::SchedClassifier(program)) = rig.bpf.program(program::POD_INGRESS) else {
        bail!("there is no program")
    };
    let mut context = [0; MARK_AT + 4];
    context[MARK_AT..].copy_from_slice(&before.to_ne_bytes());
    let (mut after, mut out) = ([0; 256], vec![0; frame.len()]);
    let ran = program.test_run(TestRunOptions {
        data_in: Some(frame),
        data_out: Some(&mut out),
        ctx_in: Some(&context),
        ctx_out: Some(&mut after),
        ..TestRunOptions::new()
    })?;
    ensure!(ran.return_value.cast_signed() == -1, "the program returned {}, not TCX_NEXT", ran.return_value);
    ensure!(out == frame, "the packet was changed");
    Ok(u32::from_ne_bytes(*after[MARK_AT..].first_chunk().context("a short context")?))
}

/// Checks for both families and protocols that only replies are marked, and that other software's marks are preserved.
pub fn only_replies_are_marked() -> Result<()> {
    let mut rig = Rig::lan()?;
    let program: &mut SchedClassifier = rig.bpf.program_mut(program::POD_INGRESS).context("no program")?.try_into()?;
    program.load()?;
    for lan in [&V4, &V6] {
        rig.lan = lan;
        rig.clear()?;
        rig.set_up()?;
        answering(&mut rig)?;
        let client = (CLIENT_MAC, lan.client, CLIENT_PORT);
        let stranger = (CLIENT_MAC, lan.stranger, CLIENT_PORT);
        for (of, pod) in [(lan.pod(0), "its port"), ((OWN, lan.pods[0], 50_000), "another port")] {
            for (to, whom) in [(client, "the client"), (stranger, "a stranger")] {
                for packet in [Packet::tcp(of, to), Packet::udp(of, to)] {
                    let reply = pod == "its port" && whom == "the client";
                    let expected = if reply { DEFAULT_MARK } else { 0 };
                    let mark = marked(&rig, &packet.bytes(), 0)?;
                    ensure!(mark == expected, "{} from {pod} to {whom}: {mark:#x}", lan.client);
                    for foreign in FOREIGN_MARKS {
                        let mark = marked(&rig, &packet.bytes(), foreign)?;
                        ensure!(mark == foreign, "from {pod} to {whom}: mark {foreign:#x} became {mark:#x}");
                    }
                }
            }
        }
    }
    Ok(())
}
