//! Runs the migration and rollback commands of docs/guides/migrate*.md on a cluster that another load balancer served.

mod gateway;
mod installation;

use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use self::installation::{ExistingService, Installation, cilium, definition, kube_vip, metallb};
use crate::{
    cluster::{Cluster, agent, pool_address},
    kube::{
        Kind,
        objects::{self, NAMESPACE},
    },
    lab::{Shape, node_address},
    pages::{
        Terminal,
        blocks::{BACK_WITH_BGP, BGP_LAST, FROM_K3S, STOP_AGENTS},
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
        "announcer "*) shift; "$program" "$@" ;;
        *" rollout status ds/"*) ;;
        *) command kubectl "$@" ;;
    esac
}
helm() {
    case "$*" in
        *" uninstall "*) kubectl delete -f theirs.json; kubectl -n "$2" delete deployments --all ;;
        *" install "*) kubectl apply --server-side -f installed.json ;;
    esac
    mkdir -p values
    for word; do case $word in *=*) echo "$word" > "values/${word%=*}" ;; esac; done
}"#;

pub(super) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "migration_from_cilium_and_rollback_keep_service_ips", |scope| migrate(scope, &cilium()))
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
        Case::new(Suite::Lab, "cilium_gateways_migrate_without_interruption", gateway::migrate).limit(180).long(),
        Case::new(Suite::Lab, "migration_from_k3s_servicelb_assigns_pool_ips", from_k3s).long(),
        Case::new(Suite::Lab, "cilium_migration_configures_bgp_before_stopping_old_speaker", cilium_bgp).long(),
        Case::new(Suite::Lab, "metallb_migration_configures_bgp_before_stopping_old_speaker", metallb_bgp).long(),
    ]
}

/// Splits the documented migration commands into three parts: the commands that apply announcer's objects, those that
/// configure the agents, and the remaining ones.
fn commands(installation: &Installation) -> anyhow::Result<[String; 3]> {
    let block = installation.steps[0].text()?;
    let (convert, rest) = split_after(&block, "kubectl apply")?;
    let (take_over, finish) = split_after(rest, "set env ds/announcer")?;
    Ok([convert, take_over, finish].map(str::to_owned))
}

/// Splits `block` after the first line that contains `words`.
fn split_after<'b>(block: &'b str, words: &str) -> anyhow::Result<(&'b str, &'b str)> {
    let start = block.find(words).with_context(|| format!("no {words:?} in {block}"))?;
    Ok(block.split_at(start + block[start..].find('\n').unwrap_or_default()))
}

/// Creates the previous load balancer's objects, and returns a shell for running the documented commands.
fn install(cluster: &Cluster, installation: &Installation) -> anyhow::Result<Terminal> {
    let mut terminal = Terminal::new(cluster)?;
    terminal.prelude = format!("program='{}'{STUBS}", agent::binary()?.canonicalize()?.display());
    for (name, items) in [("installed.json", &installation.definitions), ("theirs.json", &installation.objects)] {
        terminal.write(name, &json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string())?;
        wait_for("the API server accepts the objects", WITHIN, || {
            terminal.run(&format!("kubectl apply --server-side -f {name}")).map(|_| true)
        })?;
    }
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

/// Restarts the agents with the DaemonSet's new environment, as a rollout would.
fn restart_agents(cluster: &mut Cluster, terminal: &Terminal, more: &[&str]) -> anyhow::Result<()> {
    let variables = terminal.run("kubectl -n announcer-system set env ds/announcer --list")?;
    let classless = variables.lines().find_map(|line| line.strip_prefix("ANNOUNCER_CLASSLESS="));
    cluster.restart_agents(
        &[&["--classless", classless.context("the DaemonSet does not set ANNOUNCER_CLASSLESS")?], more].concat(),
    )
}

fn migrate(scope: &mut Scope, installation: &Installation) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 2, clients: 1 })?;
    let terminal = install(&cluster, installation)?;
    let before = settings(&terminal)?;
    let vips: Vec<String> = installation.services.iter().map(|old| format!("{}/32 dev eth0", old.address)).collect();
    let on_link = |what: &str| vips.iter().map(|vip| format!("addr {what} {vip}")).collect::<Vec<_>>();
    if installation.on_link {
        cluster.lab.node(1).namespace.ip(&on_link("add"))?;
    }

    // Follow the guide: install announcer, convert the objects, apply them, and run the printed steps.
    cluster.restart_agents(&[])?;
    let [convert, take_over, finish] = commands(installation)?;
    terminal.run(&convert)?;
    let report: Value = serde_json::from_slice(
        &cluster.announcer(&["migrate", "--from", installation.from, "--output", "json"])?.stdout,
    )?;
    let generated = report["objects"].as_array().into_iter().flatten().map(|object| &object["metadata"]["name"]);
    ensure!(generated.eq(installation.expected_objects.iter()), "{report}");
    terminal.run(&edits(&report).join("\n"))?;
    let classes: Vec<&str> = installation.services.iter().filter_map(|old| old.class).collect();
    let classes = classes.join(",");
    ensure!(report["steps"].to_string().contains(&format!("ANNOUNCER_CLASSES={classes} ")), "{report}");
    terminal.run(&take_over)?;
    restart_agents(&mut cluster, &terminal, &["--classes", &classes])?;
    wait_for("announcer has adopted the IP of every Service", WITHIN, || {
        installation.services.iter().try_fold(true, |all, old| Ok(all && is_claimed(&cluster, old)?))
    })?;

    // Remove the other load balancer.
    if installation.on_link {
        cluster.lab.node(1).namespace.ip(&on_link("del"))?;
    }
    terminal.run(&finish)?;
    ensure!(settings(&terminal)? != before, "the other load balancer's configuration did not change");
    let pods = cluster.add_pods(&[1, 2])?;
    for old in &installation.services {
        cluster.set_pods(old.name, &pods)?;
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
    roll_back(&mut cluster, &terminal, installation)?;
    let after = settings(&terminal)?;
    ensure!(after == before, "the rollback did not restore the configuration; before: {before}\nafter: {after}");
    Ok(())
}

fn roll_back(cluster: &mut Cluster, terminal: &Terminal, installation: &Installation) -> anyhow::Result<()> {
    cluster.api().apply(&objects::service("own"))?;
    let without_class = json!({"spec": {"loadBalancerClass": null}});
    let changed = cluster.api().merge(Kind::Service, (Some(NAMESPACE), "own"), without_class, false);
    ensure!(changed.is_err(), "loadBalancerClass could be removed, but the docs say that it is immutable");
    terminal.run(&installation.steps[1].text()?)?;
    let stdout = terminal.run(&STOP_AGENTS.text()?)?;
    ensure!(stdout.lines().filter(|line| line.contains('/')).eq(["default/own"]), "{stdout}");
    // Stop the agents, as the kubelets would after the DaemonSet is deleted.
    cluster.agents.values_mut().try_for_each(|agent| agent.terminate(WITHIN).map(drop))?;
    for old in &installation.services {
        cluster.wait_served(old.address).context("after the agents exited")?;
        ensure!(cluster.addresses(old.name)? == [old.address], "Service {} has lost {}", old.name, old.address);
    }
    Ok(())
}

fn from_k3s(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 1, clients: 1 })?;
    let mut service = objects::service("web");
    service["spec"]["loadBalancerClass"] = Value::Null;
    cluster.api().apply(&service)?;
    let status = json!({"status": {"loadBalancer": {"ingress": [{"ip": node_address(1), "ipMode": "VIP"}]}}});
    cluster.api().merge(Kind::Service, (Some(NAMESPACE), "web"), status, true)?;
    cluster.start_pool()?;
    let terminal = Terminal::new(&cluster)?;
    terminal.run(&FROM_K3S.text()?)?;
    restart_agents(&mut cluster, &terminal, &[])?;
    wait_for("the Service has only the pool's IP", WITHIN, || Ok(cluster.addresses("web")? == [pool_address(0)]))?;
    let pods = cluster.add_pods(&[1])?;
    cluster.set_pods("web", &pods)?;
    cluster.wait_served(pool_address(0))
}

/// A shell stub for `helm` that simulates a cluster whose API server is reachable only through BGP routes.
///
/// The stub fails if a command would stop the previous BGP speaker before announcer's BGP sessions are configured.
const NEEDS_SESSIONS: &str = r#"
eval "unchecked_$(declare -f helm)"
helm() {
    case "$*" in
        *" uninstall "* | *bgpControlPlane.enabled=false*) kubectl get bgpclusterconfigs.announcer.dev/lan ;;
    esac
    unchecked_helm "$@"
}"#;

fn metallb_bgp(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = Cluster::without_agents(scope.run, Shape { nodes: 1, clients: 1 })?;
    let mut installation = metallb();
    installation.definitions.push(definition("metallb.io", &["v1beta2"], "BGPPeer", true));
    installation.objects.push(json!({
        "apiVersion": "metallb.io/v1beta2", "kind": "BGPPeer", "metadata": {"name": "lan", "namespace": "metallb-system"},
        "spec": {"myASN": 64_513, "peerASN": 64_512, "peerAddress": "10.25.150.1"},
    }));
    let mut terminal = install(&cluster, &installation)?;
    terminal.prelude += NEEDS_SESSIONS;
    let before = settings(&terminal)?;
    terminal.run(&[installation.steps[0].text()?, installation.steps[1].text()?].concat())?;
    let after = settings(&terminal)?;
    ensure!(after == before, "MetalLB had {before}\nand has {after}");
    Ok(())
}

fn cilium_bgp(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = Cluster::without_agents(scope.run, Shape { nodes: 1, clients: 1 })?;
    let mut installation = cilium();
    let peer = json!({"name": "router", "peerASN": 64_512, "peerAddress": "10.25.150.1"});
    let services =
        json!({"advertisementType": "Service", "service": {"addresses": ["LoadBalancerIP"]}, "selector": {}});
    let mut kinds = String::new();
    for (kind, spec) in [
        ("CiliumBGPClusterConfig", json!({"bgpInstances": [{"name": "main", "localASN": 64_513, "peers": [peer]}]})),
        ("CiliumBGPAdvertisement", json!({"advertisements": [services]})),
    ] {
        installation.definitions.push(definition("cilium.io", &["v2"], kind, false));
        installation
            .objects
            .push(json!({"apiVersion": "cilium.io/v2", "kind": kind, "metadata": {"name": "lan"}, "spec": spec}));
        kinds += &format!("{}s,", kind.to_lowercase());
    }
    let mut terminal = install(&cluster, &installation)?;
    terminal.prelude += NEEDS_SESSIONS;
    let before = settings(&terminal)?;
    let [convert, take_over, finish] = commands(&installation)?;
    let convert = convert.replace("kubectl get ", &format!("kubectl get {kinds}"));
    terminal.run(&(convert + &take_over))?;
    let generated = |kind| cluster.api().list(kind, None).map(|all| all.len());
    ensure!(
        generated(Kind::BgpAdvertisement)? == 1 && generated(Kind::BgpCluster)? == 0,
        "the first step must apply the advertisement, but not the sessions"
    );
    terminal.run(&(finish + &BGP_LAST.text()?))?;

    terminal.run(&[BACK_WITH_BGP.text()?, installation.steps[1].text()?, STOP_AGENTS.text()?].concat())?;
    let after = settings(&terminal)?;
    ensure!(after == before, "Cilium had {before}\nand has {after}");
    Ok(())
}

/// Returns the commands in the `announcer migrate` report that annotate or patch Services.
fn edits(report: &Value) -> Vec<String> {
    let steps = report["steps"].as_array().into_iter().flatten();
    let commands = steps.flat_map(|step| step["commands"].as_array().into_iter().flatten()).filter_map(Value::as_str);
    commands
        .filter(|line| line.contains(" annotate --overwrite ") || line.contains(" patch "))
        .map(str::to_owned)
        .collect()
}

/// Returns whether announcer has adopted the Service's IP. Fails if the Service's IPs have changed.
fn is_claimed(cluster: &Cluster, old: &ExistingService) -> anyhow::Result<bool> {
    let shown = cluster.addresses(old.name)?;
    ensure!(shown == [old.address], "Service {} had {} and has {shown:?}", old.name, old.address);
    let satisfied = cluster.condition(old.name)?.is_some_and(|(status, ..)| status == "True");
    let lease = cluster.lease(old.address)?.unwrap_or_default();
    Ok(satisfied && lease["metadata"]["annotations"]["announcer.dev/services"] == format!("{NAMESPACE}/{}", old.name))
}
