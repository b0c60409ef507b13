//! The traffic that a remedy must not break.

use std::{
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use anyhow::{Context, ensure};
use ipnet::Ipv4Net;

use crate::support::{
    cluster::Cluster,
    lab::{
        GATEWAY, LAN, Namespace, POD_PORT, PREFIX, Process, client_address,
        traffic::{download, fetch, server, udp_request},
    },
    shared_cluster::FETCH_TIMEOUT,
    wait::wait_for,
};

const TIMEOUT: Duration = Duration::from_secs(30);

/// A Service without a fault, and a server on the first LAN client.
pub(crate) struct OtherTraffic {
    /// The client of the Service.
    client: Namespace,
    vip: Ipv4Addr,
    _server: Process,
}

impl OtherTraffic {
    /// Creates the Service with `pods`, and routes the pod networks from the LAN client and the gateway, as a CNI without
    /// masquerading requires. Fails unless the traffic then works.
    pub(crate) fn start(cluster: &Cluster, client: &Namespace, pods: &[usize]) -> anyhow::Result<Self> {
        let (lab, lan) = (&cluster.lab, Ipv4Net::new(LAN, PREFIX)?);
        for node in &lab.nodes {
            let via = if lan.contains(&node.address) { node.address } else { GATEWAY };
            lab.client().ip(&[format!("route replace 10.244.{}.0/24 via {via}", node.number)])?;
            lab.lan.ip(&[format!("route replace 10.244.{}.0/24 via {}", node.number, node.address)])?;
            if via == GATEWAY {
                lab.client().ip(&[format!("route replace {} via {via}", node.address)])?;
            }
        }
        let server = server::start(lab.run, lab.client(), "lan-server", POD_PORT)?;
        let traffic = Self { client: client.clone(), vip: cluster.serve("other", pods)?, _server: server };
        traffic.wait_working(cluster).context("before any fault")?;
        Ok(traffic)
    }

    /// Returns the address of the server on the LAN client.
    pub(crate) fn server() -> SocketAddr {
        (client_address(1), POD_PORT).into()
    }

    /// Waits until all of this works in one attempt: TCP and UDP to the Service, and the connections of each node and
    /// pod to the LAN client, and of each pod to the next.
    pub(crate) fn wait_working(&self, cluster: &Cluster) -> anyhow::Result<()> {
        wait_for("other traffic works", TIMEOUT, || {
            // These miss one of three pods with a probability of 0.1 %.
            for _ in 0..20 {
                fetch(&self.client, (self.vip, 80).into(), FETCH_TIMEOUT).context("TCP to the Service")?;
                udp_request(&self.client, (self.vip, 53).into(), b"who", FETCH_TIMEOUT)
                    .context("UDP to the Service")?;
            }
            let transfer = download(&self.client, (self.vip, 80).into(), 100_000)?;
            ensure!(transfer.sent == transfer.received, "{transfer:?}");
            for node in &cluster.lab.nodes {
                fetch(&node.namespace, Self::server(), FETCH_TIMEOUT).with_context(|| format!("from {}", node.name))?;
            }
            for (pod, next) in cluster.pods.iter().zip(cluster.pods.iter().cycle().skip(1)) {
                for to in [Self::server(), (next.address, POD_PORT).into()] {
                    fetch(&pod.namespace, to, FETCH_TIMEOUT).with_context(|| format!("from {} to {to}", pod.name))?;
                }
            }
            Ok(true)
        })
    }
}
