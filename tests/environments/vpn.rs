use std::any::Any;

use super::Environment;
use crate::{
    cluster::Cluster,
    lab::{Node, RoadWarrior},
};

pub(super) const ENVIRONMENT: Environment = Environment {
    name: "VPN gateway",
    like: "A VPN ends at every node, as with WireGuard and Tailscale's subnet routers. Its clients reach the VIPs too",
    flags: &[],
    furnish,
};

fn furnish(cluster: &Cluster, node: &Node) -> anyhow::Result<Box<dyn Any>> {
    Ok(Box::new(RoadWarrior::connect(cluster.lab.run, &format!("road-{}", node.name), &node.namespace)?))
}
