//! Simulates power loss and boot of nodes.

use super::Cluster;
use crate::support::lab::Pod;

/// What happens to the switch port's carrier when a node loses power.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Carrier {
    /// The port goes down, and the switch flushes its MAC entries.
    Lost,
    /// The port stays up, as it would if the node were connected through a second switch. Frames to the node are
    /// dropped silently.
    Kept,
}

impl Cluster {
    /// Cuts a node's power: its interface, agent and pods stop at once, without a graceful shutdown.
    pub fn power_off(&mut self, node: &str, carrier: Carrier) -> anyhow::Result<()> {
        // Disconnect first, so that the FINs and RSTs for the killed processes reach no other machine.
        match carrier {
            Carrier::Lost => self.lab.set_cable(self.node(node)?, false)?,
            Carrier::Kept => self.lab.set_port(self.node(node)?, false)?,
        }
        if let Some(agent) = self.agents.get_mut(node) {
            agent.kill();
        }
        if let Some(proxy) = self.kube_proxies.get_mut(node) {
            *proxy = None;
        }
        self.pods.iter_mut().filter(|pod| pod.node == node).try_for_each(Pod::remove)
    }

    /// Boots a powered-off node and starts its agent. Does not wait for readiness.
    pub fn power_on(&mut self, node: &str) -> anyhow::Result<()> {
        self.boot(node)?;
        self.start_agent(self.node(node)?.number, &[])
    }

    /// Boots a powered-off node without pinned BPF objects and re-creates its pods. Does not start its agent.
    pub fn boot(&mut self, node: &str) -> anyhow::Result<()> {
        self.lab.reboot(self.node(node)?.number)?;
        if self.kube_proxies.contains_key(node) {
            self.start_kube_proxy(node)?;
        }
        let lab = &self.lab;
        self.pods.iter_mut().filter(|pod| pod.node == node).try_for_each(|pod| pod.start_again(lab))
    }
}
