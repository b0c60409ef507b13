//! Finds out why announcer does not serve a Service or one of its IPs.
//!
//! Most clusters have such Services on purpose, so these are faults only for a user who asks about one.

use std::net::IpAddr;

use super::findings::name_some;
use crate::{
    names,
    problem::ProblemKind,
    state::{Classless, ClusterState, NamedService, ObjectName, Service},
};

/// Label of the Services that belong to a Gateway (Gateway API, GEP-1762).
pub(super) const GATEWAY_LABEL: &str = "gateway.networking.k8s.io/gateway-name";

/// The message for a Service that the allocator has not processed yet.
pub(super) const PENDING: &str = "Service has no IP address yet; if this persists, check the allocator's log";

/// Describes a Service that has no IP and is not among the [managed ones](super::managed_services).
pub(super) fn unmanaged(state: &ClusterState, name: &ObjectName, service: &Service) -> (ProblemKind, String) {
    if !service.load_balancer {
        // The Gateway's controller would revert a change to the Service.
        if service.labels.contains_key(GATEWAY_LABEL) || name.name.starts_with("cilium-gateway-") {
            let message = "Service is not of type LoadBalancer; its type comes from the parameters of its GatewayClass";
            return (ProblemKind::GatewayNotLoadBalancer, message.to_owned());
        }
        return (ProblemKind::NotLoadBalancer, "Service is not of type LoadBalancer, so it gets no IP".to_owned());
    }
    if is_class_served(state, service) {
        return (ProblemKind::AddressPending, PENDING.to_owned());
    }
    unserved_class(service, classless(state))
}

fn classless(state: &ClusterState) -> Classless {
    state.allocator_report().map_or(Classless::Yes, |report| report.classless)
}

/// Whether the agents' settings select the Service's `loadBalancerClass`, or its lack of one.
fn is_class_served(state: &ClusterState, service: &Service) -> bool {
    match &service.class {
        Some(class) => state.membership.heartbeats().values().any(|heartbeat| heartbeat.report.classes.contains(class)),
        None => classless(state) == Classless::Yes,
    }
}

/// Describes a pending Service that the allocator ignores because of its class.
pub(crate) fn unserved_class(service: &Service, classless: Classless) -> (ProblemKind, String) {
    let own = names::CLASS;
    match (&service.class, classless) {
        (Some(class), _) => (
            ProblemKind::UnknownClass,
            format!(
                "announcer does not handle loadBalancerClass {class}; re-create the Service with class {own} or, \
                 if no other controller handles that class, run all agents with --classes {class}"
            ),
        ),
        (None, Classless::No) => (
            ProblemKind::ClasslessIgnored,
            format!(
                "the Service has no loadBalancerClass and the agents run with --classless no; re-create the \
                 Service with class {own}"
            ),
        ),
        (None, _) => (
            ProblemKind::ClasslessIgnored,
            format!(
                "the Service has no loadBalancerClass and another allocator manages such Services; re-create the \
                 Service with class {own} or, if the other allocator has been removed, run all agents with \
                 --classless yes"
            ),
        ),
    }
}

/// Describes `ip`, which is in the Service's status or `spec.externalIPs`, if announcer does not serve the Service on it.
pub(super) fn unserved_ip(
    state: &ClusterState,
    NamedService { name, service }: NamedService<'_>,
    ip: IpAddr,
) -> Option<(ProblemKind, String)> {
    let owners = state.objects.served_vip_lease(ip).map(|lease| &lease.services).filter(|owners| !owners.is_empty());
    if owners.is_some_and(|owners| owners.contains(name)) {
        return None;
    }
    if !service.external_ips.contains(&ip) {
        let is_of_node = state.objects.nodes.values().any(|node| node.addresses.contains(&ip));
        let allocator = if is_of_node { "k3s ServiceLB" } else { "Cilium, MetalLB or kube-vip" };
        let setting = match &service.class {
            _ if is_class_served(state, service) && state.allocator_report().is_some() => String::new(),
            Some(class) => format!(", and run all agents with --classes {class}"),
            None => ", and run all agents with --classless yes".to_owned(),
        };
        let message = format!(
            "{ip} was assigned by another load balancer, such as {allocator}, so announcer does not serve it; to let \
             announcer take over the Service, disable that load balancer{setting}"
        );
        return Some((ProblemKind::ForeignAddress, message));
    }
    Some(match owners {
        Some(owners) => (
            ProblemKind::ExternalIpInUse,
            format!("{ip} in `spec.externalIPs` is assigned to {}", name_some(owners.iter())),
        ),
        None => (
            ProblemKind::ExternalIpNotAnnounced,
            format!(
                "{ip} in `spec.externalIPs` is not assigned to the Service; first make sure that a pool contains it; \
                 for a LoadBalancer Service, then move it to the annotation `{}`; to keep it as an external IP, add an \
                 L2AnnouncementPolicy with `externalIPs: true`, and raise the pool's `maxAddressesPerService` if the \
                 Service has another IP",
                names::IPS_ANNOTATION
            ),
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        ipam::fixtures::{having, ip, name, service},
        state::Node,
    };

    #[test]
    fn unassigned_external_ip_names_annotation_and_pool_limit() {
        let state = ClusterState::default();
        let service = having(Service { external_ips: [ip("192.0.2.9")].into(), ..service() }, &["192.0.2.1"]);
        let named = NamedService { name: &name("web"), service: &service };
        let (kind, message) = unserved_ip(&state, named, ip("192.0.2.9")).unwrap();
        assert_eq!(kind, ProblemKind::ExternalIpNotAnnounced);
        assert!(message.contains("announcer.dev/ips") && message.contains("maxAddressesPerService"), "{message}");
    }

    #[test]
    fn node_ip_in_status_names_servicelb_and_classless_setting() {
        let mut state = ClusterState::default();
        state.objects.nodes.insert("n1".to_owned(), Node { addresses: vec![ip("192.0.2.1")], ..Node::default() });
        let (name, service) = (name("web"), having(Service { class: None, ..service() }, &["192.0.2.1"]));
        let (kind, message) =
            unserved_ip(&state, NamedService { name: &name, service: &service }, ip("192.0.2.1")).unwrap();
        assert_eq!(kind, ProblemKind::ForeignAddress);
        assert!(message.contains("ServiceLB") && message.contains("--classless yes"), "{message}");
    }
}
