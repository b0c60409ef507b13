//! Loads, attaches and programs the datapath on the lab's nodes directly, without agents or an API server.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use announcer::datapath::{
    self,
    attach::ModeSetting,
    sync::{Counters, Datapath, Settings},
};
use announcer_core::{
    forwarding::{
        Backend, Forwarding, ForwardingNode as Peer, Frontend, OwnLink, Source, Vip, maglev::Weights,
        table_history::ADDITION_BATCH_DELAY,
    },
    state::{AttachMode, Link, Moment, NodeName, ObjectName, Protocol, Reach},
};
use announcer_ebpf::abi::{DEFAULT_FLOWS, Outcome, SourceKind};
use announcer_node::map_sync::Applied;
use anyhow::ensure;

use crate::support::lab::{Lab, Node, POD_PORT, Pod, node_address, node_mac};

pub(crate) const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 25, 150, 222));
const DATAPATH_TIMEOUT: Duration = Duration::from_secs(600);

/// The datapath of one node. The test controls it directly, without an agent.
pub(crate) struct Machine<'l> {
    lab: &'l Lab,
    pub(crate) node: &'l Node,
    pub(crate) forwarder: Datapath,
    /// Whether the nodes forward packets to each other through UDP tunnels, as they do behind hypervisor firewalls.
    uses_tunnels: bool,
}

pub(crate) fn settings(lab: &Lab, node: &Node) -> Settings {
    Settings {
        bpffs: lab.bpffs(node),
        run_dir: lab.run_dir(node),
        node_name: node.name.clone(),
        flows: DEFAULT_FLOWS / 16,
    }
}

pub(crate) fn link(node: &Node) -> anyhow::Result<Link> {
    let index = node.namespace.run(|| nix::net::if_::if_nametoindex("eth0"))?;
    let address = format!("{}/24", node.address).parse()?;
    Ok(Link {
        name: "eth0".into(),
        index,
        mac: node.mac,
        mtu: 1_500,
        up: true,
        addresses: vec![address],
        gateways: Vec::new(),
        attached: None,
    })
}

impl<'l> Machine<'l> {
    pub(crate) fn start(lab: &'l Lab, node: &'l Node) -> anyhow::Result<Self> {
        Self::start_with(lab, node, ModeSetting::Auto)
    }

    pub(crate) fn start_with(lab: &'l Lab, node: &'l Node, modes: ModeSetting) -> anyhow::Result<Self> {
        let forwarder = Datapath::open(settings(lab, node))?.with_mode(modes);
        Ok(Self { lab, node, forwarder, uses_tunnels: false })
    }

    pub(crate) fn attach(&mut self) -> anyhow::Result<()> {
        self.attach_to(&link(self.node)?).map(drop)
    }

    pub(crate) fn attach_to(&mut self, link: &Link) -> anyhow::Result<AttachMode> {
        let mode = self.node.namespace.run(|| self.forwarder.attach(link))?;
        self.forwarder.restart_datapath_timeout(DATAPATH_TIMEOUT)?;
        Ok(mode)
    }

    pub(crate) fn apply(&mut self, leader: u8, pods: &[&Pod]) -> anyhow::Result<Applied> {
        let mut applied = self.apply_once(leader, pods)?;
        // Additions are batched for a second; wait for the batch to be applied. Later timers only expire old tables.
        let is_batch = |Moment(then): &Moment| then.saturating_sub(datapath::monotonic()) <= ADDITION_BATCH_DELAY;
        while let Some(Moment(then)) = applied.recheck_at.filter(is_batch) {
            std::thread::sleep(then.saturating_sub(datapath::monotonic()));
            applied = self.apply_once(leader, pods)?;
        }
        Ok(applied)
    }

    fn apply_once(&mut self, leader: u8, pods: &[&Pod]) -> anyhow::Result<Applied> {
        let uses_tunnels = self.uses_tunnels;
        let plan = Forwarding { uses_tunnels, tunnel_port: 7_962, ..plan(self.lab, self.node, leader, pods) };
        let applied = self.forwarder.apply(&plan, Moment(datapath::monotonic()))?;
        ensure!(applied.refused.is_empty(), "{:?}", applied.refused);
        Ok(applied)
    }

    pub(crate) fn count(&self, outcome: Outcome) -> anyhow::Result<u64> {
        let counters = Counters::read(&self.forwarder.map_sync)?;
        Ok(counters.outcomes.iter().find(|(which, _)| *which == outcome).map_or(0, |(_, count)| *count))
    }
}

/// Returns the MAC and IP address at which node `number` is reachable through `eth0`.
pub(crate) fn by_eth0(number: u8) -> BTreeMap<String, Reach> {
    let reach = Reach { mac: node_mac(number), address: node_address(number).into(), remote: false };
    BTreeMap::from([("eth0".to_owned(), reach)])
}

fn own_link(node: &Node) -> OwnLink {
    OwnLink { mac: node.mac, mtu: 1_500, v4: Some(node.address.into()), ..OwnLink::default() }
}

/// Builds the forwarding state that maps TCP and UDP port 80 of the VIP to `pods`.
fn plan(lab: &Lab, me: &Node, leader: u8, pods: &[&Pod]) -> Forwarding {
    let mut plan = Forwarding { cluster_uid: Some("a-lab-of-its-own".into()), ..Forwarding::default() };
    for node in &lab.nodes {
        let peer = Peer {
            me: node.number == me.number,
            state: Some(announcer_core::state::NodeState::Up),
            supports_ipv6_decap: true,
            links: by_eth0(node.number),
            ..Peer::default()
        };
        let name = NodeName::from(node.name.as_str());
        let source = Source { kind: SourceKind::Node, node: Some(name.clone()) };
        plan.sources.insert(IpAddr::from(node.address).into(), source);
        plan.nodes.insert(name, peer);
    }
    plan.links.insert("eth0".to_owned(), own_link(me));
    let pod = |pod: &&Pod| (IpAddr::from(pod.address).into(), Source { kind: SourceKind::Pod, node: None });
    plan.sources.extend(pods.iter().map(pod));
    let lead = if me.number == leader { ["eth0".to_owned()].into() } else { Default::default() };
    let name = lab.nodes.iter().find(|node| node.number == leader).map(|node| NodeName::from(node.name.as_str()));
    plan.vips.insert(VIP, Vip { leader_links: lead, term: 1, leader: name, ..Vip::default() });
    let here = pods.iter().filter(|pod| pod.node == me.name);
    let local: BTreeMap<SocketAddr, bool> = here.map(|pod| ((pod.address, POD_PORT).into(), true)).collect();
    let weights: Weights = pods.iter().map(|pod| (pod.node.as_str(), 1)).collect();
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        let backend = Backend {
            service: ObjectName { namespace: "default".into(), name: "web".into() },
            weights: weights.clone(),
            local: local.clone(),
            has_endpoints: true,
            affinity: None,
            ranges: None,
            node_port: None,
            passthrough: None,
            whole_ip: None,
        };
        plan.services.insert(Frontend { vip: VIP, protocol, port: 80 }, Arc::new(backend));
    }
    plan
}

pub(crate) fn vip() -> SocketAddr {
    (VIP, 80).into()
}

/// Attaches and programs the datapath on every node.
pub(crate) fn start<'l>(lab: &'l Lab, leader: u8, pods: &[&Pod]) -> anyhow::Result<Vec<Machine<'l>>> {
    start_by(ModeSetting::Auto, false, lab, leader, pods)
}

/// Attaches and programs the datapath on every node, like [`start`]. The caller chooses the attach mode, and whether
/// the nodes use UDP tunnels.
pub(crate) fn start_by<'l>(
    mode: ModeSetting,
    uses_tunnels: bool,
    lab: &'l Lab,
    leader: u8,
    pods: &[&Pod],
) -> anyhow::Result<Vec<Machine<'l>>> {
    let machines = lab.nodes.iter().map(|node| Machine::start_with(lab, node, mode));
    let mut machines = machines.collect::<anyhow::Result<Vec<_>>>()?;
    for machine in &mut machines {
        machine.uses_tunnels = uses_tunnels;
        machine.attach()?;
        machine.apply(leader, pods)?;
    }
    Ok(machines)
}

pub(crate) fn pods(lab: &Lab) -> anyhow::Result<Vec<Pod>> {
    lab.nodes.iter().map(|node| Pod::start(lab, node, 1)).collect()
}
