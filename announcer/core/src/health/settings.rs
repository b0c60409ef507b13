//! Finds mistyped classes and annotations, which would otherwise be ignored without a message.

use crate::{
    names,
    state::{ClusterState, ObjectName, Service},
};

/// Describes the Service's `loadBalancerClass` if it is meant for announcer but no agent serves it.
pub(super) fn mistyped_class(state: &ClusterState, service: &Service) -> Option<String> {
    let class = service.class.as_ref().filter(|class| class.starts_with("announcer") && *class != names::CLASS)?;
    let is_served = state.membership.heartbeats().values().any(|heartbeat| heartbeat.report.classes.contains(class));
    (service.load_balancer && service.ingress.is_empty() && !is_served).then(|| {
        format!(
            "announcer does not serve the loadBalancerClass {class}; re-create the Service with {}, which covers BGP \
             too, or add the class to --classes",
            names::CLASS
        )
    })
}

/// Maximum number of unknown annotations that are reported for one Service.
const MAX_MISTYPED: usize = 4;

/// Describes the first annotations of the Service that have announcer's prefix but no meaning.
pub(super) fn mistyped_annotations(service: &Service) -> impl Iterator<Item = String> {
    let is_ours = |key: &&str| key.strip_prefix(names::GROUP).is_some_and(|rest| rest.starts_with('/'));
    let single = [
        names::IPS_ANNOTATION,
        names::POOL_ANNOTATION,
        names::FORWARDING_ANNOTATION,
        names::PORTS_ANNOTATION,
        names::EGRESS_ANNOTATION,
        names::IP_MODE_ANNOTATION,
        names::DHCP_MAC_ANNOTATION,
        names::TRAFFIC_CHECK_ANNOTATION,
    ];
    let known = move || {
        let sharing = names::SHARING_KEY_ANNOTATIONS.into_iter().chain(names::SHARING_NAMESPACES_ANNOTATIONS);
        single.into_iter().chain(sharing.filter(|key| key.starts_with(names::GROUP)))
    };
    let keys = service.annotations.keys().map(String::as_str).filter(is_ours);
    let unknown = keys.filter(move |key| known().all(|known| known != *key));
    let omitted = unknown.clone().count().saturating_sub(MAX_MISTYPED);
    let described = unknown.take(MAX_MISTYPED).map(move |key| {
        format!("annotation {key} is unknown and has no effect; use one of {}", known().collect::<Vec<_>>().join(", "))
    });
    described.chain((omitted > 0).then(|| format!("{omitted} more annotations are unknown and have no effect")))
}

/// Whether the Service's annotation silences the findings whose cause may be deliberate.
pub(super) fn is_silenced(state: &ClusterState, name: &ObjectName) -> bool {
    let value =
        state.objects.services.get(name).and_then(|service| service.annotations.get(names::TRAFFIC_CHECK_ANNOTATION));
    value.is_some_and(|value| value.trim().eq_ignore_ascii_case("disabled"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn further_unknown_annotations_are_only_counted() {
        let annotations = (0..MAX_MISTYPED + 17).map(|n| (format!("{}/x{n}", names::GROUP), String::new())).collect();
        let messages: Vec<_> = mistyped_annotations(&Service { annotations, ..Service::default() }).collect();
        assert!(messages.len() == MAX_MISTYPED + 1 && messages[MAX_MISTYPED].starts_with("17 more"), "{messages:?}");
    }
}
