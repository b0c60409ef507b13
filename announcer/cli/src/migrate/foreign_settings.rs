//! Reports the Services' annotations and labels that need passthrough mode or lose their effect.

use std::collections::BTreeMap;

use announcer_core::{
    ipam::IpamSettings,
    state::{ClusterState, NamedService, foreign::ForeignSetting},
};

use super::{Note, abbreviated_list, served};

/// Returns one note for each such setting. `migrated` is the cluster state after the migration.
///
/// The settings of all products are checked, because Cilium may forward the Services that MetalLB or kube-vip
/// announces.
pub(super) fn notes(migrated: &ClusterState, settings: &IpamSettings) -> Vec<Note> {
    let mut services = BTreeMap::<ForeignSetting<'_>, Vec<String>>::new();
    for NamedService { name, service } in served(migrated, settings) {
        for finding in service.foreign_settings(name, &migrated.objects.policies) {
            services.entry(finding).or_default().push(name.to_string());
        }
    }
    let notes = services.into_iter();
    notes.map(|(finding, names)| Note::new(abbreviated_list("Service", names), finding.migration_note())).collect()
}

#[cfg(test)]
mod tests {
    use crate::migrate::{
        Provider,
        fixtures::{objects, service, state},
        migrate,
    };

    /// Returns the objects of the notes that mention `key`.
    fn noted(provider: Provider, yaml: &str, key: &str) -> Vec<String> {
        let notes = migrate(provider, &objects(yaml), &state(yaml)).notes;
        notes.into_iter().filter(|note| note.text.contains(key)).map(|note| note.about).collect()
    }

    #[test]
    fn migration_reports_foreign_settings_of_every_product() {
        let l7 = "annotations: {service.cilium.io/lb-l7: enabled, metallb.io/ip-allocated-from-pool: lan}";
        let yaml = [
            service("shop/a", "10.0.0.1", l7, ""),
            service("shop/b", "10.0.0.2", l7, ""),
            service("shop/c", "10.0.0.3", "labels: {service.kubernetes.io/service-proxy-name: other}", ""),
            service("shop/d", "10.0.0.4", "annotations: {metallb.io/future: x}", ""),
            service("shop/e", "10.0.0.5", "annotations: {metallb.io/future: x}", "loadBalancerClass: example.com/lb"),
        ]
        .concat();
        for provider in [Provider::Cilium, Provider::Metallb, Provider::KubeVip] {
            assert_eq!(noted(provider, &yaml, "lb-l7"), ["Service shop/a, shop/b"]);
            assert_eq!(noted(provider, &yaml, "service-proxy-name"), ["Service shop/c"]);
            assert_eq!(noted(provider, &yaml, "metallb.io/future"), ["Service shop/d"]);
            assert_eq!(noted(provider, &yaml, "ip-allocated-from-pool"), Vec::<String>::new());
        }
    }

    #[test]
    fn kube_vip_interface_is_reported_only_if_converted_policy_lacks_it() {
        let yaml = [
            "{kind: ConfigMap, metadata: {name: kubevip}, data: {cidr-global: 10.0.0.0/24, interface-global: eth0}}"
                .to_owned(),
            service("shop/a", "10.0.0.1", "annotations: {kube-vip.io/serviceInterface: eth0}", ""),
            service("shop/b", "10.0.0.2", "annotations: {kube-vip.io/serviceInterface: eth1}", ""),
        ]
        .concat();
        assert_eq!(noted(Provider::KubeVip, &yaml, "serviceInterface"), ["Service shop/b"]);
    }
}
