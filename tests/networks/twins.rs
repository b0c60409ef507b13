//! The cluster of the twin test. Each Service has a twin with the same pods, which kube-proxy forwards.

use std::{
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

use announcer_core::{health::Finding, names::FORWARDING_ANNOTATION, problem::ProblemKind, state::Family};
use serde_json::json;

use super::{
    Combination,
    commands::{filter, route_default, set_bridge_netfilter},
    dimensions::{BGP, Guard, IPV6, client, nics, topology},
};
use crate::support::{
    bgp::{self, NODES_AS, ROUTER_AS, router::Router},
    cluster::{Cluster, POOL_V6, agent},
    kube::{
        Kind,
        objects::{self, NAMESPACE, State},
    },
    lab::{GATEWAY, LAN, Lab, NODE_SYSCTLS, Namespace, PREFIX, RoadWarrior, RunId, Shape},
    wait::{wait_for, wait_until},
};

/// The Services, with the nodes of their pods. `remote` keeps a cluster from passing by avoiding n3, and still tests
/// forwarding after a fault on n2 has put `spread` in passthrough mode.
const SERVICES: [(&str, &[u8]); 2] = [("spread", &[1, 2, 3]), ("remote", &[3])];
const KUBE_PROXY_HEALTH_PORT: u16 = 10_256;
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A Service that starts in `dsr` mode, and its twin. The addresses are those that the client connects to.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pair {
    pub(super) name: &'static str,
    pub(super) service: IpAddr,
    pub(super) twin: IpAddr,
    /// The index in [`Cluster::pods`] of the pod on n3.
    pub(super) last_pod: usize,
}

pub(super) struct Twins {
    pub(super) client: Namespace,
    pub(super) pairs: Vec<Pair>,
    _guards: Vec<Guard>,
    pub(super) cluster: Cluster,
}

impl Twins {
    pub(super) fn new(run: RunId, combination: Combination) -> anyhow::Result<Self> {
        let mut cluster = Cluster::without_agents(run, Shape::default())?;
        let pods = SERVICES.iter().map(|(_, nodes)| cluster.add_pods(nodes)).collect::<anyhow::Result<Vec<_>>>()?;
        set_up_router(&cluster.lab)?;
        combination.prepare(&mut cluster)?;
        let mut guards: Vec<Guard> = Vec::new();
        // The filters on n2 list the addresses of the other nodes.
        for node in ["n1", "n3", "n2"] {
            guards.extend(combination.set_up(&cluster, cluster.node(node)?)?);
            cluster.start_kube_proxy(node)?;
        }
        if combination.has(BGP) {
            guards.push(Box::new(advertise(&cluster, topology::nodes_on_lan(combination))?));
        } else {
            cluster.start_pool()?;
            cluster.api().apply(&objects::pool("lan-v6", json!([{"cidr": POOL_V6}])))?;
            cluster.pin_leader("n1")?;
        }
        for node in &cluster.lab.nodes {
            wait_for(&format!("kube-proxy on {} is healthy", node.name), WAIT_TIMEOUT, || {
                let at = (Ipv4Addr::LOCALHOST, KUBE_PROXY_HEALTH_PORT).into();
                Ok(agent::get(&node.namespace, at, "/healthz")?.starts_with("HTTP/1.1 200"))
            })?;
        }
        cluster.restart_agents(&[])?;
        let mut pairs = Vec::new();
        for ((name, _), pods) in SERVICES.into_iter().zip(pods) {
            let twin = serve(&cluster, combination, &format!("{name}-twin"), "passthrough", &pods)?;
            let service = serve(&cluster, combination, name, "dsr", &pods)?;
            pairs.push(Pair { name, service, twin, last_pod: pods[pods.len() - 1] });
        }
        if combination.has(nics::BRIDGED) {
            follow_bridge_remedy(&cluster)?;
        }
        let vpn = guards.iter().find_map(|guard| guard.downcast_ref::<RoadWarrior>());
        let client = vpn.map_or(cluster.lab.client(), |vpn| &vpn.client).clone();
        Ok(Self { client, pairs, _guards: guards, cluster })
    }

    /// Returns the findings of `announcer status` on a node.
    pub(super) fn findings(&self, node: &str) -> anyhow::Result<Vec<Finding>> {
        Ok(serde_json::from_value(self.cluster.agents[node].json("status")?["findings"].take())?)
    }

    pub(super) fn select_passthrough(&self, service: &str) -> anyhow::Result<()> {
        let patch = json!({"metadata": {"annotations": {FORWARDING_ANNOTATION: "passthrough"}}});
        self.cluster.api().merge(Kind::Service, (Some(NAMESPACE), service), patch, false).map(drop)
    }
}

/// Disables br_netfilter on each node once it requests that. Until then, kube-proxy forwards both twins.
fn follow_bridge_remedy(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.lab.nodes.iter().try_for_each(|node| {
        wait_for(&format!("{} reports br_netfilter", node.name), WAIT_TIMEOUT, || {
            cluster.agents[&node.name].has_problem(ProblemKind::DatapathBypassed, "net.bridge.bridge-nf-call-iptables")
        })?;
        set_bridge_netfilter(&node.namespace, false)
    })
}

/// Makes the LAN host the client's gateway: a router that filters nothing and sends no redirects.
fn set_up_router(lab: &Lab) -> anyhow::Result<()> {
    NODE_SYSCTLS.into_iter().try_for_each(|(path, value)| lab.lan.sysctl(path, value))?;
    set_bridge_netfilter(&lab.lan, false)?;
    filter(&lab.lan, "inet", "output", &["icmp type redirect drop", "icmpv6 type nd-redirect drop"])?;
    route_default(lab.client(), GATEWAY)
}

/// Creates a pool outside the LAN, which the nodes `speakers` advertise to BIRD on the router.
fn advertise(cluster: &Cluster, speakers: &[&str]) -> anyhow::Result<Router> {
    let (api, lab) = (cluster.api(), &cluster.lab);
    api.apply(&objects::pool("routed", json!(bgp::SERVICES.map(|cidr| json!({"cidr": cidr})))))?;
    bgp::advertise(api, json!({"peerAddress": GATEWAY.to_string()}), json!({}))?;
    let selector =
        json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": speakers}]});
    api.merge(Kind::BgpCluster, (None, "lab"), json!({"spec": {"nodeSelector": selector}}), false)?;
    for family in ["ipv4", "ipv6"] {
        // Hash the 5-tuple. Policy 1 would reuse the hash of the client's socket, which changes after a timeout.
        lab.lan.sysctl(&format!("{family}/fib_multipath_hash_fields"), "0x37")?;
        lab.lan.sysctl(&format!("{family}/fib_multipath_hash_policy"), "3")?;
    }
    let configuration = format!(
        "router id {GATEWAY};
        protocol device {{}}
        protocol kernel {{ merge paths on; ipv4 {{ export all; }}; }}
        protocol kernel {{ merge paths on; ipv6 {{ export all; }}; }}
        protocol bgp {{
            local {GATEWAY} as {ROUTER_AS};
            neighbor range {LAN}/{PREFIX} as {NODES_AS};
            error wait time 1, 5;
            ipv4 {{ import all; export none; }};
            ipv6 {{ import all; export none; }};
        }}"
    );
    Router::bird(lab, &lab.lan, &configuration)
}

/// Creates a Service, and returns the address at which the client reaches it.
fn serve(
    cluster: &Cluster,
    combination: Combination,
    name: &str,
    mode: &str,
    pods: &[usize],
) -> anyhow::Result<IpAddr> {
    let family = if combination.has(IPV6) { Family::V6 } else { Family::V4 };
    let pods: Vec<_> = pods.iter().map(|index| (&cluster.pods[*index], State::Ready)).collect();
    cluster.api().apply(&objects::slice_of(name, &pods, family))?;
    let mut service = objects::service(name);
    service["metadata"]["annotations"] = json!({FORWARDING_ANNOTATION: mode});
    service["spec"]["ipFamilies"] = json!([family.to_string()]);
    cluster.api().apply(&service)?;
    let vip = wait_until(&format!("Service {name} has an IP"), WAIT_TIMEOUT, || Ok(cluster.addresses(name)?.pop()))?;
    if combination.has(client::PORT_FORWARD) { client::forward_to(&cluster.lab, vip) } else { Ok(vip) }
}
