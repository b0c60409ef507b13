//! Tests of the datapath without agents or an API server. Each test loads, attaches and programs it directly.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::Path,
    sync::Arc,
    time::Duration,
};

use announcer::datapath::{
    self,
    attach::ModeSetting,
    sync::{Counters, Datapath, Settings},
};
use announcer_core::{
    forwarding::{Backend, Forwarding, ForwardingNode as Peer, Frontend, OwnLink, Source, Vip, maglev::Weights},
    state::{AttachMode, Link, Moment, NodeName, ObjectName, Protocol, Reach},
};
use announcer_ebpf::abi::{DEFAULT_FLOWS, Outcome, SourceKind};
use announcer_node::map_sync::Applied;
use anyhow::{Context, bail, ensure};

use crate::support::{
    lab::{
        Lab, Node, POD_PORT, Pod, Shape, client_address, node_address, node_mac,
        traffic::{Held, Prober, fetch, udp_request},
    },
    runner::{Case, Scope, Suite},
    wait::wait_for,
};

const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 25, 150, 222));
const HOLD: Duration = Duration::from_secs(600);

pub(super) fn cases() -> Vec<Case> {
    let case = |name, body: fn(&mut Scope) -> anyhow::Result<()>| Case::new(Suite::Lab, name, body).limit(60);
    vec![
        case("datapath_forwards_tcp_and_udp_to_pods_on_every_node", carries),
        case("reopening_pinned_datapath_causes_no_packet_loss", adopted).long(),
        case("connections_survive_scaling_and_leader_changes", survives),
        case("cleanup_removes_programs_maps_and_files_and_is_idempotent", cleaned),
        case("datapath_rejects_non_bpffs_path_and_suggests_mount_command", no_bpffs),
        case("datapath_loads_10000_services_and_rewrites_only_changed_entries", scale).limit(180),
    ]
}

/// The datapath of one node. The test controls it directly, without an agent.
pub(crate) struct Machine<'l> {
    lab: &'l Lab,
    node: &'l Node,
    pub(super) forwarder: Datapath,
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
    pub(super) fn start(lab: &'l Lab, node: &'l Node) -> anyhow::Result<Self> {
        Self::start_with(lab, node, ModeSetting::Auto)
    }

    pub(super) fn start_with(lab: &'l Lab, node: &'l Node, modes: ModeSetting) -> anyhow::Result<Self> {
        let forwarder = Datapath::open(settings(lab, node))?.with_mode(modes);
        Ok(Self { lab, node, forwarder, uses_tunnels: false })
    }

    fn attach(&mut self) -> anyhow::Result<()> {
        self.attach_to(&link(self.node)?).map(drop)
    }

    pub(super) fn attach_to(&mut self, link: &Link) -> anyhow::Result<AttachMode> {
        let mode = self.node.namespace.run(|| self.forwarder.attach(link))?;
        self.forwarder.restart_hold_timer(HOLD)?;
        Ok(mode)
    }

    pub(super) fn apply(&mut self, leader: u8, pods: &[&Pod]) -> anyhow::Result<Applied> {
        let mut applied = self.apply_once(leader, pods)?;
        // Additions are batched for a second; wait for the batch to be applied.
        while let Some(Moment(then)) = applied.recheck_at {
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

    fn count(&self, outcome: Outcome) -> anyhow::Result<u64> {
        let counters = Counters::read(&self.forwarder.map_sync)?;
        Ok(counters.outcomes.iter().find(|(which, _)| *which == outcome).map_or(0, |(_, count)| *count))
    }
}

/// Returns the MAC and IP address at which node `number` is reachable through `eth0`.
fn by_eth0(number: u8) -> BTreeMap<String, Reach> {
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

pub(super) fn pods(lab: &Lab) -> anyhow::Result<Vec<Pod>> {
    lab.nodes.iter().map(|node| Pod::start(lab, node, 1)).collect()
}

fn carries(scope: &mut Scope) -> anyhow::Result<()> {
    let lab = Lab::new(scope.run, Shape::default())?;
    let pods = pods(&lab)?;
    let pods: Vec<&Pod> = pods.iter().collect();
    let machines = start(&lab, 1, &pods)?;
    let mut seen = BTreeMap::<String, u32>::new();
    for _ in 0..30 {
        let answer = fetch(lab.client(), vip(), Duration::from_secs(2))?;
        ensure!(answer.client.ip() == client_address(1), "the pod saw {}", answer.client);
        *seen.entry(answer.pod).or_default() += 1;
    }
    ensure!(seen.len() == 3, "30 connections went to {seen:?}");
    ensure!(machines[0].count(Outcome::Forwarded)? > 0 && machines[1].count(Outcome::DeliveredNew)? > 0);
    ensure!(machines[2].count(Outcome::ReplyTranslated)? > 0);
    let vip_counters =
        Counters::read(&machines[0].forwarder.map_sync)?.vips.remove(&VIP).context("the VIP has no counters")?;
    ensure!(vip_counters.answers > 0 && vip_counters.forwarded_packets > 0, "{vip_counters:?}");
    for _ in 0..10 {
        udp_request(lab.client(), vip(), b"hello", Duration::from_secs(2))?;
    }
    Ok(())
}

fn adopted(scope: &mut Scope) -> anyhow::Result<()> {
    let lab = Lab::new(scope.run, Shape::default())?;
    let pods = pods(&lab)?;
    let pods: Vec<&Pod> = pods.iter().collect();
    let mut machines = start(&lab, 1, &pods)?;
    let prober = Prober::start(lab.client(), vip(), Duration::from_millis(20), Duration::from_secs(1));
    for _ in 0..3 {
        for machine in &mut machines {
            let node = machine.node;
            // Open the new handle before dropping the old one, so that the maps always have a user.
            machine.forwarder = Datapath::open(settings(&lab, node))?;
            ensure!(
                machine.forwarder.map_sync.attached().contains_key("eth0"),
                "{} did not adopt its interface",
                node.name
            );
            let applied = machine.apply(1, &pods)?;
            ensure!(applied.writes == 0, "{} rewrote adopted entries: {applied:?}", node.name);
            machine.attach()?;
            let applied = machine.apply(1, &pods)?;
            ensure!(applied.writes == 0, "{} wrote {applied:?} after it had attached", node.name);
        }
    }
    let report = prober.finish()?;
    ensure!(report.lost().is_empty(), "{}", report.summary());
    Ok(())
}

fn survives(scope: &mut Scope) -> anyhow::Result<()> {
    let lab = Lab::new(scope.run, Shape::default())?;
    let pods = pods(&lab)?;
    let [first, second, third] = [&pods[0], &pods[1], &pods[2]];
    let mut machines = start(&lab, 1, &[first])?;
    let mut now = |leader: u8, pods: &[&Pod]| -> anyhow::Result<()> {
        machines.iter_mut().try_for_each(|machine| machine.apply(leader, pods).map(drop))
    };
    let held = Held::open(lab.client(), vip(), 100, Duration::from_millis(50))?;
    now(1, &[first, second])?;
    now(1, &[first, second, third])?;
    now(2, &[first, second, third])?;
    now(2, &[first, third])?;
    now(3, &[first])?;
    now(1, &[first, second, third])?;
    now(1, &[first])?;
    let before = held.exchanged();
    wait_for("the connections make progress", Duration::from_secs(10), || Ok(held.exchanged() >= before + 500))?;
    let report = held.finish()?;
    ensure!(report.broken.is_empty(), "{report:?}");
    Ok(())
}

fn cleaned(scope: &mut Scope) -> anyhow::Result<()> {
    let lab = Lab::new(scope.run, Shape { nodes: 1, clients: 1 })?;
    let node = lab.node(1);
    let mut machine = Machine::start_with(&lab, node, ModeSetting::Native)?;
    machine.attach()?;
    machine.apply(1, &[])?;
    ensure!(node.programs("eth0")?.counts() == [1, 1, 1], "attached: {:?}", node.programs("eth0")?);
    // Pins of other layout versions are removed too.
    let old = lab.bpffs(node).join("v0");
    std::fs::create_dir_all(old.join("links/eth9"))?;
    drop(machine);
    ensure!(node.programs("eth0")?.counts() == [1, 1, 1], "the datapath must stay attached after the agent exits");

    let removed = datapath::cleanup(&lab.bpffs(node), &lab.run_dir(node))?;
    ensure!(removed.links.len() == 3 && removed.maps.len() >= 10 && removed.files.len() == 1, "{removed:?}");
    ensure!(node.programs("eth0")?.counts() == [0; 3], "left: {:?}", node.programs("eth0")?);
    ensure!(!lab.bpffs(node).exists(), "the pin directory was not removed");
    let again = datapath::cleanup(&lab.bpffs(node), &lab.run_dir(node))?;
    ensure!(again == datapath::Cleaned::default(), "the second time it removed {again:?}");
    Ok(())
}

fn no_bpffs(scope: &mut Scope) -> anyhow::Result<()> {
    let lab = Lab::new(scope.run, Shape { nodes: 1, clients: 1 })?;
    let elsewhere = lab.run_dir(lab.node(1)).join("bpf");
    let settings = Settings { bpffs: elsewhere.clone(), ..settings(&lab, lab.node(1)) };
    let Err(error) = Datapath::open(settings) else { bail!("maps are pinned outside of a bpffs") };
    let message = error.to_string();
    ensure!(message.contains(&format!("mount -t bpf bpf {}", elsewhere.display())), "{message}");
    ensure!(!Path::new(&elsewhere).exists());
    Ok(())
}

/// Builds the forwarding state for the given number of Services. Each Service distributes its endpoints differently
/// over ten nodes.
///
/// The first `changed` Services have one additional endpoint on every node.
fn many(services: u32, changed: u32) -> Forwarding {
    let mut plan = Forwarding { cluster_uid: Some("a-lab-of-its-own".into()), ..Forwarding::default() };
    let names: Vec<NodeName> = (1..=10).map(|n| NodeName::from(format!("n{n}"))).collect();
    for (n, name) in (1..).zip(&names) {
        plan.nodes.insert(
            name.clone(),
            Peer {
                me: n == 1,
                state: Some(announcer_core::state::NodeState::Up),
                supports_ipv6_decap: true,
                links: by_eth0(n),
                ..Peer::default()
            },
        );
    }
    for service in 0..services {
        let address = Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 99, 0, 0)) + service);
        let vip = IpAddr::V4(address);
        plan.vips.insert(vip, Vip::default());
        // Ten endpoints: most on one node, the rest by the bits of the Service's number.
        let weight = |at: usize| 1 + (service.wrapping_mul(0x9E37_79B1) >> (3 * at) & 3) + u32::from(service < changed);
        let weights: Weights = names.iter().enumerate().map(|(at, name)| (name.clone(), weight(at))).collect();
        let pod = |n: u32| {
            let address = Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 244, 0, 0)) + service * 2 + n);
            SocketAddr::from((address, 8_080))
        };
        let backend = Backend {
            service: ObjectName { namespace: "many".into(), name: format!("s{service}") },
            weights,
            local: BTreeMap::from([(pod(0), true)]),
            has_endpoints: true,
            affinity: None,
            ranges: None,
            node_port: None,
            passthrough: None,
            whole_ip: None,
        };
        plan.services.insert(Frontend { vip, protocol: Protocol::Tcp, port: 80 }, Arc::new(backend));
    }
    plan
}

fn scale(scope: &mut Scope) -> anyhow::Result<()> {
    let lab = Lab::new(scope.run, Shape { nodes: 1, clients: 1 })?;
    let node = lab.node(1);
    // Each Service needs two Maglev tables of 1,021 entries.
    let mut forwarder = Datapath::open(settings(&lab, node))?;
    let link = link(node)?;
    node.namespace.run(|| forwarder.attach(&link))?;
    let mut writes_for = |plan: &Forwarding| -> anyhow::Result<usize> {
        let applied = forwarder.apply(plan, Moment(datapath::monotonic()))?;
        ensure!(applied.refused.is_empty(), "{:?}", applied.refused.first());
        Ok(applied.writes)
    };
    ensure!(writes_for(&many(10_000, 0))? > 10_000);
    ensure!(writes_for(&many(10_000, 0))? == 0);
    // Remove one pod.
    let mut plan = many(10_000, 0);
    if let Some(backend) = plan.services.values_mut().nth(5_000).map(Arc::make_mut) {
        backend.weights = backend.weights.iter().skip(1).map(|(name, weight)| (name.clone(), weight)).collect();
        backend.local.clear();
    }
    let writes = writes_for(&plan)?;
    ensure!((1..100).contains(&writes), "{writes} writes for one pod");
    let mut forwarder = Datapath::open(settings(&lab, node))?;
    let applied = forwarder.apply(&plan, Moment(datapath::monotonic()))?;
    ensure!(applied.writes == 0, "{} writes after adopting the maps", applied.writes);
    Ok(())
}
