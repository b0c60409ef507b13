//! Reports what cannot be checked in manifests from a Git repository, which have no status and may contain variables.

use announcer_kube::crd::cilium;
use serde_json::Value;

use super::{Migration, Note, Provider, metallb};

/// Adds a blocker for each of the load balancer's objects and Services whose settings contain a variable, and a note if
/// a Service's current IP is unknown.
pub(super) fn check(migration: &mut Migration, provider: Provider, objects: &[Value]) {
    let mut lacks_status = false;
    // Only the API server assigns UIDs.
    for manifest in objects.iter().filter(|object| object["metadata"]["uid"].is_null()) {
        let is_service = is_load_balancer(manifest);
        lacks_status |= is_service && manifest["status"].is_null();
        if (is_service || is_configuration(provider, manifest)) && has_variable(&manifest["spec"]) {
            let text = "its spec contains a variable, so it cannot be checked. Substitute the variables first, as \
                 with `flux envsubst`, or omit --file to read the cluster";
            migration.blockers.push(Note::on(manifest, text));
        }
    }
    if lacks_status {
        let text = "their current IPs were not checked, and the report shows the IPs that new Services would get. To \
             check them, pass the output of `kubectl get services -A -o yaml` instead";
        migration.notes.push(Note::new("Services without a status", text));
    }
}

/// Whether `object` is a Service that is, or may become, a LoadBalancer.
fn is_load_balancer(object: &Value) -> bool {
    let service_type = &object["spec"]["type"];
    object["kind"] == "Service" && (service_type == "LoadBalancer" || has_variable(service_type))
}

/// Whether `object` is one of the provider's custom resources that are converted.
fn is_configuration(provider: Provider, object: &Value) -> bool {
    provider
        .queries()
        .any(|query| [cilium::GROUP, metallb::GROUP].contains(&query.group) && object["kind"] == query.kind)
}

/// Whether `value` contains a variable of Flux or a Helm template.
fn has_variable(value: &Value) -> bool {
    // In JSON, these sequences can occur only within a string.
    let json = value.to_string();
    json.contains("${") || json.contains("{{")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::migrate::{
        fixtures::{objects, service, state},
        migrate,
    };

    const POOL: &str = "{kind: CiliumLoadBalancerIPPool, metadata: {name: lan}, spec: {blocks: [{cidr: 10.0.0.0/28}]}}";

    fn plan(document: &str) -> Migration {
        let yaml = format!("{POOL}\n---\n{document}");
        migrate(Provider::Cilium, &objects(&yaml), &state(&yaml))
    }

    #[test]
    fn dual_stack_manifest_without_ip_families_keeps_both_requested_ips() {
        let migration = plan(
            "{kind: CiliumLoadBalancerIPPool, metadata: {name: v6}, spec: {blocks: [{cidr: 'fd00::/120'}]}}\n---\n\
             {apiVersion: v1, kind: Service, spec: {type: LoadBalancer, ipFamilyPolicy: RequireDualStack, ports: [{port: 80}]}, \
             metadata: {namespace: shop, name: web, annotations: {lbipam.cilium.io/ips: '10.0.0.5,fd00::5'}}}",
        );
        assert!(migration.is_safe(), "{:?}", migration.address_changes);
        assert_eq!(migration.services[0].ips.len(), 2);
    }

    fn manifest(annotation: &str, port: &str) -> String {
        format!(
            "{{apiVersion: v1, kind: Service, metadata: {{namespace: shop, name: web, annotations: {{{annotation}}}}}, \
             spec: {{type: LoadBalancer, ports: [{{port: {port}}}]}}}}"
        )
    }

    fn blocked(migration: &Migration) -> Vec<&str> {
        migration.blockers.iter().map(|note| note.about.as_str()).collect()
    }

    #[test]
    fn manifest_whose_ip_cannot_be_assigned_is_not_reported_as_kept() {
        for ip in ["${WEB_IP}", "{{ .Values.ip }}", "192.0.2.1"] {
            let migration = plan(&manifest(&format!("lbipam.cilium.io/ips: '{ip}'"), "80"));
            assert!(!migration.services[0].keeps_ips && migration.commits.is_empty(), "{migration:?}");
            assert_eq!(blocked(&migration), ["Service shop/web"]);
        }
    }

    #[test]
    fn variable_in_spec_of_service_or_pool_blocks_migration() {
        assert_eq!(blocked(&plan(&manifest("", "'${PORT}'"))), ["Service shop/web"]);
        let pool = POOL.replace("name: lan", "name: dmz").replace("10.0.0.0/28", "'${CIDR}'");
        assert_eq!(blocked(&plan(&pool)), ["CiliumLoadBalancerIPPool dmz"]);
    }

    #[test]
    fn unrelated_variables_and_pending_services_do_not_block_migration() {
        let web = manifest("lbipam.cilium.io/ips: 10.0.0.5, example.com/host: 'web.${DOMAIN}'", "80");
        let migration = plan(&format!("{web}\n---\n{{kind: HelmRelease, spec: {{values: {{host: '${{DOMAIN}}'}}}}}}"));
        assert!(migration.is_safe() && migration.services[0].keeps_ips, "{migration:?}");
        assert!(migration.notes.iter().any(|note| note.about == "Services without a status"));

        let pending = service("shop/web", "none", "", "loadBalancerIP: 192.0.2.1").replace("{ip: none}", "");
        assert!(plan(pending.trim_start_matches("\n---\n")).is_safe());
    }
}
