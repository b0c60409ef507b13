//! Tests the project's manifests and CRD validation against a real API server.

use std::time::{Duration, Instant};

use announcer_core::names;
use announcer_core::problem::ProblemKind;
use anyhow::{Context, ensure};
use serde_json::{Value, json};

use crate::support::{
    cluster::{Cluster, SYSTEM},
    kube::{Kind, objects},
    lab::{API_SERVER, Shape},
    runner::{Case, Scope, Suite},
    wait::wait_for,
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "api_server_accepts_manifests_and_issues_agent_token", takes_manifests)
            .group("control-plane"),
        Case::new(Suite::Lab, "api_server_rejects_invalid_pool_block_and_names_invalid_field", broken_pool)
            .group("control-plane"),
        Case::new(Suite::Lab, "api_server_rejects_invalid_l2_policy_and_names_invalid_field", broken_policy)
            .group("control-plane"),
        Case::new(Suite::Lab, "ip_allocator_that_loses_api_access_is_replaced_and_reported", mute).limit(150).long(),
    ]
}

/// Returns the group's cluster, which has no agents.
pub(crate) fn cluster(scope: &mut Scope) -> anyhow::Result<&mut Cluster> {
    scope.shared(|scope| Cluster::without_agents(scope.run, Shape { nodes: 1, clients: 1 }))
}

/// Tests that another agent takes over IP allocation when the node that allocates IPs loses its connection to the API
/// server but remains reachable on the LAN.
fn mute(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::new(scope.run, Shape { nodes: 3, clients: 1 })?;
    cluster.api().apply(&objects::service("before"))?;
    cluster.address("before", WAIT_TIMEOUT)?;
    let holder = |cluster: &Cluster| -> anyhow::Result<String> {
        let lease = cluster.api().get(Kind::Lease, Some(SYSTEM), names::ALLOCATOR_LEASE)?.context("no Lease")?;
        Ok(lease["spec"]["holderIdentity"].as_str().context("the allocator Lease has no holder")?.to_owned())
    };
    let first = holder(&cluster)?;
    let node = &cluster.node(&first)?.namespace;
    for line in [
        "nft add table ip mute",
        "nft add chain ip mute out { type filter hook output priority filter ; }",
        &format!("nft add rule ip mute out ip daddr {API_SERVER} drop"),
    ] {
        node.text(line)?;
    }
    cluster.api().apply(&objects::service("after"))?;
    let other = cluster.lab.nodes.iter().map(|node| node.name.clone()).find(|name| *name != first).context("alone")?;
    let begun = Instant::now();
    cluster.address("after", Duration::from_secs(60))?;
    ensure!(holder(&cluster)? != first, "{first} still allocates");
    scope.note(format!("an address after {:.0} s", begun.elapsed().as_secs_f64()));
    wait_for("another node reports the problem", Duration::from_secs(60), || {
        Ok(cluster.agent(&other)?.problems(ProblemKind::HeartbeatMissing)?.iter().any(|one| one.object.name == first))
    })?;
    cluster.node(&first)?.namespace.text("nft delete table ip mute").map(drop)
}

fn takes_manifests(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = cluster(scope)?;
    let system = cluster.api().get(Kind::Namespace, None, "kube-system")?.context("there is no kube-system")?;
    ensure!(system["metadata"]["uid"].is_string(), "kube-system has no UID: {system}");
    let kubeconfig = cluster.control.agent_kubeconfig("n1")?;
    let agent = crate::support::kube::Api::new(&cluster.lab.node(1).namespace, &kubeconfig)?;
    ensure!(!agent.list(Kind::Node, None)?.is_empty(), "the agent's account sees no nodes");
    let refused = agent.delete(Kind::Node, None, "n1");
    ensure!(refused.is_err(), "the agent's account may delete nodes");
    Ok(())
}

/// Returns invalid address blocks for an IP pool. Each block is paired with the field that the validation error must
/// mention.
fn broken_blocks() -> Vec<(Value, &'static str)> {
    vec![
        (json!({}), "cidr"),
        (json!({"cidr": ""}), "cidr"),
        (json!({"cidr": "10.25.150"}), "cidr"),
        (json!({"cidr": "10.25.150.0/33"}), "cidr"),
        (json!({"cidr": "0.0.0.0/0"}), "cidr"),
        (json!({"cidr": "127.0.0.0/8"}), "cidr"),
        (json!({"cidr": "fe80::1%eth0/64"}), "cidr"),
        (json!({"cidr": "10.25.150.0/24", "start": "10.25.150.1"}), "start"),
        (json!({"cidr": "10.25.150.0/24", "stop": "10.25.150.1"}), "stop"),
        (json!({"stop": "10.25.150.10"}), "start"),
        (json!({"start": "10.25.150.300"}), "start"),
        (json!({"start": "010.25.150.1"}), "start"),
        (json!({"start": "224.0.0.1"}), "start"),
        (json!({"start": "fe80::1"}), "start"),
        (json!({"cidr": "fe80::/64"}), "cidr"),
        (json!({"start": "::ffff:10.25.150.1"}), "start"),
        (json!({"start": "10.25.150.1", "stop": "x"}), "stop"),
        (json!({"start": "10.25.150.20", "stop": "10.25.150.10"}), "stop"),
        (json!({"start": "10.25.150.1", "stop": "fd00::1"}), "stop"),
        (json!({"start": "fd00::2", "stop": "fd00::1"}), "stop"),
        (json!({"start": "fd00:0:0:1::", "stop": "fd00::ffff"}), "stop"),
    ]
}

fn broken_pool(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = cluster(scope)?;
    for (block, field) in broken_blocks() {
        let Err(error) = cluster.api().apply(&objects::pool("broken", json!([block]))) else {
            anyhow::bail!("a pool with block {block} was accepted");
        };
        let text = format!("{error:#}");
        ensure!(text.contains("spec.blocks[0]") && text.contains(field), "{block} was rejected with: {text}");
    }
    for block in [
        json!({"cidr": "10.26.10.0/24"}),
        json!({"cidr": "10.26.10.7/24"}),
        json!({"cidr": "fd00::/112"}),
        json!({"start": "10.26.0.1"}),
        json!({"start": "10.26.0.1", "stop": "10.26.0.1"}),
        json!({"start": "9.255.0.1", "stop": "10.0.0.0"}),
        json!({"start": "10.26.0.9", "stop": "10.26.0.10"}),
        json!({"start": "fd00::1", "stop": "FD00::1:0"}),
        json!({"start": "2001:db8:0:0:1:2:3:4", "stop": "2001:db8::1:2:3:5"}),
    ] {
        cluster.api().apply(&objects::pool("sound", json!([block]))).with_context(|| format!("block {block}"))?;
    }
    Ok(())
}

fn broken_policy(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = cluster(scope)?;
    let policy = |spec: Value| json!({"kind": "L2AnnouncementPolicy", "metadata": {"name": "broken"}, "spec": spec});
    for (spec, field) in [
        (json!({"interfaces": ["eth["]}), "interfaces"),
        (json!({"interfaces": ["a)|(b"]}), "interfaces"),
        (json!({"interfaces": [""]}), "interfaces"),
        (json!({"serviceSelector": {"matchExpressions": [{"key": "a", "operator": "In"}]}}), "serviceSelector"),
        (
            json!({"nodeSelector": {"matchExpressions": [{"key": "a", "operator": "Gt", "values": ["x"]}]}}),
            "nodeSelector",
        ),
        (json!({"nodeSelector": {"matchLabels": {"a": "b c"}}}), "nodeSelector"),
        (
            json!({"preferredNodes": [{"weight": 0, "selector": {"matchLabels": {"a": "b"}}}]}),
            "preferredNodes[0].weight",
        ),
        (
            json!({"preferredNodes": [{"weight": 101, "selector": {"matchLabels": {"a": "b"}}}]}),
            "preferredNodes[0].weight",
        ),
        (json!({"preferredNodes": [{"weight": 1, "selector": {}}]}), "preferredNodes[0].selector"),
        (json!({"failback": "Perhaps"}), "failback"),
    ] {
        let Err(error) = cluster.api().apply(&policy(spec.clone())) else {
            anyhow::bail!("a policy with {spec} was accepted");
        };
        let text = format!("{error:#}");
        ensure!(text.contains(field), "{spec} was rejected with: {text}");
    }
    cluster.api().apply(&policy(json!({"interfaces": ["eth[0-9]+", "^br-.*$"], "loadBalancerIPs": true})))?;
    Ok(())
}
