//! Checks that a kubelet without `--node-ip`, which detects the node's IP itself, does not select a VIP that announcer
//! added to an interface.

use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::json;

use super::kubernetes::Kubernetes;
use crate::support::{
    kube::Kind,
    runner::Scope,
    wait::{wait_for, wait_until},
};

const NODE: &str = "n1";

fn restart(kubernetes: &mut Kubernetes, with_node_ip: bool) -> anyhow::Result<()> {
    let Kubernetes { machines, cluster, .. } = kubernetes;
    let machine = machines.get_mut(NODE).context("the node has no machine")?;
    machine.restart_kubelet(&cluster.lab, &cluster.control, cluster.node(NODE)?, with_node_ip)
}

pub(super) fn found(scope: &mut Scope) -> anyhow::Result<()> {
    let kubernetes = Kubernetes::of(scope)?;
    let vip = kubernetes.vip()?.to_string();
    let advertisements = json!([{"advertisementType": "Service"}]);
    for (kind, name, spec) in [
        ("BGPClusterConfig", "nodes", json!({"addressesOnLink": true})),
        ("BGPRouteAdvertisement", "all", json!({"advertisements": advertisements})),
    ] {
        kubernetes.cluster.api().apply(&json!({"kind": kind, "metadata": {"name": name}, "spec": spec}))?;
    }
    let node = kubernetes.cluster.node(NODE)?;
    wait_for("the VIP is assigned to an interface", Duration::from_secs(60), || {
        Ok(node.namespace.text("ip -brief address show").is_ok_and(|links| links.contains(&vip)))
    })?;
    restart(kubernetes, false)?;
    // Clear the addresses that the previous kubelet reported.
    kubernetes.cluster.api().merge(Kind::Node, (None, NODE), json!({"status": {"addresses": null}}), true)?;
    let found = wait_until("the kubelet reports the node's addresses", Duration::from_secs(120), || {
        let addresses = kubernetes.get(&["node", NODE])?["status"]["addresses"].clone();
        Ok(Some(addresses).filter(|addresses| !addresses.is_null()))
    })?;
    let own = kubernetes.cluster.node(NODE)?.address.to_string();
    let expected = json!([{"type": "InternalIP", "address": own}, {"type": "Hostname", "address": NODE}]);
    ensure!(found == expected, "the kubelet reported {found}");
    restart(kubernetes, true)?;
    kubernetes.kubectl(&[
        "delete",
        "bgpclusterconfigs.announcer.dev/nodes",
        "bgprouteadvertisements.announcer.dev/all",
    ])?;
    Ok(())
}
