//! Restricts a VIP to the nodes that Cilium's node annotations select, because Cilium serves it on no other node.

use std::collections::BTreeSet;

use super::local_endpoints::narrow;
use crate::state::{Resolver, VipLease};

/// Returns the nodes on which Cilium serves the Services of a VIP, or `None` if it does on all nodes or kube-proxy
/// serves them.
///
/// If Services that share the VIP select different nodes, older Services take precedence. A Service that selects no
/// node does not keep the others from being announced.
pub(crate) fn exposed_nodes<'a>(resolver: Resolver<'a>, lease: &VipLease) -> Option<BTreeSet<&'a str>> {
    let state = resolver.state();
    if !state.objects.cilium.is_service_proxy() {
        return None;
    }
    let services = lease.services.iter().filter_map(|name| state.objects.services.get(name));
    let selectors = services.filter_map(|service| {
        let selector = service.cilium_node_selector()?;
        resolver.passthrough(service)?;
        Some((service.created, selector))
    });
    let mut selectors: Vec<_> = selectors.collect();
    selectors.sort_by_key(|(created, _)| *created);
    let selected = selectors.iter().map(|(_, selector)| {
        let nodes = state.objects.nodes.iter().filter(|(_, node)| selector.matches(&node.labels));
        nodes.map(|(name, _)| name.as_str()).collect::<BTreeSet<_>>()
    });
    selected.reduce(narrow).filter(|nodes| !nodes.is_empty() || selectors.len() == lease.services.len())
}

#[cfg(test)]
mod tests {
    use crate::{
        election::{
            ElectionSettings,
            announceable::{Announceable, AnnounceableCheck},
            fixtures::{NodeCount, Vip, at, node, service, state, vip},
            local_endpoints::serving_nodes,
        },
        names,
        state::{ClusterState, NodeName, Resolver},
    };

    const KEY: &str = "service.cilium.io/node";

    fn serving(state: &ClusterState) -> Option<Vec<NodeName>> {
        serving_nodes(&Resolver::on_node(state).services_on(vip(0), &state.objects.vip_leases[&vip(0)]))
            .map(Vec::from_iter)
    }

    #[test]
    fn only_nodes_selected_by_cilium_annotation_announce_passthrough_vip() {
        let mut state = state(NodeCount(3), &[Vip::without_leader(), Vip::without_leader()], at(1_000));
        state.objects.services.get_mut(&service(0)).unwrap().annotations.insert(KEY.into(), "edge".into());
        assert_eq!(serving(&state), None, "kube-proxy ignores the annotation");
        state.objects.cilium.replaces_kube_proxy = true;
        let check = AnnounceableCheck::new(Resolver::on_node(&state), at(1_000), &ElectionSettings::default());
        let result = check.check(vip(0), &[service(0)].into());
        assert!(matches!(&result, Announceable::No(why) if why.describe(vip(0)).contains(KEY)), "{result:?}");
        drop(check);

        state.objects.vip_leases.get_mut(&vip(0)).unwrap().services.insert(service(1));
        assert_eq!(serving(&state), None, "the other Service on the VIP must stay reachable");
        state.objects.nodes.get_mut(&node(1)).unwrap().labels.insert(KEY.into(), "edge".into());
        assert_eq!(serving(&state), Some(vec!["n1".into()]));

        let annotations = &mut state.objects.services.get_mut(&service(0)).unwrap().annotations;
        annotations.insert(names::FORWARDING_ANNOTATION.into(), "dsr".into());
        assert_eq!(serving(&state), None);
    }
}
