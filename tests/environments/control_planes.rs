use std::any::Any;

use serde_json::json;

use super::Environment;
use crate::{cluster::Cluster, kube::Kind, lab::Node};

pub(super) const ENVIRONMENT: Environment = Environment {
    name: "control plane nodes",
    description: "All nodes are control plane nodes, with the label \
         `node.kubernetes.io/exclude-from-external-load-balancers` (Talos, kubeadm) and a permanent NoExecute \
         taint (k3s servers)",
    flags: &[],
    set_up,
};

fn set_up(cluster: &Cluster, node: &Node) -> anyhow::Result<Box<dyn Any>> {
    let changes = json!({
        "metadata": {"labels": {"node.kubernetes.io/exclude-from-external-load-balancers": ""}},
        "spec": {"taints": [{"key": "CriticalAddonsOnly", "value": "true", "effect": "NoExecute"}]},
    });
    cluster.api().merge(Kind::Node, (None, &node.name), changes, false)?;
    Ok(Box::new(()))
}
