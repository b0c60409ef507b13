//! Tests announcer's image and manifests in a cluster with real kubelets. This suite covers packaging and the
//! integration with Kubernetes; the `lab` suite covers the agents' behaviour.

mod api_server;
mod commands;
mod connectivity;
mod demo;
mod deploy;
mod kubernetes;
mod late;
mod load;
mod machine;
mod manifests;
mod operator;
mod own_addresses;
mod publish;
mod release;
mod trial;

use std::time::Duration;

use anyhow::{Context, ensure};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use crate::support::{
    cluster::SYSTEM,
    kube::objects::NAMESPACE,
    lab::{client_address, traffic},
    runner::{Case, Scope, Suite},
    steady_state,
    wait::wait_for,
};
use kubernetes::{AGENTS, Kubernetes};
use load::{Load, REQUEST_TIMEOUT};

/// Maximum outage for new connections after the VIP's leader loses power. This is twice the documented bound, to allow
/// for a busy host.
const MAX_FAILOVER_TIME: Duration = Duration::from_secs(1);

/// Returns the cases of the `kubelets` suite.
#[must_use]
pub fn all() -> Vec<Case> {
    let case = |name: &str, show: fn(&mut Scope) -> anyhow::Result<()>| {
        let body = move |scope: &mut Scope| show(scope).inspect_err(|_| machine::gather_agents_logs(scope.run));
        Case::new(Suite::Kubelets, name, body).group("kubelets").limit(300)
    };
    vec![
        case("daemonset_runs_with_minimal_privileges_and_preserves_client_source_ip", manifests::run),
        case("idle_cluster_stays_idle_for_two_minutes", idle).long(),
        case("kubectl_plugin_works_with_least_privilege_operator_role", manifests::plugin),
        case("kubectl_plugin_views_work_with_read_only_role", operator::read_only),
        case("killing_plugin_stops_its_commands_in_agent_pods", operator::interrupted),
        case("connectivity_test_detects_faults_and_cleans_up", connectivity::test),
        case("documented_plugin_commands_work_with_operator_role", commands::work),
        case("scaling_deployment_up_and_down_loses_no_requests", scaled),
        case("daemonset_rolling_update_keeps_leader_and_loses_no_requests", updated),
        case("draining_leader_node_loses_no_requests", drained),
        case("kubelet_restarts_hung_agent_without_losing_requests", hung),
        case("operator_role_can_diagnose_unresponsive_agent_with_status", operator::agent_unresponsive),
        case("status_reports_api_server_outage_via_plugin_and_on_node", operator::api_server_unreachable),
        case("documented_uninstall_leaves_nothing_behind", manifests::removed),
        case("agent_waits_three_minutes_for_api_server_without_restarting", late::waited_for).limit(480),
        case("kubelet_does_not_select_vip_as_node_ip", own_addresses::found),
        case("vip_fails_over_within_one_second_of_leader_power_loss", power_failed),
        case("release_installs_with_documented_commands", release::installed).group("release"),
        case("custom_image_installs_and_uninstalls_with_documented_commands", release::own_image).group("release"),
        case("xtask_deploy_pushes_image_and_installs_after_confirmation", deploy::installs).group("release"),
        case("cilium_trial_measures_failover_and_leaves_nothing_behind", trial::runs).group("trial").limit(600),
        case("release_chart_installs_from_oci_registry", release::chart).group("release chart"),
        case("each_fork_build_publishes_chart_that_upgrades_image", publish::fork_builds).group("fork"),
        case("release_signatures_verify_and_detect_tampering", publish::signatures).group("release signatures"),
        case("release_workflow_passes_actionlint_and_builds_without_write_access", publish::workflows)
            .group("release signatures"),
        case("demo_runs_release_binaries_and_rejects_corrupted_ones", demo::from_release).group("demo"),
        case("release_files_contain_no_placeholders", release::filled_in).group("release chart"),
        case("api_server_vip_survives_control_plane_node_failure", api_server::outlives_its_leader)
            .group("control planes")
            .limit(400),
    ]
}

fn scaled(scope: &mut Scope) -> anyhow::Result<()> {
    let kubernetes = Kubernetes::of(scope)?;
    let first = kubernetes.scale(1)?;
    // Keep this pod during the scale-down, so that its connections must survive all changes.
    kubernetes.kubectl(&["annotate", "pod", &first[0], "controller.kubernetes.io/pod-deletion-cost=100"])?;
    let load = Load::start(kubernetes, 50)?;
    let many = kubernetes.scale(10)?;
    let spread = Load::start(kubernetes, 100)?;
    let left = kubernetes.scale(1)?;
    ensure!(left == first, "expected {first:?} to remain, found {left:?}");
    load.wait_more(200)?;
    let removed: Vec<&str> = many.iter().filter(|pod| !left.contains(pod)).map(String::as_str).collect();
    let seen = format!("{}; {}", load.finish(&removed)?, spread.finish(&removed)?);
    kubernetes.scale(3)?;
    scope.note(seen);
    Ok(())
}

fn idle(scope: &mut Scope) -> anyhow::Result<()> {
    let kubernetes = Kubernetes::of(scope)?;
    kubernetes.wait_for_peers()?;
    let agents = kubernetes.pod_names(SYSTEM, AGENTS, None)?;
    steady_state::check_samples(steady_state::LONG, || {
        let mut sample = steady_state::sample_api_server(&kubernetes.cluster)?;
        // Kubelets update their Nodes periodically. The other requests result from reading the logs below.
        sample.retain(|key, _| !key.ends_with(" nodes") && !key.ends_with("reviews") && key != "CONNECT pods");
        // Kubelets also repeat their own Events, so only those of other components count.
        sample.retain(|key, _| !key.ends_with(" events"));
        let events = kubernetes.get(&["events", "--all-namespaces"])?;
        for event in events["items"].as_array().context("kubectl listed no Events")? {
            if event["source"]["component"] != "kubelet" {
                let version = event["metadata"]["resourceVersion"].to_string();
                sample.insert(format!("Event {} {}", event["metadata"]["name"], event["reason"]), version);
            }
        }
        for pod in &agents {
            sample.insert(
                format!("last log line of {pod}"),
                kubernetes.kubectl(&["logs", "-n", SYSTEM, pod, "--tail=1"])?,
            );
        }
        Ok(sample)
    })
}

fn updated(scope: &mut Scope) -> anyhow::Result<()> {
    let kubernetes = Kubernetes::of(scope)?;
    let vip = kubernetes.vip()?;
    let leader = kubernetes.cluster.leader(vip)?;
    let agents = || kubernetes.pod_names(SYSTEM, AGENTS, None);
    let before = agents()?;
    let load = Load::start(kubernetes, 100)?;
    kubernetes.kubectl(&["--namespace", SYSTEM, "rollout", "restart", "daemonset/announcer"])?;
    kubernetes.rolled_out(SYSTEM, "daemonset/announcer")?;
    let after = agents()?;
    ensure!(
        after.len() == 3 && after.iter().all(|pod| !before.contains(pod)),
        "not all pods were replaced: before {before:?}, after {after:?}"
    );
    load.wait_more(200)?;
    let seen = load.finish(&[])?;
    let now = kubernetes.cluster.leader(vip)?;
    ensure!(now == leader, "the VIP moved from {leader} to {now}");
    scope.note(seen);
    Ok(())
}

fn drained(scope: &mut Scope) -> anyhow::Result<()> {
    let kubernetes = Kubernetes::of(scope)?;
    let leader = kubernetes.cluster.leader(kubernetes.vip()?)?;
    let evicted = kubernetes.pod_names(NAMESPACE, "app=web", Some(&leader))?;
    ensure!(!evicted.is_empty(), "the leader {leader} has no backend pod");
    let load = Load::start(kubernetes, 100)?;
    kubernetes.kubectl(&["drain", &leader, "--ignore-daemonsets", "--delete-emptydir-data", "--timeout=60s"])?;
    // Delete the remaining pods, as a graceful node shutdown does.
    for agent in kubernetes.pod_names(SYSTEM, AGENTS, Some(&leader))? {
        kubernetes.kubectl(&["--namespace", SYSTEM, "delete", "pod", &agent])?;
    }
    kubernetes.wait_for_failover(&leader)?;
    load.wait_more(200)?;
    let seen = load.finish(&evicted.iter().map(String::as_str).collect::<Vec<_>>())?;
    kubernetes.kubectl(&["uncordon", &leader])?;
    // Spread the pods over all nodes again for the next case.
    kubernetes.kubectl(&["rollout", "restart", "deployment/web"])?;
    kubernetes.rolled_out(NAMESPACE, "deployment/web")?;
    scope.note(seen);
    Ok(())
}

fn hung(scope: &mut Scope) -> anyhow::Result<()> {
    let kubernetes = Kubernetes::of(scope)?;
    let leader = kubernetes.cluster.leader(kubernetes.vip()?)?;
    let load = Load::start(kubernetes, 100)?;
    let agent = manifests::agent(kubernetes, kubernetes.cluster.node(&leader)?)?;
    kill(Pid::from_raw(i32::try_from(agent)?), Signal::SIGSTOP)?;
    // Allow for the liveness probe's failure threshold and the termination grace period.
    wait_for("the kubelet restarts the agent", Duration::from_secs(120), || {
        let pods = kubernetes.get(&["pods", "--namespace", SYSTEM, "--selector", AGENTS])?;
        let mut pods = pods["items"].as_array().into_iter().flatten();
        let pod = pods.find(|pod| pod["spec"]["nodeName"] == *leader).context("no agent")?;
        let status = &pod["status"]["containerStatuses"][0];
        Ok(status["restartCount"] == 1 && status["ready"] == true)
    })?;
    load.wait_more(200)?;
    let seen = load.finish(&[])?;
    scope.note(seen);
    Ok(())
}

fn power_failed(scope: &mut Scope) -> anyhow::Result<()> {
    let kubernetes = Kubernetes::of(scope)?;
    kubernetes.wait_for_peers()?;
    let vip = kubernetes.vip()?;
    let leader = kubernetes.cluster.leader(vip)?;
    let lost = kubernetes.pod_names(NAMESPACE, "app=web", Some(&leader))?;
    let load = Load::start(kubernetes, 50)?;
    kubernetes.power_off(&leader)?;
    kubernetes.wait_for_failover(&leader)?;
    load.wait_more(200)?;
    let outage = load.finish_after_outage(&lost)?;
    ensure!(outage < MAX_FAILOVER_TIME, "new connections failed for {outage:?}");
    let answer = traffic::fetch(kubernetes.cluster.lab.client(), kubernetes.http()?, REQUEST_TIMEOUT)
        .context("request after the failover")?;
    ensure!(answer.client.ip() == client_address(1), "the pod sees source address {}", answer.client);
    // The agent pod on the failed node is still in phase Running.
    let status = connectivity::announcer(kubernetes)?.args(["status", "--output", "json"]).output()?;
    let status: serde_json::Value = serde_json::from_slice(&status.stdout)?;
    let mut problems = status["findings"].as_array().into_iter().flatten().map(|finding| &finding["problem"]);
    ensure!(
        problems.any(|one| {
            matches!(one["kind"].as_str(), Some("NodeDown" | "AgentDown")) && one["object"]["name"] == *leader
        }),
        "announcer status: {status}"
    );
    scope.note(format!("new connections failed for {} ms", outage.as_millis()));
    Ok(())
}
