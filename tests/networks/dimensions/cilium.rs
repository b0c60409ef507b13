//! A stand-in for Cilium with kube-proxy replacement and the host firewall.

use std::net::TcpListener;

use anyhow::Context;

use super::Guard;
use crate::support::{
    cluster::{Cluster, pool_address},
    lab::{
        Node,
        foreign::{Foreign, Place, cilium_program},
    },
};

/// Simulates the host datapath of Cilium 1.19-dev (`bpf_host.c`) on a node.
///
/// If the switch floods a frame of a Service connection to this node, the simulated tc program accepts the frame, and
/// the kernel resets the connection. With the real Cilium, the backend pod that Cilium selects would send that reset.
pub(crate) fn set_up(_: &Cluster, node: &Node) -> anyhow::Result<Guard> {
    node.namespace.sysctl("ipv4/conf/all/arp_ignore", "1")?;
    let mut lines = vec![
        "link add cilium_host type veth peer name cilium_net".to_owned(),
        "link set cilium_host up".to_owned(),
        "link set cilium_net up".to_owned(),
        "route add default dev cilium_host table 2005".to_owned(),
        "link add kube-ipvs0 type veth peer name nowhere".to_owned(),
    ];
    lines.extend((0..4).map(|number| format!("addr add {}/32 dev kube-ipvs0", pool_address(number))));
    node.namespace.ip(&lines)?;
    let attach = |place| Foreign::attach_program(&node.namespace, "eth0", place, "cil_host", &cilium_program());
    let metrics = node.namespace.run(|| TcpListener::bind("[::]:9962")).context("binding Cilium's metrics port")?;
    Ok(Box::new((metrics, attach(Place::TcxIngress)?, attach(Place::TcxEgress)?)))
}
