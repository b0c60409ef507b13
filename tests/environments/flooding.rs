use std::any::Any;

use super::Environment;
use crate::{cluster::Cluster, lab::Node};

pub(super) const ENVIRONMENT: Environment = Environment {
    name: "hypervisor",
    like: "A virtual switch that knows no MAC floods every frame to all nodes, as a Proxmox bridge does after it has forgotten one",
    flags: &[],
    furnish,
};

fn furnish(cluster: &Cluster, node: &Node) -> anyhow::Result<Box<dyn Any>> {
    cluster.lab.lan.text(&format!("bridge link set dev {} learning off flood on", node.name))?;
    Ok(Box::new(()))
}
