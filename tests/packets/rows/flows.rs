//! Flow tracking on a backend node: tables, states and timeouts.

use std::time::Duration;

use announcer_ebpf::{
    abi::{
        FlowEntry,
        Outcome::{DeliveredKnown, DeliveredNew, DeliveredUnknown, ReplyNotOurs},
        QUOTA_AFFINITIES, QUOTA_FLOWS, SERVICE_AFFINITY, ServiceEntry, ticks_of_ms,
    },
    conntrack::{self, Phase},
};
use announcer_node::map_sync::Store;
use anyhow::{Context, Result, ensure};

use super::{
    super::{
        frames::{ACKNOWLEDGED, Packet},
        rig::{Hook, Rig, Verdict},
        row::{Row, delivered, pass, replied},
        scene::{
            CLIENT_MAC, CLIENT_PORT, LINK, Lan, NODE_MACS, OTHER_VIP_INDEX, PORT, TCP, Table, UDP, V4, V6, VIP_INDEX,
            ago, one, service_key, with_list,
        },
    },
    select_endpoint::here,
};
use crate::support::wait::wait_for;

/// Returns a step that checks that the client's flow is in `table` and not in the other flow table.
fn only_in(table: Table, protocol: u8) -> impl Fn(&mut Rig) -> Result<()> {
    move |rig| {
        let other = if table == Table::Half { Table::Full } else { Table::Half };
        let flow = rig.lan.flow_key(CLIENT_PORT, protocol);
        let entry = rig.flow(table, flow)?.with_context(|| format!("no flow in {table:?}"))?;
        let expected = (1, 1, VIP_INDEX);
        ensure!((entry.endpoint, entry.generation, u32::from(entry.vip_index)) == expected, "{entry:?}");
        ensure!(rig.flow(other, flow)?.is_none(), "the flow is in {other:?} too");
        Ok(())
    }
}

/// Returns a test step that checks that the client's TCP flow is in the connection state `expected`.
fn phase(expected: Phase) -> impl Fn(&mut Rig) -> Result<()> {
    move |rig| {
        let phase = rig.flow(Table::Full, rig.lan.flow_key(CLIENT_PORT, TCP))?.context("no flow")?.state.phase();
        ensure!(phase == expected, "phase {phase:?}, expected {expected:?}");
        Ok(())
    }
}

/// Returns a test step that sets the last-seen time of the client's TCP flow to `ms` milliseconds ago.
fn last_seen(ms: u64) -> impl Fn(&mut Rig) -> Result<()> {
    move |rig| {
        let key = rig.lan.flow_key(CLIENT_PORT, TCP);
        let entry = rig.flow(Table::Full, key)?.context("no flow")?;
        rig.set_flow(Table::Full, key, FlowEntry { seen: ago(ms)?, ..entry })
    }
}

/// Returns a test step that checks the idle timeout of the client's TCP flow in a crowded flow table.
fn expires_after(ms: u64) -> impl Fn(&mut Rig) -> Result<()> {
    move |rig| {
        let state = rig.flow(Table::Full, rig.lan.flow_key(CLIENT_PORT, TCP))?.context("no flow")?.state;
        ensure!(conntrack::lifetime(state, conntrack::Table::Flows, TCP, true) == ticks_of_ms(ms), "state {state:x?}");
        Ok(())
    }
}

/// Builds a pod's SYN-ACK to a client port.
pub(super) fn accepted(lan: &Lan, pod: usize, port: u16) -> Packet {
    let reply = Packet::tcp(lan.pod(pod), (CLIENT_MAC, lan.client, port));
    reply.flags(|tcp| (tcp.syn, tcp.sequence_number) = (true, ACKNOWLEDGED - 1))
}

/// Builds pod 0's SYN-ACK for a later connection from the same client port, which has its own sequence numbers.
pub(super) fn accepted_directly(lan: &Lan) -> Packet {
    accepted(lan, 0, CLIENT_PORT).flags(|tcp| (tcp.sequence_number, tcp.acknowledgment_number) = (5_000, 9_000))
}

/// Returns a step that sends the pod's SYN-ACK. The client's next segment then establishes the flow.
pub(super) fn accepts(pod: usize, port: u16) -> impl Fn(&mut Rig) -> Result<()> {
    move |rig| rig.run(Hook::Egress, &accepted(rig.lan, pod, port).bytes()).map(drop)
}

/// Completes a TCP handshake from client port `port` through the VIP to pod 0.
pub(in crate::packets) fn connect(rig: &Rig, port: u16) -> Result<()> {
    let lan = rig.lan;
    let send = |packet: Packet| {
        let packet = packet.from_port(port);
        ensure!(rig.run(Hook::Xdp, &packet.bytes())?.frame == lan.at_pod(packet, 0).bytes(), "flow {port}");
        Ok(())
    };
    send(Packet::syn(lan.via_leader(), lan.to()))?;
    rig.run(Hook::Egress, &accepted(lan, 0, port).bytes())?;
    send(Packet::tcp(lan.via_leader(), lan.to()))
}

pub fn rows(lan: &'static Lan) -> Vec<Row> {
    let syn = Packet::syn(lan.via_leader(), lan.to());
    let data = Packet::tcp(lan.via_leader(), lan.to());
    let udp = Packet::udp(lan.via_leader(), lan.to());
    let new = |packet: &Packet| delivered(DeliveredNew, lan.at_pod(packet.clone(), 0));
    let known = |packet: &Packet| delivered(DeliveredKnown, lan.at_pod(packet.clone(), 0));
    let reply = Packet::tcp(lan.pod(0), (CLIENT_MAC, lan.client, CLIENT_PORT));
    let sent_on = |packet: &Packet| replied(packet.clone().source(lan.vip, PORT));
    let (client_fin, client_rst) = (data.clone().flags(|tcp| tcp.fin = true), data.clone().flags(|tcp| tcp.rst = true));
    let (pod_fin, pod_rst) = (reply.clone().flags(|tcp| tcp.fin = true), reply.clone().flags(|tcp| tcp.rst = true));
    let accepted = accepted(lan, 0, CLIENT_PORT);
    let acknowledging = |packet: &Packet, number: u32| packet.clone().flags(|tcp| tcp.acknowledgment_number = number);
    let spoofed = acknowledging(&data, ACKNOWLEDGED.wrapping_sub(2));
    let further = |packet: &Packet, bytes: u32| packet.clone().flags(|tcp| tcp.sequence_number += bytes);
    let (own_rst, client_rst) = (client_rst.clone(), further(&client_rst, 1 << 16));
    // The pod has received a gigabyte, and the client's RST answers a delayed segment.
    let all_read = reply.clone().flags(|tcp| tcp.acknowledgment_number = ACKNOWLEDGED + (1 << 30));
    let late_rst = further(&own_rst, 1 << 30).flags(|tcp| (tcp.ack, tcp.acknowledgment_number) = (false, 0));
    let (beyond, datagram) = (acknowledging(&data, ACKNOWLEDGED + (1 << 16)), Packet::udp(lan.pod(0), lan.from()));
    let opened =
        |name| Row::new(name, here).ingress(syn.clone(), new(&syn)).egress(accepted.clone(), sent_on(&accepted));
    vec![
        Row::new("SYN and its retransmission create only half-open flow entry", here)
            .ingress(syn.clone(), new(&syn))
            .then("half-open", only_in(Table::Half, TCP))
            .ingress(syn.clone(), known(&syn))
            .then("half-open still", only_in(Table::Half, TCP)),
        opened("final handshake ACK promotes half-open flow to established")
            .ingress(data.clone(), known(&data))
            .then("known", only_in(Table::Full, TCP)),
        opened("connection gets long timeout only after pod confirms it")
            .ingress(data.clone(), known(&data))
            .egress(accepted.clone(), sent_on(&accepted))
            .ingress(data.clone(), known(&data))
            .then("unconfirmed", expires_after(10_000))
            .egress(reply.clone(), sent_on(&reply))
            .then("confirmed", expires_after(432_000_000)),
        Row::new("SYN-ACK alone does not establish flow", here)
            .ingress(syn.clone(), new(&syn))
            .egress(reply.clone(), sent_on(&reply))
            .then("half-open still", only_in(Table::Half, TCP)),
        Row::new("UDP flow is established by second datagram", here)
            .ingress(udp.clone(), new(&udp))
            .then("half-open", only_in(Table::Half, UDP))
            .ingress(udp.clone(), known(&udp))
            .then("known", only_in(Table::Full, UDP)),
        opened("flow timestamp is updated at most every 8 s")
            .ingress(data.clone(), known(&data))
            .then("seen 4 s ago", last_seen(4_000))
            .ingress(data.clone(), known(&data))
            .then("not written", |rig| {
                let seen = rig.flow(Table::Full, rig.lan.flow_key(CLIENT_PORT, TCP))?.context("no flow")?.seen;
                ensure!(ago(3_000)?.wrapping_sub(seen) < u32::MAX / 2, "the timestamp was updated after only 4 s");
                Ok(())
            })
            .then("seen 20 s ago", last_seen(20_000))
            .ingress(data.clone(), known(&data))
            .then("written", |rig| {
                let seen = rig.flow(Table::Full, rig.lan.flow_key(CLIENT_PORT, TCP))?.context("no flow")?.seen;
                ensure!(seen.wrapping_sub(ago(5_000)?) < u32::MAX / 2, "the timestamp was not updated after 20 s");
                Ok(())
            }),
        opened("client and pod FINs are recorded in flow state")
            .ingress(data.clone(), known(&data))
            .then("open", phase(Phase::Established))
            .ingress(client_fin.clone(), known(&client_fin))
            .then("half closed", phase(Phase::ClientFin))
            .egress(pod_fin.clone(), sent_on(&pod_fin))
            .then("closed", phase(Phase::Closed))
            .ingress(data.clone(), known(&data)),
        opened("client RST is recorded in flow state")
            .ingress(data.clone(), known(&data))
            .ingress(client_rst.clone(), known(&client_rst))
            .then("reset", phase(Phase::ClientReset)),
        opened("pod RST is recorded in flow state")
            .ingress(data.clone(), known(&data))
            .egress(pod_rst.clone(), sent_on(&pod_rst))
            .then("reset", phase(Phase::PodReset)),
        opened("flow expires after 10 s of inactivity following pod RST")
            .ingress(data.clone(), known(&data))
            .egress(pod_rst.clone(), sent_on(&pod_rst))
            .then("seen 5 s ago", last_seen(5_000))
            .ingress(data.clone(), known(&data))
            .then("seen 11 s ago", last_seen(11_000))
            .ingress(data.clone(), delivered(DeliveredUnknown, lan.at_pod(data.clone(), 0))),
        opened("idle connection survives client RST with unexpected sequence number")
            .ingress(data.clone(), known(&data))
            .ingress(client_rst.clone(), known(&client_rst))
            .then("seen 20 minutes ago", last_seen(1_200_000))
            .ingress(data.clone(), known(&data)),
        opened("client RST is treated as spoofed if client or pod keeps sending")
            .ingress(data.clone(), known(&data))
            .ingress(client_rst.clone(), known(&client_rst))
            .ingress(data.clone(), known(&data))
            .then("the client continues", phase(Phase::Established))
            .ingress(client_rst.clone(), known(&client_rst))
            .egress(reply.clone(), sent_on(&reply))
            .then("the pod continues", phase(Phase::Established)),
        opened("client RST sequence number is validated after 1 GiB transfer")
            .ingress(data.clone(), known(&data))
            .egress(all_read.clone(), sent_on(&all_read))
            .ingress(own_rst.clone(), known(&own_rst))
            .then("old sequence number", phase(Phase::ClientReset))
            .ingress(late_rst.clone(), known(&late_rst))
            .then("expected sequence number", phase(Phase::ValidatedReset)),
        Row::new("UDP flow becomes established if pod is still replying 2 s after first datagram", here)
            .ingress(udp.clone(), new(&udp))
            .egress(datagram.clone(), sent_on(&datagram))
            .egress(datagram.clone(), sent_on(&datagram))
            .then("an answer in two parts", only_in(Table::Half, UDP))
            .then("2 s pass", |rig| {
                let key = rig.lan.flow_key(CLIENT_PORT, UDP);
                let entry = rig.flow(Table::Half, key)?.context("no flow")?;
                rig.set_flow(Table::Half, key, FlowEntry { seen: ago(2_000)?, ..entry })
            })
            .egress(datagram.clone(), sent_on(&datagram))
            .then("a stream", only_in(Table::Full, UDP)),
        opened("valid client RST is disregarded if pod keeps sending")
            .ingress(data.clone(), known(&data))
            .ingress(own_rst.clone(), known(&own_rst))
            .then("expected sequence number", phase(Phase::ValidatedReset))
            .ingress(client_rst.clone(), known(&client_rst))
            .then("possibly spoofed", phase(Phase::ClientReset))
            .ingress(own_rst.clone(), known(&own_rst))
            .egress(reply.clone(), sent_on(&reply))
            .then("the pod continues", phase(Phase::Established)),
        Row::new("flow stays half-open until client acknowledges SYN-ACK", here)
            .ingress(syn.clone(), new(&syn))
            .ingress(data.clone(), known(&data))
            .then("no SYN-ACK yet", only_in(Table::Half, TCP))
            .egress(accepted.clone(), sent_on(&accepted))
            .ingress(spoofed.clone(), known(&spoofed))
            .ingress(beyond.clone(), known(&beyond))
            .then("wrong acknowledgment numbers are ignored", only_in(Table::Half, TCP))
            .ingress(data.clone(), known(&data))
            .then("confirmed", only_in(Table::Full, TCP)),
        opened("pod's packets are not SNATed to VIP after client aborts handshake")
            .ingress(own_rst.clone(), known(&own_rst))
            .egress(accepted_directly(lan), pass(ReplyNotOurs))
            .egress(reply.clone(), pass(ReplyNotOurs)),
        opened("SYN after pod RST starts new half-open flow")
            .ingress(data.clone(), known(&data))
            .egress(pod_rst.clone(), sent_on(&pod_rst))
            .ingress(syn.clone(), new(&syn))
            .then("half-open", only_in(Table::Half, TCP)),
        opened("SYN after client RST reopens flow on same pod")
            .ingress(data.clone(), known(&data))
            .ingress(client_rst.clone(), known(&client_rst))
            .ingress(syn.clone(), known(&syn))
            .ingress(data.clone(), known(&data))
            .then("open", phase(Phase::Established)),
    ]
}

/// Checks that established flows survive a SYN flood many times larger than the half-open table.
pub fn syn_flood_evicts_only_half_open_flows() -> Result<()> {
    const ESTABLISHED: u16 = 200;
    const FLOOD: u32 = 20_000;
    let mut rig = Rig::load_sized(LINK, 2_048)?;
    rig.set_up()?;
    here(&mut rig)?;
    let lan = &V4;
    let held = |port: u16| (NODE_MACS[1], lan.client, 20_000 + port);
    (0..ESTABLISHED).try_for_each(|port| connect(&rig, held(port).2))?;
    for n in 0..FLOOD {
        let from = (NODE_MACS[1], std::net::Ipv4Addr::from(0xc633_6400 + n / 60_000), (1_024 + n % 60_000) as u16);
        let ran = rig.run(Hook::Xdp, &Packet::syn(from, lan.to()).bytes())?;
        ensure!(ran.verdict == Verdict::Pass, "SYN {n} of the flood: {:?}", ran.verdict);
    }
    let known = rig.outcome(DeliveredKnown)?;
    for port in 0..ESTABLISHED {
        let packet = Packet::tcp(held(port), lan.to());
        let ran = rig.run(Hook::Xdp, &packet.bytes())?;
        ensure!(ran.frame == lan.at_pod(packet, 0).bytes(), "flow {port}");
    }
    let known = rig.outcome(DeliveredKnown)? - known;
    ensure!(known == u64::from(ESTABLISHED), "only {known} of {ESTABLISHED} flows are known after the flood");
    Ok(())
}

/// Checks that a client that connects to two VIPs from the same source port gets two independent flows.
pub fn one_client_port_serves_two_addresses() -> Result<()> {
    let mut rig = Rig::lan()?;
    for lan in [&V4, &V6] {
        rig.lan = lan;
        rig.clear()?;
        rig.set_up()?;
        here(&mut rig)?;
        rig.vip(lan.other_vip, OTHER_VIP_INDEX, true, 0)?;
        let other = ServiceEntry { vip: OTHER_VIP_INDEX, ..with_list(&[0], one(2))? };
        rig.service(service_key(lan.other_vip, PORT, TCP), other)?;
        let ends = [(lan.vip, 0), (lan.other_vip, 1)];
        let request = |packet: Packet, vip| packet.destination(vip, PORT);
        let deliver = |packet: &Packet, (vip, pod): (_, usize)| -> Result<()> {
            let ran = rig.run(Hook::Xdp, &request(packet.clone(), vip).bytes())?;
            ensure!(ran.frame == lan.at_pod(packet.clone(), pod).bytes(), "{}: to {vip}", lan.family);
            let reply = Packet::tcp(lan.pod(pod), (CLIENT_MAC, lan.client, CLIENT_PORT));
            let reply = reply.flags(|tcp| tcp.sequence_number = ACKNOWLEDGED);
            let ran = rig.run(Hook::Egress, &reply.bytes())?;
            ensure!(ran.frame == reply.source(vip, PORT).bytes(), "{}: back from {vip}", lan.family);
            Ok(())
        };
        let (syn, data) = (Packet::syn(lan.via_leader(), lan.to()), Packet::tcp(lan.via_leader(), lan.to()));
        let reset = data.clone().flags(|tcp| tcp.rst = true);
        // Send twice, because a flow changes tables with its second packet.
        for packet in [&syn, &data, &data] {
            ends.into_iter().try_for_each(|end| deliver(packet, end))?;
        }
        deliver(&reset, ends[0])?;
        deliver(&data, ends[1])?;
        deliver(&reset, ends[1])?;
        deliver(&data, ends[0])?;
    }
    let (new, known) = (rig.outcome(DeliveredNew)?, rig.outcome(DeliveredKnown)?);
    ensure!((new, known) == (4, 16), "{new} new flows, {known} packets of known ones");
    Ok(())
}

/// Checks that spoofed UDP sources are limited to their quota of flow and affinity entries, leaving room for TCP.
pub fn udp_leaves_room_for_tcp() -> Result<()> {
    const SHARE: usize = 48;
    let mut rig = Rig::load_sized(LINK, 64)?;
    rig.set_up()?;
    rig.pods()?;
    rig.services(ServiceEntry { flags: SERVICE_AFFINITY, affinity_timeout: 100_000, ..with_list(&[0], one(1))? })?;
    for map in [QUOTA_FLOWS, QUOTA_AFFINITIES] {
        rig.maps.set_udp_limit(map, rig.maps.udp_quota(map).next_limit(0, 64));
    }
    for n in 0..1_000 {
        let from = (NODE_MACS[1], std::net::Ipv4Addr::from(0xc633_6400 + n / 2), 1_024);
        let datagram = Packet::udp(from, V4.to());
        ensure!(rig.run(Hook::Xdp, &datagram.bytes())?.frame == V4.at_pod(datagram, 0).bytes(), "datagram {n}");
    }
    connect(&rig, CLIENT_PORT)?;
    ensure!(rig.flow(Table::Full, V4.flow_key(CLIENT_PORT, TCP))?.is_some(), "the connection has no flow entry");
    let (mut flows, mut affinities) = (0, 0);
    rig.maps.retain_flows(&mut |_, _, is_half_open| {
        flows += usize::from(!is_half_open);
        true
    })?;
    rig.maps.retain_affinities(&mut |_, _| {
        affinities += 1;
        true
    })?;
    ensure!((flows, affinities) == (SHARE + 1, SHARE + 1), "{flows} flows, {affinities} affinities");
    Ok(())
}

/// Checks that a scan of the flow tables finds flows that move from the half-open table to the established table during
/// the scan.
///
/// If the scan missed such a flow, the agent could delete a Maglev table that is still needed.
pub fn scan_finds_concurrently_established_flows() -> Result<()> {
    const PORTS: std::ops::Range<u16> = 1..50;
    let mut rig = Rig::lan()?;
    here(&mut rig)?;
    connect(&rig, PORTS.end)?;
    for port in PORTS {
        rig.run(Hook::Xdp, &Packet::syn(V4.via_leader(), V4.to()).from_port(port).bytes())?;
        rig.run(Hook::Egress, &accepted(&V4, 0, port).bytes())?;
    }
    let confirm = |port| rig.run(Hook::Xdp, &Packet::tcp(V4.via_leader(), V4.to()).from_port(port).bytes()).map(drop);
    let (mut met, mut confirmed) = (std::collections::BTreeSet::new(), None);
    rig.maps.retain_flows(&mut |_, entry, _| {
        confirmed.get_or_insert_with(|| PORTS.into_iter().try_for_each(confirm));
        met.insert(u16::from_be(entry.client_port));
        true
    })?;
    confirmed.transpose()?;
    for port in PORTS {
        ensure!(rig.flow(Table::Full, V4.flow_key(port, TCP))?.is_some(), "flow {port} is not established");
        ensure!(met.contains(&port), "the flow table scan missed flow {port}");
    }
    Ok(())
}

/// Checks that a UDP flow that exceeded the quota of UDP flow entries gets an entry once the quota has room for it,
/// even if the client and the pod send continuously.
pub fn busy_waiting_flow_gets_freed_entry() -> Result<()> {
    let mut rig = Rig::lan()?;
    here(&mut rig)?;
    rig.maps.set_udp_limit(QUOTA_FLOWS, 1);
    let exchange = |rig: &Rig, port| {
        rig.run(Hook::Xdp, &Packet::udp(V4.via_leader(), V4.to()).from_port(port).bytes())?;
        rig.run(Hook::Egress, &Packet::udp(V4.pod(0), (CLIENT_MAC, V4.client, port)).bytes()).map(drop)
    };
    [1, 1, 2, 2].into_iter().try_for_each(|port| exchange(&rig, port))?;
    ensure!(rig.flow(Table::Full, V4.flow_key(2, UDP))?.is_none(), "the flow got an entry without waiting");
    rig.maps.set_udp_limit(QUOTA_FLOWS, 2);
    wait_for("the flow has an entry", Duration::from_secs(5), || {
        exchange(&rig, 2)?;
        Ok(rig.flow(Table::Full, V4.flow_key(2, UDP))?.is_some())
    })
}

/// Checks that a full flow table evicts nothing. New flows are still served, and get the first free entry.
pub fn full_table_keeps_existing_flows() -> Result<()> {
    const PLACES: u16 = 64;
    let mut rig = Rig::load_sized(LINK, PLACES.into())?;
    rig.set_up()?;
    here(&mut rig)?;
    let lan = &V4;
    let (first, newcomers) = (1_000..1_000 + PLACES, 2_000..2_000 + 10 * PLACES);
    first.clone().chain(newcomers.clone()).try_for_each(|port| connect(&rig, port))?;
    for port in first.clone() {
        ensure!(rig.flow(Table::Full, lan.flow_key(port, TCP))?.is_some(), "flow {port} was evicted");
    }
    let last = newcomers.end - 1;
    let waiting = rig.flow(Table::Half, lan.flow_key(last, TCP))?.context("the new flow has no half-open entry")?;
    rig.remove_flow(lan.flow_key(first.start, TCP))?;
    rig.set_flow(Table::Half, lan.flow_key(last, TCP), FlowEntry { seen: ago(2_000)?, ..waiting })?;
    rig.run(Hook::Xdp, &Packet::tcp(lan.via_leader(), lan.to()).from_port(last).bytes())?;
    let placed = rig.flow(Table::Full, lan.flow_key(last, TCP))?.context("the new flow did not get the free entry")?;
    let state = placed.state;
    ensure!(state.phase() == Phase::Established && !state.awaits_insert(), "state {state:x?}");
    Ok(())
}
