//! Tests Services of Cilium's Gateways and Ingresses. A server on each node, reached by a local route, simulates
//! Cilium's Envoy.
//!
//! The objects follow Cilium 1.19.4 and 1.20.5: `operator/pkg/model/translation/gateway-api/translator.go`,
//! `operator/pkg/model/translation/ingress/dedicated_ingress.go` and the chart's `cilium-ingress-service.yaml`.

mod failover;
mod lifecycle;

use std::{net::SocketAddr, time::Duration};

use announcer_core::state::Family;
use serde_json::{Value, json};

use crate::{
    lab::services::ipv6::{DualStack, addresses},
    support::{
        cluster::Cluster,
        kube::{
            Kind,
            objects::{self, NAMESPACE},
        },
        lab::{Process, traffic::fetch},
        runner::{Case, Scope, Suite},
        shared_cluster::FETCH_TIMEOUT,
        wait::wait_for,
    },
};

const TIMEOUT: Duration = Duration::from_secs(20);
const PORT: u16 = 8_443;

pub(crate) fn cases() -> Vec<Case> {
    let case = Case::new(Suite::Lab, "cilium_gateways_and_ingresses_are_served_regardless_of_endpoint_slice", served);
    let survives = |path: &str, body: fn(&mut Scope) -> anyhow::Result<()>| {
        Case::new(Suite::Lab, format!("cilium_gateway_connections_survive_failover_with_{path}"), body).limit(300)
    };
    vec![
        case.group("dual-stack").limit(120),
        Case::new(Suite::Lab, "foreign_tcx_program_is_not_taken_for_ciliums", lifecycle::foreign_program)
            .group("one-node")
            .limit(120),
        survives("l2", |scope| failover::over_l2(scope, &[])),
        survives("l2_and_xdp", |scope| failover::over_l2(scope, crate::support::cluster::NATIVE_XDP)).long(),
        survives("l2_and_tunnels", |scope| failover::over_l2(scope, &["--tunnel", "always"])).long(),
        survives("bgp", failover::over_bgp).long(),
        Case::new(Suite::Lab, "cilium_gateway_avoids_node_until_cilium_forwards", lifecycle::startup).limit(300).long(),
        Case::new(Suite::Lab, "cilium_gateway_has_quiet_failover_and_reported_outage", lifecycle::failover_and_outage)
            .limit(300)
            .long(),
        Case::new(Suite::Lab, "explain_finds_node_whose_envoy_does_not_reply", failover::explained).limit(300).long(),
    ]
}

/// The variants of the EndpointSlice that Cilium creates for a Gateway or Ingress. The slice contains a placeholder
/// endpoint, which always has an IPv4 address.
#[derive(Debug, Clone, Copy)]
pub(super) enum Slice {
    /// The slice has the label `kubernetes.io/service-name`, as in Cilium 1.20.5.
    Linked,
    /// The slice lacks the label `kubernetes.io/service-name`, as in Cilium 1.19.4.
    Unlinked,
    /// The slice does not exist, because Cilium's operator has not created it yet.
    Absent,
}

impl Slice {
    pub(super) const ALL: [Self; 3] = [Self::Linked, Self::Unlinked, Self::Absent];

    /// Creates the EndpointSlice for Service `name`, with the given labels.
    pub(super) fn write(self, cluster: &Cluster, name: &str, mut labels: Value) -> anyhow::Result<()> {
        let mut endpoint = json!({"addresses": ["192.192.192.192"]});
        match self {
            Self::Linked => {
                labels["kubernetes.io/service-name"] = name.into();
                endpoint["conditions"] = json!({"ready": true});
            }
            Self::Unlinked => {}
            Self::Absent => return Ok(()),
        }
        let slice = json!({
            "kind": "EndpointSlice",
            "metadata": {"name": name, "namespace": NAMESPACE, "labels": labels},
            "addressType": "IPv4", "ports": [{"port": 9999}], "endpoints": [endpoint],
        });
        cluster.api().apply(&slice).map(drop)
    }
}

/// Returns the labels that Cilium sets on a Gateway's Service.
pub(super) fn gateway_labels(gateway: &str) -> Value {
    json!({"io.cilium.gateway/owning-gateway": gateway, "gateway.networking.k8s.io/gateway-name": gateway})
}

fn served(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = &DualStack::of(scope)?.cluster;
    let mut envoys = Vec::new();
    for node in &cluster.lab.nodes {
        let mut command = node.namespace.command("/proc/self/exe");
        command.args(["pod", "--name", "envoy", "--port", &PORT.to_string()]);
        envoys.push(Process::start(cluster.lab.run, &format!("envoy-{}", node.name), command)?);
    }
    let shared = json!({"cilium.io/ingress": "true", "app.kubernetes.io/part-of": "cilium"});
    for (name, labels, slice) in [
        ("cilium-gateway-home", gateway_labels("home"), Slice::Linked),
        ("cilium-ingress", shared, Slice::Unlinked),
        ("cilium-ingress-shop", json!({"cilium.io/ingress": "true"}), Slice::Absent),
    ] {
        let mut service = objects::dual_stack_service(name, Family::V4);
        service["metadata"]["labels"] = labels.clone();
        service["spec"]["ports"] = json!([{"name": "https", "protocol": "TCP", "port": PORT}]);
        service["spec"]["externalTrafficPolicy"] = "Local".into();
        cluster.api().apply(&service)?;
        slice.write(cluster, name, labels)?;
        let vips = addresses(cluster, name)?;
        let routes = |verb: &str| {
            let commands: Vec<String> = vips.iter().map(|vip| format!("route {verb} local {vip} dev lo")).collect();
            cluster.lab.nodes.iter().try_for_each(|node| node.namespace.ip(&commands).map(drop))
        };
        routes("add")?;
        let served = vips.iter().try_for_each(|vip| {
            wait_for(&format!("Envoy answers for {name} at {vip}"), TIMEOUT, || {
                Ok(fetch(cluster.lab.client(), SocketAddr::new(*vip, PORT), FETCH_TIMEOUT)?.pod == "envoy")
            })
        });
        routes("del")?;
        cluster.api().delete(Kind::Service, Some(NAMESPACE), name)?;
        if !matches!(slice, Slice::Absent) {
            cluster.api().delete(Kind::EndpointSlice, Some(NAMESPACE), name)?;
        }
        served?;
    }
    Ok(())
}
