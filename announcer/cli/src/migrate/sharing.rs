//! Generates the annotations that Services need in order to keep sharing an IP.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use announcer_core::{
    ipam::IpamSettings,
    names::{SHARING_KEY_ANNOTATIONS, SHARING_NAMESPACES_ANNOTATIONS},
    state::{ClusterState, NamedService, ObjectName, Service},
};

use super::{ServiceEdit, served};

/// Returns the edits that add missing sharing annotations to Services that already share an IP.
///
/// The annotations may be missing because kube-vip requires no sharing key, and MetalLB requires no opt-in for sharing
/// across namespaces.
pub(super) fn edits(state: &ClusterState, settings: &IpamSettings) -> Vec<ServiceEdit> {
    let mut sharers = BTreeMap::<IpAddr, Vec<NamedService<'_>>>::new();
    for named in served(state, settings) {
        let addresses: BTreeSet<IpAddr> = named.service.ingress_ips().collect();
        addresses.into_iter().for_each(|ip| sharers.entry(ip).or_default().push(named));
    }
    let mut edits = BTreeMap::<&ObjectName, BTreeMap<String, String>>::new();
    for (ip, services) in sharers.into_iter().filter(|(_, services)| services.len() > 1) {
        let first =
            |keys: &[&str], service: &Service| keys.iter().find_map(|key| service.annotations.get(*key).cloned());
        let keys: BTreeSet<Option<String>> =
            services.iter().map(|named| first(&SHARING_KEY_ANNOTATIONS, named.service)).collect();
        let namespaces: BTreeSet<&str> = services.iter().map(|named| named.name.namespace.as_str()).collect();
        for NamedService { name, service } in services {
            let edit = edits.entry(name).or_default();
            if keys.len() > 1 || keys.contains(&None) {
                edit.entry(SHARING_KEY_ANNOTATIONS[0].to_owned()).or_insert_with(|| ip.to_string());
            }
            if namespaces.len() > 1 && first(&SHARING_NAMESPACES_ANNOTATIONS, service).is_none() {
                let others = namespaces.iter().filter(|namespace| **namespace != name.namespace);
                let others: Vec<&str> = others.copied().collect();
                edit.insert(SHARING_NAMESPACES_ANNOTATIONS[0].to_owned(), others.join(","));
            }
        }
    }
    let edits = edits.into_iter().filter(|(_, annotations)| !annotations.is_empty());
    edits
        .map(|(name, annotations)| ServiceEdit { service: name.clone(), annotations, load_balancer_ip: None })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::migrate::fixtures::{service, state};

    #[test]
    fn services_sharing_ip_get_missing_sharing_annotations() {
        let key = "annotations: {metallb.io/allow-shared-ip: k}";
        let state = state(
            &[
                service("shop/web", "10.0.0.1", "", ""),
                service("shop/dns", "10.0.0.1", "", ""),
                service("shop/alone", "10.0.0.2", "", ""),
                service("shop/a", "10.0.0.3", key, ""),
                service("other/b", "10.0.0.3", key, ""),
                service("shop/c", "10.0.0.4", key, ""),
                service("shop/d", "10.0.0.4", key, ""),
            ]
            .concat(),
        );
        let edits = edits(&state, &IpamSettings::default());
        let commands: Vec<String> = edits.iter().flat_map(ServiceEdit::commands).collect();
        insta::assert_snapshot!(commands.join("\n"), @r"
        kubectl -n other annotate --overwrite service b 'announcer.dev/sharing-cross-namespace=shop'
        kubectl -n shop annotate --overwrite service a 'announcer.dev/sharing-cross-namespace=other'
        kubectl -n shop annotate --overwrite service dns 'announcer.dev/sharing-key=10.0.0.1'
        kubectl -n shop annotate --overwrite service web 'announcer.dev/sharing-key=10.0.0.1'
        ");
    }
}
