//! Tests the agent on a Debian or Ubuntu node, where containerd confines every container with AppArmor.

use std::{fs, net::SocketAddr, time::Duration};

use anyhow::ensure;

use super::{
    container::{Container, bring_volumes},
    kernel::KERNELS,
    nodes::{Hardware, Nodes, WAIT_TIMEOUT},
    protocol::Order,
};
use crate::support::{
    lab::{client_address, traffic, wire},
    runner::{Case, Scope, Suite},
    wait::wait_for,
};

const NODE: &str = "n1";
/// Mount points of bpffs in the container and on the node.
const PINS: [&str; 2] = ["/bpf", "/sys/fs/bpf"];

pub(super) fn cases() -> Vec<Case> {
    let kernel = KERNELS[1];
    let name = format!("kernel {kernel}: agent and cleanup work under containerd's AppArmor profile");
    vec![Case::new(Suite::Vm, name, move |scope| confined(scope, kernel)).limit(300).long()]
}

fn confined(scope: &mut Scope, kernel: &str) -> anyhow::Result<()> {
    let mut nodes = Nodes::boot(scope, &[kernel], Hardware::default())?;
    let profile = Some(include_str!("container.profile").to_owned());
    let agent = Container { profile: profile.clone(), ..Container::deployed(&nodes, NODE, "base", "announcer")? };
    let cleanup = Container { profile, ..Container::deployed(&nodes, NODE, "cleanup", "announcer-cleanup")? };
    nodes.set_up(NODE)?;
    let lines = nodes.cluster.lab.link_lines(nodes.cluster.node(NODE)?, "eth0");
    nodes.execute(NODE, &Order::Ip(lines))?;
    bring_volumes(&mut nodes, NODE)?;

    // Verify that the profile is enforced: with bpffs mounted under /sys, the agent cannot pin anything.
    nodes.execute(NODE, &Order::Contained(with_pins_below_sys(agent.clone())))?;
    let log = nodes.cluster.lab.run.directory().join(format!("agent-{NODE}.log"));
    wait_for("the agent is denied writes under /sys", WAIT_TIMEOUT, || {
        let said = fs::read_to_string(&log)?;
        let refused = said.lines().any(|line| line.contains(PINS[1]) && line.contains("Permission denied"));
        ensure!(refused, "agent log:\n{said}");
        Ok(true)
    })?;

    let process = nodes.execute(NODE, &Order::Contained(agent))?;
    let vip = nodes.serve("web", NODE, &[NODE])?;
    nodes.wait_leader(vip, NODE)?;
    nodes.cluster.wait_served(vip)?;
    let answer = traffic::fetch(nodes.cluster.lab.client(), SocketAddr::from((vip, 80)), WAIT_TIMEOUT)?;
    ensure!(answer.client.ip() == client_address(1), "the pod sees {}", answer.client);
    let profile = nodes.execute(NODE, &Order::Read(format!("/proc/{process}/attr/apparmor/current").into()))?;
    ensure!(profile.trim() == "container (enforce)", "the agent's profile is {profile}");

    // Without cleanup, the datapath would keep answering for the whole datapath timeout.
    nodes.execute(NODE, &Order::Contained(cleanup))?;
    wait_for("the node is clean", WAIT_TIMEOUT, || {
        Ok(wire::arp_answers(nodes.cluster.lab.client(), vip, Duration::from_millis(500))?.is_empty())
    })
}

/// Returns the container with bpffs mounted at /sys/fs/bpf, as on the node, instead of /bpf.
fn with_pins_below_sys(mut container: Container) -> Container {
    let moved = |path: &str| path.strip_prefix(PINS[0]).map(|rest| format!("{}{rest}", PINS[1]));
    for mount in &mut container.mounts {
        if let Some(path) = mount.target.to_str().and_then(moved) {
            mount.target = path.into();
        }
    }
    for (_, value) in &mut container.environment {
        if let Some(path) = moved(value) {
            *value = path;
        }
    }
    container
}
