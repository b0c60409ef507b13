//! Egress: the flows that pods open have the VIP as their source.

use std::net::IpAddr;

use announcer_ebpf::abi::{
    ENDPOINT_EGRESS, ENDPOINT_PRESENT, EgressPod,
    Outcome::{
        DeliveredKnown, DeliveredNew, DropEgressFlowLimit, DropEgressPortTaken, DropMalformed, DropNoService,
        HandoverForwarded, NotOurs, ReplyNotOurs,
    },
    POLICY_EGRESS, Runtime, SERVICE_EGRESS, SERVICE_NO_ENDPOINTS, ServiceEntry, Subnet, TableRef, VipEntry, hash_end,
    node_port_key,
};
use announcer_node::map_sync::{EgressMaps, Store};
use anyhow::{Result, ensure};
use ipnet::IpNet;

use super::{
    handover::{FIRST_SWEEP, HANDED, on_to},
    port_ranges::{is_rejected, set_endpoints, set_wildcards},
    select_node::to_one,
    udp_tunnels::walled,
};
use crate::packets::{
    frames::{ACKNOWLEDGED, Packet},
    rig::{Hook, Rig, Verdict},
    row::{Expect, Row, delivered, dropped, forwarded, handed, pass, replied},
    scene::{CLIENT_MAC, CLIENT_PORT, Lan, NODE_MACS, OWN, POD_PORT, PORT, UDP, V4, V6, VIP_INDEX, one, with_list},
};

/// The index of the endpoint for pod 0's outgoing flows. Those of the other pods follow.
const EGRESS_ENDPOINT: u16 = 7;
const SOURCE_PORT: u16 = 50_000;
const NODE_PORT: u16 = 30_080;

/// Gives egress to pods 0 and 1, each of which may add `budget` entries to the flow table.
fn set_pods(rig: &mut Rig, budget: i64) -> Result<()> {
    set_pods_of(rig, rig.lan.vip, budget)
}

fn set_pods_of(rig: &mut Rig, vip: IpAddr, budget: i64) -> Result<()> {
    let (vip, vip_index) = (vip.into(), VIP_INDEX as u16);
    let entry = |endpoint| EgressPod { vip, budget, endpoint, vip_index, ..EgressPod::default() };
    let pods = rig.lan.pods[..2].iter().zip(EGRESS_ENDPOINT..).map(|(pod, index)| ((*pod).into(), entry(index)));
    let node_ports = [(node_port_key(vip, NODE_PORT.to_be()), hash_end(vip, POD_PORT.to_be()))].into();
    Ok(rig.maps.set_egress(&EgressMaps { pods: pods.collect(), node_ports })?)
}

/// Makes a subnet that has the client, but not [`Lan::stranger`], the last of pod 0's other subnets.
fn exclude_client_subnet(rig: &mut Rig) -> Result<()> {
    let net = IpNet::new(rig.lan.client, if rig.lan.client.is_ipv4() { 28 } else { 124 })?;
    let mut egress = rig.maps.contents()?.egress;
    let pod = egress.pods.entry(rig.lan.pods[0].into()).or_default();
    let [.., last] = &mut pod.other_subnets;
    *last = Subnet { network: net.network().into(), netmask: net.netmask().into() };
    Ok(rig.maps.set_egress(&egress)?)
}

fn add_node_port_of_other_family(rig: &mut Rig) -> Result<()> {
    let vip = if rig.lan.vip.is_ipv4() { V6.vip } else { V4.vip }.into();
    let mut egress = rig.maps.contents()?.egress;
    egress.node_ports.insert(node_port_key(vip, NODE_PORT.to_be()), hash_end(vip, POD_PORT.to_be()));
    Ok(rig.maps.set_egress(&egress)?)
}

/// Writes the wildcard entries for pods on the nodes `nodes`, none of which is ready.
fn set_nodes(nodes: &'static [u16]) -> impl Fn(&mut Rig) -> Result<()> {
    move |rig| {
        let mut entry = ServiceEntry {
            flags: SERVICE_EGRESS | SERVICE_NO_ENDPOINTS,
            newest: TableRef::default(),
            ..with_list(&[0], TableRef::default())?
        };
        entry.pod_nodes.iter_mut().zip(nodes).for_each(|(field, node)| *field = node + 1);
        set_wildcards(rig, entry)
    }
}

fn with_egress(rig: &mut Rig) -> Result<()> {
    rig.filter.endpoints[usize::from(NODE_PORT.to_be() / 64)] |= 1 << (NODE_PORT.to_be() % 64);
    rig.pods()?;
    rig.services(with_list(&[0], one(1))?)?;
    set_endpoints(rig, EGRESS_ENDPOINT.into(), ENDPOINT_PRESENT | ENDPOINT_EGRESS)?;
    set_pods(rig, 100)?;
    set_nodes(&[0])(rig)?;
    rig.policy(POLICY_EGRESS)
}

/// The packets between a pod's port and the remote host, which is the scene's client.
#[derive(Clone, Copy)]
struct Ends {
    lan: &'static Lan,
    pod: usize,
    port: u16,
}

impl Ends {
    fn syn(self) -> Packet {
        Packet::syn((OWN, self.lan.pods[self.pod], self.port), self.lan.from())
            .flags(|tcp| tcp.sequence_number = ACKNOWLEDGED - 1)
    }

    fn segment(self) -> Packet {
        Packet::tcp((OWN, self.lan.pods[self.pod], self.port), self.lan.from())
    }

    fn datagram(self) -> Packet {
        Packet::udp((OWN, self.lan.pods[self.pod], self.port), self.lan.from())
    }

    fn remote_segment(self) -> Packet {
        Packet::tcp(self.lan.from(), (OWN, self.lan.vip, self.port))
    }

    fn remote_syn_ack(self) -> Packet {
        self.remote_segment().flags(|tcp| tcp.syn = true)
    }

    fn remote_datagram(self) -> Packet {
        Packet::udp(self.lan.from(), (OWN, self.lan.vip, self.port))
    }

    fn translated(self, packet: Packet) -> Expect {
        replied(packet.source(self.lan.vip, self.port))
    }
}

impl Row {
    /// Adds a step in which the pod's `packet` leaves with the VIP as its source.
    fn leaves(self, ends: Ends, packet: fn(Ends) -> Packet) -> Self {
        self.egress(packet(ends), ends.translated(packet(ends)))
    }

    /// Adds a step in which the remote host's `packet` reaches the pod.
    fn returns(self, ends: Ends, packet: fn(Ends) -> Packet) -> Self {
        self.ingress(
            packet(ends),
            delivered(DeliveredKnown, packet(ends).destination(ends.lan.pods[ends.pod], ends.port)),
        )
    }

    fn connects(self, ends: Ends) -> Self {
        self.leaves(ends, Ends::syn).returns(ends, Ends::remote_syn_ack).leaves(ends, Ends::segment)
    }
}

pub(super) fn rows(lan: &'static Lan) -> Vec<Row> {
    let first = Ends { lan, pod: 0, port: SOURCE_PORT };
    [translated(first), untranslated(first), conflicts(first), hairpinned(lan)].into_iter().flatten().collect()
}

fn translated(first: Ends) -> Vec<Row> {
    let (lan, second) = (first.lan, Ends { pod: 1, port: SOURCE_PORT + 1, ..first });
    let request = Packet::udp(lan.from(), lan.to());
    let reply = Ends { port: POD_PORT, ..first }.datagram();
    vec![
        Row::new("outgoing connections to one remote port have VIP as source", with_egress)
            .leaves(first, Ends::syn)
            .connects(first)
            .connects(second)
            .returns(first, Ends::remote_segment)
            .returns(second, Ends::remote_segment),
        // This is how a TFTP server answers.
        Row::new("datagram from new port of pod has VIP as source", with_egress)
            .ingress(request.clone(), delivered(DeliveredNew, lan.at_pod(request, 0)))
            .leaves(first, Ends::datagram)
            .returns(first, Ends::remote_datagram)
            .egress(reply.clone(), replied(reply.source(lan.vip, PORT))),
        Row::new("egress opens no undeclared port", with_egress)
            .connects(first)
            .then("SYN", is_rejected(Packet::syn(lan.from(), (OWN, lan.vip, SOURCE_PORT))))
            .then("UDP", is_rejected(first.remote_datagram()))
            .ingress(first.remote_segment().from_port(CLIENT_PORT + 1), dropped(DropNoService))
            .ingress(second.remote_syn_ack(), dropped(DropNoService)),
        Row::new("leader forwards response to node of unready pod", with_egress)
            .then("the pod is on node 1", set_nodes(&[1]))
            .ingress(first.remote_syn_ack(), forwarded(to_one(first.remote_syn_ack()))),
        Row::new("response is handed over to other nodes with pods", with_egress)
            .then("node 2 has a pod too", set_nodes(&[0, 2]))
            .ingress(
                first.remote_datagram(),
                handed(HandoverForwarded, on_to(first.remote_datagram(), 2, HANDED, FIRST_SWEEP)),
            ),
    ]
}

fn untranslated(first: Ends) -> Vec<Row> {
    let lan = first.lan;
    let multicast: IpAddr =
        if lan.vip.is_ipv4() { [224, 0, 0, 251].into() } else { [0xff02, 0, 0, 0, 0, 0, 0, 0xfb].into() };
    let mut internal = Row::new("connections within cluster keep pod IP", with_egress);
    for to in [lan.nodes[1], lan.remote_pod, lan.vip, multicast] {
        internal = internal.egress(first.datagram().destination(to, PORT), pass(ReplyNotOurs));
    }
    let server = Ends { port: POD_PORT, ..first };
    let direct = |to, port| Packet::udp(lan.from(), (OWN, to, port));
    vec![
        internal.egress(first.syn().hop(OWN, NODE_MACS[1]), pass(ReplyNotOurs)),
        Row::new("destination in connected subnet without VIP keeps pod IP", with_egress)
            .then("the client is in such a subnet", exclude_client_subnet)
            .egress(first.syn(), pass(ReplyNotOurs))
            .egress(first.datagram(), pass(ReplyNotOurs))
            .leaves(first, |ends| ends.datagram().destination(ends.lan.stranger, CLIENT_PORT))
            .leaves(Ends { pod: 1, ..first }, Ends::syn),
        Row::new("pod without egress and connection from before annotation keep source", with_egress)
            .egress(Ends { pod: 2, ..first }.syn(), pass(ReplyNotOurs))
            .egress(first.segment(), pass(ReplyNotOurs))
            .egress(first.segment().flags(|tcp| tcp.syn = true), pass(ReplyNotOurs)),
        Row::new("UDP reply to client of pod IP keeps source", with_egress)
            .ingress(direct(lan.pods[0], POD_PORT), pass(NotOurs))
            .egress(server.datagram(), pass(ReplyNotOurs))
            .leaves(first, Ends::datagram),
        Row::new("client of another Service's pod does not stop egress", with_egress)
            .then("the pods have another VIP", |rig| set_pods_of(rig, rig.lan.other_vip, 100))
            .ingress(direct(lan.pods[1], POD_PORT), pass(NotOurs))
            .then("the pods have this VIP", |rig| set_pods(rig, 100))
            .leaves(server, Ends::datagram),
        Row::new("UDP reply to client of node port keeps source", with_egress)
            .ingress(direct(lan.nodes[0], NODE_PORT), pass(NotOurs))
            .egress(server.datagram(), pass(ReplyNotOurs)),
        Row::new("node port of other IP family does not replace this one", with_egress)
            .then("the Service is dual-stack", add_node_port_of_other_family)
            .ingress(direct(lan.nodes[0], NODE_PORT), pass(NotOurs))
            .egress(server.datagram(), pass(ReplyNotOurs)),
        Row::new("outgoing packet is unmodified after datapath timeout", with_egress)
            .then("the datapath timeout expires", |rig| {
                let runtime = rig.read_runtime()?;
                rig.runtime(Runtime { deadline: 1, ..runtime })
            })
            .egress(first.syn(), pass(ReplyNotOurs)),
    ]
}

/// A router has forwarded a pod's outgoing flow to the Service's own VIP.
fn hairpinned(lan: &'static Lan) -> Vec<Row> {
    let syn = |port| Packet::syn((CLIENT_MAC, lan.vip, port), lan.to());
    let udp = |port| Packet::udp((CLIENT_MAC, lan.vip, port), lan.to());
    let reply = Packet::udp(lan.pod(0), (CLIENT_MAC, lan.vip, SOURCE_PORT));
    let set_range = |flags| {
        move |rig: &mut Rig| {
            let mut entry = ServiceEntry { flags, ..with_list(&[0], one(1))? };
            entry.port_ranges[0] = [SOURCE_PORT, SOURCE_PORT];
            set_wildcards(rig, entry)
        }
    };
    vec![
        Row::new("VIP with egress is admitted as client", with_egress)
            .ingress(syn(PORT), delivered(DeliveredNew, lan.at_pod(syn(PORT), 0)))
            .ingress(udp(SOURCE_PORT), delivered(DeliveredNew, lan.at_pod(udp(SOURCE_PORT), 0)))
            .egress(reply.clone(), replied(reply.source(lan.vip, PORT))),
        Row::new("datagram from open port of VIP with egress is dropped", with_egress)
            .ingress(udp(PORT), dropped(DropMalformed))
            .then("the source port is in a range", set_range(SERVICE_EGRESS))
            .ingress(udp(SOURCE_PORT), dropped(DropMalformed)),
        Row::new("VIP with only port ranges is not admitted as client", with_egress)
            .then("the VIP has no egress", set_range(0))
            .ingress(syn(SOURCE_PORT + 1), dropped(DropMalformed)),
    ]
}

fn hides_last_fragment(Ends { lan, pod, .. }: Ends) -> impl Fn(&mut Rig) -> Result<()> {
    move |rig| {
        let last =
            Packet::other((OWN, lan.pods[pod]), (CLIENT_MAC, lan.client), UDP).payload([1; 64]).fragment(200, false);
        let sent = rig.run(Hook::Egress, &last.bytes())?.frame;
        ensure!(sent == last.source(lan.vip, 0).bytes(), "{sent:02x?}");
        Ok(())
    }
}

fn conflicts(first: Ends) -> Vec<Row> {
    let (lan, rival) = (first.lan, Ends { pod: 1, ..first });
    let elsewhere = |ends: Ends| ends.datagram().destination(ends.lan.stranger, CLIENT_PORT).hop(OWN, CLIENT_MAC);
    let next = Ends { port: SOURCE_PORT + 1, ..first };
    let request = Packet::udp(lan.from(), lan.to());
    vec![
        Row::new("second pod cannot take port of open outgoing flow", with_egress)
            .connects(first)
            .leaves(first, Ends::datagram)
            .egress(rival.syn(), dropped(DropEgressPortTaken))
            .egress(rival.datagram(), dropped(DropEgressPortTaken))
            .leaves(rival, elsewhere)
            .returns(first, Ends::remote_segment)
            .returns(first, Ends::remote_datagram),
        Row::new("later fragment of dropped datagram does not have pod IP", with_egress)
            .leaves(first, Ends::datagram)
            .egress(rival.datagram().payload([1; 64]).fragment(0, true), dropped(DropEgressPortTaken))
            .then("the last fragment has the VIP", hides_last_fragment(rival)),
        Row::new("outgoing datagram does not bypass tunnel to leader", with_egress)
            .then("the leader is behind a firewall", walled)
            .then("replies return through it", |rig| rig.vip(rig.lan.vip, VIP_INDEX, false, VipEntry::replies_by(1)))
            .then("the pod gets an ICMP error", move |rig| {
                let size = if lan.vip.is_ipv4() { 1_472 } else { 1_440 };
                let ran = rig.run(Hook::Egress, &first.datagram().payload(vec![1; size]).fragment(0, true).bytes())?;
                ensure!(ran.verdict == Verdict::Tx && ran.frame.len() < size, "{:?}", rig.outcomes()?);
                Ok(())
            })
            .then("the last fragment has the VIP", hides_last_fragment(first)),
        Row::new("second pod reuses port of closed outgoing connection", with_egress)
            .connects(first)
            .leaves(first, |ends| ends.segment().flags(|tcp| tcp.rst = true))
            .connects(rival),
        Row::new("pod on other node reuses port of closed outgoing connection", with_egress)
            .connects(first)
            .leaves(first, |ends| ends.segment().flags(|tcp| tcp.rst = true))
            .then("node 2 has a pod too", set_nodes(&[0, 2]))
            .ingress(
                first.remote_syn_ack(),
                handed(HandoverForwarded, on_to(first.remote_syn_ack(), 2, HANDED, FIRST_SWEEP)),
            )
            .ingress(
                first.remote_segment(),
                handed(HandoverForwarded, on_to(first.remote_segment(), 2, HANDED, FIRST_SWEEP)),
            ),
        Row::new("outgoing flow cannot take port of client's flow", with_egress)
            .ingress(request.clone(), delivered(DeliveredNew, lan.at_pod(request, 0)))
            .egress(Ends { port: PORT, ..first }.datagram(), dropped(DropEgressPortTaken)),
        Row::new("pod with exhausted budget opens no flow but keeps its others", with_egress)
            .then("one entry is left", |rig| set_pods(rig, 1))
            .connects(first)
            .egress(next.syn(), dropped(DropEgressFlowLimit))
            .leaves(first, Ends::segment)
            .leaves(rival, Ends::datagram),
    ]
}
