//! A cluster of VM nodes. Each is on the lab's LAN and runs its own kernel, an agent and a pod.

use std::{
    collections::BTreeMap,
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use announcer_core::{hook_selection::AttachReason, state::Mac};
use announcer_kube::view::local::{InterfaceStatus, LocalNode};
use anyhow::{Context, ensure};
use serde_json::{Value, json};

use super::{
    accelerator::Accelerator,
    kernel::Kernel,
    machine::{Machine, Model, Nics, Place, VmConfig},
    protocol::Order,
};
use crate::support::{
    cluster::{
        Cluster,
        agent::{get, log_filter, peer_key},
        pool_address,
    },
    kube::{Kind, objects},
    lab::{NODE_SYSCTLS, Node, Shape, pod_address, wire},
    runner::Scope,
    wait::{wait_for, wait_until},
};

const MODULES: &[&str] = &["virtio_pci", "veth", "sch_ingress", "cls_bpf", "8021q", "bonding", "bridge"];
/// Host binaries to copy into each VM node. `apparmor_parser` is needed to load AppArmor profiles.
const PROGRAMS: &[&str] = &["ip", "apparmor_parser"];
/// Default timeout for waiting on a VM node. It is long because emulated CPUs are slow and share the host's cores.
pub(super) const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for loading the datapath and waiting for an XDP time slot. Under emulation on a busy host, a load has taken
/// 40 s.
pub(super) const ATTACH_TIMEOUT: Duration = Duration::from_secs(300);
/// The Service label whose value names the node that should announce the Service's VIP.
pub(super) const LED_BY: &str = "lab.example/led-by";
/// Port of the agent's metrics and health endpoints.
const PORT: u16 = 7962;

/// A test cluster whose nodes are virtual machines.
pub(super) struct Nodes {
    /// The running VMs by node name. Declared first, so that they stop before the LAN is removed.
    running: BTreeMap<String, Machine>,
    /// The kernel of each node, in node order.
    kernels: Vec<Kernel>,
    hardware: Hardware,
    accelerator: Accelerator,
    logs: PathBuf,
    pub(super) cluster: Cluster,
}

/// The virtual hardware of each node.
#[derive(Debug, Clone, Copy)]
pub(super) struct Hardware {
    /// Number of NICs, named `eth0` and so on.
    pub(super) nics: u8,
    /// Number of queues per NIC, and of CPUs.
    pub(super) queues: u8,
    pub(super) model: Model,
}

impl Default for Hardware {
    fn default() -> Self {
        Self { nics: 1, queues: 1, model: Model::Virtio }
    }
}

impl Nodes {
    /// Boots a node with each of these kernels and waits until all agents, which get `extra` flags, are ready.
    pub(super) fn new(scope: &Scope, kernels: &[&str], extra: &[&str]) -> anyhow::Result<Self> {
        let mut nodes = Self::boot(scope, kernels, Hardware::default())?;
        // Start the agents sequentially, because each start is CPU-intensive under emulation.
        for name in nodes.names() {
            nodes.join(&name, extra)?;
            nodes.wait_ready(&name)?;
        }
        Ok(nodes)
    }

    /// Starts one node for each of these kernels, without waiting.
    pub(super) fn boot(scope: &Scope, kernels: &[&str], hardware: Hardware) -> anyhow::Result<Self> {
        let kernels = kernels.iter().map(|name| Kernel::find(name)).collect::<anyhow::Result<Vec<_>>>()?;
        let accelerator = Accelerator::choose(scope, &kernels[0])?;
        let cluster = Cluster::without_agents(scope.run, Shape { nodes: 0, clients: 1 })?;
        let running = BTreeMap::new();
        let mut nodes = Self { running, kernels, hardware, accelerator, logs: scope.logs.clone(), cluster };
        let pool = json!([{"start": pool_address(0).to_string(), "stop": pool_address(30).to_string()}]);
        nodes.cluster.api().apply(&objects::pool("lan", pool))?;
        for _ in 0..nodes.kernels.len() {
            let node = nodes.cluster.lab.add_machine();
            let (object, status) = (objects::node(node), objects::node_status(node.address, true));
            let name = node.name.clone();
            for tap in nodes.taps(&name) {
                nodes.cluster.lab.add_tap(&tap, hardware.queues > 1)?;
            }
            nodes.cluster.api().apply(&object)?;
            nodes.cluster.api().merge(Kind::Node, (None, &name), status, true)?;
            nodes.cluster.api().apply(&led_by(&name))?;
            nodes.start(&name)?;
        }
        Ok(nodes)
    }

    /// Returns the tap device names for a node's NICs. The first is named after the node.
    pub(super) fn taps(&self, name: &str) -> Vec<String> {
        (0..self.hardware.nics).map(|nic| if nic == 0 { name.to_owned() } else { format!("{name}-{nic}") }).collect()
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.cluster.lab.nodes.iter().map(|node| node.name.clone()).collect()
    }

    /// The kernel release of a node, for test notes.
    pub(super) fn release(&self, node: &Node) -> &str {
        let release = &self.kernels[usize::from(node.number) - 1].release;
        release.split(' ').next().unwrap_or(release)
    }

    pub(super) fn runs(&self, name: &str) -> bool {
        self.running.contains_key(name)
    }

    /// Powers on a node, without waiting.
    pub(super) fn start(&mut self, name: &str) -> anyhow::Result<()> {
        let node = self.cluster.node(name)?;
        let Mac([first, second, .., last]) = node.mac;
        let macs = (0..).map(|nic| Mac([first, second, 0x96, 0, nic, last]));
        let taps = self.taps(name).into_iter().zip(macs).collect();
        let machine = self.start_machine(name, &self.kernels[usize::from(node.number) - 1], taps)?;
        self.running.insert(name.to_owned(), machine);
        Ok(())
    }

    /// Starts a VM with one NIC for each tap device and MAC address in `taps`, without waiting.
    pub(super) fn start_machine(
        &self,
        name: &str,
        kernel: &Kernel,
        taps: Vec<(String, Mac)>,
    ) -> anyhow::Result<Machine> {
        let Hardware { queues, model, .. } = self.hardware;
        let nics = Nics::Lan { lan: self.cluster.lab.lan.clone(), taps, queues, model };
        let config = VmConfig { modules: &[MODULES, &[model.driver()]].concat(), programs: PROGRAMS, nics };
        let place = Place { run: self.cluster.lab.run, logs: &self.logs, name };
        Machine::start(place, kernel, self.accelerator, &config)
    }

    /// Plugs or unplugs the cable of a node's NIC, which is given by its tap device. The NIC and its port on the LAN's
    /// bridge both lose carrier.
    pub(super) fn set_cable(&self, name: &str, tap: &str, plugged: bool) -> anyhow::Result<()> {
        self.cluster.lab.lan.ip(&[format!("link set {tap} {}", if plugged { "up" } else { "down" })])?;
        self.running.get(name).with_context(|| format!("{name} is powered off"))?.set_carrier(tap, plugged)
    }

    /// Configures a booting node's network and starts its pod, and its agent with `extra` flags.
    pub(super) fn join(&mut self, name: &str, extra: &[&str]) -> anyhow::Result<()> {
        self.set_up(name)?;
        let lines = self.cluster.lab.link_lines(self.cluster.node(name)?, "eth0");
        self.execute(name, &Order::Ip(lines))?;
        self.start_agent(name, extra)
    }

    /// Waits for a node to boot, sets its sysctls and starts its pod. Does not configure the uplink or start the agent.
    pub(super) fn set_up(&mut self, name: &str) -> anyhow::Result<()> {
        let node = self.cluster.node(name)?.number;
        self.running.get_mut(name).with_context(|| format!("{name} is powered off"))?.wait_ready()?;
        // Lab addresses are unique, so skip duplicate address detection, which takes a second.
        let no_probing = [("ipv6/conf/all/accept_dad", "0"), ("ipv6/conf/default/accept_dad", "0")];
        for (path, value) in NODE_SYSCTLS.into_iter().chain(no_probing) {
            self.write(name, &Path::new("/proc/sys/net").join(path), value)?;
        }
        self.execute(name, &Order::Pod { node, number: 1 }).map(drop)
    }

    /// Starts or restarts a node's agent with `extra` flags, without waiting for readiness.
    pub(super) fn start_agent(&mut self, name: &str, extra: &[&str]) -> anyhow::Result<()> {
        let control = &self.cluster.control;
        let files = [control.agent_kubeconfig(name)?, peer_key(&self.cluster.lab)?, control.authority().to_owned()];
        for path in &files {
            let content = fs::read_to_string(path).with_context(|| path.display().to_string())?;
            self.write(name, path, &content)?;
        }
        let [kubeconfig, key, _] = files.map(|path| path.display().to_string());
        let listen = format!("0.0.0.0:{PORT}");
        let usual = [
            ["agent", "--node-name", name],
            ["--listen", &listen, "--kubeconfig"],
            [&kubeconfig, "--peer-key-file", &key],
        ];
        let arguments = usual.iter().flatten().chain(extra).map(|one| (*one).to_owned());
        self.execute(name, &Order::Agent { arguments: arguments.collect(), log: log_filter() }).map(drop)
    }

    /// Executes a command on a node and returns its output.
    pub(super) fn execute(&mut self, name: &str, order: &Order) -> anyhow::Result<String> {
        self.running.get_mut(name).with_context(|| format!("{name} is powered off"))?.execute(order)
    }

    pub(super) fn write(&mut self, name: &str, path: &Path, content: &str) -> anyhow::Result<()> {
        self.execute(name, &Order::Write { path: path.to_owned(), content: content.to_owned() }).map(drop)
    }

    pub(super) fn wait_ready(&self, name: &str) -> anyhow::Result<()> {
        let at = SocketAddr::from((self.cluster.node(name)?.address, PORT));
        wait_for(&format!("the agent on {name} is ready"), WAIT_TIMEOUT, || {
            let answer = get(&self.cluster.lab.lan, at, "/readyz")?;
            ensure!(answer.starts_with("HTTP/1.1 200"), "/readyz: {answer}");
            Ok(true)
        })
    }

    /// Runs `announcer <arguments>` on a node and returns its output.
    pub(super) fn announcer(&mut self, name: &str, arguments: &[&str]) -> anyhow::Result<String> {
        self.execute(name, &Order::Announcer(arguments.iter().map(|one| (*one).to_owned()).collect()))
    }

    /// Waits until the agent is ready and has attached the datapath to `link` for `reason`, and returns the
    /// interface's status.
    pub(super) fn wait_attached(
        &mut self,
        name: &str,
        link: &str,
        reason: AttachReason,
    ) -> anyhow::Result<InterfaceStatus> {
        wait_until(&format!("{link} of {name} has the attach reason {reason:?}"), ATTACH_TIMEOUT, || {
            // Frequent queries would compete with the verifier for the emulated CPU.
            std::thread::sleep(Duration::from_secs(5));
            let status: LocalNode =
                serde_json::from_str(&self.announcer(name, &["status", "--node", "--output=json"])?)?;
            let found = status.interfaces.into_iter().find(|found| found.name == link).context("it is not selected")?;
            ensure!(found.up && found.attach_reason == Some(reason), "{found:?}");
            self.wait_ready(name)?;
            Ok(Some(found))
        })
    }

    fn metrics(&self, name: &str) -> anyhow::Result<String> {
        let at = SocketAddr::from((self.cluster.node(name)?.address, PORT));
        get(&self.cluster.lab.lan, at, "/metrics")
    }

    /// Returns the non-zero packet counters of all nodes, for failure messages.
    pub(super) fn packets(&self) -> String {
        let mut text = String::new();
        for name in self.running.keys() {
            let metrics = self.metrics(name).unwrap_or_else(|error| format!("announcer_packets_total: {error:#}"));
            let counted =
                metrics.lines().filter(|line| line.starts_with("announcer_packets_total") && !line.ends_with(" 0"));
            counted.for_each(|line| text += &format!("{name} {line}\n"));
        }
        text
    }

    /// Returns the mode, such as native XDP or tc, in which the datapath is attached to interface `link` of node
    /// `name`.
    pub(super) fn mode(&self, name: &str, link: &str) -> anyhow::Result<String> {
        let metrics = self.metrics(name)?;
        let series = format!("announcer_interface_mode{{interface=\"{link}\",mode=\"");
        let line = metrics.lines().find_map(|line| line.strip_prefix(&series));
        let mode = line
            .and_then(|rest| rest.split('"').next())
            .with_context(|| format!("the datapath is not attached to {link}"))?;
        Ok(mode.to_owned())
    }

    /// Cuts a node's power.
    pub(super) fn cut(&mut self, name: &str) {
        drop(self.running.remove(name));
    }

    /// Creates a Service with a preferred leader and endpoints on `backends`, and returns its VIP.
    pub(super) fn serve(&self, name: &str, leader: &str, backends: &[&str]) -> anyhow::Result<Ipv4Addr> {
        self.publish(name, leader, backends)?;
        self.cluster.address(name, WAIT_TIMEOUT)
    }

    /// Creates a Service with a preferred leader and endpoints on `backends`, without waiting for a VIP.
    pub(super) fn publish(&self, name: &str, leader: &str, backends: &[&str]) -> anyhow::Result<()> {
        let mut service = objects::service(name);
        service["metadata"]["labels"] = json!({LED_BY: leader});
        let endpoint = |node: &&str| {
            let address = pod_address(self.cluster.node(node)?.number, 1).to_string();
            anyhow::Ok(json!({"addresses": [address], "nodeName": node, "conditions": {"ready": true}}))
        };
        let mut slice = objects::slice(name, &[]);
        slice["endpoints"] = backends.iter().map(endpoint).collect::<anyhow::Result<_>>()?;
        self.cluster.api().apply(&service)?;
        self.cluster.api().apply(&slice).map(drop)
    }

    /// Waits until only this node answers ARP for the VIP.
    pub(super) fn wait_leader(&self, vip: Ipv4Addr, name: &str) -> anyhow::Result<()> {
        let mac = self.cluster.node(name)?.mac;
        wait_until(&format!("{name} answers for {vip}"), WAIT_TIMEOUT, || {
            let answers = wire::arp_answers(self.cluster.lab.client(), vip, Duration::from_millis(500))?;
            let macs: Vec<_> = answers.iter().map(|answer| answer.sender_mac).collect();
            ensure!(!macs.is_empty() && macs.iter().all(|one| *one == mac), "answered by {macs:?}");
            Ok(Some(()))
        })
    }
}

/// Builds a policy that makes `node` the preferred leader for Services labelled with its name.
fn led_by(node: &str) -> Value {
    let mut policy = objects::policy(node);
    policy["spec"]["serviceSelector"] = json!({"matchLabels": {LED_BY: node}});
    policy["spec"]["preferredNodes"] =
        json!([{"weight": 100, "selector": {"matchLabels": {"kubernetes.io/hostname": node}}}]);
    policy["spec"]["failback"] = "Auto".into();
    policy
}
