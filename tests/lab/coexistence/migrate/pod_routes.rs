//! Migrates a cluster from Cilium that has XDP acceleration, a `Local` Service, and only the router between its pods.
//!
//! Cilium's stand-in consists of BIRD for its BGP speaker, an XDP program with the name of Cilium's, DNAT rules for its
//! load balancer, and its health endpoint.

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use super::{
    WITHIN, adopt, check_guide, commands, install,
    installation::{self, Installation, cilium_bgp, definition},
    items, preflight, run, undo, verdicts, write_commits,
};
use crate::support::{
    bgp::{Daemon, NODES_AS, ROUTER_AS, Routed, SERVICES, router::Router},
    cluster::{Carrier, Cluster, cilium::HealthPort},
    kube::{Kind, objects::NAMESPACE},
    lab::{
        Far, Node, POD_PORT, ROUTER, Shape,
        foreign::{Foreign, Place},
        lan_v6, node_address, node_mac, pod_v6,
        traffic::{Clients, fetch},
    },
    pages::Terminal,
    runner::Scope,
    wait::{wait_for, wait_until},
};

const NODES: [u8; 3] = [1, 2, 3];
/// The nodes that have a pod of the Service.
const BACKENDS: [u8; 2] = [1, 2];
const SERVICE: &str = "plain";
const VIP: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 9);
const FETCH_TIMEOUT: Duration = Duration::from_millis(900);
/// The bound in docs/internals/failover.md: 250 ms, and 70 ms for the router.
const MAX_FAILOVER: Duration = Duration::from_millis(320);
/// The longest gap in the pod network that counts as the guide's "few seconds".
const MAX_GAP: Duration = Duration::from_secs(5);

/// A prefix as `ip` prints it, and the number of a node that is its next hop.
type Route = (String, u8);

/// The cluster, and the parts of Cilium that the commits change.
struct Site {
    speakers: Vec<Router>,
    xdp_programs: Vec<Foreign>,
    terminal: Terminal,
    routed: Routed,
}

pub(super) fn migrate(scope: &mut Scope) -> anyhow::Result<()> {
    let installation = installation();
    let mut site = Site::new(scope, &installation)?;
    let nodes = &site.routed.cluster.lab.nodes;
    let _health = nodes.iter().map(HealthPort::start).collect::<anyhow::Result<Vec<_>>>()?;
    site.wait_routes(&NODES, "bird")?;
    site.routed.cluster.restart_agents(&[])?;

    let report = write_commits(&site.terminal, "cilium")?;
    let commits: Vec<Value> = items(&report["commits"]).cloned().collect();
    let [_, _, connect, retire, disable] = &commits[..] else { anyhow::bail!("{report}") };
    for about in ["Pod CIDR routes", "loadBalancer.acceleration"] {
        ensure!(items(&report["notes"]).any(|note| note["about"] == about), "no note is about {about}: {report}");
    }
    preflight::check(&site.routed.cluster, &site.terminal, "cilium", &report)?;
    check_guide(&installation, &commits)?;

    adopt(&mut site.routed.cluster, &site.terminal, &commits, &site.routed.far.client)?;
    site.run(commands(connect))?;
    site.wait_mode("passthrough")?;
    site.wait_routes(&NODES, "bird")?;
    wait_for("the check of commit 3 fails because of Cilium's sessions", WITHIN, || {
        let status = verdicts::status(&site.routed.cluster)?;
        let mut findings = items(&status.view["findings"]);
        Ok(!status.passes_check && findings.any(|finding| finding["problem"]["kind"] == "BGPOtherSpeaker"))
    })?;
    site.ensure_truthful("commit 2b")?;

    let pods = &site.routed.cluster.pods;
    let between_pods = Clients::start(&pods[0].namespace, (pods[2].address, POD_PORT).into(), 10)?;
    site.run(commands(retire))?;
    site.wait_routes(&NODES, "announcer")?;
    between_pods.wait_recovered()?;
    let handover = between_pods.finish(&[])?;
    handover.ensure_none_broken()?;
    ensure!(handover.outage() < MAX_GAP, "the pods were cut off for {:.2?}", handover.outage());
    verdicts::wait_check_passes(&site.routed.cluster)?;
    site.ensure_truthful("commit 3")?;

    site.run(commands(disable))?;
    site.wait_mode("dsr")?;
    site.wait_routes(&NODES, "announcer")?;
    site.ensure_truthful("commit 4")?;
    let failover = site.fail_first_node()?;
    scope.note(format!("the pods were cut off for {:.2?}; the failover took {failover:.2?}", handover.outage()));
    ensure!(failover <= MAX_FAILOVER, "new connections failed for {failover:.2?}");

    // Without its agents, the cluster gets its routes back with kubectl alone.
    for node in ["n2", "n3"] {
        site.routed.cluster.agent(node)?.terminate(WITHIN)?;
    }
    site.run(undo(&commits[2..]))?;
    site.wait_routes(&NODES[1..], "bird")?;
    site.ensure_truthful("the rollback without agents")
}

/// Returns a node's pod CIDRs in its CiliumNode. They differ from those in its Node, which Cilium ignores.
fn pod_cidrs(node: u8) -> [String; 2] {
    [format!("10.244.{node}.0/25"), format!("fd00:244:{node}::/80")]
}

fn installation() -> Installation {
    let (mut definitions, mut objects) = cilium_bgp(NODES_AS, ROUTER_AS, ROUTER);
    let family = |afi| json!({"afi": afi, "safi": "unicast", "advertisements": {"matchLabels": {"advertise": "bgp"}}});
    // With Cilium's default hold time, only the MED can remove a next hop in time.
    objects[1]["spec"] = json!({"timers": {"holdTimeSeconds": 90}, "families": [family("ipv4"), family("ipv6")]});
    let pods = json!({"advertisementType": "PodCIDR", "attributes": {"communities": {"standard": ["65000:99"]}}});
    objects[2]["spec"]["advertisements"] = json!([objects[2]["spec"]["advertisements"][0], pods]);
    let mut add = |kind: &str, name: &str, spec: Value| {
        objects.push(json!({"apiVersion": "cilium.io/v2", "kind": kind, "metadata": {"name": name}, "spec": spec}));
    };
    add("CiliumLoadBalancerIPPool", "lan", json!({"blocks": [{"cidr": SERVICES[0]}]}));
    for node in NODES {
        add("CiliumNode", &format!("n{node}"), json!({"ipam": {"podCIDRs": pod_cidrs(node)}}));
    }
    objects.push(cilium_config("native"));
    definitions
        .extend(["CiliumLoadBalancerIPPool", "CiliumNode"].map(|kind| definition("cilium.io", &["v2"], kind, false)));
    let mut installation = Installation { definitions, objects, ..installation::cilium() };
    installation.services.retain(|service| service.name == SERVICE);
    installation.services[0].address = VIP;
    installation
}

fn cilium_config(acceleration: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "cilium-config", "namespace": "kube-system"},
        "data": {"enable-bgp-control-plane": "true", "ipam": "cluster-pool", "bpf-lb-acceleration": acceleration},
    })
}

/// Returns the BIRD configuration that advertises what Cilium would on `node`.
fn speaker(node: &Node) -> String {
    let ([v4, v6], address, next_hop) = (pod_cidrs(node.number), node.address, lan_v6(node.address));
    let vip = if BACKENDS.contains(&node.number) { format!("route {VIP}/32 blackhole;") } else { String::new() };
    format!(
        "router id {address}; protocol device {{}}
         protocol static {{ ipv4; route {v4} blackhole; {vip} }}
         protocol static {{ ipv6; route {v6} blackhole; }}
         protocol bgp {{
             local as {NODES_AS}; neighbor {ROUTER} as {ROUTER_AS}; connect delay time 1; connect retry time 2;
             error wait time 1, 2; ipv4 {{ import none; export all; }};
             ipv6 {{ import none; export all; next hop address {next_hop}; }};
         }}"
    )
}

/// Returns the routes that the router must have through `node`.
fn routes_through(node: u8) -> Vec<Route> {
    let vip = BACKENDS.contains(&node).then(|| VIP.to_string());
    pod_cidrs(node).into_iter().chain(vip).map(|prefix| (prefix, node)).collect()
}

/// Returns the node that has the address `gateway`. The router prefers a link-local next hop if it receives one.
fn node_of(gateway: &Value) -> anyhow::Result<u8> {
    let has_address = |node: &u8| {
        let (v4, link_local) = (node_address(*node), format!("fe80::19:96ff:fe00:{:x}", node_mac(*node).0[5]));
        [v4.to_string(), lan_v6(v4).to_string(), link_local].iter().any(|address| gateway == address)
    };
    NODES.into_iter().find(has_address).with_context(|| format!("{gateway} is not a node"))
}

impl Site {
    fn new(scope: &Scope, installation: &Installation) -> anyhow::Result<Self> {
        let mut cluster = Cluster::without_agents(scope.run, Shape::default())?;
        let far = Far::new(&cluster.lab, 1_500)?;
        far.router.sysctl("ipv4/fib_multipath_hash_policy", "1")?;
        // A redirect would let the nodes bypass the router.
        far.router.text("nft table inet redirects { chain out { type filter hook output priority 0 ; icmp type redirect drop ; icmpv6 type nd-redirect drop ; } ; }")?;
        let router = Daemon::Frr.start(&cluster, &far, false)?.undisturbed()?;
        let pods = cluster.add_pods(&NODES)?;
        for node in &cluster.lab.nodes {
            let through_router = |other: u8| {
                [
                    format!("route replace 10.244.{other}.0/24 via {ROUTER}"),
                    format!("route replace fd00:244:{other}::/64 via {}", lan_v6(ROUTER)),
                ]
            };
            let others = NODES.into_iter().filter(|other| *other != node.number);
            node.namespace.ip(&others.flat_map(through_router).collect::<Vec<_>>())?;
        }
        let terminal = install(&cluster, installation)?;
        let local = json!({"spec": {"externalTrafficPolicy": "Local"}});
        cluster.api().merge(Kind::Service, (Some(NAMESPACE), SERVICE), local, false)?;
        cluster.set_pods(SERVICE, &pods[..BACKENDS.len()])?;
        let mut site =
            Self { speakers: vec![], xdp_programs: vec![], terminal, routed: Routed { router, far, cluster } };
        site.react()?;
        Ok(site)
    }

    /// Runs commands that `migrate` printed, and lets Cilium react.
    fn run<'c>(&mut self, commands: impl Iterator<Item = &'c str>) -> anyhow::Result<()> {
        run(&self.terminal, commands)?;
        self.react()
    }

    fn ensure_truthful(&self, step: &str) -> anyhow::Result<()> {
        verdicts::ensure_truthful(&self.routed.cluster, &self.routed.far.client, step)
    }

    /// Does what Cilium would do about its objects and Helm values.
    fn react(&mut self) -> anyhow::Result<()> {
        let lab = &self.routed.cluster.lab;
        if self.terminal.run("kubectl get ciliumbgpclusterconfigs -o name")?.is_empty() {
            self.speakers.clear();
        } else if self.speakers.is_empty() {
            let start = |node: &Node| Router::bird(lab, &node.namespace, &speaker(node));
            self.speakers = lab.nodes.iter().map(start).collect::<anyhow::Result<_>>()?;
        }
        let values = self.terminal.run("grep -rhs = values || true")?;
        let is_disabled = values.contains("loadBalancer.acceleration=disabled");
        if is_disabled == self.xdp_programs.is_empty() {
            return Ok(());
        }
        if is_disabled {
            ensure!(values.contains("rollOutCiliumPods=true"), "Cilium does not restart: {values}");
            ensure!(values.contains("maxUnavailable=1"), "Cilium restarts on several nodes at once: {values}");
            self.xdp_programs.clear();
        } else {
            let attach = |node: &Node| Foreign::named(&node.namespace, "eth0", Place::Xdp, "cil_xdp_entry");
            self.xdp_programs = lab.nodes.iter().map(attach).collect::<anyhow::Result<_>>()?;
        }
        let config = cilium_config(if is_disabled { "disabled" } else { "native" });
        self.terminal.run(&format!("kubectl apply --server-side -f - <<< '{config}'"))?;
        self.set_load_balancer(!is_disabled)
    }

    /// Adds or removes the rules that forward the VIP to the local pod. Without them, only announcer can serve it.
    fn set_load_balancer(&self, forwards: bool) -> anyhow::Result<()> {
        let cluster = &self.routed.cluster;
        for (node, pod) in cluster.lab.nodes.iter().zip(&cluster.pods).take(BACKENDS.len()) {
            let hook = "type nat hook prerouting priority dstnat ;";
            let rule = format!("ip daddr {VIP} tcp dport 80 dnat to {}:{POD_PORT} ;", pod.address);
            let add = format!("nft table ip cilium {{ chain in {{ {hook} {rule} }} ; }}");
            node.namespace.text(if forwards { &add } else { "nft delete table ip cilium" })?;
        }
        Ok(())
    }

    /// Waits until the Service is in this forwarding mode on every node.
    fn wait_mode(&self, mode: &str) -> anyhow::Result<()> {
        self.routed.cluster.agents.values().try_for_each(|agent| {
            wait_for(&format!("the Service is in {mode} mode"), WITHIN, || {
                Ok(agent.reconciled_services()?[0]["forwarding"]["mode"] == mode)
            })
        })
    }

    /// Returns the routes that the router has learned over BGP.
    fn routes(&self) -> anyhow::Result<BTreeSet<Route>> {
        let mut routes = BTreeSet::new();
        for family in ["-4", "-6"] {
            let table = self.routed.far.router.text(&format!("ip -j {family} route show proto bgp"))?;
            for route in items(&serde_json::from_str(&table)?) {
                let next_hops = items(&route["nexthops"]).chain([route]).filter_map(|hop| hop.get("gateway"));
                for gateway in next_hops {
                    routes.insert((route["dst"].as_str().unwrap_or_default().to_owned(), node_of(gateway)?));
                }
            }
        }
        Ok(routes)
    }

    /// Waits until `program` has the only session of each of `nodes`, the router has exactly the expected routes through
    /// them, and their pods and the Service are reachable.
    fn wait_routes(&self, nodes: &[u8], program: &str) -> anyhow::Result<()> {
        let Routed { cluster, far, .. } = &self.routed;
        for node in nodes {
            wait_for(&format!("{program} has the only session of n{node}"), WITHIN, || {
                let sockets = cluster
                    .lab
                    .node(*node)
                    .namespace
                    .text("ss -Htnp state established ( dport = :179 or sport = :179 )")?;
                ensure!(sockets.lines().count() == 1 && sockets.contains(program), "{sockets}");
                Ok(true)
            })?;
        }
        // The router keeps a failed node's routes until its hold timer expires.
        let failed: Vec<Route> =
            NODES.into_iter().filter(|node| !nodes.contains(node)).flat_map(routes_through).collect();
        let expected: BTreeSet<Route> = nodes.iter().copied().flat_map(routes_through).collect();
        wait_for("the router has all routes", WITHIN, || {
            let routes = self.routes()?;
            ensure!(routes.iter().filter(|route| !failed.contains(route)).eq(&expected), "{routes:?}");
            Ok(true)
        })?;
        let pod = |node: &u8| &cluster.pods[usize::from(*node) - 1];
        let (first, others) = nodes.split_first().context("no nodes")?;
        let addresses = others.iter().map(|node| pod(node).address);
        let targets = addresses.flat_map(|v4| [SocketAddr::from((v4, POD_PORT)), (pod_v6(v4), POD_PORT).into()]);
        let requests = targets.map(|to| (&pod(first).namespace, to)).chain([(&far.client, (VIP, 80).into())]);
        for (from, to) in requests {
            wait_until(&format!("{to} answers"), WITHIN, || Ok(fetch(from, to, FETCH_TIMEOUT).ok()))?;
        }
        Ok(())
    }

    /// Cuts the power of n1, which has one of the Service's pods. Returns for how long new connections failed.
    fn fail_first_node(&mut self) -> anyhow::Result<Duration> {
        self.routed.wait_watched()?;
        let clients = Clients::start(&self.routed.far.client, (VIP, 80).into(), 40)?;
        self.routed.cluster.power_off("n1", Carrier::Kept)?;
        self.routed.wait_next_hops(VIP.into(), &[2])?;
        clients.wait_recovered()?;
        let stopped = ["p1-1".to_owned()];
        clients.give_up(&stopped);
        clients.wait_progress()?;
        let impact = clients.finish(&stopped)?;
        impact.ensure_none_broken()?;
        ensure!(impact.lost_with_pod > 0, "n1 served no connection");
        Ok(impact.outage())
    }
}
