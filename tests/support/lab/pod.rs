use std::net::Ipv4Addr;

use anyhow::Context;
use nix::sys::signal::Signal;

use super::{Lab, Namespace, Node, Process, RunId, pod_address, pod_v6, traffic::server};

/// MAC address of the node's end of a pod's veth pair, as in Calico.
const NODE_SIDE_MAC: &str = "ee:ee:ee:ee:ee:ee";
/// The pod's IPv4 next hop, which is not assigned to any interface.
const NEXT_HOP: &str = "169.254.1.1";
/// The pod's IPv6 next hop: the link-local address derived from [`NODE_SIDE_MAC`].
const NEXT_HOP_V6: &str = "fe80::ecee:eeff:feee:eeee";

/// A simulated pod: a network namespace attached to a node, running the test server (see [`super::traffic::server`]).
#[derive(Debug)]
pub struct Pod {
    pub name: String,
    pub namespace: Namespace,
    pub address: Ipv4Addr,
    /// The node's name.
    pub node: String,
    /// The pod's number, starting at 1 and unique on its node.
    number: u8,
    server: Process,
    link: String,
    node_namespace: Namespace,
}

/// The TCP and UDP port on which every pod listens.
pub const POD_PORT: u16 = 8080;

impl Pod {
    /// Starts pod `number` (from 1, unique on the node) and waits until it is listening.
    pub fn start(lab: &Lab, node: &Node, number: u8) -> anyhow::Result<Self> {
        Self::start_on(lab.run, node, number)
    }

    /// Starts a pod on a node that belongs to a lab created by another process.
    pub fn start_on(run: RunId, node: &Node, number: u8) -> anyhow::Result<Self> {
        Self::start_with(run, node, number, |link, pod| {
            node.namespace.ip(&[
                format!("link add {link} type veth peer name eth0 netns {}", pod.name()),
                format!("link set {link} address {NODE_SIDE_MAC}"),
            ])?;
            Ok(NODE_SIDE_MAC)
        })
    }

    /// Starts a pod whose interface pair is created by `connect`.
    ///
    /// `connect` receives the name for the node's end, and the pod's namespace, in which it must name the other end
    /// `eth0`. It returns the MAC address of the node's end.
    pub fn start_with(
        run: RunId,
        node: &Node,
        number: u8,
        connect: impl FnOnce(&str, &Namespace) -> anyhow::Result<&'static str>,
    ) -> anyhow::Result<Self> {
        let name = format!("p{}-{number}", node.number);
        let link = format!("p{number}");
        let address = pod_address(node.number, number);
        let namespace = Namespace::create(run, &[&name])?.pop().context("no namespace")?;
        let node_side_mac = connect(&link, &namespace)?;
        node.namespace.ip(&[
            format!("link set {link} up"),
            format!("route add {address}/32 dev {link}"),
            format!("route add {}/128 dev {link}", pod_v6(address)),
        ])?;
        namespace.ip(&[
            format!("addr add {address}/32 dev eth0"),
            format!("addr add {}/128 dev eth0", pod_v6(address)),
            "link set eth0 up".to_owned(),
            format!("route add {NEXT_HOP} dev eth0 scope link"),
            format!("route add default via {NEXT_HOP}"),
            format!("neigh add {NEXT_HOP} lladdr {node_side_mac} dev eth0 nud permanent"),
            format!("route add default via {NEXT_HOP_V6} dev eth0"),
            format!("neigh add {NEXT_HOP_V6} lladdr {node_side_mac} dev eth0 nud permanent"),
        ])?;
        let server = server::start(run, &namespace, &name, POD_PORT)?;
        Ok(Self {
            name,
            namespace,
            address,
            node: node.name.clone(),
            number,
            server,
            link,
            node_namespace: node.namespace.clone(),
        })
    }

    /// Kills the server and removes the pod from its node, as the kubelet does after the grace period.
    pub fn stop(mut self) -> anyhow::Result<()> {
        self.remove()
    }

    /// Removes the pod, but allows re-creating it with [`Pod::start_again`].
    pub fn remove(&mut self) -> anyhow::Result<()> {
        self.server.signal(Signal::SIGKILL)?;
        self.server.kill();
        self.node_namespace.ip(&[format!("link del {}", self.link)])?;
        super::namespace::ip_batch(None, &[format!("netns del {}", self.namespace.name())])
    }

    /// Re-creates a removed pod with the same name and address.
    pub fn start_again(&mut self, lab: &Lab) -> anyhow::Result<()> {
        let node = lab.nodes.iter().find(|node| node.name == self.node).context("the pod's node is gone")?;
        *self = Self::start(lab, node, self.number)?;
        Ok(())
    }

    /// Returns the `ip` command that routes an address or a prefix from a pod through its node.
    pub(crate) fn route_through_node(to: &str) -> String {
        format!("route replace {to} via {} dev eth0", if to.contains(':') { NEXT_HOP_V6 } else { NEXT_HOP })
    }

    /// The server's process ID.
    #[must_use]
    pub fn server(&self) -> u32 {
        self.server.id()
    }

    /// The name of the node's end of the pod's veth pair.
    #[must_use]
    pub fn link(&self) -> &str {
        &self.link
    }

    /// Keeps the server running after this value is dropped.
    pub fn detach(&mut self) {
        self.server.detach();
    }
}
