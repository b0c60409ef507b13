//! The routes, filters and other software on the nodes.

use serde_json::json;

use super::{Guard, Value, big_tcp, cilium, late_api_server};
use crate::{
    networks::commands::{cluster_sources, filter, header, nft},
    support::{
        cluster::Cluster,
        kube::Kind,
        lab::{Node, POD_PORT},
    },
};

pub(super) const VALUES: &[Value] = &[
    Value::new("plain-node"),
    CILIUM,
    STRICT_RP_FILTER,
    FIREWALLD,
    NO_IPV6_GATEWAY,
    BIG_TCP,
    TFTP_HELPER,
    CONTROL_PLANE,
    LATE_API_SERVER,
];

pub(crate) const CILIUM: Value = Value::new("cilium").on_boot(cilium::set_up);
pub(crate) const STRICT_RP_FILTER: Value = Value::new("strict-rp-filter").on_boot(filter_reverse_paths);
pub(crate) const FIREWALLD: Value = Value::new("firewalld").on_boot(reject_untranslated_on_n2);
pub(crate) const NO_IPV6_GATEWAY: Value = Value::new("no-ipv6-gateway").on_boot(remove_ipv6_gateway_of_n2);
pub(crate) const BIG_TCP: Value = Value::new("big-tcp").on_boot(big_tcp::set_up);
pub(crate) const TFTP_HELPER: Value = Value::new("tftp-helper").on_boot(assign_tftp_helper).unpaired();
pub(crate) const CONTROL_PLANE: Value = Value::new("control-plane").on_boot(label_and_taint).unpaired();
pub(crate) const LATE_API_SERVER: Value = Value::new("late-api-server").on_boot(late_api_server::set_up).unpaired();

fn filter_reverse_paths(_: &Cluster, node: &Node) -> anyhow::Result<Guard> {
    for interface in ["all", "default", "eth0"] {
        node.namespace.sysctl(&format!("ipv4/conf/{interface}/rp_filter"), "1")?;
    }
    Ok(Box::new(()))
}

/// Simulates firewalld's chain `filter_FORWARD`, with the cluster in the zone `trusted`.
fn reject_untranslated_on_n2(cluster: &Cluster, node: &Node) -> anyhow::Result<Guard> {
    if node.number == 2 {
        let mut rules = vec!["ct state established,related accept".to_owned(), "ct status dnat accept".to_owned()];
        rules.extend(cluster_sources(&cluster.lab)?.iter().map(|from| format!("{} saddr {from} accept", header(from))));
        rules.push("reject with icmpx admin-prohibited".to_owned());
        filter(&node.namespace, "inet", "forward", &rules)?;
    }
    Ok(Box::new(()))
}

fn remove_ipv6_gateway_of_n2(_: &Cluster, node: &Node) -> anyhow::Result<Guard> {
    if node.number == 2 {
        node.namespace.text("ip -6 route del default")?;
    }
    Ok(Box::new(()))
}

fn assign_tftp_helper(_: &Cluster, node: &Node) -> anyhow::Result<Guard> {
    nft(&node.namespace, r#"add table inet lab; add ct helper inet lab tftp { type "tftp" protocol udp; }"#)?;
    filter(&node.namespace, "inet", "prerouting", &[format!(r#"udp dport {POD_PORT} ct helper set "tftp""#)])?;
    Ok(Box::new(()))
}

fn label_and_taint(cluster: &Cluster, node: &Node) -> anyhow::Result<Guard> {
    let changes = json!({
        "metadata": {"labels": {"node.kubernetes.io/exclude-from-external-load-balancers": ""}},
        "spec": {"taints": [{"key": "CriticalAddonsOnly", "value": "true", "effect": "NoExecute"}]},
    });
    cluster.api().merge(Kind::Node, (None, &node.name), changes, false)?;
    Ok(Box::new(()))
}
