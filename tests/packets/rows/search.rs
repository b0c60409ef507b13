//! Tests how node health affects forwarding: the choice of fallback nodes, flow lookups that cannot reach every node,
//! and UDP flows and session affinities that were created during an outage.

use announcer_ebpf::abi::{
    DISPLACED_ON_UNSYNCED, FALLBACK_ROWS, FALLBACKS, NO_NODE, NODE_DOWN, NODE_HAS_PATH, NODE_STALE, NODE_UP,
    Outcome::{DeliveredKnown, DeliveredNew, DeliveredUnknown, DropSearchIncomplete, HandoverForwarded},
    POLICY_OUTDATED, Runtime, SERVICE_AFFINITY, ServiceEntry, TableRef, ticks_of_ms,
};
use announcer_node::map_sync::Store;
use anyhow::{Result, ensure};

use super::handover::{
    FIRST_SWEEP, HANDED, INCOMPLETE, LAST_RESORT, NEW_FLOW, RETURNED, SECOND_SWEEP, data, handed, list, on_to, syn, udp,
};
use crate::packets::{
    frames::Packet,
    rig::{Rig, monotonic_ns},
    row::{Expect, Row, delivered, dropped, forwarded, handed as sent},
    scene::{CLIENT_MAC, Lan, NODE_MACS, OWN, ago, one, with_list},
};

const UP: u16 = NODE_HAS_PATH | NODE_UP;
const STALE: u16 = NODE_HAS_PATH | NODE_STALE;
const SUSPECT: u16 = NODE_HAS_PATH;
const DOWN: u16 = NODE_HAS_PATH | NODE_DOWN;

/// Writes a Maglev table that maps every flow to the backend node `primary`, with `fallbacks` as the nodes to use if
/// that node fails.
pub(super) fn with_fallbacks(rig: &mut Rig, primary: u16, fallbacks: &[u16]) -> Result<TableRef> {
    let table = rig.table(2_048, &[primary; 5])?;
    let mut row = fallbacks.to_vec();
    row.resize(FALLBACKS as usize, NO_NODE);
    rig.maps.write_slots(table.base + table.fallbacks_offset(), &row.repeat(FALLBACK_ROWS as usize));
    Ok(table)
}

/// Returns a setup function that creates a Service with a single Maglev table, written by [`with_fallbacks`].
fn table(primary: u16, fallbacks: &'static [u16], displaced_flows: bool) -> impl Fn(&mut Rig) -> Result<()> {
    move |rig| {
        rig.pods()?;
        let (newest, displaced_flows) = (with_fallbacks(rig, primary, fallbacks)?, displaced_flows.into());
        rig.services(ServiceEntry { newest, displaced_flows, ..with_list(&[0], one(1))? })
    }
}

fn state(node: u32, flags: u16) -> impl Fn(&mut Rig) -> Result<()> {
    move |rig| rig.node(node, flags)
}

fn disturbed(ms_ago: u64) -> impl Fn(&mut Rig) -> Result<()> {
    move |rig| {
        let runtime = rig.read_runtime()?;
        rig.runtime(Runtime { disturbed_at: ago(ms_ago)?, ..runtime })
    }
}

pub(super) fn agent_absent(rig: &mut Rig) -> Result<()> {
    agent_silent_for(rig, 4)
}

/// Backdates the agent's heartbeat. In a VM that has just booted, the time wraps around, as the datapath's ticks do.
pub(super) fn agent_silent_for(rig: &mut Rig, seconds: u64) -> Result<()> {
    let runtime = rig.read_runtime()?;
    rig.runtime(Runtime { agent_heartbeat: monotonic_ns()?.wrapping_sub(seconds * 1_000_000_000), ..runtime })
}

pub(super) fn outdated(rig: &mut Rig) -> Result<()> {
    let runtime = rig.read_runtime()?;
    rig.runtime(Runtime { policy: runtime.policy | POLICY_OUTDATED, ..runtime })
}

/// Creates a Service whose only known owner is this node, although a Suspect node may have some of its flows.
pub(super) fn unsynced(rig: &mut Rig) -> Result<()> {
    rig.pods()?;
    rig.services(ServiceEntry { displaced_flows: DISPLACED_ON_UNSYNCED, ..with_list(&[0], one(1))? })
}

fn searches(packet: Packet, node: usize, search: u8) -> Expect {
    sent(HandoverForwarded, on_to(packet, node, HANDED, search))
}

pub(super) fn rows(lan: &'static Lan) -> Vec<Row> {
    [entering(lan), segments(lan), datagrams(lan), missed_changes(lan)].into_iter().flatten().collect()
}

fn entering(lan: &'static Lan) -> Vec<Row> {
    let (syn, data) = (|| syn(lan).hop(CLIENT_MAC, OWN), || data(lan).hop(CLIENT_MAC, OWN));
    let to = |packet: Packet, node: usize| forwarded(packet.forwarded(OWN, NODE_MACS[node]));
    vec![
        Row::new(
            "leader forwards to fallback node while it is healthier than primary backend node",
            table(1, &[1, 2], false),
        )
        .ingress(syn(), to(syn(), 1))
        .then("the primary is Stale", state(1, STALE))
        .ingress(syn(), to(syn(), 2))
        .ingress(data(), to(data(), 2))
        .then("the fallback is Suspect", state(2, SUSPECT))
        .ingress(syn(), to(syn(), 1)),
        Row::new(
            "leader serves new flow locally when primary backend node is unresponsive",
            table(1, &[1, 0, 2], false),
        )
        .then("the primary is Suspect", state(1, SUSPECT))
        .ingress(syn(), delivered(DeliveredNew, lan.at_pod(syn(), 0))),
        Row::new("leader uses primary backend node when all backend nodes are unresponsive", table(2, &[1, 2], false))
            .then("the fallback is Suspect", state(1, SUSPECT))
            .then("the primary is Suspect", state(2, SUSPECT))
            .ingress(syn(), to(syn(), 2))
            .ingress(data(), searches(data(), 2, LAST_RESORT)),
    ]
}

fn segments(lan: &'static Lan) -> Vec<Row> {
    let (syn, data) = (|| syn(lan), || data(lan));
    let unknown = || delivered(DeliveredUnknown, lan.at_pod(data(), 0));
    vec![
        Row::new(
            "primary backend node forwards TCP segment without flow entry to fallback node",
            table(0, &[0, 2, 1], false),
        )
        .ingress(data(), searches(data(), 2, FIRST_SWEEP)),
        Row::new(
            "fallback node forwards TCP segment without flow entry to primary backend node",
            table(2, &[1, 0, 2], false),
        )
        .ingress(data(), searches(data(), 2, FIRST_SWEEP)),
        Row::new(
            "segment without flow entry is sent to unresponsive node until it is marked down",
            table(2, &[2, 0], false),
        )
        .then("the primary is Suspect", state(2, SUSPECT))
        .ingress(data(), searches(data(), 2, LAST_RESORT))
        .then("there is no path to the primary", state(2, NODE_UP))
        .ingress(data(), dropped(DropSearchIncomplete))
        .then("the primary is Down", state(2, DOWN))
        .ingress(data(), unknown()),
        Row::new(
            "TCP segment without flow entry is dropped if flow search skipped a backend node",
            table(0, &[0, 1, 2], false),
        )
        .ingress(handed(data(), 1, HANDED, INCOMPLETE), searches(data(), 2, SECOND_SWEEP | INCOMPLETE))
        .ingress(handed(data(), 2, HANDED, SECOND_SWEEP | INCOMPLETE), dropped(DropSearchIncomplete)),
        Row::new("node considered unresponsive by sender delivers only segments with flow entry", Rig::pods)
            .then("list 0", list([0]))
            .ingress(handed(data(), 1, HANDED, LAST_RESORT), dropped(DropSearchIncomplete))
            .ingress(syn(), delivered(DeliveredNew, lan.at_pod(syn(), 0)))
            .ingress(handed(data(), 1, HANDED, LAST_RESORT), delivered(DeliveredKnown, lan.at_pod(data(), 0))),
        Row::new("node drops TCP segments without flow entry for 8 s after losing peer contact", Rig::pods)
            .then("list 0", list([0]))
            .then("disturbed 6 s ago", disturbed(6_000))
            .ingress(data(), dropped(DropSearchIncomplete))
            .ingress(handed(data(), 1, NEW_FLOW, 0), dropped(DropSearchIncomplete))
            .then("disturbed 9 s ago", disturbed(9_000))
            .ingress(handed(data(), 1, NEW_FLOW, 0), unknown()),
        Row::new("node without running agent drops TCP segments that have no flow entry", Rig::pods)
            .then("list 0", list([0]))
            .then("the agent is absent", agent_absent)
            .ingress(data(), dropped(DropSearchIncomplete)),
        Row::new(
            "ACK that does not match half-open flow is first forwarded to fallback node",
            table(0, &[0, 1], false),
        )
        .ingress(syn(), delivered(DeliveredNew, lan.at_pod(syn(), 0)))
        .ingress(data(), searches(data(), 1, FIRST_SWEEP))
        .ingress(handed(data(), 1, NEW_FLOW, 0), delivered(DeliveredKnown, lan.at_pod(data(), 0))),
    ]
}

fn missed_changes(lan: &'static Lan) -> Vec<Row> {
    let (syn, data, udp) = (|| syn(lan), || data(lan), || udp(lan));
    vec![
        Row::new("node with outdated tables returns search to its sender unless it has flow", Rig::pods)
            .then("list 0", list([0]))
            .then("the tables are outdated", outdated)
            .ingress(handed(udp(), 2, HANDED, FIRST_SWEEP), searches(udp(), 2, RETURNED))
            .ingress(handed(data(), 1, HANDED, SECOND_SWEEP), searches(data(), 1, SECOND_SWEEP | RETURNED))
            .ingress(
                handed(udp(), 2, NEW_FLOW, 0),
                delivered(DeliveredNew, lan.at_pod(udp().hop(NODE_MACS[2], OWN), 0)),
            )
            .ingress(handed(udp(), 1, HANDED, FIRST_SWEEP), delivered(DeliveredKnown, lan.at_pod(udp(), 0))),
        Row::new("node with outdated tables does not return search that was returned to it", Rig::pods)
            .then("list 0", list([0]))
            .then("the tables are outdated", outdated)
            .ingress(handed(data(), 1, HANDED, SECOND_SWEEP | RETURNED), dropped(DropSearchIncomplete)),
        Row::new("node returns search to its sender once its agent has been silent for 25 s", Rig::pods)
            .then("list 0", list([0]))
            .then("the agent is silent for 20 s", |rig| agent_silent_for(rig, 20))
            .ingress(handed(data(), 1, HANDED, SECOND_SWEEP), dropped(DropSearchIncomplete))
            .then("the agent is silent for 26 s", |rig| agent_silent_for(rig, 26))
            .ingress(handed(data(), 1, HANDED, SECOND_SWEEP), searches(data(), 1, SECOND_SWEEP | RETURNED)),
        Row::new("segment without flow entry is dropped while Suspect node's tables are missing", unsynced)
            .ingress(data(), dropped(DropSearchIncomplete))
            .ingress(handed(data(), 1, NEW_FLOW, 0), dropped(DropSearchIncomplete))
            .ingress(syn().from_port(50_000), delivered(DeliveredNew, lan.at_pod(syn().from_port(50_000), 0)))
            .then("the tables have arrived", list([0]))
            .ingress(handed(data(), 1, NEW_FLOW, 0), delivered(DeliveredUnknown, lan.at_pod(data(), 0))),
    ]
}

fn datagrams(lan: &'static Lan) -> Vec<Row> {
    let udp = || udp(lan);
    let other_port = || udp().source(lan.client, 5_000);
    let (new, known) =
        (|| delivered(DeliveredNew, lan.at_pod(udp(), 0)), || delivered(DeliveredKnown, lan.at_pod(udp(), 0)));
    let sticky = |rig: &mut Rig| {
        rig.pods()?;
        let listed = with_list(&[0, 1], one(1))?;
        rig.services(ServiceEntry { flags: SERVICE_AFFINITY, affinity_timeout: ticks_of_ms(60_000), ..listed })
    };
    // Checks that the only affinity entry is provisional (1) or firm (0).
    let affinity = |is_provisional: u8| {
        move |rig: &mut Rig| {
            let mut found = Vec::new();
            rig.maps.retain_affinities(&mut |_, entry| {
                found.push(entry.is_provisional);
                true
            })?;
            ensure!(found == [is_provisional], "the affinity entries have is_provisional {found:?}");
            Ok(())
        }
    };
    vec![
        Row::new(
            "primary backend node accepts new UDP flow even if fallback node is unresponsive",
            table(0, &[0, 1, 2], false),
        )
        .then("a fallback is Suspect", state(1, SUSPECT))
        .ingress(udp(), new())
        .ingress(udp(), known()),
        Row::new(
            "datagram without flow entry is first sent to fallback nodes if they hold flows",
            table(0, &[0, 2, 1], true),
        )
        .ingress(udp(), searches(udp(), 1, SECOND_SWEEP))
        .ingress(handed(udp(), 1, NEW_FLOW, 0), new())
        .ingress(udp(), known()),
        Row::new(
            "new UDP flow is first looked up on fallback nodes for 20 s after node isolation",
            table(0, &[0, 1], false),
        )
        .then("disturbed 18 s ago", disturbed(18_000))
        .ingress(udp(), searches(udp(), 1, SECOND_SWEEP))
        .then("disturbed 21 s ago", disturbed(21_000))
        .ingress(udp(), new()),
        Row::new("UDP flow accepted during previous backend node's outage is rechecked on recovery", sticky)
            .then("the earlier primary is Suspect", state(1, SUSPECT))
            .ingress(udp(), new())
            .ingress(udp(), known())
            .ingress(udp(), known())
            .then("the affinity is provisional", affinity(1))
            .then("the earlier primary is Up", state(1, UP))
            .ingress(udp(), searches(udp(), 1, FIRST_SWEEP))
            .ingress(handed(udp(), 1, NEW_FLOW, 0), known())
            .then("the affinity is firm", affinity(0))
            .ingress(udp(), known()),
        Row::new("session affinity stays provisional if its lookup skipped unresponsive node", sticky)
            .then("the earlier primary is Suspect", state(1, SUSPECT))
            .ingress(udp(), new())
            .then("the earlier primary is Up", state(1, UP))
            .ingress(
                handed(other_port(), 1, NEW_FLOW, INCOMPLETE),
                delivered(DeliveredNew, lan.at_pod(other_port(), 0)),
            )
            .then("the affinity is still provisional", affinity(1))
            .ingress(handed(other_port(), 1, NEW_FLOW, 0), delivered(DeliveredKnown, lan.at_pod(other_port(), 0)))
            .then("the affinity is firm", affinity(0)),
        Row::new("UDP flow with session affinity is first looked up on previous backend node", sticky)
            .ingress(handed(udp(), 1, NEW_FLOW, 0), new())
            .then("the affinity is firm", affinity(0))
            .ingress(other_port(), searches(other_port(), 1, FIRST_SWEEP))
            .ingress(handed(other_port(), 1, NEW_FLOW, 0), delivered(DeliveredNew, lan.at_pod(other_port(), 0))),
    ]
}
