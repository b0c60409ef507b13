//! A cluster that another load balancer served, and the commands of deploy/move-over.md: there and back.

mod gateway;
mod left;

use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use self::left::{Left, Old, cilium, definition, kube_vip, metallb};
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

/// No pod runs here and no chart is installed. The plugin's commands go to the program, and Helm keeps each value in a file.
const STAND_INS: &str = r#"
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
        Case::new(
            Suite::Lab,
            "a_cluster_moves_over_from_cilium_and_back_and_no_service_changes_its_address",
            |scope| move_over(scope, &cilium()),
        )
        .limit(180),
        Case::new(
            Suite::Lab,
            "a_cluster_moves_over_from_metallb_and_back_and_no_service_changes_its_address",
            |scope| move_over(scope, &metallb()),
        )
        .limit(180),
        Case::new(
            Suite::Lab,
            "a_cluster_moves_over_from_kube_vip_and_back_and_no_service_changes_its_address",
            |scope| move_over(scope, &kube_vip()),
        )
        .limit(180),
        Case::new(Suite::Lab, "gateways_move_over_from_cilium_without_a_gap", gateway::move_over).limit(180),
        Case::new(Suite::Lab, "a_cluster_moves_over_from_k3s_servicelb_to_addresses_of_a_pool", from_k3s),
        Case::new(Suite::Lab, "migration_from_cilium_applies_bgp_sessions_before_its_speaker_stops", cilium_bgp),
        Case::new(Suite::Lab, "migration_from_metallb_applies_bgp_sessions_before_its_speaker_stops", metallb_bgp),
    ]
}

/// A load balancer's commands in three parts: until announcer's objects are applied, until the agents have their settings, and the rest.
fn commands(left: &Left) -> anyhow::Result<[String; 3]> {
    let block = left.steps[0].text()?;
    let (convert, rest) = split_after(&block, "kubectl apply")?;
    let (take_over, finish) = split_after(rest, "set env ds/announcer")?;
    Ok([convert, take_over, finish].map(str::to_owned))
}

/// Commands up to the end of the first line with these words, and the rest.
fn split_after<'b>(block: &'b str, words: &str) -> anyhow::Result<(&'b str, &'b str)> {
    let start = block.find(words).with_context(|| format!("no {words:?} in {block}"))?;
    Ok(block.split_at(start + block[start..].find('\n').unwrap_or_default()))
}

/// Puts the other load balancer's objects into the cluster, and gives the operator's terminal.
fn install(cluster: &Cluster, left: &Left) -> anyhow::Result<Terminal> {
    let mut terminal = Terminal::new(cluster)?;
    terminal.prelude = format!("program='{}'{STAND_INS}", agent::binary()?.canonicalize()?.display());
    for (name, items) in [("installed.json", &left.definitions), ("theirs.json", &left.objects)] {
        terminal.write(name, &json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string())?;
        wait_for("the API server takes its objects", WITHIN, || {
            terminal.run(&format!("kubectl apply --server-side -f {name}")).map(|_| true)
        })?;
    }
    left.services.iter().try_for_each(|old| old.create(cluster))?;
    Ok(terminal)
}

/// The other load balancer's objects, and the values by which a part of it is switched off.
fn settings(terminal: &Terminal) -> anyhow::Result<String> {
    terminal.run(
        "kubectl get -f installed.json -f theirs.json --ignore-not-found -o jsonpath='{..spec}{..data}'
        grep -rhs =false values || true",
    )
}

/// Starts the agents again, as their DaemonSet does for its new variables.
fn restart_agents(cluster: &mut Cluster, terminal: &Terminal, more: &[&str]) -> anyhow::Result<()> {
    let variables = terminal.run("kubectl -n announcer-system set env ds/announcer --list")?;
    let classless = variables.lines().find_map(|line| line.strip_prefix("ANNOUNCER_CLASSLESS="));
    cluster.restart_agents(&[&["--classless", classless.context("the agents have no new variable")?], more].concat())
}

fn move_over(scope: &mut Scope, left: &Left) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 2, clients: 1 })?;
    let terminal = install(&cluster, left)?;
    let before = settings(&terminal)?;
    let vips: Vec<String> = left.services.iter().map(|old| format!("{}/32 dev eth0", old.address)).collect();
    let on_link = |what: &str| vips.iter().map(|vip| format!("addr {what} {vip}")).collect::<Vec<_>>();
    if left.on_link {
        cluster.lab.node(1).namespace.ip(&on_link("add"))?;
    }

    // As the operator does it: install, read, apply, follow the steps.
    cluster.restart_agents(&[])?;
    let [convert, take_over, finish] = commands(left)?;
    terminal.run(&convert)?;
    let report: Value =
        serde_json::from_slice(&cluster.announcer(&["migrate", "--from", left.from, "--output", "json"])?.stdout)?;
    let made = report["objects"].as_array().into_iter().flatten().map(|object| &object["metadata"]["name"]);
    ensure!(made.eq(left.made_of_it.iter()), "{report}");
    terminal.run(&edits(&report).join("\n"))?;
    let classes: Vec<&str> = left.services.iter().filter_map(|old| old.class).collect();
    let classes = classes.join(",");
    ensure!(report["steps"].to_string().contains(&format!("ANNOUNCER_CLASSES={classes} ")), "{report}");
    terminal.run(&take_over)?;
    restart_agents(&mut cluster, &terminal, &["--classes", &classes])?;
    wait_for("every address is claimed for its Service", WITHIN, || {
        left.services.iter().try_fold(true, |all, old| Ok(all && is_claimed(&cluster, old)?))
    })?;

    // The other is gone.
    if left.on_link {
        cluster.lab.node(1).namespace.ip(&on_link("del"))?;
    }
    terminal.run(&finish)?;
    ensure!(settings(&terminal)? != before, "the other load balancer is as it was");
    let pods = cluster.add_pods(&[1, 2])?;
    for old in &left.services {
        cluster.set_pods(old.name, &pods)?;
        cluster.wait_served(old.address).with_context(|| format!("Service {}", old.name))?;
    }
    // By the default for Services without class they are announcer's own by now.
    cluster.restart_agents(&["--classes", &classes])?;
    let mut new = objects::service("new");
    new["spec"]["loadBalancerClass"] = Value::Null;
    cluster.api().apply(&new)?;
    cluster.address("new", WITHIN)?;
    for old in &left.services {
        ensure!(is_claimed(&cluster, old)?, "Service {} has lost {}", old.name, old.address);
        let events = cluster.events_about(old.name)?;
        ensure!(!events.iter().any(|(_, reason, _)| reason == "AddressReleased"), "{events:?}");
        let service = cluster.api().get(Kind::Service, Some(NAMESPACE), old.name)?.context("the Service is gone")?;
        ensure!(service["metadata"]["finalizers"].is_null(), "who removes the finalizer? {service}");
        cluster.wait_served(old.address)?;
    }
    go_back(&mut cluster, &terminal, left)?;
    let after = settings(&terminal)?;
    ensure!(after == before, "the other load balancer had {before}\nand has {after}");
    Ok(())
}

fn go_back(cluster: &mut Cluster, terminal: &Terminal, left: &Left) -> anyhow::Result<()> {
    cluster.api().apply(&objects::service("own"))?;
    let without_class = json!({"spec": {"loadBalancerClass": null}});
    let changed = cluster.api().merge(Kind::Service, (Some(NAMESPACE), "own"), without_class, false);
    ensure!(changed.is_err(), "a Service can lose its class, and the page says that it cannot");
    terminal.run(&left.steps[1].text()?)?;
    let said = terminal.run(&STOP_AGENTS.text()?)?;
    ensure!(said.lines().filter(|line| line.contains('/')).eq(["default/own"]), "{said}");
    // What kubelets do when the DaemonSet is gone.
    cluster.agents.values_mut().try_for_each(|agent| agent.terminate(WITHIN).map(drop))?;
    for old in &left.services {
        cluster.wait_served(old.address).context("after the agents have ended")?;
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
    wait_for("the Service has the pool's address and no other", WITHIN, || {
        Ok(cluster.addresses("web")? == [pool_address(0)])
    })?;
    let pods = cluster.add_pods(&[1])?;
    cluster.set_pods("web", &pods)?;
    cluster.wait_served(pool_address(0))
}

/// Stands in for an API server that only BGP advertises: the old speaker may stop only if announcer's sessions exist.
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
    let mut left = metallb();
    left.definitions.push(definition("metallb.io", &["v1beta2"], "BGPPeer", true));
    left.objects.push(json!({
        "apiVersion": "metallb.io/v1beta2", "kind": "BGPPeer", "metadata": {"name": "lan", "namespace": "metallb-system"},
        "spec": {"myASN": 64_513, "peerASN": 64_512, "peerAddress": "10.25.150.1"},
    }));
    let mut terminal = install(&cluster, &left)?;
    terminal.prelude += NEEDS_SESSIONS;
    let before = settings(&terminal)?;
    terminal.run(&[left.steps[0].text()?, left.steps[1].text()?].concat())?;
    let after = settings(&terminal)?;
    ensure!(after == before, "MetalLB had {before}\nand has {after}");
    Ok(())
}

fn cilium_bgp(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = Cluster::without_agents(scope.run, Shape { nodes: 1, clients: 1 })?;
    let mut left = cilium();
    let peer = json!({"name": "router", "peerASN": 64_512, "peerAddress": "10.25.150.1"});
    let services =
        json!({"advertisementType": "Service", "service": {"addresses": ["LoadBalancerIP"]}, "selector": {}});
    let mut kinds = String::new();
    for (kind, spec) in [
        ("CiliumBGPClusterConfig", json!({"bgpInstances": [{"name": "main", "localASN": 64_513, "peers": [peer]}]})),
        ("CiliumBGPAdvertisement", json!({"advertisements": [services]})),
    ] {
        left.definitions.push(definition("cilium.io", &["v2"], kind, false));
        left.objects
            .push(json!({"apiVersion": "cilium.io/v2", "kind": kind, "metadata": {"name": "lan"}, "spec": spec}));
        kinds += &format!("{}s,", kind.to_lowercase());
    }
    let mut terminal = install(&cluster, &left)?;
    terminal.prelude += NEEDS_SESSIONS;
    let before = settings(&terminal)?;
    let [convert, take_over, finish] = commands(&left)?;
    let convert = convert.replace("kubectl get ", &format!("kubectl get {kinds}"));
    terminal.run(&(convert + &take_over))?;
    let made = |kind| cluster.api().list(kind, None).map(|all| all.len());
    ensure!(made(Kind::BgpAdvertisement)? == 1 && made(Kind::BgpCluster)? == 0, "the first step applies other objects");
    terminal.run(&(finish + &BGP_LAST.text()?))?;

    terminal.run(&[BACK_WITH_BGP.text()?, left.steps[1].text()?, STOP_AGENTS.text()?].concat())?;
    let after = settings(&terminal)?;
    ensure!(after == before, "Cilium had {before}\nand has {after}");
    Ok(())
}

/// The commands by which Services are told what announcer needs.
fn edits(report: &Value) -> Vec<String> {
    let steps = report["steps"].as_array().into_iter().flatten();
    let commands = steps.flat_map(|step| step["commands"].as_array().into_iter().flatten()).filter_map(Value::as_str);
    commands
        .filter(|line| line.contains(" annotate --overwrite ") || line.contains(" patch "))
        .map(str::to_owned)
        .collect()
}

/// Whether the Service shows its old address, and only that, and announcer has it in its books.
fn is_claimed(cluster: &Cluster, old: &Old) -> anyhow::Result<bool> {
    let shown = cluster.addresses(old.name)?;
    ensure!(shown == [old.address], "Service {} had {} and has {shown:?}", old.name, old.address);
    let satisfied = cluster.condition(old.name)?.is_some_and(|(status, ..)| status == "True");
    let lease = cluster.lease(old.address)?.unwrap_or_default();
    Ok(satisfied && lease["metadata"]["annotations"]["announcer.dev/services"] == format!("{NAMESPACE}/{}", old.name))
}
