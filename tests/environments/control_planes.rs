use std::any::Any;

use serde_json::json;

use super::Environment;
use crate::{cluster::Cluster, kube::Kind, lab::Node};

pub(super) const ENVIRONMENT: Environment = Environment {
    name: "control planes",
    like: "All nodes are control planes with the label `node.kubernetes.io/exclude-from-external-load-balancers`, as Talos and \
           kubeadm set it, and with a standing NoExecute taint, as k3s' servers have",
    flags: &[],
    furnish,
};

fn furnish(cluster: &Cluster, node: &Node) -> anyhow::Result<Box<dyn Any>> {
    let changes = json!({
        "metadata": {"labels": {"node.kubernetes.io/exclude-from-external-load-balancers": ""}},
        "spec": {"taints": [{"key": "CriticalAddonsOnly", "value": "true", "effect": "NoExecute"}]},
    });
    cluster.api().merge(Kind::Node, (None, &node.name), changes, false)?;
    Ok(Box::new(()))
}
