//! Connects pods with netkit pairs, inside a VM. Uses netlink, because Debian 12's `ip` does not support netkit.
//!
//! The modes and policies are those of Cilium's `pkg/datapath/connector/netkit.go` (commit 0a26e272). As with Cilium's
//! BPF host routing, a program on the pair redirects the pod's packets to the uplink, past the node's IP stack. Unlike
//! with Cilium, the node's IP stack routes the packets in the other direction.

use std::{net::IpAddr, os::fd::OwnedFd};

use anyhow::Context;
use nix::net::if_::if_nametoindex;
use rtnetlink::{
    LinkNetkit,
    packet_route::link::{NetkitMode, NetkitPolicy},
};
use serde::{Deserialize, Serialize};

use super::bytecode::{Instruction, attach};
use crate::support::lab::{Namespace, Pod, ip_batch, pod_v6};

/// `BPF_NETKIT_PEER` in `linux/bpf.h`: the hook for the packets that the pod sends.
const NETKIT_PEER: u32 = 55;
/// The number of the helper `bpf_redirect_neigh`.
const REDIRECT_NEIGH: i32 = 152;
/// MAC address of the node's end of a pair in L2 mode.
const L2_MAC: &str = "ee:ee:ee:ee:ee:ee";
/// MAC address of the pod's end of a pair in L2 mode.
const L2_POD_MAC: &str = "02:19:96:02:00:01";
/// MAC address of both ends of a pair in L3 mode. It cannot be changed.
const L3_MAC: &str = "00:00:00:00:00:00";

/// The mode of a netkit pair.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Mode {
    /// Cilium's `bpf.datapathMode: netkit-l2`.
    L2,
    /// Cilium's `bpf.datapathMode: netkit`, without MAC addresses or ARP.
    L3,
}

/// Creates a netkit pair from the interface `link` to `eth0` in `pod`, and returns the MAC address of `link`. The pair
/// drops the pod's packets until [`redirect`] is called.
pub(super) fn connect(link: &str, pod: &Namespace, mode: Mode) -> anyhow::Result<&'static str> {
    let peer = format!("{link}-peer");
    let (kernel_mode, mac) = match mode {
        Mode::L2 => (NetkitMode::L2, L2_MAC),
        Mode::L3 => (NetkitMode::L3, L3_MAC),
    };
    let pair = LinkNetkit::new(link, &peer, kernel_mode).policy(NetkitPolicy::Pass).peer_policy(NetkitPolicy::Drop);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let (connection, handle, _) = rtnetlink::new_connection()?;
        tokio::spawn(connection);
        handle.link().add(pair.build()).execute().await.with_context(|| format!("creating the netkit pair {link}"))
    })?;
    let mut lines = Vec::new();
    if mode == Mode::L2 {
        lines.extend([format!("link set {link} address {mac}"), format!("link set {peer} address {L2_POD_MAC}")]);
    }
    lines.push(format!("link set {peer} netns {} name eth0", pod.name()));
    ip_batch(None, &lines)?;
    Ok(mac)
}

/// Redirects all packets from `pod` to the interface `uplink`, until the returned BPF link is dropped.
pub(super) fn redirect(pod: &Pod, mode: Mode, uplink: &str) -> anyhow::Result<OwnedFd> {
    let link = pod.link();
    if mode == Mode::L2 {
        // The pod's ARP replies and Neighbor Advertisements no longer reach the node.
        let addresses = [IpAddr::from(pod.address), pod_v6(pod.address).into()];
        ip_batch(
            None,
            &addresses.map(|ip| format!("neigh replace {ip} lladdr {L2_POD_MAC} dev {link} nud permanent")),
        )?;
    }
    let index = |name: &str| if_nametoindex(name).with_context(|| format!("looking up interface {name}"));
    let set = |register, constant| Instruction { code: 0xb7, registers: register, offset: 0, constant };
    // return bpf_redirect_neigh(uplink, NULL, 0, 0)
    let program = [
        set(1, i32::try_from(index(uplink)?)?),
        set(2, 0),
        set(3, 0),
        set(4, 0),
        Instruction { code: 0x85, registers: 0x00, offset: 0, constant: REDIRECT_NEIGH },
        Instruction { code: 0x95, registers: 0x00, offset: 0, constant: 0 },
    ];
    attach(index(link)?, NETKIT_PEER, &program).with_context(|| format!("attaching a program to {link}"))
}
