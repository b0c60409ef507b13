//! Packets inside the node exceed 64 KiB, as with Cilium's `enableIPv4BIGTCP`.

use anyhow::Context;
use nix::net::if_::if_nametoindex;
use rtnetlink::packet_route::link::{LinkAttribute, LinkMessage};

use super::Guard;
use crate::support::{
    cluster::Cluster,
    lab::{Namespace, Node},
};

/// Maximum GSO and GRO packet size in bytes. The kernel's default is 65,536.
const SIZE: u32 = 180_000;

pub(crate) fn set_up(cluster: &Cluster, node: &Node) -> anyhow::Result<Guard> {
    let pods = cluster.pods.iter().filter(|pod| pod.node == node.name).map(|pod| &pod.namespace);
    for machine in pods.chain([&node.namespace]) {
        allow_large_packets(machine).context("setting the maximum GSO size")?;
    }
    Ok(Box::new(()))
}

/// Raises the interface's GSO and GRO size limits. This is equivalent to `ip link set eth0 gso_ipv4_max_size …`, but
/// older versions of `ip` do not support that option.
fn allow_large_packets(machine: &Namespace) -> anyhow::Result<()> {
    machine.run(|| {
        let mut message = LinkMessage::default();
        message.header.index = if_nametoindex("eth0")?;
        message.attributes = vec![
            LinkAttribute::GsoMaxSize(SIZE),
            LinkAttribute::GroMaxSize(SIZE),
            LinkAttribute::GsoIpv4MaxSize(SIZE),
            LinkAttribute::GroIpv4MaxSize(SIZE),
        ];
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            let (connection, handle, _) = rtnetlink::new_connection()?;
            tokio::spawn(connection);
            handle.link().set(message).execute().await.map_err(anyhow::Error::from)
        })
    })
}
