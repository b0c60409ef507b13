//! Checks that health reports the failing TCP handshakes of real clients.

use std::{collections::BTreeSet, time::Duration};

use announcer_core::{
    names,
    problem::{Problem, ProblemKind, Severity},
};
use anyhow::{Context, ensure};
use serde_json::json;

use super::explain::{Dropping, INCONCLUSIVE};
use crate::support::{
    cluster::Cluster,
    kube::{Kind, objects::NAMESPACE},
    lab::{
        Namespace, Shape, client_address,
        traffic::{Prober, fetch},
    },
    runner::{Case, Scope, Suite},
    shared_cluster::{REPLY_TIMEOUT, Served},
    wait::{wait_for, wait_until},
};

const DEADLINE: Duration = Duration::from_secs(60);
const REQUEST_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) fn cases() -> Vec<Case> {
    vec![Case::new(Suite::Lab, "health_reports_failing_handshakes_of_each_node", each_node).long().limit(400)]
}

/// Waits until `status` has exactly these warnings about Service `web`, each given with the node that it names.
fn wait_findings(cluster: &Cluster, expected: &[(ProblemKind, &str)]) -> anyhow::Result<()> {
    wait_for(&format!("the findings are {expected:?}"), DEADLINE, || {
        let mut problems: Vec<Problem> = serde_json::from_value(cluster.agents["n1"].cluster_problems()?)?;
        problems.retain(|problem| problem.object.name == "default/web");
        let is_listed = |(kind, node): &(ProblemKind, &str)| {
            problems
                .iter()
                .any(|one| (one.kind, one.severity) == (*kind, Severity::Warning) && one.message.contains(node))
        };
        ensure!(problems.len() == expected.len() && expected.iter().all(is_listed), "{problems:?}");
        Ok(true)
    })
}

/// Waits until `status` has a finding of this kind about `service` that contains `advice`, and returns its message.
pub(crate) fn wait_advice(cluster: &Cluster, service: &str, kind: ProblemKind, advice: &str) -> anyhow::Result<String> {
    wait_until(&format!("{kind:?} of {service} names {advice}"), DEADLINE, || {
        let problems: Vec<Problem> = serde_json::from_value(cluster.agents["n1"].cluster_problems()?)?;
        let is_wanted = |one: &&Problem| one.kind == kind && one.object.name == format!("{NAMESPACE}/{service}");
        let found = problems.iter().filter(is_wanted).find(|one| one.message.contains(advice));
        Ok(Some(found.with_context(|| format!("{problems:?}"))?.message.clone()))
    })
}

fn filter(machine: &Namespace, hook: &str, action: &str) -> anyhow::Result<()> {
    let rule = format!("ip saddr {} ip protocol tcp {action}", client_address(1));
    machine
        .text(&format!("nft table ip deny {{ chain deny {{ type filter hook {hook} priority 0 ; {rule} ; }} ; }}"))?;
    Ok(())
}

fn each_node(scope: &mut Scope) -> anyhow::Result<()> {
    use ProblemKind::{HandshakesIncomplete, HandshakesRefused, HandshakesUnanswered};
    let served = Served::on(Cluster::new(scope.run, Shape { nodes: 3, clients: 2 })?)?;
    let Served { cluster, vip } = &served;
    cluster.wait_served(*vip)?;
    let start = |client: usize, timeout_ms| {
        Prober::start(&cluster.lab.clients[client], served.http(), REQUEST_INTERVAL, Duration::from_millis(timeout_ms))
    };
    filter(&cluster.pods[0].namespace, "input", "reject with tcp reset")?;
    filter(&cluster.node("n2")?.namespace, "forward", "reject with icmp type admin-prohibited")?;
    let replies = format!("iifname n3 ip saddr {vip} ip daddr {}", client_address(1));
    let source_guard = Dropping::new(&cluster.lab.lan, "bridge", &replies)?;

    // These connections end before a retransmission, so only the rejected ones are evidence.
    let impatient = start(0, 300);
    let all = [(HandshakesRefused, "n1"), (HandshakesUnanswered, "n2"), (HandshakesIncomplete, "n3")];
    wait_findings(cluster, &all[..2])?;
    let status = cluster.service_status("web")?;
    impatient.finish()?;
    let failing = start(0, 2_500);
    wait_findings(cluster, &all)?;
    ensure!(cluster.agents["n1"].metrics()?.contains(r#"service="web",progress="refused""#), "no metric");
    let explained = cluster.agents["n1"].exec(&["explain", "default/web:80"])?;
    eprintln!("{}", String::from_utf8_lossy(&explained.stdout));
    ensure!(explained.status.code() == Some(INCONCLUSIVE), "{explained:?}");
    ensure!(cluster.service_status("web")? == status, "a finding has changed the Service's status");

    for (kind, _) in all {
        wait_advice(cluster, "web", kind, names::TRAFFIC_CHECK_ANNOTATION)?;
    }
    for (value, expected) in [(Some("disabled"), &[][..]), (None, &all[..])] {
        let patch = json!({"metadata": {"annotations": {names::TRAFFIC_CHECK_ANNOTATION: value}}});
        cluster.api().merge(Kind::Service, (Some(NAMESPACE), "web"), patch, false)?;
        wait_findings(cluster, expected)?;
        // The annotation does not affect clients that work.
        fetch(&cluster.lab.clients[1], served.http(), REPLY_TIMEOUT)?;
    }
    let reasons: BTreeSet<String> = cluster.events_about("web")?.into_iter().map(|(_, reason, _)| reason).collect();
    ensure!(all.iter().all(|(kind, _)| reasons.contains(<&str>::from(kind))), "{reasons:?}");

    // The first client looks as if it were denied on purpose once another works, even if only on n1.
    let second = format!("ip saddr {}", client_address(2));
    let _only_n1 = ["n2", "n3"]
        .into_iter()
        .map(|node| Dropping::new(&cluster.node(node)?.namespace, "ip", &second))
        .collect::<anyhow::Result<Vec<_>>>()?;
    // Its connections end before a retransmission, so the other nodes ignore them.
    let working = start(1, 300);
    wait_findings(cluster, &[])?;
    working.finish()?;
    failing.finish()?;
    source_guard.remove()
}
