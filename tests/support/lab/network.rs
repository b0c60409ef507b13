use std::{fs, net::Ipv4Addr, path::PathBuf};

use announcer_core::state::Mac;
use anyhow::{Context, bail};

use super::{
    API_SERVER, GATEWAY, GATEWAY_V6, Namespace, PREFIX, PREFIX_V6, RunId, addresses::gateway_of, capture::Capture,
    client_address, guard::Guard, lan_v6, logs, namespace::ip_batch, node_address, node_mac, pod_address, pod_v6,
    reaper,
};

/// MAC address of the bridge, which acts as the LAN's router and hosts the API server.
const BRIDGE: Mac = Mac([0x02, 0x19, 0x96, 0, 0, 1]);

/// The sysctls below /proc/sys/net that each node gets at boot. `rp_filter` is disabled explicitly, because the host
/// may enable it.
pub const NODE_SYSCTLS: [(&str, &str); 4] = [
    ("ipv4/ip_forward", "1"),
    ("ipv6/conf/all/forwarding", "1"),
    ("ipv4/conf/all/rp_filter", "0"),
    ("ipv4/conf/default/rp_filter", "0"),
];

/// The number of nodes and clients in a lab.
#[derive(Debug, Clone, Copy)]
pub struct Shape {
    pub nodes: u8,
    pub clients: u8,
}

impl Default for Shape {
    fn default() -> Self {
        Self { nodes: 3, clients: 1 }
    }
}

/// A cluster node.
#[derive(Debug)]
pub struct Node {
    /// The node's number, starting at 1.
    pub number: u8,
    /// The Kubernetes Node name.
    pub name: String,
    pub namespace: Namespace,
    pub address: Ipv4Addr,
    pub mac: Mac,
}

/// A LAN with nodes and clients. Dropping it removes all its resources.
#[derive(Debug)]
pub struct Lab {
    pub run: RunId,
    /// The namespace of the bridge and the API server.
    pub lan: Namespace,
    pub nodes: Vec<Node>,
    pub clients: Vec<Namespace>,
    kept: bool,
    /// `None` in the demo and the benchmarks, whose measurements it would affect.
    capture: Option<Capture>,
    _guard: Guard,
}

impl Lab {
    /// Creates the namespaces, the bridge and the veth pairs, with default offloads. Requires root.
    pub fn new(run: RunId, shape: Shape) -> anyhow::Result<Self> {
        if !nix::unistd::geteuid().is_root() {
            bail!("the lab creates network namespaces, which requires root");
        }
        mount_bpffs()?;
        reaper::create_directory(run)?;
        let guard = Guard::start(run)?;
        let mut parts = vec!["lan".to_owned()];
        parts.extend((1..=shape.nodes).map(|n| format!("n{n}")));
        parts.extend((1..=shape.clients).map(|n| format!("c{n}")));
        let names: Vec<&str> = parts.iter().map(String::as_str).collect();
        let mut namespaces = Namespace::create(run, &names)?.into_iter();
        let lan = namespaces.next().context("no namespace for the LAN")?;
        let nodes = (1..=shape.nodes)
            .zip(namespaces.by_ref())
            .map(|(number, namespace)| Node {
                number,
                name: format!("n{number}"),
                namespace,
                address: node_address(number),
                mac: node_mac(number),
            })
            .collect();
        let capture = if logs::are_saved() { Some(Capture::start(&lan)?) } else { None };
        let lab = Self { run, lan, nodes, clients: namespaces.collect(), kept: false, capture, _guard: guard };
        lab.join_links(&parts[1..])?;
        for node in &lab.nodes {
            lab.set_up_node(node)?;
        }
        for (number, client) in (1..).zip(&lab.clients) {
            client.ip(&machine("eth0", client_address(number), None))?;
        }
        Ok(lab)
    }

    /// Returns node `number`, counting from 1.
    #[must_use]
    pub fn node(&self, number: u8) -> &Node {
        &self.nodes[usize::from(number) - 1]
    }

    /// Returns the first client's network namespace.
    #[must_use]
    pub fn client(&self) -> &Namespace {
        &self.clients[0]
    }

    /// Returns the BPF pin directory (`--bpffs`) of a node's agent.
    #[must_use]
    pub fn bpffs(&self, node: &Node) -> PathBuf {
        self.run.bpffs().join(&node.name)
    }

    /// Returns the run directory (`--run-dir`) of a node's agent.
    #[must_use]
    pub fn run_dir(&self, node: &Node) -> PathBuf {
        self.run.directory().join(&node.name)
    }

    /// Marks the lab as kept, so that dropping this value does not remove it.
    pub fn keep(&mut self) -> anyhow::Result<()> {
        reaper::keep(self.run).context("marking the lab as kept")?;
        self.kept = true;
        Ok(())
    }

    fn join_links(&self, parts: &[String]) -> anyhow::Result<()> {
        self.lan.ip(&[
            // A fixed MAC address keeps the bridge from changing it when ports are added or removed.
            format!("link add br0 address {BRIDGE} type bridge"),
            format!("addr add {GATEWAY}/{PREFIX} dev br0"),
            format!("addr add {API_SERVER}/{PREFIX} dev br0"),
            format!("addr add {GATEWAY_V6}/{PREFIX_V6} dev br0"),
            "link set br0 up".to_owned(),
        ])?;
        self.connect(parts)
    }

    /// Connects each machine to the bridge with a veth pair. The bridge port is named after the machine.
    pub(super) fn connect(&self, parts: &[String]) -> anyhow::Result<()> {
        let lan = self.lan.name();
        let links: Vec<String> = parts
            .iter()
            .map(|p| format!("link add eth0 netns {} type veth peer name {p} netns {lan}", self.run.namespace(p)))
            .collect();
        ip_batch(None, &links)?;
        let node = |part: &str| self.nodes.iter().find(|node| node.name == part);
        let switch = |part: &str| node(part).map_or_else(|| "br0".to_owned(), Node::switch);
        self.lan.ip(&parts.iter().map(|p| format!("link set {p} master {} up", switch(p))).collect::<Vec<_>>())
    }

    /// Configures a node's network, as at boot.
    pub(super) fn set_up_node(&self, node: &Node) -> anyhow::Result<()> {
        for (path, value) in NODE_SYSCTLS {
            node.namespace.sysctl(path, value)?;
        }
        self.set_up_link(node)?;
        for directory in [self.bpffs(node), self.run_dir(node)] {
            fs::create_dir_all(&directory).with_context(|| format!("creating {}", directory.display()))?;
        }
        Ok(())
    }

    /// Configures the addresses and routes of a node's LAN interface.
    pub(super) fn set_up_link(&self, node: &Node) -> anyhow::Result<()> {
        node.namespace.ip(&self.link_lines(node, "eth0"))
    }

    /// Returns the `ip` commands that configure the node's interface `link`.
    #[must_use]
    pub fn link_lines(&self, node: &Node, link: &str) -> Vec<String> {
        let mut lines = machine(link, node.address, Some(node.mac));
        let gateway = gateway_of(node.address);
        lines.push(format!("route replace default via {gateway}"));
        lines.push(format!("route replace default via {}", lan_v6(gateway)));
        let others = self.nodes.iter().filter(|other| other.number != node.number);
        lines.extend(others.flat_map(|other| routes_to_pods(node.address, other)));
        lines
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        // The capture's thread and socket would keep the LAN's namespace alive.
        self.capture = None;
        if !self.kept {
            logs::save_dropped(self.run);
            reaper::remove(&self.run);
        }
    }
}

impl Node {
    /// Returns the name of the bridge that the node is connected to.
    pub(crate) fn switch(&self) -> String {
        if self.is_routed() { switch_of(&self.name) } else { "br0".to_owned() }
    }

    /// Whether the node is on its own routed subnet instead of the LAN.
    pub(super) fn is_routed(&self) -> bool {
        gateway_of(self.address) != GATEWAY
    }
}

/// Returns the name of the bridge for a node on its own subnet.
pub(super) fn switch_of(node: &str) -> String {
    format!("switch-{node}")
}

/// Returns the routes from the machine at `from` to a node's pods, as a CNI with native routing installs them.
pub(super) fn routes_to_pods(from: Ipv4Addr, node: &Node) -> [String; 2] {
    let is_near = gateway_of(from) == gateway_of(node.address);
    let via = if is_near { node.address } else { gateway_of(from) };
    let pods = pod_v6(pod_address(node.number, 0)).segments()[2];
    [
        format!("route replace 10.244.{}.0/24 via {via}", node.number),
        format!("route replace fd00:244:{pods:x}::/64 via {}", lan_v6(via)),
    ]
}

/// Returns the `ip` commands that assign a machine's LAN addresses and bring its interface up.
fn machine(link: &str, address: Ipv4Addr, mac: Option<Mac>) -> Vec<String> {
    let mut lines = Vec::new();
    lines.extend(mac.map(|mac| format!("link set {link} address {mac}")));
    lines.push(format!("addr add {address}/{PREFIX} dev {link}"));
    lines.push(format!("addr add {}/{PREFIX_V6} dev {link}", lan_v6(address)));
    lines.push(format!("link set {link} up"));
    lines
}

/// Mounts the BPF file system on the host, unless it is already mounted.
///
/// # Errors
/// Fails if the mount table cannot be read or the mount fails.
pub fn mount_bpffs() -> anyhow::Result<()> {
    const BPF: &str = "/sys/fs/bpf";
    let mounts = fs::read_to_string("/proc/self/mounts").context("reading /proc/self/mounts")?;
    if mounts.lines().any(|l| l.split(' ').nth(1) == Some(BPF) && l.split(' ').nth(2) == Some("bpf")) {
        return Ok(());
    }
    let none: Option<&str> = None;
    nix::mount::mount(Some("bpf"), BPF, Some("bpf"), nix::mount::MsFlags::empty(), none)
        .with_context(|| format!("mounting the BPF file system at {BPF}"))
}
