//! Migrates a BGP cluster from Cilium and back through Git, although its API server is reachable only through a
//! Service.
//!
//! kubectl, the plugin and the GitOps loop run two routers away from the nodes. Cilium's stand-in consists of DNAT rules
//! for its datapath, and BIRD for its BGP speaker.

use std::{
    net::{IpAddr, Ipv4Addr},
    path::Path,
    time::Duration,
};

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use super::{
    agent_flags,
    git::{Repository, cilium_config},
    installation::{cilium_bgp, definition},
    items,
    verdicts::{ensure_truthful, wait_check_passes},
};
use crate::support::{
    bgp::{NODES_AS, ROUTER_AS, Routed, frr, router::Router},
    cluster::{Cluster, SYSTEM, plugin},
    kube::{
        Kind,
        objects::{self, NAMESPACE, State},
    },
    lab::{API_SERVER, Far, ROUTER, Shape},
    pages::Terminal,
    runner::Scope,
    wait::wait_for,
};

const WITHIN: Duration = Duration::from_secs(60);
const NODES: [u8; 2] = [1, 2];
const API_VIP: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 9);
/// The name, IP and class of each Service. The IPs are not the first of the pool, so a new allocation would differ.
const SERVICES: [(&str, Ipv4Addr, Option<&str>); 2] =
    [("kube-api", API_VIP, None), ("web", Ipv4Addr::new(10, 77, 0, 5), Some("io.cilium/bgp-control-plane"))];

/// The cluster, and the stand-ins that react to its objects.
struct Site {
    /// Cilium's speakers. Empty while Cilium has no BGP configuration.
    speakers: Vec<Router>,
    /// The flags of the running agents, or `None` if announcer is not installed.
    flags: Option<Vec<String>>,
    /// A shell with direct access to the API server, for the stand-ins.
    inside: Terminal,
    routed: Routed,
}

pub(super) fn migrate(scope: &mut Scope) -> anyhow::Result<()> {
    let (mut site, mut declared) = Site::new(scope)?;
    let mut remote = site.remote(&site.routed.cluster.control.kubeconfig)?;
    remote.prelude = "kubectl() { command kubectl --request-timeout=5s \"$@\"; }".to_owned();
    ensure!(remote.run("kubectl get nodes").is_err(), "the API server is reachable without a BGP route");
    site.react()?;
    wait_for("the API server is reachable through Cilium", WITHIN, || remote.run("kubectl get nodes").map(|_| true))?;
    let report = preflight(&site)?;

    site.routed.cluster.control.apply_manifests()?;
    site.routed.cluster.restart_agents(&[])?;
    site.flags = Some(vec![]);
    // Server-side apply merges this with the installed DaemonSet.
    declared.push(json!({
        "apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": "announcer", "namespace": SYSTEM},
        "spec": {"template": {"spec": {"containers": [{"name": "announcer"}]}}},
    }));
    let repository = Repository::start(&site.routed.cluster, &remote, &declared)?;
    site.settle(&repository)?;

    let commits: Vec<&Value> = items(&report["commits"]).collect();
    ensure!(commits.len() == 4, "{report}");
    for (commit, (is_adopted, sessions)) in commits.iter().zip([(false, 0), (true, 0), (true, 0), (true, NODES.len())])
    {
        repository.commit(commit)?;
        site.settle(&repository).with_context(|| format!("after {}", commit["directory"]))?;
        let checks = items(&commit["verify"]["commands"]).filter_map(Value::as_str);
        for check in checks.filter(|check| check.contains(" wait ") || check.contains(" get ")) {
            wait_for(check, WITHIN, || remote.run(check).map(|_| true))?;
        }
        ensure!(site.routed.cluster.lease(API_VIP)?.is_some() == is_adopted, "after {}", commit["directory"]);
        site.wait_sessions(sessions)?;
        ensure_truthful(&site.routed.cluster, &site.routed.far.client, &commit["directory"].to_string())?;
    }
    wait_check_passes(&site.routed.cluster)?;
    ensure!(site.speakers.is_empty(), "Cilium's speakers still run");
    site.routed.wait_next_hops(API_VIP.into(), &NODES)?;
    // Without Cilium's datapath, only announcer can forward the requests.
    site.set_cilium_datapath(false)?;
    wait_for("the API server is reachable through announcer", WITHIN, || {
        remote.run("kubectl get nodes").map(|_| true)
    })?;
    site.set_cilium_datapath(true)?;

    for commit in commits.iter().rev() {
        repository.revert(commit)?;
        let step = format!("reverting {}", commit["directory"]);
        site.settle(&repository).with_context(|| format!("after {step}"))?;
        ensure_truthful(&site.routed.cluster, &site.routed.far.client, &step)?;
    }
    let cluster = &mut site.routed.cluster;
    ensure!(cluster.api().list(Kind::Pool, None)?.is_empty(), "announcer's pool was not pruned");
    ensure!(cluster.lease(SERVICES[1].1)?.is_none(), "announcer still serves the Service with Cilium's class");
    cluster.agents.values_mut().try_for_each(|agent| agent.terminate(WITHIN).map(drop))?;
    site.flags = None;
    // Without its pinned programs, announcer's datapath no longer receives the requests.
    for node in &site.routed.cluster.lab.nodes {
        site.inside.run(&format!("rm -r '{}'/*", site.routed.cluster.lab.bpffs(node).display()))?;
    }
    site.settle(&repository).context("after announcer was removed")?;
    site.routed.wait_next_hops(API_VIP.into(), &NODES)
}

/// Runs the plugin before announcer's CRDs exist: first without permissions, then with a role that can only list.
fn preflight(site: &Site) -> anyhow::Result<Value> {
    site.inside.run("kubectl create serviceaccount reader")?;
    let reader = site.remote(&site.routed.cluster.control.kubeconfig_of((NAMESPACE, "reader"), "reader")?)?;
    let plugin = plugin::binary()?.canonicalize()?;
    let command = format!("'{}' migrate --from cilium --output-dir migration --output json", plugin.display());
    let denied = reader.run(&command).err().context("a user without a role read the cluster")?.to_string();
    ensure!(["403", "services", "ciliumbgpclusterconfigs"].iter().all(|fact| denied.contains(fact)), "{denied}");
    site.inside.run(
        "kubectl create clusterrole reader --verb=list --resource='*.*'
        kubectl create clusterrolebinding reader --clusterrole=reader --serviceaccount=default:reader",
    )?;
    let mut report = Value::Null;
    wait_for("migrate succeeds with a read-only role", WITHIN, || {
        report = serde_json::from_str(&reader.run(&command)?)?;
        Ok(true)
    })?;
    let found =
        items(&report["services"]).map(|one| json!([one["ips"], one["forwarding"], one["bgp"], one["apiServer"]]));
    ensure!(found.eq(SERVICES.map(|(_, ip, _)| json!([[ip], "dsr", true, ip == API_VIP]))), "{}", report["services"]);
    ensure!(reader.run(&command).is_err(), "a second run overwrote the files");
    Ok(report)
}

impl Site {
    /// Creates the cluster with Cilium's objects. Also returns the objects that Git declares.
    fn new(scope: &Scope) -> anyhow::Result<(Self, Vec<Value>)> {
        let mut cluster = Cluster::bare(scope.run, Shape { nodes: 2, clients: 1 })?;
        let far = Far::new(&cluster.lab, 1_500)?;
        far.client.ip(&["route add unreachable 10.25.150.0/24".to_owned()])?;
        let router = Router::frr(&cluster.lab, &far.router, &frr("")?)?;
        cluster.add_pods(&NODES)?;
        // Each pod relays to the API server, which runs on the LAN.
        for (node, pod) in cluster.lab.nodes.iter().zip(&cluster.pods) {
            cluster.lab.lan.ip(&[format!("route add {} via {}", pod.address, node.address)])?;
            pod.namespace.sysctl("ipv4/ip_forward", "1")?;
            for line in [
                "nft add table ip relay",
                "nft add chain ip relay in { type nat hook prerouting priority dstnat ; }",
                "nft add chain ip relay out { type nat hook postrouting priority srcnat ; }",
                &format!("nft add rule ip relay in tcp dport 6443 dnat to {API_SERVER}"),
                "nft add rule ip relay out ct status dnat masquerade",
            ] {
                pod.namespace.text(line)?;
            }
        }
        let (mut definitions, mut declared) = cilium_bgp(NODES_AS, ROUTER_AS, ROUTER);
        definitions.push(definition("cilium.io", &["v2"], "CiliumLoadBalancerIPPool", false));
        declared.push(cilium_config(true));
        declared.push(json!({
            "apiVersion": "cilium.io/v2", "kind": "CiliumLoadBalancerIPPool", "metadata": {"name": "routed"},
            "spec": {"blocks": [{"cidr": "10.77.0.0/24"}]},
        }));
        declared.extend(SERVICES.map(|(name, ip, class)| {
            let mut service = objects::service(name);
            (service["apiVersion"], service["spec"]["loadBalancerClass"]) = (json!("v1"), json!(class));
            if ip == API_VIP {
                service["spec"]["ports"] = json!([{"name": "https", "port": 6443}]);
            }
            service
        }));
        let inside = Terminal::new(&cluster)?;
        super::create(&inside, "definitions.json", &definitions)?;
        super::create(&inside, "declared.json", &declared)?;
        let pods: Vec<_> = cluster.pods.iter().map(|pod| (pod, State::Ready)).collect();
        for (name, ip, _) in SERVICES {
            let mut slice = objects::slice(name, &pods);
            if ip == API_VIP {
                slice["ports"] = json!([{"name": "https", "protocol": "TCP", "port": 6443}]);
            }
            cluster.api().apply(&slice)?;
            let status = json!({"status": {"loadBalancer": {"ingress": [{"ip": ip}]}}});
            cluster.api().merge(Kind::Service, (Some(NAMESPACE), name), status, true)?;
        }
        let site = Self { speakers: vec![], flags: None, inside, routed: Routed { router, far, cluster } };
        site.set_cilium_datapath(true)?;
        Ok((site, declared))
    }

    /// Returns a shell on the remote client, with a copy of `kubeconfig` that points at the Service.
    fn remote(&self, kubeconfig: &Path) -> anyhow::Result<Terminal> {
        let mut terminal = self.inside.on(&self.routed.far.client);
        terminal.kubeconfig = kubeconfig.with_extension("remote");
        std::fs::copy(kubeconfig, &terminal.kubeconfig)?;
        terminal.run(&format!(
            "kubectl config set-cluster \"$(kubectl config view -o jsonpath='{{.clusters[0].name}}')\" \
             --server=https://{API_VIP}:6443 --tls-server-name=kubernetes"
        ))?;
        Ok(terminal)
    }

    fn set_cilium_datapath(&self, forwards: bool) -> anyhow::Result<()> {
        let cluster = &self.routed.cluster;
        for (node, pod) in cluster.lab.nodes.iter().zip(&cluster.pods) {
            node.namespace.text("nft add table ip cilium")?;
            node.namespace.text("nft add chain ip cilium in { type nat hook prerouting priority dstnat ; }")?;
            node.namespace.text(&if forwards {
                format!("nft add rule ip cilium in ip daddr {API_VIP} tcp dport 6443 dnat to {}", pod.address)
            } else {
                "nft flush chain ip cilium in".to_owned()
            })?;
        }
        Ok(())
    }

    /// Does what Cilium and the kubelets would do about the current objects. Fails if a Service has lost its IP, or if
    /// Cilium would release it or withdraw its route while it has a session.
    fn react(&mut self) -> anyhow::Result<()> {
        let cluster = &mut self.routed.cluster;
        for (name, ip, _) in SERVICES {
            ensure!(cluster.addresses(name)? == [IpAddr::from(ip)], "Service {name} has lost {ip}");
        }
        let kinds = "ciliumloadbalancerippools,ciliumbgpclusterconfigs,ciliumbgppeerconfigs,ciliumbgpadvertisements";
        let names = self.inside.run(&format!("kubectl get {kinds} -o name"))?;
        for kind in ["ciliumloadbalancerippool", "ciliumbgppeerconfig", "ciliumbgpadvertisement"] {
            ensure!(names.contains(kind), "Cilium's {kind} was removed");
        }
        if !names.contains("ciliumbgpclusterconfig") {
            self.speakers.clear();
        } else if self.speakers.is_empty() {
            for node in &cluster.lab.nodes {
                let configuration = format!(
                    "router id {}; protocol device {{}} protocol static {{ ipv4; route {API_VIP}/32 blackhole; }}
                     protocol bgp {{
                         local as {NODES_AS}; neighbor {ROUTER} as {ROUTER_AS}; connect delay time 1;
                         connect retry time 2; error wait time 1, 2; ipv4 {{ import none; export all; }};
                     }}",
                    node.address
                );
                self.speakers.push(Router::bird(&cluster.lab, &node.namespace, &configuration)?);
            }
        }
        let Some(running) = &mut self.flags else { return Ok(()) };
        let flags = agent_flags(&self.inside)?;
        if flags != *running {
            // A rolling update, during which the agents have different settings.
            for node in NODES {
                cluster.start_agent(node, &flags.iter().map(String::as_str).collect::<Vec<_>>())?;
                cluster.wait_agents()?;
            }
            *running = flags;
        }
        Ok(())
    }

    /// Waits until the newest commit is applied, and then until it is applied twice more after the stand-ins have
    /// reacted. That is possible only if the API server is still reachable through the Service.
    fn settle(&mut self, repository: &Repository) -> anyhow::Result<()> {
        let revision = repository.head()?;
        for more in [1, 2] {
            let target = repository.times_applied(&revision) + more;
            let applied =
                wait_for("the loop applies the commit", WITHIN, || Ok(repository.times_applied(&revision) >= target));
            applied.with_context(|| repository.log_end())?;
            self.react()?;
        }
        Ok(())
    }

    fn wait_sessions(&self, expected: usize) -> anyhow::Result<()> {
        wait_for(&format!("announcer has {expected} BGP sessions"), WITHIN, || {
            let config = self.routed.cluster.api().get(Kind::BgpCluster, None, "lan")?.unwrap_or_default();
            Ok(config["status"]["sessions"].as_u64().unwrap_or_default() == u64::try_from(expected)?)
        })
    }
}
