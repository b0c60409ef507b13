//! Stops kube-vip for Services, without disturbing the control plane VIP that it may hold.

use std::{collections::BTreeSet, net::IpAddr};

use announcer_core::state::ClusterState;
use serde_json::{Value, json};

use crate::migrate::{
    Migration, Note,
    change::{Action, Change, kubectl},
    workloads::{self, Workload},
};

const IMAGE: &str = "kube-vip";

/// Returns kube-vip's DaemonSets and static pods.
fn instances(objects: &[Value]) -> Vec<Workload<'_>> {
    let is_static = |pod: &Workload<'_>| pod.object["metadata"]["ownerReferences"][0]["kind"] != "DaemonSet";
    let pods = workloads::find(objects, "Pod", IMAGE).into_iter().filter(is_static);
    workloads::find(objects, "DaemonSet", IMAGE).into_iter().chain(pods).collect()
}

/// Adds a blocker for each reason why announcer cannot replace kube-vip. `migrated` is the state after the migration.
pub(in crate::migrate) fn check(migration: &mut Migration, objects: &[Value], migrated: &ClusterState) {
    let instances = instances(objects);
    let control_plane = instances.iter().filter(|instance| instance.is_enabled("cp_enable"));
    let addresses = control_plane.filter_map(|one| one.variable("address").or_else(|| one.variable("vip_address")));
    let vips: BTreeSet<IpAddr> = addresses.flat_map(|text| text.split(',')).filter_map(|ip| ip.parse().ok()).collect();
    for report in &mut migration.services {
        let Some(vip) = report.ips.iter().find(|ip| vips.contains(ip)) else { continue };
        let text = format!(
            "{vip} is also kube-vip's control plane VIP, and announcer would reject the connections to the API \
             server. Give the Service another IP first"
        );
        migration.blockers.push(Note::new(format!("Service {}", report.service), &text));
        report.changes.push(text);
    }
    let Some(speaker) = instances.iter().find(|instance| instance.is_enabled("bgp_enable")) else { return };
    let has_own_source = migrated.objects.bgp.peers.values().any(|config| config.source_link.is_some());
    let text = if migration.services.iter().any(|report| !report.ips.is_empty() && !report.bgp) {
        "it advertises the Services over BGP, and its BGP settings are not converted. Create announcer's BGP objects \
         after the second commit, and run migrate again"
    } else if !has_own_source {
        "it keeps its BGP session, so announcer's session needs another source IP. Set transport.sourceInterface in \
         the BGPPeerConfig, and run migrate again"
    } else {
        return;
    };
    migration.retirement_blockers.push(Note::on(speaker.object, text));
}

pub(in crate::migrate) fn stop_allocator(objects: &[Value]) -> Vec<Change> {
    let text = "Scale kube-vip's cloud provider to zero. kube-vip keeps announcing the IPs.";
    let providers = workloads::find(objects, "Deployment", "kube-vip-cloud-provider");
    if providers.is_empty() {
        return vec![Change::manual("If kube-vip's cloud provider is installed, scale its Deployment to zero.")];
    }
    providers.iter().map(|provider| Change::scale_down(provider.object, text)).collect()
}

/// Disables kube-vip for Services, and has the user remove the IPs that it leaves on the nodes when it exits.
pub(in crate::migrate) fn stop_announcing(objects: &[Value]) -> Vec<Change> {
    let cleanup = Change::manual(
        "When kube-vip has restarted on every node, remove the Services' IPs that it has left on their interfaces: \
         `kubectl announcer status` prints the `ip addr del` command and the node for each. Until then, announcer \
         cannot fail these IPs over. Removing an IP resets its open connections. Never remove the control plane VIP.",
    );
    vec![disable_services(objects), cleanup]
}

/// kube-vip is never deleted, because it may hold the control plane VIP.
fn disable_services(objects: &[Value]) -> Change {
    let text = "Disable kube-vip for Services (use either file). It restarts and keeps the control plane VIP.";
    let serving = workloads::find(objects, "DaemonSet", IMAGE).into_iter().find(|one| one.is_enabled("svc_enable"));
    let Some(daemon_set) = serving else {
        return Change::manual(
            "Set svc_enable to false in kube-vip's manifest; for static pods, one node at a time. Do not delete \
             kube-vip if cp_enable is true.",
        );
    };
    let object = daemon_set.object;
    let container = json!({"name": daemon_set.container["name"], "env": [{"name": "svc_enable", "value": "false"}]});
    let [commands, undo] = [false, true].map(|value| vec![kubectl("set env", object, &format!("svc_enable={value}"))]);
    let values = json!({"env": {"svc_enable": "false"}});
    let change = Change { text: text.to_owned(), files: vec![], commands, undo }
        .with_patch(object, json!({"template": {"spec": {"containers": [container]}}}));
    change.with_file(Action::Values, "kube-vip-values.yaml", vec![values])
}
