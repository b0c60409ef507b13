//! Checks what the datapath costs a node with a real NIC driver: offloads, jumbo frames, and activity while idle.

use std::{fs, net::SocketAddr, time::Duration};

use announcer_core::hook_selection::AttachReason;
use anyhow::{Context, ensure};
use serde_json::json;

use super::{
    kernel::GENERIC,
    machine::Model,
    nodes::{Hardware, Nodes, WAIT_TIMEOUT},
    protocol::Order,
};
use crate::support::{
    lab::{POD_PORT, pod_address, traffic},
    runner::{Case, Scope, Suite},
    steady_state,
    wait::wait_for,
};

const NODE: &str = "n1";
/// Size of an upload in bytes, enough for TCP to leave slow start.
const UPLOAD_BYTES: u64 = 3_000_000;

pub(super) fn cases() -> Vec<Case> {
    let name = "igb: status names setting that allows jumbo frames, and that setting works";
    vec![
        Case::new(Suite::Vm, "igb: XDP is released while Cilium's acceleration is enabled", released_to_cilium)
            .limit(600)
            .long(),
        Case::new(Suite::Vm, name, jumbo_frames_on_igb).limit(600).long(),
    ]
}

/// Cilium's agent exits if the XDP hook is in use, and the node then has no working CNI plugin.
fn released_to_cilium(scope: &mut Scope) -> anyhow::Result<()> {
    let mut nodes = Nodes::boot(scope, &[GENERIC], Hardware { model: Model::Igb, ..Hardware::default() })?;
    nodes.join(NODE, &[])?;
    let (used, released) = (("disabled", AttachReason::PhysicalNic), ("native", AttachReason::ReservedForCilium));
    for (acceleration, reason) in [used, released, used] {
        let (metadata, data) = (
            json!({"name": "cilium-config", "namespace": "kube-system"}),
            json!({"bpf-lb-acceleration": acceleration}),
        );
        nodes
            .cluster
            .api()
            .apply(&json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data}))?;
        nodes.wait_attached(NODE, "eth0", reason)?;
        // The kernel rejects this command while a BPF link has the hook.
        let is_free = nodes.execute(NODE, &Order::Ip(vec!["link set eth0 xdp off".to_owned()])).is_ok();
        ensure!(is_free == (acceleration == "native"), "with acceleration {acceleration}, the hook is free: {is_free}");
    }
    Ok(())
}

/// igb has no multi-buffer XDP, so `igb_change_mtu` rejects frames that exceed one receive buffer.
fn jumbo_frames_on_igb(scope: &mut Scope) -> anyhow::Result<()> {
    let mut nodes = Nodes::boot(scope, &[GENERIC], Hardware { model: Model::Igb, ..Hardware::default() })?;
    nodes.join(NODE, &[])?;
    nodes.wait_attached(NODE, "eth0", AttachReason::PhysicalNic)?;
    let raise = |link: &str| format!("link set {link} mtu 9000");
    ensure!(nodes.execute(NODE, &Order::Ip(vec![raise("eth0")])).is_err(), "igb accepts jumbo frames with XDP");
    let status = nodes.announcer(NODE, &["status", "--node"])?;
    ensure!(status.contains("--attach-mode tc"), "status names no remedy: {status}");

    nodes.start_agent(NODE, &["--attach-mode", "tc"])?;
    nodes.wait_attached(NODE, "eth0", AttachReason::Configured)?;
    let in_pod = format!("netns exec an1x1-p1-1 ip {}", raise("eth0"));
    nodes.execute(NODE, &Order::Ip(vec![raise("eth0"), raise("p1"), in_pod]))?;
    nodes.cluster.lab.lan.ip(&[raise(NODE), raise("c1")])?;
    nodes.cluster.lab.client().ip(&[raise("eth0")])?;
    let vip = nodes.serve("web", NODE, &[NODE])?;
    echo_jumbo_datagram(&nodes, (vip, 53).into())?;

    // With the default mode, an agent that finds the large MTU must keep it, and use tc.
    nodes.start_agent(NODE, &[])?;
    let link = nodes.wait_attached(NODE, "eth0", AttachReason::XdpFailed)?;
    ensure!(link.mtu == 9_000, "the MTU changed: {link:?}");
    scope.note(link.attach_detail.unwrap_or_default());
    echo_jumbo_datagram(&nodes, (vip, 53).into())
}

fn echo_jumbo_datagram(nodes: &Nodes, to: SocketAddr) -> anyhow::Result<()> {
    let payload = vec![b'x'; 8_800];
    wait_for("the VIP echoes a jumbo datagram", WAIT_TIMEOUT, || {
        Ok(traffic::udp_request(nodes.cluster.lab.client(), to, &payload, Duration::from_secs(3))?.1 == payload)
    })
}

/// Uploads to a node's pod over a static route, and returns the mean size in bytes of the frames that `eth0` received.
pub(super) fn received_frame_size(nodes: &mut Nodes, name: &str) -> anyhow::Result<u64> {
    let (node, client) = (nodes.cluster.node(name)?, nodes.cluster.lab.client().clone());
    let pod = pod_address(node.number, 1);
    client.ip(&[format!("route replace {pod} via {}", node.address)])?;
    let mut read = |counter: &str| {
        let text = nodes.execute(name, &Order::Read(format!("/sys/class/net/eth0/statistics/{counter}").into()))?;
        anyhow::Ok(text.trim().parse::<u64>()?)
    };
    let (bytes, frames) = (read("rx_bytes")?, read("rx_packets")?);
    traffic::upload(&client, (pod, POD_PORT).into(), UPLOAD_BYTES)?;
    (read("rx_bytes")? - bytes).checked_div(read("rx_packets")? - frames).context("eth0 received no frames")
}

/// Applies the steady-state oracle to the cluster.
pub(super) fn check_steady_state(nodes: &mut Nodes) -> anyhow::Result<()> {
    let loaded = loaded_programs(nodes)?;
    steady_state::check_samples(steady_state::LONG, || {
        ensure!(
            loaded_programs(nodes)? == loaded,
            "the BPF programs changed from {loaded:?} to {:?}",
            loaded_programs(nodes)?
        );
        let mut sample = steady_state::sample_api_server(&nodes.cluster)?;
        for name in nodes.names() {
            let log = fs::read_to_string(nodes.cluster.lab.run.directory().join(format!("agent-{name}.log")))?;
            sample.insert(format!("last log line of {name}"), log.lines().last().unwrap_or_default().to_owned());
            let flaps = nodes.execute(&name, &Order::Read("/sys/class/net/eth0/carrier_changes".into()))?;
            sample.insert(format!("carrier changes of {name}"), flaps);
        }
        Ok(sample)
    })
}

fn loaded_programs(nodes: &mut Nodes) -> anyhow::Result<Vec<String>> {
    nodes.names().iter().map(|name| nodes.execute(name, &Order::Programs)).collect()
}
