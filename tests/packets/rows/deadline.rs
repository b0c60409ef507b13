//! Tests for datapath timeout expiry. If the agent does not extend its deadline in time, the datapath passes all
//! traffic unmodified.

use announcer_ebpf::abi::{
    Outcome::{DeliveredNew, DropUnknownService, EchoAnswered, Expired, NotOurs},
    RUNTIME_EXPIRED, Runtime,
};
use anyhow::{Result, ensure};

use super::{
    super::{
        frames::Packet,
        rig::{Hook, PinnedCpu, Rig, Verdict, monotonic_ns},
        row::{Row, answered, delivered, dropped, forwarded, pass},
        scene::{CLIENT_MAC, CLIENT_PORT, Lan, NODE_MACS, OWN, V4},
    },
    handover::{self, HANDED, LAST_RESORT, handed},
    select_endpoint::here,
    select_node::on_node_one as leader,
};

/// Simulates an agent that has been absent for longer than the datapath timeout, which is how long the datapath keeps
/// forwarding without its agent. Moves the datapath's deadline into the past.
pub fn silent(rig: &mut Rig) -> Result<()> {
    let runtime = rig.read_runtime()?;
    rig.runtime(Runtime { deadline: monotonic_ns()? - 1_000_000_000, ..runtime })
}

/// Simulates the maps after a boot, before the agent has set the first deadline.
fn never_enabled(rig: &mut Rig) -> Result<()> {
    let runtime = rig.read_runtime()?;
    rig.runtime(Runtime { deadline: 0, ..runtime })
}

/// Extends the deadline until which the datapath keeps forwarding, and clears the flag that marks the deadline as
/// expired. A running agent does the same.
fn pushed(rig: &mut Rig) -> Result<()> {
    let runtime = rig.read_runtime()?;
    rig.runtime(Runtime { deadline: monotonic_ns()? + 600_000_000_000, flags: 0, ..runtime })
}

/// Builds an echo request to the VIP. Every echo request makes the datapath check whether its forwarding deadline has
/// passed.
fn ping(lan: &Lan) -> Packet {
    Packet::echo((CLIENT_MAC, lan.client), (OWN, lan.vip), 7, 1, false).payload(*b"ping")
}

pub fn rows(lan: &'static Lan) -> Vec<Row> {
    let syn = Packet::syn(lan.via_leader(), lan.to());
    let data = Packet::tcp(lan.from(), lan.to());
    let pong = Packet::echo((OWN, lan.vip), (CLIENT_MAC, lan.client), 7, 1, true).payload(*b"ping");
    let last_resort = handed(handover::data(lan), 2, HANDED, LAST_RESORT);
    let new = || delivered(DeliveredNew, lan.at_pod(syn.clone(), 0));
    vec![
        Row::new("new flow is passed to the stack after datapath timeout expires", here)
            .then("the agent is silent", silent)
            .ingress(syn.clone(), pass(Expired)),
        Row::new("datapath stops forwarding when agent has been down longer than datapath timeout", leader)
            .then("the agent is silent", silent)
            .ingress(ping(lan), pass(Expired))
            .then("the flag is set", |rig| {
                ensure!(rig.read_runtime()?.flags & RUNTIME_EXPIRED != 0, "not set");
                Ok(())
            })
            .ingress(data.clone(), pass(Expired)),
        Row::new("datapath passes all traffic to the stack until agent enables forwarding", leader)
            .then("deadline 0", never_enabled)
            .ingress(ping(lan), pass(Expired))
            .ingress(syn.clone(), pass(Expired)),
        // The first packet is restored before a step reads the clock. The second keeps its EtherType.
        Row::new("handed-over segment never reaches the stack as IP packet until agent enables forwarding", here)
            .then("deadline 0", never_enabled)
            .ingress(last_resort.clone(), dropped(DropUnknownService))
            .ingress(last_resort, pass(Expired)),
        Row::new("datapath resumes forwarding when agent returns after datapath timeout expired", here)
            .then("the agent is silent", silent)
            .ingress(ping(lan), pass(Expired))
            .ingress(syn.clone(), pass(Expired))
            .then("the agent extends the deadline", pushed)
            .ingress(ping(lan), answered(EchoAnswered, pong))
            .ingress(syn.clone(), new()),
        Row::new("reply is not translated after datapath timeout expires", here)
            .ingress(syn.clone(), new())
            .then("the agent is silent", silent)
            .egress(Packet::tcp(lan.pod(0), (CLIENT_MAC, lan.client, CLIENT_PORT)), pass(Expired)),
        Row::new("non-VIP traffic is passed to the stack after datapath timeout expires", leader)
            .then("the agent is silent", silent)
            .ingress(ping(lan), pass(Expired))
            .ingress(Packet::tcp(lan.from(), (OWN, lan.nodes[0], 22)), pass(NotOurs)),
        Row::new("leader forwards packets until datapath timeout expires", leader)
            .ingress(data.clone(), forwarded(data.forwarded(OWN, NODE_MACS[1]))),
    ]
}

/// Checks that the leader's datapath detects within 256 packets that the time for which it may forward without an agent
/// has expired.
///
/// The forwarding path reads the clock only once per 256 packets on each CPU.
pub fn leader_detects_expiry_within_256_packets() -> Result<()> {
    let mut rig = Rig::lan()?;
    leader(&mut rig)?;
    silent(&mut rig)?;
    let _pinned = PinnedCpu::new()?;
    let packet = Packet::tcp(V4.from(), V4.to()).bytes();
    let mut sent = 0;
    for _ in 0..257 {
        sent += u32::from(rig.run(Hook::Xdp, &packet)?.verdict == Verdict::Tx);
    }
    ensure!(sent < 257, "257 packets after the deadline were all forwarded");
    let expired = rig.outcome(Expired)?;
    ensure!(rig.read_runtime()?.flags & RUNTIME_EXPIRED != 0 && expired >= 1, "the flag is not set; {expired} passed");
    let ran = rig.run(Hook::Xdp, &packet)?;
    ensure!(ran.verdict == Verdict::Pass && ran.frame == packet, "the packet is not passed unmodified");
    let ping = ping(&V4).bytes();
    let ran = rig.run(Hook::Xdp, &ping)?;
    ensure!(ran.verdict == Verdict::Pass && ran.frame == ping, "echo is still answered");
    Ok(())
}
