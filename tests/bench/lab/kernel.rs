//! The baseline for comparison, in which the leader's kernel forwards packets using rules from a real kube-proxy.

use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::json;

use crate::support::{
    datapath,
    kube::{
        ControlPlane, Kind, KubeProxy, Rules,
        objects::{self, NAMESPACE, State},
    },
    lab::{Lab, POD_PORT, PREFIX, Pod, traffic},
    wait::wait_for,
};

/// Sets up kube-proxy as the baseline for comparison. The VIP is assigned to the first node, whose kube-proxy nftables
/// rules forward traffic between the client and the pod.
///
/// kube-proxy and the API server stop before the measurement, but the rules remain. As in the other benchmark setups,
/// the pod's node has no kube-proxy rules.
pub(super) fn set_up(lab: &Lab, pod: &Pod) -> Result<()> {
    let (vip, leader) = (datapath::vip(), lab.node(1));
    leader.namespace.ip(&[format!("addr add {}/{PREFIX} dev eth0", vip.ip())])?;
    for link in ["all", "eth0"] {
        // Packets leave through the ingress interface, which must not trigger ICMP redirects.
        leader.namespace.sysctl(&format!("ipv4/conf/{link}/send_redirects"), "0")?;
    }
    let control = ControlPlane::start(lab)?;
    control.api.apply(&objects::node(leader))?;
    control.api.merge(Kind::Node, (None, &leader.name), objects::node_status(leader.address, true), true)?;
    let mut service = objects::service("web");
    service["spec"]["ports"] = json!([
        {"name": "http", "protocol": "TCP", "port": vip.port(), "targetPort": POD_PORT},
        {"name": "dns", "protocol": "UDP", "port": vip.port(), "targetPort": POD_PORT},
    ]);
    control.api.apply(&service)?;
    control.api.apply(&objects::slice("web", &[(pod, State::Ready)]))?;
    let status = json!({"status": {"loadBalancer": {"ingress": [{"ip": vip.ip()}]}}});
    control.api.merge(Kind::Service, (Some(NAMESPACE), "web"), status, true)?;
    let proxy = KubeProxy::start(lab, &control, leader, Rules::Nftables)?;
    wait_for("kube-proxy forwards to the pod", Duration::from_secs(30), || {
        traffic::fetch(lab.client(), vip, Duration::from_millis(500)).map(|_| true)
    })
    .with_context(|| proxy.log())
}
