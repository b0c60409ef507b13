//! Converts kube-vip's egress annotation.

use announcer_core::{
    names::EGRESS_ANNOTATION,
    state::{ClusterState, Pool, foreign::KUBE_VIP_EGRESS},
};

use crate::migrate::{Migration, Note, ServiceEdit, abbreviated_list};

/// Annotates the Services that use egress, and allows it in their pools. `migration` must have all of its pools.
pub(in crate::migrate) fn convert_egress(migration: &mut Migration, state: &ClusterState) {
    let mut names = Vec::new();
    for (name, service) in state.objects.services.iter().filter(|(_, service)| service.load_balancer) {
        if service.annotations.get(KUBE_VIP_EGRESS).is_none_or(|value| value != "true") {
            continue;
        }
        for pool in &mut migration.pools {
            let parsed = Pool::from(&*pool);
            pool.spec.allow_egress |= service.ingress_ips().any(|ip| parsed.has_in_block(ip));
        }
        names.push(name.to_string());
        if service.annotations.contains_key(EGRESS_ANNOTATION) {
            continue;
        }
        let annotation = (EGRESS_ANNOTATION.to_owned(), "true".to_owned());
        match migration.edits.iter_mut().find(|edit| edit.service == *name) {
            Some(edit) => edit.annotations.extend([annotation]),
            None => migration.edits.push(ServiceEdit {
                service: name.clone(),
                annotations: [annotation].into(),
                load_balancer_ip: None,
            }),
        }
    }
    let text = format!(
        "{KUBE_VIP_EGRESS} is converted to {EGRESS_ANNOTATION}, and the pool gets allowEgress. Open outgoing \
         connections do not survive the migration. Egress needs dsr mode, an IP that is not shared, and no source ranges"
    );
    migration.notes.extend((!names.is_empty()).then(|| Note::new(abbreviated_list("Service", names), text)));
}
