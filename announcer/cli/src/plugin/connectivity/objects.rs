//! The objects that the connectivity test creates.

use serde_json::{Value, json};

pub(super) const NAMESPACE: &str = "announcer-connectivity-test";
pub(super) const DEPLOYMENT: &str = "test";
/// The Service that has an IP address of each family that the cluster supports.
pub(super) const DUAL_STACK: &str = "dual-stack";
pub(super) const TCP_PORT: u16 = 80;
pub(super) const UDP_PORT: u16 = 53;

/// Returns the Deployment of the test server, which is part of the agent's `image`. The pods satisfy the restricted Pod
/// Security Standard.
pub(super) fn deployment(image: &str) -> Value {
    let labels = json!({"app": DEPLOYMENT});
    let container = json!({
        "name": "test",
        "image": image,
        "args": ["connectivity-server"],
        "readinessProbe": {"tcpSocket": {"port": 8080}, "periodSeconds": 1},
        "securityContext": {
            "allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}, "readOnlyRootFilesystem": true,
        },
    });
    let pod = json!({
        "terminationGracePeriodSeconds": 0,
        "automountServiceAccountToken": false,
        "tolerations": [{"operator": "Exists", "effect": "NoSchedule"}],
        "topologySpreadConstraints": [{
            "maxSkew": 1,
            "topologyKey": "kubernetes.io/hostname",
            "whenUnsatisfiable": "ScheduleAnyway",
            "labelSelector": {"matchLabels": labels},
        }],
        "securityContext": {"runAsNonRoot": true, "runAsUser": 65534, "seccompProfile": {"type": "RuntimeDefault"}},
        "containers": [container],
    });
    json!({
        "metadata": {"name": DEPLOYMENT},
        "spec": {
            "replicas": 3,
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": pod},
        },
    })
}

/// Returns the name and manifest of a Service of each kind.
pub(super) fn services() -> [(&'static str, Value); 4] {
    [
        ("cluster", "Cluster", "None", "SingleStack"),
        ("local", "Local", "None", "SingleStack"),
        // With affinity, a node that has pods may reach only its own. `Local` keeps the leader off the node without
        // pods, so that this node can probe.
        ("affinity", "Local", "ClientIP", "SingleStack"),
        (DUAL_STACK, "Cluster", "None", "PreferDualStack"),
    ]
    .map(|(name, traffic_policy, affinity, families)| {
        let spec = json!({
            "type": "LoadBalancer",
            "loadBalancerClass": announcer_core::names::CLASS,
            "allocateLoadBalancerNodePorts": false,
            "selector": {"app": DEPLOYMENT},
            "ports": [
                {"name": "tcp", "protocol": "TCP", "port": TCP_PORT, "targetPort": 8080},
                {"name": "udp", "protocol": "UDP", "port": UDP_PORT, "targetPort": 5353},
            ],
            "externalTrafficPolicy": traffic_policy,
            "sessionAffinity": affinity,
            "ipFamilyPolicy": families,
        });
        (name, json!({"metadata": {"name": name}, "spec": spec}))
    })
}
