use std::any::Any;

use super::Environment;
use crate::{cluster::Cluster, lab::Node};

pub(super) const ENVIRONMENT: Environment = Environment {
    name: "strict filter",
    like: "The kernel drops packets whose source it would answer by another link (`rp_filter=1`), as many images set it",
    flags: &[],
    furnish,
};

fn furnish(_: &Cluster, node: &Node) -> anyhow::Result<Box<dyn Any>> {
    for link in ["all", "default", "eth0"] {
        node.namespace.sysctl(&format!("ipv4/conf/{link}/rp_filter"), "1")?;
    }
    Ok(Box::new(()))
}
