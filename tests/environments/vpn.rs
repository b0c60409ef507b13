use std::any::Any;

use super::Environment;
use crate::{
    cluster::Cluster,
    lab::{Node, RoadWarrior},
};

pub(super) const ENVIRONMENT: Environment = Environment {
    name: "VPN gateway",
    description: "Every node terminates a VPN, like a WireGuard gateway or a Tailscale subnet router. VPN clients also \
         reach the VIPs",
    flags: &[],
    set_up,
};

fn set_up(cluster: &Cluster, node: &Node) -> anyhow::Result<Box<dyn Any>> {
    Ok(Box::new(RoadWarrior::connect(cluster.lab.run, &format!("road-{}", node.name), &node.namespace)?))
}
