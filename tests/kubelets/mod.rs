//! announcer as a user has it: its image, its manifests, in a Kubernetes whose kubelets run it as they run any pod. What its
//! agents do by themselves, suite `lab` shows; here is what lies between them and the cluster.

mod api_server;
mod commands;
mod connectivity;
mod demo;
mod kubernetes;
mod late;
mod load;
mod machine;
mod manifests;
mod operator;
mod own_addresses;
mod release;

use std::time::Duration;

use anyhow::{Context, ensure};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use crate::{
    cluster::SYSTEM,
    kube::objects::NAMESPACE,
    lab::{client_address, traffic},
    runner::{Case, Scope, Suite},
    wait::wait_for,
};
use kubernetes::{AGENTS, Kubernetes};
use load::{Load, SOON};

/// New connections after the leader node loses its power: what the README promises, doubled for a busy machine.
const REPLACED: Duration = Duration::from_secs(1);

/// The cases of suite `kubelets`.
#[must_use]
pub fn all() -> Vec<Case> {
    let case = |name: &str, show: fn(&mut Scope) -> anyhow::Result<()>| {
        let body = move |scope: &mut Scope| show(scope).inspect_err(|_| machine::gather_agents_logs(scope.run));
        Case::new(Suite::Kubelets, name, body).group("kubelets").limit(300)
    };
    vec![
        case("the_daemonset_runs_as_its_manifest_says_and_a_pod_sees_the_clients_own_address", manifests::run),
        case("kubectl_announcer_works_with_its_role_which_may_do_nothing_else", manifests::plugin),
        case("connectivity_test_passes_names_a_fault_and_leaves_nothing_behind", connectivity::test),
        case("the_pages_commands_of_the_plugin_work_with_the_operators_role", commands::work),
        case("a_deployment_grows_to_ten_pods_and_back_and_no_request_is_lost", scaled),
        case("a_rolling_update_of_the_daemonset_loses_nothing_and_moves_no_leader", updated),
        case("the_leader_is_drained_and_shut_down_and_no_request_is_lost", drained),
        case("an_agent_that_hangs_is_started_anew_by_its_kubelet_and_no_request_is_lost", hung),
        case("the_operators_role_shows_an_agent_that_is_away", operator::agent_away),
        case("the_operators_role_shows_an_api_server_that_is_away_and_so_does_a_node", operator::api_server_away),
        case("what_is_removed_by_the_book_leaves_nothing", manifests::removed),
        case("an_api_server_that_comes_after_three_minutes_is_waited_for_without_a_restart", late::waited_for)
            .limit(480),
        case("a_kubelet_finds_its_nodes_address_beside_those_of_services_on_a_link", own_addresses::found),
        case("a_leader_whose_power_fails_is_replaced_within_a_second", power_failed),
        case("a_release_is_installed_from_its_registry_by_the_readmes_own_commands", release::installed)
            .group("release"),
        case("an_own_image_is_pushed_installed_and_removed_by_the_pages_commands", release::own_image).group("release"),
        case("a_releases_chart_is_installed_from_a_registry_as_its_notes_say", release::chart).group("release chart"),
        case("the_demo_runs_with_a_releases_programs_and_with_no_others", demo::from_release).group("demo"),
        case("no_file_of_a_release_has_a_placeholder", release::filled_in).group("release chart"),
        case("the_api_servers_own_address_outlives_the_control_plane_that_leads_it", api_server::outlives_its_leader)
            .group("control planes")
            .limit(400),
    ]
}

fn scaled(scope: &mut Scope) -> anyhow::Result<()> {
    let kubernetes = Kubernetes::of(scope)?;
    let first = kubernetes.scale(1)?;
    // It is the one that stays, so that its connections show whether they live through all changes.
    kubernetes.kubectl(&["annotate", "pod", &first[0], "controller.kubernetes.io/pod-deletion-cost=100"])?;
    let load = Load::start(kubernetes, 50)?;
    let many = kubernetes.scale(10)?;
    let spread = Load::start(kubernetes, 100)?;
    let left = kubernetes.scale(1)?;
    ensure!(left == first, "{first:?} was to stay, and {left:?} did");
    load.wait_more(200)?;
    let removed: Vec<&str> = many.iter().filter(|pod| !left.contains(pod)).map(String::as_str).collect();
    let seen = format!("{}; {}", load.finish(&removed)?, spread.finish(&removed)?);
    kubernetes.scale(3)?;
    scope.note(seen);
    Ok(())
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
    ensure!(after.len() == 3 && after.iter().all(|pod| !before.contains(pod)), "{before:?} became {after:?}");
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
    ensure!(!evicted.is_empty(), "the leader {leader} has no pod of the Service");
    let load = Load::start(kubernetes, 100)?;
    kubernetes.kubectl(&["drain", &leader, "--ignore-daemonsets", "--delete-emptydir-data", "--timeout=60s"])?;
    // What a node that shuts down does to the pods that are left.
    for agent in kubernetes.pod_names(SYSTEM, AGENTS, Some(&leader))? {
        kubernetes.kubectl(&["--namespace", SYSTEM, "delete", "pod", &agent])?;
    }
    kubernetes.wait_led_by_other(&leader)?;
    load.wait_more(200)?;
    let seen = load.finish(&evicted.iter().map(String::as_str).collect::<Vec<_>>())?;
    kubernetes.kubectl(&["uncordon", &leader])?;
    // Spread over all nodes again, for the next case.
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
    // Six probes, ten seconds apart, and the time that a pod has to end.
    wait_for("the agent is started anew", Duration::from_secs(120), || {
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
    kubernetes.wait_acquainted()?;
    let vip = kubernetes.vip()?;
    let leader = kubernetes.cluster.leader(vip)?;
    let lost = kubernetes.pod_names(NAMESPACE, "app=web", Some(&leader))?;
    let load = Load::start(kubernetes, 50)?;
    kubernetes.power_off(&leader)?;
    kubernetes.wait_led_by_other(&leader)?;
    load.wait_more(200)?;
    let outage = load.finish_after_outage(&lost)?;
    ensure!(outage < REPLACED, "new connections failed for {outage:?}");
    let answer = traffic::fetch(kubernetes.cluster.lab.client(), kubernetes.http()?, SOON).context("after all")?;
    ensure!(answer.client.ip() == client_address(1), "the pod sees {}", answer.client);
    // The dead node's pod still counts as running.
    let status = connectivity::announcer(kubernetes)?.arg("status").output()?;
    let said = String::from_utf8_lossy(&status.stdout);
    ensure!(said.contains(&format!("node {leader}")) && said.contains("does not answer"), "announcer status: {said}");
    scope.note(format!("new connections failed for {} ms", outage.as_millis()));
    Ok(())
}
