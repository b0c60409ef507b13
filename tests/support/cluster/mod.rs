//! A test cluster on the lab's LAN, consisting of an API server, agents, and Services with pods.

pub(crate) mod agent;
pub mod cilium;
mod kubelet;
pub(crate) mod plugin;
mod power;

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    process::Output,
    time::Duration,
};

pub(crate) use agent::set_clock;
pub use agent::{Agent, Build};
use announcer_core::names;
use anyhow::{Context, ensure};
pub use plugin::Plugin;
pub use power::Carrier;
use serde_json::{Value, json};

use crate::support::{
    kube::{
        Api, ControlPlane, Kind, KubeProxy, Rules,
        objects::{self, NAMESPACE, State},
    },
    lab::{Lab, Node, Pod, RunId, Shape},
    wait::{wait_for, wait_until},
};

/// The namespace of announcer's Leases.
pub const SYSTEM: &str = names::NAMESPACE;

/// The agent flags that force native XDP.
pub const NATIVE_XDP: &[&str] = &["--attach-mode", "native"];
/// Agent flags that select XDP on a physical NIC, even if its link resets.
pub const PREFER_XDP: &[&str] = &["--attach-mode", "prefer-xdp"];

/// Maximum time for an agent to become ready. The verifier needs seconds of CPU time for each agent, and a dozen agents
/// may start at once on two cores.
pub const READY_TIMEOUT: Duration = Duration::from_secs(90);
/// Maximum time for a Service to be assigned an IP.
const ASSIGNMENT_TIMEOUT: Duration = Duration::from_secs(20);

/// A test cluster: a lab network with an API server, announcer's manifests, pods and agents. The agents are keyed by
/// node name.
#[derive(Debug)]
pub struct Cluster {
    // Fields are dropped in this order, so agents and pods stop before their lab is removed.
    pub agents: BTreeMap<String, Agent>,
    /// Flags that every agent gets, in addition to the flags that are passed when an individual agent is started.
    pub flags: &'static [&'static str],
    pub pods: Vec<Pod>,
    /// The nodes that run kube-proxy, each with its process unless the node is powered off.
    pub(crate) kube_proxies: BTreeMap<String, Option<KubeProxy>>,
    pub control: ControlPlane,
    pub lab: Lab,
}

impl Cluster {
    /// Creates a LAN, an API server with announcer's manifests, and Nodes. Starts no agents.
    pub fn without_agents(run: RunId, shape: Shape) -> anyhow::Result<Self> {
        let cluster = Self::bare(run, shape)?;
        cluster.control.apply_manifests()?;
        Ok(cluster)
    }

    /// Creates a LAN, an API server and Nodes, without installing announcer.
    pub fn bare(run: RunId, shape: Shape) -> anyhow::Result<Self> {
        let lab = Lab::new(run, shape)?;
        let control = ControlPlane::start(&lab)?;
        for node in &lab.nodes {
            control.api.apply(&objects::node(node))?;
            control.api.merge(Kind::Node, (None, &node.name), objects::node_status(node.address, true), true)?;
        }
        Ok(Self { agents: BTreeMap::new(), flags: &[], pods: Vec::new(), kube_proxies: BTreeMap::new(), control, lab })
    }

    /// Creates a cluster with a ready agent on every node, an IP pool (10.25.150.200 to .230) and a catch-all
    /// L2AnnouncementPolicy.
    pub fn new(run: RunId, shape: Shape) -> anyhow::Result<Self> {
        let mut cluster = Self::without_agents(run, shape)?;
        cluster.start()?;
        Ok(cluster)
    }

    /// Makes all agents that are started from now on use native XDP, and prepares the LAN for that.
    pub fn force_xdp(&mut self) -> anyhow::Result<()> {
        self.set_flags(NATIVE_XDP)
    }

    /// Sets [`Self::flags`]. If they force native XDP, prepares the LAN for that.
    pub fn set_flags(&mut self, flags: &'static [&'static str]) -> anyhow::Result<()> {
        self.flags = flags;
        if flags.windows(2).any(|flag| flag == NATIVE_XDP) { self.lab.prepare_for_xdp() } else { Ok(()) }
    }

    /// Moves a node to its own subnet behind the LAN's gateway. Its agent must not be running yet.
    pub fn route_node(&mut self, number: u8) -> anyhow::Result<()> {
        let address = self.lab.route_node(number)?;
        let status = objects::node_status(address, true);
        self.api().merge(Kind::Node, (None, &self.lab.node(number).name), status, true).map(drop)
    }

    /// Adds the pool, policy and agents of [`Cluster::new`] to a cluster without agents.
    pub fn start(&mut self) -> anyhow::Result<()> {
        self.start_pool()?;
        self.control.api.apply(&objects::policy("all"))?;
        self.restart_agents(&[])
    }

    /// Creates only the IP pool. Without an L2AnnouncementPolicy, every node is a leader candidate for every VIP.
    pub fn start_pool(&self) -> anyhow::Result<()> {
        let block = json!([{"start": pool_address(0).to_string(), "stop": pool_address(30).to_string()}]);
        self.control.api.apply(&objects::pool("lan", block)).map(drop)
    }

    /// Starts or restarts all agents with `extra` flags and waits until they are ready.
    pub fn restart_agents(&mut self, extra: &[&str]) -> anyhow::Result<()> {
        for number in (1..).take(self.lab.nodes.len()) {
            self.start_agent(number, extra)?;
        }
        self.wait_agents()
    }

    #[must_use]
    pub fn api(&self) -> &Api {
        &self.control.api
    }

    /// Starts or restarts the agent of node `number` with `extra` flags, without waiting for it.
    pub fn start_agent(&mut self, number: u8, extra: &[&str]) -> anyhow::Result<()> {
        self.start_build(Build::Usual, number, extra)
    }

    /// Starts or restarts a node's agent from `build`, with `extra` flags, without waiting for it.
    pub fn start_build(&mut self, build: Build, number: u8, extra: &[&str]) -> anyhow::Result<()> {
        let node = self.lab.node(number);
        let flags = [self.flags, extra].concat();
        let agent = match self.agents.remove(&node.name) {
            Some(agent) => agent.replace(build, &self.lab, node, &flags)?,
            None => Agent::start_build(build, &self.lab, node, &self.control.agent_kubeconfig(&node.name)?, &flags)?,
        };
        self.agents.insert(node.name.clone(), agent);
        Ok(())
    }

    /// Replaces a node's agent with another build, started with `extra` flags, without waiting for it.
    pub fn replace_agent(&mut self, node: &str, build: Build, extra: &[&str]) -> anyhow::Result<()> {
        let agent = self.agents.remove(node).with_context(|| format!("no agent runs on {node}"))?;
        let agent = agent.replace(build, &self.lab, self.node(node)?, &[self.flags, extra].concat())?;
        self.agents.insert(node.to_owned(), agent);
        Ok(())
    }

    /// Starts kube-proxy on a node, now and after each boot, without waiting for it.
    pub fn start_kube_proxy(&mut self, node: &str) -> anyhow::Result<()> {
        let proxy = KubeProxy::start(&self.lab, &self.control, self.node(node)?, Rules::Iptables)?;
        self.kube_proxies.insert(node.to_owned(), Some(proxy));
        Ok(())
    }

    /// Runs `announcer <arguments>` with administrator credentials on a LAN host.
    pub fn announcer(&self, arguments: &[&str]) -> anyhow::Result<Output> {
        let mut command = agent::command(&self.lab.lan, Build::Usual)?;
        command.env("KUBECONFIG", &self.control.kubeconfig).args(arguments);
        command.output().context("running announcer")
    }

    /// Waits until all started agents are ready.
    pub fn wait_agents(&mut self) -> anyhow::Result<()> {
        self.agents.values_mut().try_for_each(|agent| agent.wait_ready(READY_TIMEOUT))
    }

    /// Returns the agent on the named node.
    pub fn agent(&mut self, node: &str) -> anyhow::Result<&mut Agent> {
        self.agents.get_mut(node).with_context(|| format!("no agent runs on {node}"))
    }

    /// Returns the named node.
    pub fn node(&self, name: &str) -> anyhow::Result<&Node> {
        self.lab.nodes.iter().find(|n| n.name == name).with_context(|| format!("there is no node {name}"))
    }

    /// Starts a pod on each listed node and returns their indices in `pods`. A node may be listed more than once.
    pub fn add_pods(&mut self, nodes: &[u8]) -> anyhow::Result<Vec<usize>> {
        let mut places = Vec::new();
        for number in nodes {
            let node = self.lab.node(*number);
            let taken = (1..u8::MAX)
                .find(|n| !self.pods.iter().any(|p| p.address == crate::support::lab::pod_address(*number, *n)));
            self.pods.push(Pod::start(&self.lab, node, taken.context("no pod address is free")?)?);
            places.push(self.pods.len() - 1);
        }
        Ok(places)
    }

    /// Creates a Service with these pods as endpoints, waits until it has a load balancer IP, and returns that IP.
    pub fn serve(&self, name: &str, pods: &[usize]) -> anyhow::Result<Ipv4Addr> {
        self.api().apply(&objects::service(name))?;
        self.set_pods(name, pods)?;
        self.address(name, ASSIGNMENT_TIMEOUT)
    }

    /// Sets these pods as the Service's ready endpoints.
    pub fn set_pods(&self, service: &str, pods: &[usize]) -> anyhow::Result<()> {
        let pods: Vec<_> = pods.iter().map(|at| (&self.pods[*at], State::Ready)).collect();
        self.api().apply(&objects::slice(service, &pods)).map(drop)
    }

    /// Deletes a Service and its EndpointSlice, and waits until its IP is released.
    pub fn remove(&self, service: &str) -> anyhow::Result<()> {
        let address = self.ingress(service)?;
        self.api().delete(Kind::EndpointSlice, Some(NAMESPACE), &format!("{service}-lab"))?;
        self.api().delete(Kind::Service, Some(NAMESPACE), service)?;
        if let Some(address) = address {
            wait_until("the deleted Service's IP is released", Duration::from_secs(20), || {
                Ok(self.lease(address)?.is_none().then_some(()))
            })?;
        }
        Ok(())
    }

    /// Waits until the Service has a load balancer IP and returns it.
    pub fn address(&self, service: &str, limit: Duration) -> anyhow::Result<Ipv4Addr> {
        wait_until(&format!("Service {service} has an address"), limit, || self.ingress(service))
            .with_context(|| format!("its status: {}", self.service_status(service).unwrap_or_default()))
    }

    /// Returns the Service's first load balancer IP (`status.loadBalancer.ingress[0].ip`), if any.
    pub fn ingress(&self, service: &str) -> anyhow::Result<Option<Ipv4Addr>> {
        let status = self.service_status(service)?;
        Ok(status["loadBalancer"]["ingress"][0]["ip"].as_str().map(str::parse).transpose()?)
    }

    /// Returns all IPs in the Service's `status.loadBalancer.ingress`, in order.
    pub fn addresses(&self, service: &str) -> anyhow::Result<Vec<IpAddr>> {
        let status = self.service_status(service)?;
        let ingress = status["loadBalancer"]["ingress"].as_array().cloned().unwrap_or_default();
        ingress.iter().filter_map(|one| one["ip"].as_str()).map(|ip| Ok(ip.parse()?)).collect()
    }

    /// Returns the Service's status, or JSON null if the Service does not exist.
    pub fn service_status(&self, service: &str) -> anyhow::Result<Value> {
        Ok(self.api().get(Kind::Service, Some(NAMESPACE), service)?.map_or(Value::Null, |s| s["status"].clone()))
    }

    /// Returns the status, reason and message of the Service's IPAM condition.
    pub fn condition(&self, service: &str) -> anyhow::Result<Option<(String, String, String)>> {
        let status = self.service_status(service)?;
        let found = status["conditions"]
            .as_array()
            .and_then(|all| all.iter().find(|c| c["type"] == names::CONDITION_IPAM))
            .map(|c| ["status", "reason", "message"].map(|key| c[key].as_str().unwrap_or_default().to_owned()));
        Ok(found.map(|[status, reason, message]| (status, reason, message)))
    }

    /// Returns the VIP's Lease, or `None` if no Service has the IP.
    pub fn lease(&self, vip: impl Into<IpAddr>) -> anyhow::Result<Option<Value>> {
        let lease = self.api().get(Kind::Lease, Some(SYSTEM), &names::vip_lease(vip.into()))?;
        Ok(lease.filter(|lease| lease["metadata"]["annotations"][names::RELEASED_ANNOTATION].is_null()))
    }

    /// Waits until the VIP's Lease has a holder and returns that node's name.
    pub fn leader(&self, vip: impl Into<IpAddr>) -> anyhow::Result<String> {
        let vip = vip.into();
        wait_until(&format!("{vip} has a leader"), Duration::from_secs(20), || {
            Ok(self.lease(vip)?.and_then(|l| l["spec"]["holderIdentity"].as_str().map(str::to_owned)))
        })
    }

    /// Makes `node` the preferred leader of every VIP, so that it is the leader whenever it is eligible.
    ///
    /// Without this preference, a VIP moves to another node if all of its backend pods run on that node. A VIP that
    /// already has another leader takes seconds to move, so use [`Self::move_leader`] for it.
    pub fn pin_leader(&self, node: &str) -> anyhow::Result<()> {
        let mut policy = objects::policy("all");
        policy["spec"]["preferredNodes"] =
            json!([{"weight": 100, "selector": {"matchLabels": {"kubernetes.io/hostname": node}}}]);
        policy["spec"]["failback"] = "Auto".into();
        self.api().apply(&policy).map(drop)
    }

    /// Makes `node` the preferred leader of every VIP, and waits until it is the leader for `vips`.
    pub fn move_leader(&self, vips: &[IpAddr], node: &str) -> anyhow::Result<()> {
        self.pin_leader(node)?;
        wait_for(&format!("{node} is the leader for {vips:?}"), Duration::from_secs(60), || {
            Ok(vips.iter().all(|vip| self.leader(*vip).is_ok_and(|leader| leader == node)))
        })
    }

    /// Waits until a request to the VIP succeeds.
    pub fn wait_served(&self, vip: Ipv4Addr) -> anyhow::Result<()> {
        let to = SocketAddr::from((vip, 80));
        wait_until(&format!("{vip} answers"), Duration::from_secs(20), || {
            crate::support::lab::traffic::fetch(self.lab.client(), to, Duration::from_millis(500)).map(Some)
        })
        .map(drop)
    }

    /// Returns the type, reason and note of each Event that announcer has published about the named object.
    ///
    /// The API server publishes Events too, such as a Warning if its repair controller sees a new Service before the
    /// Service's IPAddress.
    pub fn events_about(&self, name: &str) -> anyhow::Result<Vec<(String, String, String)>> {
        let events = self.api().list(Kind::Event, None)?;
        Ok(events
            .iter()
            .filter(|e| e["regarding"]["name"] == name && e["reportingController"] == names::REPORTER)
            .map(|e| ["type", "reason", "note"].map(|key| e[key].as_str().unwrap_or_default().to_owned()))
            .map(|[kind, reason, note]| (kind, reason, note))
            .collect())
    }

    /// Prints the end of each agent's log to standard error.
    pub fn explain(&self) {
        for (node, agent) in &self.agents {
            let log = agent.log();
            let lines: Vec<&str> = log.lines().collect();
            eprintln!("--- agent on {node}, last lines:");
            for line in &lines[lines.len().saturating_sub(15)..] {
                eprintln!("{line}");
            }
        }
    }

    /// Keeps the cluster running after this value is dropped.
    pub fn keep(&mut self) -> anyhow::Result<()> {
        self.control.detach();
        self.pods.iter_mut().for_each(Pod::detach);
        self.agents.values_mut().for_each(Agent::detach);
        self.lab.keep()
    }

    /// Checks that no agent has exited.
    pub fn ensure_agents_run(&mut self) -> anyhow::Result<()> {
        for (node, agent) in &mut self.agents {
            ensure!(agent.ended()?.is_none(), "the agent on {node} exited: {}", agent.last_line());
        }
        Ok(())
    }
}

/// A block of IPv6 addresses on the lab's LAN, for pools.
pub const POOL_V6: &str = "fd00:25:150::200/120";

/// Returns the IP at zero-based index `number` in the pool that [`Cluster::new`] creates.
#[must_use]
pub fn pool_address(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 25, 150, 200 + number)
}
