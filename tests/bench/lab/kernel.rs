//! The kernel's own path on the leader, by the rules of a real kube-proxy.

use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::json;

use crate::{
    cases::datapath,
    kube::{
        ControlPlane, Kind, KubeProxy, Rules,
        objects::{self, NAMESPACE, State},
    },
    lab::{Lab, POD_PORT, PREFIX, Pod, traffic},
    wait::wait_for,
};

/// Takes off the programs by which the lab's LAN receives what XDP sends. Where no node uses XDP nobody needs them, and they make
/// the kernel copy every packet.
pub(super) fn without_xdp(lab: &Lab) -> Result<()> {
    std::fs::remove_dir_all(lab.run.bpffs().join("lan")).context("taking the pass programs off")
}

/// The first node has the VIP, sends what comes for it to the pod and takes the answers back.
///
/// kube-proxy and its API server end before anything is measured; its rules stay. The pod's node gets none, as in the other labs.
pub(super) fn set_up(lab: &Lab, pod: &Pod) -> Result<()> {
    let (vip, leader) = (datapath::vip(), lab.node(1));
    leader.namespace.ip(&[format!("addr add {}/{PREFIX} dev eth0", vip.ip())])?;
    for link in ["all", "eth0"] {
        // Packets leave by the link that they came in by, which is no mistake of the client's.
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
    wait_for("kube-proxy's rules lead to the pod", Duration::from_secs(30), || {
        traffic::fetch(lab.client(), vip, Duration::from_millis(500)).map(|_| true)
    })
    .with_context(|| proxy.log())
}
