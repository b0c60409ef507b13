//! Runs the migration and rollback commands that `migrate` prints on a cluster that another load balancer served, and
//! checks that docs/guides/migrate*.md show the same.

mod gateway;
mod git;
mod installation;
mod pod_routes;
mod preflight;
mod routed_api;
mod verdicts;

use std::time::Duration;

use announcer_core::names;
use anyhow::{Context, ensure};
use serde_json::{Value, json};

use self::{
    installation::{ExistingService, Installation, cilium_with_bgp, kube_vip, metallb},
    verdicts::{ensure_truthful, wait_check_passes},
};
use crate::support::{
    cluster::{Cluster, agent, pool_address},
    kube::{
        Kind,
        objects::{self, NAMESPACE},
    },
    lab::{Namespace, Shape, node_address},
    pages::{
        Terminal,
        blocks::{FROM_K3S, MIGRATE_PREFLIGHT, STOP_AGENTS},
        repository,
    },
    runner::{Case, Scope, Suite},
    wait::wait_for,
};

const WITHIN: Duration = Duration::from_secs(30);

/// Shell functions that stub `kubectl` and `helm`, because the test cluster has no pods or charts. `kubectl announcer`
/// runs the binary directly, and `helm` records each chart value in a file.
const STUBS: &str = r#"
kubectl() {
    case "$*" in
        "announcer status"*) ;;
        "announcer "*) shift; "$program" "$@" ;;
        *" rollout status ds/"*) ;;
        *) command kubectl "$@" ;;
    esac
}
helm() {
    mkdir -p ~/values
    for word; do case $word in *=*) echo "$word" > ~/"values/${word%=*}" ;; esac; done
}"#;

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "migration_from_cilium_and_rollback_keep_service_ips", |scope| {
            migrate(scope, &cilium_with_bgp())
        })
        .limit(180),
        Case::new(Suite::Lab, "migration_from_metallb_and_rollback_keep_service_ips", |scope| {
            migrate(scope, &metallb())
        })
        .limit(180)
        .long(),
        Case::new(Suite::Lab, "migration_from_kube_vip_and_rollback_keep_service_ips", |scope| {
            migrate(scope, &kube_vip())
        })
        .limit(180)
        .long(),
        // This case detects a lost packet by the duration of a request.
        Case::new(Suite::Lab, "cilium_gateways_migrate_without_interruption", gateway::migrate)
            .limit(180)
            .alone()
            .long(),
        // This case measures a failover.
        Case::new(Suite::Lab, "accelerated_cilium_with_pod_cidr_routes_migrates_to_fast_failover", pod_routes::migrate)
            .limit(300)
            .alone()
            .long(),
        Case::new(Suite::Lab, "migration_from_k3s_servicelb_assigns_pool_ips", from_k3s).long(),
        Case::new(Suite::Lab, "gitops_migration_and_rollback_keep_routed_api_server_reachable", routed_api::migrate)
            .limit(400)
            .long(),
    ]
}

fn items(list: &Value) -> impl DoubleEndedIterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Returns the commands that make a commit's changes.
fn commands(commit: &Value) -> impl Iterator<Item = &str> {
    items(&commit["changes"]).flat_map(|change| items(&change["commands"])).filter_map(Value::as_str)
}

/// Returns the commands that undo all changes, newest first.
fn undo(commits: &[Value]) -> impl Iterator<Item = &str> {
    let changes = commits.iter().flat_map(|commit| items(&commit["changes"])).rev();
    changes.flat_map(|change| items(&change["undo"])).filter_map(Value::as_str)
}

/// Runs commands that `migrate` printed, in its output directory.
fn run<'c>(terminal: &Terminal, commands: impl Iterator<Item = &'c str>) -> anyhow::Result<()> {
    terminal.run(&["cd migration"].into_iter().chain(commands).collect::<Vec<_>>().join("\n")).map(drop)
}

/// Runs the documented `migrate` command for the load balancer `from`, and returns its JSON report.
fn write_commits(terminal: &Terminal, from: &str) -> anyhow::Result<Value> {
    let command = MIGRATE_PREFLIGHT.text()?.trim().replace("--from cilium", &format!("--from {from}"));
    Ok(serde_json::from_str(&terminal.run(&format!("{command} --output json"))?)?)
}

/// Checks that the guide shows only commands that `migrate` prints, in their order, and names each of its files.
fn check_guide(installation: &Installation, commits: &[Value]) -> anyhow::Result<()> {
    let forward: Vec<&str> = commits.iter().flat_map(commands).collect();
    let back: Vec<&str> = undo(commits).collect();
    for (place, printed) in installation.steps.iter().zip([forward, back]) {
        let (block, mut rest) = (place.text()?, printed.iter());
        for line in block.lines().filter(|line| !line.starts_with('#')) {
            ensure!(rest.any(|command| command.starts_with(line)), "the guide has {line}, but not {printed:#?}");
        }
    }
    let guide = std::fs::read_to_string(repository().join(format!("docs/guides/migrate-{}.md", installation.from)))?;
    let files = commits.iter().flat_map(|commit| items(&commit["changes"])).flat_map(|change| items(&change["files"]));
    for path in files.filter_map(|file| file["path"].as_str()).filter(|path| !path.contains("/service-")) {
        ensure!(guide.contains(path), "the guide does not mention {path}");
    }
    Ok(())
}

/// Writes `objects` to the file `name`, and applies it. Retries while their CRDs are not served yet.
fn create(terminal: &Terminal, name: &str, objects: &[Value]) -> anyhow::Result<()> {
    terminal.write(name, &json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string())?;
    wait_for("the API server accepts the objects", WITHIN, || {
        terminal.run(&format!("kubectl apply --server-side -f {name}")).map(|_| true)
    })
}

/// Creates the previous load balancer's objects, and returns a shell for running the documented commands.
fn install(cluster: &Cluster, installation: &Installation) -> anyhow::Result<Terminal> {
    let mut terminal = Terminal::new(cluster)?;
    terminal.prelude = format!("program='{}'{STUBS}", agent::binary()?.canonicalize()?.display());
    create(&terminal, "installed.json", &installation.definitions)?;
    create(&terminal, "theirs.json", &installation.objects)?;
    installation.services.iter().try_for_each(|old| old.create(cluster))?;
    Ok(terminal)
}

/// Returns a snapshot of the previous load balancer's configuration. It consists of the `spec` and `data` fields of its
/// Kubernetes objects, and the Helm values that are set to `false`.
fn settings(terminal: &Terminal) -> anyhow::Result<String> {
    terminal.run(
        "kubectl get -f installed.json -f theirs.json --ignore-not-found -o jsonpath='{..spec}{..data}'
        grep -rhs =false values || true",
    )
}

/// Returns the flags that are equivalent to the migration's variables in the DaemonSet.
fn agent_flags(terminal: &Terminal) -> anyhow::Result<Vec<String>> {
    let variables = terminal.run("kubectl -n announcer-system set env ds/announcer --list")?;
    let settings = variables.lines().filter_map(|line| line.strip_prefix("ANNOUNCER_CLASS")?.split_once('='));
    Ok(settings.flat_map(|(name, value)| [format!("--class{}", name.to_lowercase()), value.to_owned()]).collect())
}

/// Restarts the agents with the DaemonSet's new environment, as a rollout would.
fn restart_agents(cluster: &mut Cluster, terminal: &Terminal) -> anyhow::Result<()> {
    cluster.restart_agents(&agent_flags(terminal)?.iter().map(String::as_str).collect::<Vec<_>>())
}

/// Runs the commands of the first two commits, and the checks after the second. `client` connects to the Services.
fn adopt(cluster: &mut Cluster, terminal: &Terminal, commits: &[Value], client: &Namespace) -> anyhow::Result<()> {
    run(terminal, commands(&commits[0]))?;
    ensure_truthful(cluster, client, "commit 1")?;
    run(terminal, commands(&commits[1]))?;
    restart_agents(cluster, terminal)?;
    run(terminal, items(&commits[1]["verify"]["commands"]).filter_map(Value::as_str))?;
    ensure_truthful(cluster, client, "commit 2")
}

/// Checks that the last check fails while kube-vip's IPs remain on a node, and removes them as `status` advises.
fn remove_leftover_addresses(cluster: &Cluster, services: usize) -> anyhow::Result<()> {
    let status = verdicts::status(cluster)?;
    ensure!(!status.passes_check, "the check passes, although announcer cannot fail the IPs over");
    let findings = items(&status.view["findings"]).filter(|finding| finding["problem"]["kind"] == "AddressOnNode");
    let messages: Vec<&str> = findings.filter_map(|finding| finding["problem"]["message"].as_str()).collect();
    ensure!(messages.len() == services, "{}", status.view["findings"]);
    for message in messages {
        ensure!(message.contains("n1"), "{message}");
        cluster.lab.node(1).namespace.text(message.split('`').nth(1).context("the finding has no command")?)?;
    }
    Ok(())
}

fn migrate(scope: &mut Scope, installation: &Installation) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 2, clients: 1 })?;
    let terminal = install(&cluster, installation)?;
    let before = settings(&terminal)?;
    let client = cluster.lab.client().clone();
    if installation.on_link {
        let add = |old: &ExistingService| format!("addr add {}/32 dev eth0", old.address);
        cluster.lab.node(1).namespace.ip(&installation.services.iter().map(add).collect::<Vec<_>>())?;
        for node in ["n1", "n2"] {
            cluster.start_kube_proxy(node)?;
        }
    }

    // Follow the guide: install announcer, convert the objects, apply them, and run the printed steps.
    cluster.restart_agents(&[])?;
    let report = write_commits(&terminal, installation.from)?;
    let commits: Vec<Value> = items(&report["commits"]).cloned().collect();
    let (retire, earlier) = commits.split_last().context("no commits")?;
    ensure!(retire["directory"] == "3-retire", "{report}");
    preflight::check(&cluster, &terminal, installation.from, &report)?;
    check_guide(installation, &commits)?;
    let generated = report["objects"].as_array().into_iter().flatten().map(|object| &object["metadata"]["name"]);
    ensure!(generated.eq(installation.expected_objects.iter()), "{report}");
    let classes: Vec<&str> = installation.services.iter().filter_map(|old| old.class).collect();
    let classes = classes.join(",");
    let pods = cluster.add_pods(&[1, 2])?;
    installation.services.iter().try_for_each(|old| cluster.set_pods(old.name, &pods))?;
    if installation.on_link {
        installation.services.iter().try_for_each(|old| cluster.wait_served(old.address))?;
    }
    adopt(&mut cluster, &terminal, &commits, &client)?;
    run(&terminal, earlier[2..].iter().flat_map(commands))?;
    wait_for("announcer has adopted the IP of every Service", WITHIN, || {
        installation.services.iter().try_fold(true, |all, old| Ok(all && is_claimed(&cluster, old)?))
    })?;

    ensure_truthful(&cluster, &client, "the last commit before commit 3")?;

    // Remove the other load balancer.
    run(&terminal, commands(retire))?;
    ensure_truthful(&cluster, &client, "commit 3")?;
    if installation.on_link {
        remove_leftover_addresses(&cluster, installation.services.len())?;
    }
    wait_check_passes(&cluster)?;
    ensure_truthful(&cluster, &client, "the check of commit 3")?;
    ensure!(settings(&terminal)? != before, "the other load balancer's configuration did not change");
    for old in &installation.services {
        cluster.wait_served(old.address).with_context(|| format!("Service {}", old.name))?;
    }
    // With the other allocator gone, the default `--classless auto` serves Services without a class.
    cluster.restart_agents(&["--classes", &classes])?;
    let mut new = objects::service("new");
    new["spec"]["loadBalancerClass"] = Value::Null;
    cluster.api().apply(&new)?;
    cluster.address("new", WITHIN)?;
    for old in &installation.services {
        ensure!(is_claimed(&cluster, old)?, "Service {} has lost {}", old.name, old.address);
        let events = cluster.events_about(old.name)?;
        ensure!(!events.iter().any(|(_, reason, _)| reason == "AddressReleased"), "{events:?}");
        let service = cluster.api().get(Kind::Service, Some(NAMESPACE), old.name)?.context("the Service is gone")?;
        ensure!(
            service["metadata"]["finalizers"].is_null(),
            "the old load balancer's finalizer was not removed: {service}"
        );
        cluster.wait_served(old.address)?;
    }
    roll_back(&mut cluster, &terminal, installation, &commits)?;
    let after = settings(&terminal)?;
    ensure!(after == before, "the rollback did not restore the configuration; before: {before}\nafter: {after}");
    Ok(())
}

fn roll_back(
    cluster: &mut Cluster,
    terminal: &Terminal,
    installation: &Installation,
    commits: &[Value],
) -> anyhow::Result<()> {
    cluster.api().apply(&objects::service("own"))?;
    let without_class = json!({"spec": {"loadBalancerClass": null}});
    let changed = cluster.api().merge(Kind::Service, (Some(NAMESPACE), "own"), without_class, false);
    ensure!(changed.is_err(), "loadBalancerClass could be removed, but the docs say that it is immutable");
    for commit in commits.iter().rev() {
        let flags = agent_flags(terminal)?;
        run(terminal, undo(std::slice::from_ref(commit)))?;
        if agent_flags(terminal)? != flags {
            restart_agents(cluster, terminal)?;
        }
        ensure_truthful(cluster, cluster.lab.client(), &format!("reverting {}", commit["directory"]))?;
    }
    wait_for("announcer no longer serves the old load balancer's class", WITHIN, || {
        let mut classed = installation.services.iter().filter(|old| old.class.is_some());
        classed.try_fold(true, |all, old| Ok(all && cluster.condition(old.name)?.is_none()))
    })?;
    let stdout = terminal.run(&STOP_AGENTS.text()?)?;
    ensure!(stdout.lines().filter(|line| line.contains('/')).eq(["default/own"]), "{stdout}");
    // Stop the agents, as the kubelets would after the DaemonSet is deleted.
    cluster.agents.values_mut().try_for_each(|agent| agent.terminate(WITHIN).map(drop))?;
    for old in &installation.services {
        if old.class.is_none() {
            cluster.wait_served(old.address).context("after the agents exited")?;
        }
        ensure!(cluster.addresses(old.name)? == [old.address], "Service {} has lost {}", old.name, old.address);
    }
    Ok(())
}

fn from_k3s(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 1, clients: 1 })?;
    let mut service = objects::service("web");
    service["spec"]["loadBalancerClass"] = Value::Null;
    service["metadata"]["finalizers"] = json!([names::CLEANUP_FINALIZER]);
    cluster.api().apply(&service)?;
    let status = json!({"status": {"loadBalancer": {"ingress": [{"ip": node_address(1), "ipMode": "VIP"}]}}});
    cluster.api().merge(Kind::Service, (Some(NAMESPACE), "web"), status, true)?;
    cluster.start_pool()?;
    let terminal = Terminal::new(&cluster)?;
    terminal.run(&FROM_K3S.text()?)?;
    restart_agents(&mut cluster, &terminal)?;
    wait_for("the Service has only the pool's IP", WITHIN, || Ok(cluster.addresses("web")? == [pool_address(0)]))?;
    let pods = cluster.add_pods(&[1])?;
    cluster.set_pods("web", &pods)?;
    cluster.wait_served(pool_address(0))?;
    ensure_truthful(&cluster, cluster.lab.client(), "the adoption")?;
    wait_check_passes(&cluster)?;
    terminal.run("kubectl delete service web --timeout=30s").map(drop)
}

/// Returns whether announcer has adopted the Service's IP. Fails if the Service's IPs have changed.
fn is_claimed(cluster: &Cluster, old: &ExistingService) -> anyhow::Result<bool> {
    let shown = cluster.addresses(old.name)?;
    ensure!(shown == [old.address], "Service {} had {} and has {shown:?}", old.name, old.address);
    let satisfied = cluster.condition(old.name)?.is_some_and(|(status, ..)| status == "True");
    let lease = cluster.lease(old.address)?.unwrap_or_default();
    Ok(satisfied && lease["metadata"]["annotations"]["announcer.dev/services"] == format!("{NAMESPACE}/{}", old.name))
}
