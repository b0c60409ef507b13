//! Reads the state of the agents and the API server, to be recorded in a chaos test's history.

use std::{
    collections::BTreeMap,
    fs,
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

use announcer::datapath::Pins;
use announcer_core::{names, state::NodeState};
use announcer_ebpf::abi::{Addr, AffinityEntry, FlowKey, PeerEntry, PeerKey, SourceEntry, map};
use announcer_kube::view::{ClusterView, NodeView, local::LocalNode};
use anyhow::{Context, ensure};
use aya::maps::{HashMap, LpmTrie, Map, MapData};

use super::{
    generate::SOAKED_NODE,
    history::{LeaseSample, Resource, View},
};
use crate::support::{
    cluster::{Agent, Cluster, SYSTEM},
    kube::{Kind, objects::NAMESPACE},
};

/// Returns the load balancer IP of each Service that has one.
pub(super) fn addresses(cluster: &Cluster) -> anyhow::Result<BTreeMap<String, IpAddr>> {
    let address = |service: &serde_json::Value| {
        let ip = service["status"]["loadBalancer"]["ingress"][0]["ip"].as_str()?.parse().ok()?;
        Some((service["metadata"]["name"].as_str()?.to_owned(), ip))
    };
    Ok(cluster.api().list(Kind::Service, Some(NAMESPACE))?.iter().filter_map(address).collect())
}

/// Samples the Leases that have a holder. `vips` has the VIP of each Service.
pub(super) fn leases(cluster: &Cluster, vips: &[Ipv4Addr], at: Duration) -> anyhow::Result<Vec<LeaseSample>> {
    let leases = cluster.api().list(Kind::Lease, Some(SYSTEM))?;
    let mut samples = Vec::new();
    for (service, vip) in vips.iter().enumerate() {
        let name = names::vip_lease((*vip).into());
        let Some(lease) = leases.iter().find(|lease| lease["metadata"]["name"] == name) else { continue };
        let Some(holder) = lease["spec"]["holderIdentity"].as_str() else { continue };
        let term = lease["spec"]["leaseTransitions"].as_u64().with_context(|| format!("Lease {name} has no term"))?;
        samples.push(LeaseSample { at, service, holder: cluster.node(holder)?.number, term });
    }
    Ok(samples)
}

/// Returns each agent's view of the cluster. The view is empty if the agent does not respond.
pub(super) fn views(cluster: &Cluster) -> Vec<View> {
    let view = |(node, agent): (&String, _)| View { node: node.clone(), ..view(agent).unwrap_or_default() };
    cluster.agents.iter().map(view).collect()
}

fn view(agent: &Agent) -> anyhow::Result<View> {
    let status: ClusterView = serde_json::from_value(agent.json("status")?)?;
    // A VIP has no local details until the agent has run its election.
    let vips: Vec<_> = status.vips.iter().filter_map(|vip| Some((vip, vip.local.as_ref()?))).collect();
    let nodes = |wanted: fn(&NodeView) -> bool| {
        status.nodes.iter().filter(|node| wanted(node)).map(|node| node.name.clone()).collect()
    };
    Ok(View {
        up: nodes(|node| node.state == Some(NodeState::Up)),
        out_of_sync: nodes(|node| node.local.as_ref().is_some_and(|peer| peer.tables_out_of_sync)),
        leaders: vips.iter().filter_map(|(vip, _)| Some((vip.address, vip.leader.clone()?))).collect(),
        announced: vips
            .iter()
            .filter(|(_, local)| !local.announced_on.is_empty())
            .map(|(vip, _)| vip.address)
            .collect(),
        node: status.local.context("the status has no local node")?.node,
    })
}

/// Measures the resource usage of the agent on [`SOAKED_NODE`], and counts the Leases and Events in the API server.
pub(super) fn usage(cluster: &Cluster) -> anyhow::Result<Vec<(Resource, u64)>> {
    let agent = &cluster.agents[&cluster.lab.nodes[SOAKED_NODE].name];
    let process = fs::read_to_string(format!("/proc/{}/status", agent.id()))?;
    let memory = process.lines().find_map(|line| line.strip_prefix("RssAnon:")?.split_whitespace().next());
    let mut usage = vec![
        (Resource::MemoryKib, memory.context("the agent's process has no RssAnon")?.parse()?),
        (Resource::Descriptors, fs::read_dir(format!("/proc/{}/fd", agent.id()))?.count() as u64),
        (Resource::Leases, cluster.api().list(Kind::Lease, Some(SYSTEM))?.len() as u64),
        (Resource::Events, cluster.api().list(Kind::Event, None)?.len() as u64),
    ];
    let status: LocalNode = serde_json::from_value(agent.node_status()?)?;
    ensure!(!status.maps.is_empty(), "the agent reports no map usage");
    usage.extend(counted_entries(agent)?.map(|(map, used)| (Resource::MapEntries(map.to_owned()), used as u64)));
    usage.extend(status.maps.into_iter().map(|map| (Resource::MapEntries(map.name), map.used)));
    Ok(usage)
}

/// Counts the entries in the pinned BPF maps for which `announcer status` reports no count.
fn counted_entries(agent: &Agent) -> anyhow::Result<[(&'static str, usize); 3]> {
    let open = |name| MapData::from_pin(Pins::new(agent.bpffs()).map(name));
    let affinities: HashMap<_, FlowKey, AffinityEntry> = Map::HashMap(open(map::AFFINITY)?).try_into()?;
    let peers: HashMap<_, PeerKey, PeerEntry> = Map::HashMap(open(map::PEERS)?).try_into()?;
    let sources: LpmTrie<_, Addr, SourceEntry> = Map::LpmTrie(open(map::SOURCES)?).try_into()?;
    Ok([
        ("affinities", affinities.keys().count()),
        ("peers", peers.keys().count()),
        ("sources", sources.keys().count()),
    ])
}
