//! A homelab environment: a cluster, a DNS server and external-dns.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
};

use announcer_core::state::Family;
use anyhow::{Context, bail};
use serde_json::{Value, json};

use super::{
    PROPAGATION_TIMEOUT, ZONE, external_dns::ExternalDns, gateway, name_server::NameServer, visitor::DnsClient,
};
use crate::support::{
    cluster::{Cluster, POOL_V6},
    kube::{
        KubeProxy, Rules,
        objects::{self, State},
    },
    lab::{GATEWAY, Shape},
    runner::Scope,
    wait::{wait_for, wait_until},
};

/// Name of an ordinary Service that is served by the datapath.
pub(super) const WEB: &str = "web";

/// Address of the LAN's DNS server, which runs on the router.
const DNS: SocketAddr = SocketAddr::new(IpAddr::V4(GATEWAY), 53);

/// A two-node cluster with an agent, a pod and kube-proxy on each node. The Gateway's Service and Service `web` have
/// DNS names.
pub(super) struct Home {
    // Declared first, so that the processes stop before the lab is removed.
    external_dns: ExternalDns,
    names: NameServer,
    _proxies: Vec<KubeProxy>,
    pub(super) cluster: Cluster,
}

impl Home {
    /// Returns the test group's shared environment, with the Gateway's Service and Service `web` reset to their initial
    /// state.
    pub(super) fn of(scope: &mut Scope) -> anyhow::Result<&mut Self> {
        if [KubeProxy::program(), NameServer::program(), ExternalDns::program()].contains(&None) {
            bail!("required binaries are missing; run `cargo xtask test ecosystem` to build them");
        }
        let home = scope.shared(Self::new)?;
        home.cluster.ensure_agents_run()?;
        home.serve_gateway()?;
        home.serve_web(&BTreeSet::new())?;
        for service in [gateway::NAME, WEB] {
            let addresses = wait_until(&format!("{service} has two addresses"), PROPAGATION_TIMEOUT, || {
                Ok(Some(home.cluster.addresses(service)?).filter(|addresses| addresses.len() == 2))
            })?;
            home.wait_resolved(service, &addresses.into_iter().collect())?;
        }
        Ok(home)
    }

    fn new(scope: &Scope) -> anyhow::Result<Self> {
        let mut cluster = Cluster::new(scope.run, Shape { nodes: 2, clients: 1 })?;
        cluster.api().apply(&objects::pool("lan-v6", json!([{"cidr": POOL_V6}])))?;
        cluster.add_pods(&[1, 2])?;
        let Cluster { lab, control, .. } = &cluster;
        let proxies: anyhow::Result<_> =
            lab.nodes.iter().map(|node| KubeProxy::start(lab, control, node, Rules::Nftables)).collect();
        let names = NameServer::start(lab, &lab.lan, DNS, ZONE)?;
        let external_dns = ExternalDns::start(lab, control, &lab.node(1).namespace, &names)?;
        Ok(Self { external_dns, names, _proxies: proxies?, cluster })
    }

    /// Applies the Gateway's Service and EndpointSlices, as its controller would.
    pub(super) fn serve_gateway(&self) -> anyhow::Result<()> {
        self.cluster.api().apply(&gateway::service(&gateway::LISTENERS))?;
        gateway::slices(&self.cluster.pods[0]).iter().try_for_each(|slice| self.cluster.api().apply(slice).map(drop))
    }

    /// Applies Service `web` with a request for the IPs in `addresses`. If the set is empty, the Service requests no
    /// specific IPs.
    pub(super) fn serve_web(&self, addresses: &BTreeSet<IpAddr>) -> anyhow::Result<()> {
        let mut service = objects::dual_stack_service(WEB, Family::V4);
        service["metadata"]["annotations"] = published(WEB);
        if !addresses.is_empty() {
            let wanted: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
            service["metadata"]["annotations"]["lbipam.cilium.io/ips"] = wanted.join(",").into();
        }
        self.cluster.api().apply(&service)?;
        let pods: Vec<_> = self.cluster.pods.iter().map(|pod| (pod, State::Ready)).collect();
        for family in [Family::V4, Family::V6] {
            self.cluster.api().apply(&objects::slice_of(WEB, &pods, family))?;
        }
        Ok(())
    }

    /// Returns a LAN client that uses this environment's DNS server.
    pub(super) fn visitor(&self) -> DnsClient<'_> {
        DnsClient::new(&self.cluster.lab, DNS.ip())
    }

    /// Whether the Service's hostname resolves to exactly these addresses.
    pub(super) fn resolved(&self, service: &str, addresses: &BTreeSet<IpAddr>) -> anyhow::Result<bool> {
        Ok(self.visitor().resolve(&host(service))? == *addresses)
    }

    /// Waits until the Service's hostname resolves to exactly these addresses.
    pub(super) fn wait_resolved(&self, service: &str, addresses: &BTreeSet<IpAddr>) -> anyhow::Result<()> {
        let what = format!("{} resolves to {addresses:?}", host(service));
        wait_for(&what, PROPAGATION_TIMEOUT, || self.resolved(service, addresses)).with_context(|| {
            format!("external-dns log:\n{}\nDNS server log:\n{}", self.external_dns.log_tail(), self.names.log_tail())
        })
    }
}

/// Returns the DNS name of a Service.
pub(super) fn host(service: &str) -> String {
    format!("{service}.{ZONE}")
}

/// Returns the annotation that makes external-dns publish a Service.
pub(super) fn published(service: &str) -> Value {
    json!({"external-dns.alpha.kubernetes.io/hostname": host(service)})
}
