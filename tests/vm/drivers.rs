//! Checks what the datapath costs a node with a real NIC driver: link resets, offloads, jumbo frames, and activity
//! while idle.

use std::{
    fs,
    net::SocketAddr,
    time::{Duration, Instant},
};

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
    cluster::PREFER_XDP,
    kube::{Kind, objects},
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
        Case::new(Suite::Vm, "igb: default settings keep link up, and prefer-xdp resets it", link_stays_up)
            .limit(900)
            .long(),
        Case::new(Suite::Vm, "igb: XDP is released while Calico runs", released_to_calico).limit(600).long(),
    ]
}

/// igb resets its link whenever XDP is attached or detached (`igb_xdp_setup`).
fn link_stays_up(scope: &mut Scope) -> anyhow::Result<()> {
    /// Three nodes have a time slot of 15 s each.
    const SLOT_CYCLE: Duration = Duration::from_secs(45);
    let mut nodes = Nodes::boot(scope, &[GENERIC], Hardware { model: Model::Igb, ..Hardware::default() })?;
    // A single node would have no time slots. The other two need only their Node objects.
    for _ in 0..2 {
        let node = objects::node(nodes.cluster.lab.add_machine());
        nodes.cluster.api().apply(&node)?;
    }
    nodes.set_up(NODE)?;
    let lines = nodes.cluster.lab.link_lines(nodes.cluster.node(NODE)?, "eth0");
    nodes.execute(NODE, &Order::Ip(lines))?;
    wait_for("the link is up", WAIT_TIMEOUT, || Ok(read_attribute(&mut nodes, NODE, "carrier")? == 1))?;
    let at_boot = read_attribute(&mut nodes, NODE, "carrier_changes")?;
    let check_link = |nodes: &mut Nodes, after: &str| {
        let changes = read_attribute(nodes, NODE, "carrier_changes")? - at_boot;
        ensure!(changes == 0, "the carrier changed {changes} times after {after}");
        Ok(())
    };

    for start in ["the first start", "a restart"] {
        nodes.start_agent(NODE, &[])?;
        nodes.wait_attached(NODE, "eth0", AttachReason::DriverMayResetLink)?;
        let vip = SocketAddr::from((nodes.serve("web", NODE, &[NODE])?, 80));
        let fetch = |nodes: &Nodes| traffic::fetch(nodes.cluster.lab.client(), vip, Duration::from_secs(10));
        wait_for("the VIP responds", WAIT_TIMEOUT, || fetch(&nodes).map(|_| true))?;
        let started = Instant::now();
        while started.elapsed() < SLOT_CYCLE {
            fetch(&nodes).with_context(|| format!("after {start}"))?;
            std::thread::sleep(Duration::from_secs(1));
        }
        check_link(&mut nodes, start)?;
    }
    let status = nodes.announcer(NODE, &["status", "--node"])?;
    ensure!(status.contains("prefer-xdp") && !status.contains("native"), "status names the wrong setting: {status}");
    nodes.execute(NODE, &Order::StopAgent)?;
    nodes.announcer(NODE, &["cleanup"])?;
    check_link(&mut nodes, "cleanup")?;

    nodes.start_agent(NODE, PREFER_XDP)?;
    nodes.wait_attached(NODE, "eth0", AttachReason::PhysicalNic)?;
    let changes = read_attribute(&mut nodes, NODE, "carrier_changes")? - at_boot;
    ensure!(changes > 0, "attaching XDP did not reset the link, so this NIC cannot show the fault");
    scope.note(format!("carrier changes: none by default, {changes} with prefer-xdp"));
    Ok(())
}

/// Reads a number from the sysfs directory of a node's `eth0`.
fn read_attribute(nodes: &mut Nodes, name: &str, attribute: &str) -> anyhow::Result<u64> {
    Ok(nodes.execute(name, &Order::Read(format!("/sys/class/net/eth0/{attribute}").into()))?.trim().parse()?)
}

/// Calico is simulated by the two signs that the agent looks for: a Node annotation, and a pod's interface.
fn released_to_calico(scope: &mut Scope) -> anyhow::Result<()> {
    let mut nodes = Nodes::boot(scope, &[GENERIC], Hardware { model: Model::Igb, ..Hardware::default() })?;
    let annotate = |nodes: &Nodes, address: Option<&str>| {
        let patch = json!({"metadata": {"annotations": {"projectcalico.org/IPv4Address": address}}});
        nodes.cluster.api().merge(Kind::Node, (None, NODE), patch, false)
    };
    annotate(&nodes, Some("10.25.150.11/24"))?;
    nodes.join(NODE, PREFER_XDP)?;
    nodes.wait_attached(NODE, "eth0", AttachReason::ReservedForCalico)?;
    annotate(&nodes, None)?;
    nodes.wait_attached(NODE, "eth0", AttachReason::PhysicalNic)?;
    nodes.execute(NODE, &Order::Ip(vec!["link add cali0123456789a up type veth peer name in-pod".to_owned()]))?;
    nodes.wait_attached(NODE, "eth0", AttachReason::ReservedForCalico)?;
    // The kernel rejects this command while a BPF link has the hook.
    nodes.execute(NODE, &Order::Ip(vec!["link set eth0 xdp off".to_owned()])).map(drop)
}

/// Cilium's agent exits if the XDP hook is in use, and the node then has no working CNI plugin.
fn released_to_cilium(scope: &mut Scope) -> anyhow::Result<()> {
    let mut nodes = Nodes::boot(scope, &[GENERIC], Hardware { model: Model::Igb, ..Hardware::default() })?;
    nodes.join(NODE, PREFER_XDP)?;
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
    nodes.join(NODE, PREFER_XDP)?;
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

    // With prefer-xdp, an agent that finds the large MTU must keep it, and use tc.
    nodes.start_agent(NODE, PREFER_XDP)?;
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
    let mut read = |counter: &str| read_attribute(nodes, name, &format!("statistics/{counter}"));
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
