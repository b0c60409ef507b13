//! Status reporting: `announcer status`, related commands, and the status of Services and policies.

use std::{fs, process::Command, time::Duration};

use announcer_core::names::CONDITION_ANNOUNCED;
use anyhow::{Context, ensure};
use serde_json::Value;

use crate::support::{
    cluster::{Carrier, Cluster, agent},
    kube::{Kind, objects},
    lab::{Process, Shape},
    runner::{Case, Scope, Suite},
    shared_cluster::Served,
    wait::{wait_for, wait_until},
};

const WITHIN: Duration = Duration::from_secs(40);

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "status_command_reports_dead_agent_without_leaking_peer_key", dead_agent)
            .group("agents")
            .limit(120),
        Case::new(Suite::Lab, "service_status_shows_leader_and_is_written_once_per_leader_change", leaders).limit(120),
        Case::new(Suite::Lab, "cli_generates_shell_completions_and_man_pages", manuals),
    ]
}

fn dead_agent(scope: &mut Scope) -> anyhow::Result<()> {
    let run = scope.run;
    let cluster = &mut Served::of(scope)?.cluster;
    let check = |cluster: &Cluster, code: i32| {
        wait_until(&format!("status --check exits with {code}"), WITHIN, || {
            let output = cluster.agents["n1"].cli(&["status", "--check", "--output", "yaml"])?;
            let said = String::from_utf8(output.stdout)?;
            ensure!(output.status.code() == Some(code), "{said}");
            let status: Value = serde_saphyr::from_str(&said)?;
            // Wait for contact with n3's agent; otherwise its death would not be detected promptly.
            Ok(Some(status).filter(|status| code != 0 || status["nodes"][2]["local"]["agent"] == "alive"))
        })
    };
    check(cluster, 0)?;
    let mut command = cluster.lab.node(1).namespace.command(agent::binary()?);
    command.args(["status", "--watch", "--run-dir"]).arg(cluster.lab.run_dir(cluster.lab.node(1)));
    let watch = Process::start(run, "status-watch", command)?;
    wait_for("--watch prints the first screen", WITHIN, || Ok(watch.log().contains("of 3 ready")))?;

    cluster.agent("n3")?.kill();
    // A busy machine can stall n2's agent, which is then reported first.
    let worst = wait_until("the worst finding is about n3", WITHIN, || {
        let status = check(cluster, 1)?;
        let worst = &status["findings"][0]["problem"];
        ensure!(worst["object"]["name"] == "n3", "{status}");
        Ok(Some(worst.clone()))
    })?;
    ensure!(worst["kind"] == "AgentDown", "{worst}");
    let message = worst["message"].as_str().unwrap_or_default();
    wait_for("--watch shows the problem", WITHIN, || Ok(watch.log().contains(message)))?;
    cluster.start_agent(3, &[])?;
    cluster.wait_agents()?;
    check(cluster, 0)?;

    let file = agent::peer_key(&cluster.lab)?;
    let mut command = cluster.lab.node(1).namespace.command(agent::binary()?);
    command.env("ANNOUNCER_PEER_KEY_FILE", &file).env("ANNOUNCER_RUN_DIR", cluster.lab.run_dir(cluster.lab.node(1)));
    // The plugin bundles the log with the report.
    let report = String::from_utf8(command.arg("report").output()?.stdout)? + &cluster.agents["n1"].log();
    ensure!(report.contains("ANNOUNCER_PEER_KEY_FILE") && report.contains("node: n1"), "{report}");
    ensure!(!report.contains(fs::read_to_string(file)?.trim()), "the report contains the peer key");
    Ok(())
}

/// Returns the number of successful Service status writes, from the API server's metrics.
fn status_writes(cluster: &Cluster) -> anyhow::Result<u64> {
    const LABELS: [&str; 4] =
        [r#"code="200""#, r#"resource="services""#, r#"subresource="status""#, "apiserver_request_total{"];
    let metrics = cluster.api().text("/metrics")?;
    let series = metrics.lines().filter(|line| LABELS.iter().all(|label| line.contains(label)));
    series.map(|line| Ok(line.rsplit(' ').next().unwrap_or_default().parse::<u64>()?)).sum()
}

fn leaders(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::new(scope.run, Shape::default())?;
    let pods = cluster.add_pods(&[1, 2, 3])?;
    let serve = |cluster: &Cluster, name: &str| {
        cluster.api().apply(&objects::service(name))?;
        cluster.address(name, WITHIN)
    };
    let counted = |cluster: &Cluster, nodes: u64| {
        wait_for(&format!("the policy counts {nodes} nodes"), WITHIN, || {
            Ok(cluster.api().get(Kind::Policy, None, "all")?.unwrap_or_default()["status"]["nodes"] == nodes)
        })
    };
    counted(&cluster, 3)?;
    // A failover has a duration only if a pod survives it.
    let vip = cluster.serve("web", &pods)?;
    // Waits for a leader other than `former`. Returns it with the condition's transition time.
    let named = |cluster: &Cluster, former: &str| {
        wait_until("the Service names its leader", WITHIN, || {
            let (leader, status) = (cluster.leader(vip)?, cluster.service_status("web")?);
            let mut conditions = status["conditions"].as_array().into_iter().flatten();
            let found = conditions
                .find(|one| one["type"] == CONDITION_ANNOUNCED)
                .context("the Service has no Announced condition")?;
            let message = found["message"].to_string();
            ensure!(leader != former && found["reason"] == "Announced", "{found}");
            ensure!(message.contains(&leader) && message.contains(&vip.to_string()), "{found}");
            Ok(Some((leader, found["lastTransitionTime"].to_string())))
        })
    };
    let (first, since) = named(&cluster, "")?;
    wait_for("all nodes see each other as alive", WITHIN, || {
        cluster.agents.values().try_fold(true, |all, agent| {
            let nodes = agent.json("status")?["nodes"].as_array().cloned().unwrap_or_default();
            Ok(all && nodes.iter().all(|node| node["local"]["datapath"] == "alive"))
        })
    })?;
    // Transition times have a resolution of one second.
    wait_for("the clock has passed the first transition time", WITHIN, || {
        let now = Command::new("date").args(["--utc", "+\"%FT%TZ\""]).output()?.stdout;
        Ok(String::from_utf8(now)?.trim() > since.as_str())
    })?;
    cluster.power_off(&first, Carrier::Lost)?;
    let (next, later) = named(&cluster, &first)?;
    ensure!(later > since, "the transition time did not advance: {since}, then {later}");
    counted(&cluster, 2)?;
    let annotation = || {
        let path = r"jsonpath={.metadata.annotations.announcer\.dev/announced}";
        cluster.control.kubectl_checked(&["get", "service", "web", "--output", path])
    };
    let text = annotation()?;
    ensure!(
        [next.as_str(), vip.to_string().as_str(), later.trim_matches('"')].iter().all(|fact| text.contains(fact)),
        "{text}"
    );
    // The failover time includes the probes that must fail before a node is Suspect.
    let metrics = cluster.agents[&next].metrics()?;
    let value = |name: &str| metrics.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok());
    let counts =
        ["leader_dead", "fail_back"].map(|why| value(&format!("announcer_leader_changes_total{{reason=\"{why}\"}}")));
    ensure!(counts[0] >= Some(1.0) && counts[1] == Some(0.0), "{counts:?}");
    ensure!(value("announcer_failover_seconds_sum") > Some(0.05), "{metrics}");

    // Once a new Service has an IP, the allocator has processed all earlier changes.
    let vips = [vip, serve(&cluster, "later")?];
    cluster.leader(vips[1])?;
    let writes = wait_until("the API server's metrics include the writes", WITHIN, || {
        Ok(Some(status_writes(&cluster)?).filter(|writes| *writes >= 3))
    })?;
    // Normally three, but an overloaded machine may cause extra failovers.
    let term =
        |vip| cluster.lease(vip)?.and_then(|lease| lease["spec"]["leaseTransitions"].as_u64()).context("no term");
    let changes = vips.into_iter().map(term).sum::<anyhow::Result<u64>>()?;
    ensure!(writes <= changes, "{writes} writes for {changes} leaders");
    // Simulates a user applying a manifest that was exported earlier.
    let stale = format!("announcer.dev/announced={}", text.replace(&next, &first));
    cluster.control.kubectl_checked(&["annotate", "--overwrite", "service", "web", &stale])?;
    wait_for("the annotation is corrected", WITHIN, || Ok(annotation()?.contains(&cluster.leader(vip)?)))?;
    scope.note(format!("{writes} writes for two Services with {changes} leaders"));
    Ok(())
}

fn manuals(_: &mut Scope) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let program = agent::binary()?;
    let complete = r#"source <("$0" completions bash); COMP_WORDS=(announcer status --ch); COMP_CWORD=2
        _announcer announcer --ch status; echo "${COMPREPLY[@]}""#;
    let output = Command::new("bash").args(["-c", complete]).arg(&program).output()?;
    ensure!(output.stdout == b"--check\n", "bash completes `status --ch`: {output:?}");
    for shell in ["zsh", "fish"] {
        let output = Command::new(&program).args(["completions", shell]).output()?;
        ensure!(output.status.success() && String::from_utf8(output.stdout)?.contains("explain"), "{shell}");
    }
    let output = Command::new(&program).arg("man").arg(directory.path()).output()?;
    ensure!(output.status.success(), "{output:?}");
    for (page, word) in [("announcer.1", "explain"), ("announcer-status.1", "check"), ("announcer-explain.1", "from")] {
        let text = fs::read_to_string(directory.path().join(page)).with_context(|| format!("there is no {page}"))?;
        ensure!(text.contains(".SH SYNOPSIS") && text.contains(word), "{page}: {text}");
    }
    Ok(())
}
