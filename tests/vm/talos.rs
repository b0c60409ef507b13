//! Tests the agent on a Talos-like node with a hardened JIT, no module loading, a read-only root and no shell. The
//! agent runs as its manifest specifies, and therefore with the default attach mode.

use std::{net::SocketAddr, path::Path};

use anyhow::ensure;
use rustix::thread::CapabilitySet;

use super::{
    container::{Container, bring_volumes},
    drivers::received_frame_size,
    kernel::KERNELS,
    nodes::{ATTACH_TIMEOUT, Hardware, Nodes, WAIT_TIMEOUT},
    protocol::Order,
};
use crate::support::{
    lab::{API_SERVER, client_address, traffic},
    runner::{Case, Scope, Suite},
    wait::wait_until,
};

const NODE: &str = "n1";
/// Listen address of KubePrism, Talos' node-local API server proxy.
const PRISM: ([u8; 4], u16) = ([127, 0, 0, 1], 7445);
/// Minimum mean frame size that shows receive coalescing: twice the MTU.
const MIN_COALESCED_BYTES: u64 = 3_000;

pub(super) fn cases() -> Vec<Case> {
    let kernel = KERNELS[1];
    let name = format!("kernel {kernel}: agent runs on immutable node with only its manifest's privileges");
    vec![Case::new(Suite::Vm, name, move |scope| sealed(scope, kernel)).limit(300)]
}

fn sealed(scope: &mut Scope, kernel: &str) -> anyhow::Result<()> {
    let mut nodes = Nodes::boot(scope, &[kernel], Hardware { nics: 2, ..Hardware::default() })?;
    let container = Container::deployed(&nodes, NODE, "overlays/talos", "announcer")?;
    nodes.set_up(NODE)?;
    let lines = nodes.cluster.lab.link_lines(nodes.cluster.node(NODE)?, "eth0");
    nodes.execute(NODE, &Order::Ip(lines))?;
    nodes.execute(NODE, &Order::Relay { from: PRISM.into(), to: (API_SERVER, 6443).into() })?;
    bring_volumes(&mut nodes, NODE)?;
    nodes.write(NODE, Path::new("/proc/sys/net/core/bpf_jit_harden"), "2")?;
    nodes.execute(NODE, &Order::Seal)?;
    let frame_size_before = received_frame_size(&mut nodes, NODE)?;
    let process = nodes.execute(NODE, &Order::Contained(container.clone()))?;

    nodes.publish("web", NODE, &[NODE])?;
    // The agent allocates the IP only after it has loaded the datapath.
    let vip = nodes.cluster.address("web", ATTACH_TIMEOUT)?;
    nodes.wait_leader(vip, NODE)?;
    nodes.cluster.wait_served(vip)?;
    let answer = traffic::fetch(nodes.cluster.lab.client(), SocketAddr::from((vip, 80)), WAIT_TIMEOUT)?;
    ensure!(answer.client.ip() == client_address(1), "the pod sees {}", answer.client);

    // XDP would limit virtio's frames to the MTU. The mean also varies with TCP's pacing and the agent's own traffic.
    let sizes = wait_until("received frames keep their size", WAIT_TIMEOUT, || {
        let size = received_frame_size(&mut nodes, NODE)?;
        let sizes = format!("received frames have {frame_size_before} bytes without announcer, and {size} with it");
        ensure!(size >= MIN_COALESCED_BYTES.max(frame_size_before / 2), "{sizes}");
        Ok(Some(sizes))
    })?;
    scope.note(sizes);

    let status = nodes.execute(NODE, &Order::Read(format!("/proc/{process}/status").into()))?;
    let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    let given = container.capabilities.iter().filter_map(|name| CapabilitySet::from_name(name));
    let given = format!("{:016x}", given.fold(CapabilitySet::empty(), |all, one| all | one).bits());
    for set in ["CapPrm:", "CapEff:", "CapBnd:"] {
        ensure!(field(set) == Some(given.as_str()), "the manifest grants {given}, but the agent has\n{status}");
    }
    ensure!(field("NoNewPrivs:") == Some("1"), "the agent may gain privileges");
    scope.note(container.capabilities.join(", "));
    Ok(())
}
