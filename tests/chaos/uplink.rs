//! The router of a chaos test with BGP: FRR with the configuration from the BGP guide, and a client behind it.

use std::{collections::BTreeSet, net::Ipv4Addr, time::Duration};

use serde_json::json;

use super::history::{BGP_HOLD_TIME, NodeNumber};
use crate::support::{
    bgp::{Daemon, Routed, advertise, router::Router},
    cluster::Cluster,
    lab::{Far, ROUTER, traffic::fetch},
    shared_cluster::FETCH_TIMEOUT,
    wait::wait_until,
};

pub(super) struct Uplink {
    _daemons: Router,
    pub(super) far: Far,
}

impl Uplink {
    /// Adds the router to a cluster without agents, together with the BGP objects and an IP pool.
    pub(super) fn connect(cluster: Cluster, has_bfd: bool) -> anyhow::Result<(Cluster, Self)> {
        let Routed { router, far, cluster } =
            Routed::around(cluster, |cluster, far| Daemon::Frr.start(cluster, far, has_bfd))?;
        let peer = json!({"bfd": {"enabled": has_bfd}, "timers": {"holdTimeSeconds": BGP_HOLD_TIME.as_secs()}});
        advertise(cluster.api(), json!({"peerAddress": ROUTER.to_string()}), peer)?;
        Ok((cluster, Self { _daemons: router, far }))
    }

    pub(super) fn wait_served(&self, vip: Ipv4Addr) -> anyhow::Result<()> {
        wait_until(&format!("{vip} answers"), Duration::from_secs(30), || {
            fetch(&self.far.client, (vip, 80).into(), FETCH_TIMEOUT).map(|_| Some(()))
        })
    }

    /// Returns the nodes that are next hops for each of `vips`.
    pub(super) fn next_hops(&self, cluster: &Cluster, vips: &[Ipv4Addr]) -> anyhow::Result<Vec<BTreeSet<NodeNumber>>> {
        let nodes_of = |vip: &Ipv4Addr| {
            let addresses = self.far.next_hops((*vip).into())?;
            let nodes = cluster.lab.nodes.iter().filter(|node| addresses.contains(&node.address.into()));
            Ok(nodes.map(|node| node.number).collect())
        };
        vips.iter().map(nodes_of).collect()
    }
}
