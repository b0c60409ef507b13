//! Combines what all VIPs need from the node itself. Replacing one VIP's contribution visits no other VIP.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use super::{Backend, Frontend, VipFrontends, node_services::NodeService};
use crate::{
    health_check_node_port::HealthCheck,
    state::{Counted, Protocol},
};

/// Sets and indexes over the frontends of all VIPs. Other threads get those that are in an [`Arc`], which is copied
/// only when its content changes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Unions {
    /// The names of the interfaces on which packets to any VIP can arrive.
    pub(super) entry_links: Counted<String>,
    /// The IP addresses of the Services' pods on this node.
    pub local_pods: Counted<IpAddr>,
    /// The IP address, IP protocol number and port of each local endpoint whose packets the datapath translates.
    pub translated_endpoints: Counted<(IpAddr, u8, u16)>,
    /// The VIPs that have each TCP port.
    pub tcp_ports: BTreeMap<u16, BTreeSet<IpAddr>>,
    /// The frontends that stand for port ranges and egress.
    pub wildcards: BTreeMap<Frontend, Arc<Backend>>,
    /// The frontends that need nftables rules.
    pub node_services: Arc<BTreeMap<Frontend, NodeService>>,
    /// The response of each health check node port.
    pub health_checks: Arc<BTreeMap<u16, HealthCheck>>,
    /// The keys of `health_checks`, once for each VIP of their Service.
    health_check_ports: Counted<u16>,
}

impl Unions {
    /// Replaces the contribution of one VIP.
    pub(super) fn replace(&mut self, old: &VipFrontends, new: &VipFrontends) {
        self.entry_links.replace(old.entry_links.iter().cloned(), new.entry_links.iter().cloned());
        self.local_pods.replace(local_pods(old), local_pods(new));
        self.translated_endpoints.replace(translated_endpoints(old), translated_endpoints(new));
        old.services.keys().for_each(|frontend| self.remove_frontend(frontend));
        for (frontend, backend) in &new.services {
            if frontend.is_wildcard() {
                self.wildcards.insert(*frontend, Arc::clone(backend));
            } else if frontend.protocol == Protocol::Tcp {
                self.tcp_ports.entry(frontend.port).or_default().insert(frontend.vip);
            }
        }
        if old.node_services != new.node_services {
            let all = Arc::make_mut(&mut self.node_services);
            old.node_services.iter().for_each(|(frontend, _)| _ = all.remove(frontend));
            all.extend(new.node_services.iter().cloned());
        }
        if old.health_checks != new.health_checks {
            self.replace_health_checks(&old.health_checks, &new.health_checks);
        }
    }

    fn remove_frontend(&mut self, frontend: &Frontend) {
        self.wildcards.remove(frontend);
        let Some(vips) = self.tcp_ports.get_mut(&frontend.port) else { return };
        vips.remove(&frontend.vip);
        if vips.is_empty() {
            self.tcp_ports.remove(&frontend.port);
        }
    }

    fn replace_health_checks(&mut self, old: &[(u16, HealthCheck)], new: &[(u16, HealthCheck)]) {
        self.health_check_ports.replace(old.iter().map(port_of), new.iter().map(port_of));
        let all = Arc::make_mut(&mut self.health_checks);
        all.extend(new.iter().cloned());
        for port in old.iter().map(port_of).filter(|port| !self.health_check_ports.contains(port)) {
            all.remove(&port);
        }
    }
}

fn port_of((port, _): &(u16, HealthCheck)) -> u16 {
    *port
}

fn local_pods(frontends: &VipFrontends) -> impl Iterator<Item = IpAddr> {
    let with_pods = frontends.services.iter().filter(|(frontend, backend)| !backend.is_local_proxy(frontend));
    with_pods.flat_map(|(_, backend)| backend.local.keys().map(SocketAddr::ip))
}

fn translated_endpoints(frontends: &VipFrontends) -> impl Iterator<Item = (IpAddr, u8, u16)> {
    let all = frontends.services.iter();
    let translated = all.filter(|(frontend, backend)| backend.is_translated(frontend) && !frontend.is_wildcard());
    translated.flat_map(|(frontend, backend)| {
        backend.local.keys().map(|endpoint| (endpoint.ip(), frontend.protocol.number(), endpoint.port()))
    })
}
