//! Multi-buffer packets in the XDP program for interfaces with a large MTU.

use announcer_ebpf::abi::Outcome::{self, DeliveredNew, Forwarded, RejectedReset, RejectedUnreachable};
use anyhow::{Result, ensure};

use super::{
    super::{
        frames::Packet,
        rig::{Hook, Rig, Verdict},
        scene::{OWN, V4, V6},
    },
    rejects::{reset, unreachable},
    select_endpoint, select_node,
};

/// Checks that multi-buffer packets are forwarded, delivered and rejected like single-buffer ones.
pub fn multi_buffer_packets_are_handled() -> Result<()> {
    let mut rig = Rig::lan()?;
    rig.load_also(Hook::Frags)?;
    let play = |rig: &Rig, packet: &Packet, verdict: Verdict, outcome: Outcome, expected: Vec<u8>| {
        let before = rig.outcome(outcome)?;
        let ran = rig.run(Hook::Frags, &packet.bytes())?;
        ensure!(rig.outcome(outcome)? == before + 1, "not {}: {:?}", outcome.name(), rig.outcomes()?);
        ensure!(ran.verdict == verdict, "{}: {:?}", outcome.name(), ran.verdict);
        ensure!(ran.frame == expected, "{}: {} bytes, not as expected", outcome.name(), ran.frame.len());
        Ok(())
    };
    for lan in [&V4, &V6] {
        rig.lan = lan;
        rig.clear()?;
        rig.set_up()?;
        select_node::on_node_one(&mut rig)?;
        let long = vec![0x5a; 8_900];
        let (data, closed) = (Packet::tcp(lan.from(), lan.to()).payload(long.clone()), (OWN, lan.vip, 81));
        play(&rig, &data, Verdict::Tx, Forwarded, select_node::to_one(data.clone()).bytes())?;
        let data = Packet::tcp(lan.from(), closed).payload(long.clone());
        play(&rig, &data, Verdict::Tx, RejectedReset, reset(&data, closed, lan.from()))?;
        let udp = Packet::udp(lan.from(), closed).payload(long.clone());
        play(&rig, &udp, Verdict::Tx, RejectedUnreachable, unreachable(lan, &udp, true).bytes())?;
        select_endpoint::here(&mut rig)?;
        let udp = Packet::udp(lan.via_leader(), lan.to()).payload(long);
        play(&rig, &udp, Verdict::Pass, DeliveredNew, lan.at_pod(udp.clone(), 0).bytes())?;
    }
    Ok(())
}
