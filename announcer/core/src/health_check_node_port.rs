//! Computes this node's responses on Services' health check node ports. External load balancers probe these ports to
//! find the nodes that have endpoints of a Service with `externalTrafficPolicy: Local` (KEP-1669 and earlier).

use std::{collections::BTreeSet, net::IpAddr};

use crate::state::{ObjectName, TrafficPolicy, VipServices};

/// The response of one health check node port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthCheck {
    pub service: ObjectName,
    /// Number of pods with a ready endpoint on this node.
    ///
    /// For the Service of a Cilium Gateway or Ingress, the value is 1, because Cilium's proxy runs on every node.
    /// However, if a Gateway has ready pod endpoints (for TCPRoutes or UDPRoutes), those pods are counted as for any
    /// other Service.
    pub local_endpoints: usize,
}

/// Returns the health check node ports of a VIP's Services, each with its response. There are none if Cilium replaces
/// kube-proxy, because Cilium then serves these ports.
pub(crate) fn health_checks(on_vip: &VipServices<'_>) -> Vec<(u16, HealthCheck)> {
    let (state, mut checks) = (on_vip.state(), Vec::new());
    if state.objects.cilium.replaces_kube_proxy {
        return checks;
    }
    for service in &on_vip.services {
        let Some(port) = service.spec.health_check_node_port else { continue };
        if !service.spec.load_balancer || service.spec.traffic_policy != TrafficPolicy::Local {
            continue;
        }
        // Draining endpoints do not count, so that the external load balancer stops using the node.
        let mut ready = on_vip.resolver.endpoints(service.name);
        ready.retain(|endpoint| endpoint.is_ready());
        let local = ready.iter().filter(|endpoint| endpoint.node == Some(&state.node_name));
        let pods: BTreeSet<IpAddr> = local.map(|endpoint| endpoint.ip).collect();
        let has_pods = ready.iter().any(|endpoint| endpoint.node.is_some());
        let local_endpoints = if service.spec.is_cilium_proxy() && !has_pods { 1 } else { pods.len() };
        checks.push((port, HealthCheck { service: service.name.clone(), local_endpoints }));
    }
    checks
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{ClusterState, Endpoint, Moment, Protocol, Service, VipLease};

    fn endpoint(ip: &str, port: u16, node: &str, ready: bool) -> Endpoint {
        Endpoint {
            port_name: String::new(),
            protocol: Protocol::Tcp,
            ip: ip.parse().unwrap(),
            port,
            node: Some(node.to_owned()),
            pod: None,
            ready,
            serving: true,
            terminating: false,
        }
    }

    #[test]
    fn health_check_counts_each_ready_local_pod_once() {
        let mut state = ClusterState::new("n1");
        let name = |name: &str| ObjectName { namespace: "shop".to_owned(), name: name.to_owned() };
        let local = Service {
            load_balancer: true,
            traffic_policy: TrafficPolicy::Local,
            health_check_node_port: Some(31_000),
            ..Service::default()
        };
        let other = |port| Service { health_check_node_port: Some(port), ..local.clone() };
        state.objects.services.insert(name("web"), local.clone());
        state
            .objects
            .services
            .insert(name("cluster"), Service { traffic_policy: TrafficPolicy::Cluster, ..other(31_001) });
        state.objects.services.insert(name("foreign"), other(31_002));
        let services = BTreeSet::from([name("web"), name("cluster")]);
        state.objects.vip_leases.insert("192.0.2.1".parse().unwrap(), VipLease { services, ..VipLease::default() });
        let endpoints = vec![
            endpoint("10.0.0.1", 80, "n1", true),
            endpoint("10.0.0.1", 443, "n1", true),
            endpoint("10.0.0.2", 80, "n1", false),
            endpoint("10.0.0.3", 80, "n2", true),
        ];
        state.objects.endpoints.insert(name("web"), endpoints.into());
        let plan = crate::plan::tests::plan(&state, Moment::default());
        let expected = HealthCheck { service: name("web"), local_endpoints: 1 };
        assert_eq!(*plan.forwarding().unions.health_checks, [(31_000, expected)].into());
    }
}
