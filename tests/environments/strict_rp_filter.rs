use std::any::Any;

use super::Environment;
use crate::{cluster::Cluster, lab::Node};

pub(super) const ENVIRONMENT: Environment = Environment {
    name: "strict rp_filter",
    description: "Strict reverse path filtering (`rp_filter=1`), which many node images enable",
    flags: &[],
    set_up,
};

fn set_up(_: &Cluster, node: &Node) -> anyhow::Result<Box<dyn Any>> {
    for link in ["all", "default", "eth0"] {
        node.namespace.sysctl(&format!("ipv4/conf/{link}/rp_filter"), "1")?;
    }
    Ok(Box::new(()))
}
