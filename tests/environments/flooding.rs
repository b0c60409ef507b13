use std::any::Any;

use super::Environment;
use crate::{cluster::Cluster, lab::Node};

pub(super) const ENVIRONMENT: Environment = Environment {
    name: "unicast flooding",
    description: "The virtual switch floods every frame to all nodes, as a Proxmox bridge does after a MAC entry has expired",
    flags: &[],
    set_up,
};

fn set_up(cluster: &Cluster, node: &Node) -> anyhow::Result<Box<dyn Any>> {
    cluster.lab.lan.text(&format!("bridge link set dev {} learning off flood on", node.name))?;
    Ok(Box::new(()))
}
