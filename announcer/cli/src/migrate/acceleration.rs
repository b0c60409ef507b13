//! Cilium's XDP acceleration: what it costs, and the optional commit that disables it.

use serde_json::{Value, json};

use super::{Commit, MigrationStep, Note, cilium, of_kind};

/// Returns the note on what the acceleration costs.
pub(super) fn cost() -> Note {
    let text = "Cilium's XDP program forwards every Service, in passthrough mode. A failover then resets connections, \
         and takes 3 s longer, or with BGP until the router's hold timer or BFD expires. Pods may not see the \
         client's source IP. The optional commit 4, after commit 3, disables it";
    Note::new("loadBalancer.acceleration", text)
}

/// Returns the commit that disables the acceleration. It restarts Cilium, which must therefore announce nothing by then.
pub(super) fn disable(objects: &[Value]) -> Commit {
    // The value is not copied into the command, because a tenant can create a ConfigMap of the same name.
    let is_best_effort = of_kind(objects, "ConfigMap").any(|map| map["data"]["bpf-lb-acceleration"] == "best-effort");
    let previous = if is_best_effort { "best-effort" } else { "native" };
    let text = "Disable the acceleration in Cilium's Helm values. Cilium restarts, and open connections are reset. \
         Each NIC can lose its link for seconds, twice, so the values make Cilium restart on one node at a time.";
    let values = json!({
        "loadBalancer": {"acceleration": "disabled"},
        "rollOutCiliumPods": true,
        "updateStrategy": {"rollingUpdate": {"maxUnavailable": 1}},
    });
    let rollout = "--set rollOutCiliumPods=true --set updateStrategy.rollingUpdate.maxUnavailable=1";
    let settings = ["disabled", previous].map(|mode| format!("loadBalancer.acceleration={mode} {rollout}"));
    Commit {
        directory: "4-disable-acceleration",
        subject: "Disable Cilium's XDP acceleration (optional)".to_owned(),
        changes: vec![cilium::set_values(text, values, settings)],
        verify: MigrationStep::new(
            "Check that the Services are in dsr mode.",
            &["kubectl -n kube-system rollout status ds/cilium", "kubectl announcer services -o wide"],
        ),
        rollback: "Cilium restarts and forwards the Services again, with the same resets and link loss.".to_owned(),
    }
}
