//! Validates the manifests in `deploy/` against the API server.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use announcer_core::names;
use anyhow::{Context as _, ensure};
use serde_json::{Value, json};

use crate::support::{
    cluster::{Cluster, SYSTEM},
    kube::{
        Api, Kind,
        objects::{self, NAMESPACE},
    },
    lab::Shape,
    pages::{Terminal, flux},
    runner::{Case, Scope, Suite},
    wait::wait_for,
};

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "all_kustomizations_apply_without_warnings", accepted).group("control-plane"),
        Case::new(Suite::Lab, "flux_substitution_leaves_all_kustomizations_unchanged", substituted)
            .group("control-plane"),
        Case::new(Suite::Lab, "reapplying_manifests_changes_nothing", applied_again).group("control-plane"),
        Case::new(Suite::Lab, "admission_policy_restricts_status_writes_and_survives_reinstallation", stolen_token)
            .group("control-plane"),
        Case::new(Suite::Lab, "admission_policy_lets_agents_create_only_peer_key_secret", secrets)
            .group("control-plane"),
        Case::new(Suite::Lab, "cleanup_manifests_bring_their_own_service_account", cleanup_account)
            .group("control-plane"),
    ]
}

fn cluster(scope: &mut Scope) -> anyhow::Result<&mut Cluster> {
    scope.shared(|scope| Cluster::without_agents(scope.run, Shape { nodes: 1, clients: 1 }))
}

fn directory(name: &str) -> String {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy").join(name).display().to_string()
}

fn accepted(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = cluster(scope)?;
    for name in ["base", "overlays/talos", "overlays/cilium-coexistence", "cleanup", "operators", "viewers"] {
        let output =
            cluster.control.kubectl(&["apply", "--server-side", "--dry-run=server", "-k", &directory(name)])?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "deploy/{name}: {errors}");
        // The API server warns of unknown fields and of pods that their namespace's Pod Security level forbids.
        ensure!(errors.is_empty(), "deploy/{name} is accepted with: {errors}");
    }
    // The component `prometheus-operator` needs CRDs that only suite `ecosystem` has, so here it is only built.
    let terminal = Terminal::new(cluster)?;
    let overlay = |components: &str| {
        let text = format!("resources: [<this repository>/deploy/base]\ncomponents: [{components}]");
        terminal.write("kustomization.yaml", &text)
    };
    overlay("<this repository>/deploy/components/metrics")?;
    ensure!(
        terminal.dry_run("-k .")?.contains("serviceaccount/announcer-metrics"),
        "the metrics ServiceAccount is missing"
    );
    overlay("<this repository>/deploy/components/prometheus-operator")?;
    ensure!(terminal.run("kubectl kustomize .")?.contains("kind: PodMonitor"), "there is no PodMonitor");
    Ok(())
}

fn substituted(scope: &mut Scope) -> anyhow::Result<()> {
    let terminal = Terminal::new(cluster(scope)?)?;
    let deploy = PathBuf::from(directory(""));
    let mut rendered = String::new();
    for path in kustomizations(&deploy)? {
        let name = path.strip_prefix(&deploy)?.display();
        let source = format!("<this repository>/deploy/{name}");
        let is_component = fs::read_to_string(path.join("kustomization.yaml"))?.contains("kind: Component");
        let overlay = if is_component {
            format!("resources: [<this repository>/deploy/base]\ncomponents: [{source}]")
        } else {
            format!("resources: [{source}]")
        };
        terminal.write("kustomization.yaml", &overlay)?;
        let manifests = terminal.run("kubectl kustomize .")?;
        flux::ensure_unchanged_by_substitution(&manifests).with_context(|| format!("deploy/{name}"))?;
        rendered += &manifests;
    }
    ensure!(rendered.contains("$datasource"), "no kustomization contains the Grafana dashboard");
    Ok(())
}

/// Returns the directories at or below `root` that contain a kustomization.
fn kustomizations(root: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(root)? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(kustomizations(&path)?);
        } else if path.ends_with("kustomization.yaml") {
            found.push(root.to_owned());
        }
    }
    Ok(found)
}

fn cleanup_account(scope: &mut Scope) -> anyhow::Result<()> {
    let terminal = Terminal::new(cluster(scope)?)?;
    let applied = terminal.run("kubectl apply -k deploy/cleanup -o name")?;
    let account =
        terminal.run(&format!("kubectl -n {SYSTEM} get ds/announcer-cleanup -o jsonpath={{..serviceAccountName}}"))?;
    ensure!(applied.contains(&format!("serviceaccount/{account}\n")), "{account} is not among {applied}");
    let can_delete =
        format!("kubectl -n {SYSTEM} auth can-i delete leases --as system:serviceaccount:{SYSTEM}:{account}");
    wait_for("the role takes effect", Duration::from_secs(10), || terminal.run(&can_delete).map(|_| true))?;
    terminal.run("kubectl delete -k deploy/cleanup").map(drop)
}

fn applied_again(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = cluster(scope)?;
    let base = directory("base");
    let versions = || {
        let columns = "jsonpath={range .items[*]}{.kind}/{.metadata.name}={.metadata.resourceVersion} {end}";
        cluster.control.kubectl_checked(&["get", "-k", &base, "-o", columns])
    };
    let before = versions().context("the initially applied objects are missing")?;
    ensure!(before.contains("DaemonSet/announcer="), "no DaemonSet among {before}");
    cluster.control.apply_manifests()?;
    let after = versions()?;
    ensure!(before == after, "applied again, {before} became {after}");
    Ok(())
}

fn stolen_token(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = cluster(scope)?;
    let mut node = objects::node(cluster.lab.node(1));
    node["metadata"]["name"] = json!("other");
    cluster.api().apply(&node)?;
    let mut service = objects::service("marked");
    service["metadata"]["finalizers"] = json!([names::CLEANUP_FINALIZER]);
    service["metadata"]["annotations"] = json!({"theirs": "1", "metallb.io/ip-allocated-from-pool": "lan"});
    cluster.api().apply(&service)?;

    let agent = |node| Api::new(&cluster.lab.lan, &cluster.control.agent_kubeconfig(node)?);
    let (n1, other) = (agent("n1")?, agent("other")?);
    let write = |agent: &Api, patch: Value| agent.merge(Kind::Service, (Some(NAMESPACE), "marked"), patch, true);
    let give = |agent: &Api| write(agent, json!({"status": {"loadBalancer": {"ingress": [{"ip": "10.25.150.229"}]}}}));
    let refused = |result: anyhow::Result<Value>, why: &str| {
        let error = format!("{:#}", result.err().with_context(|| format!("accepted, though {why}"))?);
        ensure!(error.contains(why), "refused, but not as {why}: {error}");
        anyhow::Ok(())
    };
    let allocate = |node: &str, agent: &Api| {
        let name = json!({"namespace": SYSTEM, "name": names::ALLOCATOR_LEASE});
        cluster.api().apply(&json!({"kind": "Lease", "metadata": name, "spec": {"holderIdentity": node}}))?;
        give(agent)
    };

    // The API server identifies the failed validation only by its message, so take the messages from the policy.
    let policy = include_str!("../../../deploy/chart/manifests/admission-policy.yaml");
    let messages: Vec<&str> = policy.lines().filter_map(|line| line.trim().strip_prefix("message: ")).collect();
    let [no_node, metadata_changed, _] = messages[..] else {
        anyhow::bail!("expected three validations: {messages:?}")
    };
    let unbound = Api::new(&cluster.lab.lan, &cluster.control.kubeconfig_of((SYSTEM, "announcer"), "unbound")?)?;
    let wait_enforced = |is_enforced: bool| {
        wait_for("the API server has loaded the policies", Duration::from_secs(10), || {
            Ok(give(&unbound).is_err() == is_enforced)
        })
    };
    allocate("n1", &n1)?;
    wait_enforced(true)?;
    cluster.control.kubectl_checked(&["delete", "validatingadmissionpolicybinding/announcer"])?;
    wait_enforced(false)?;
    cluster.control.apply_manifests()?;
    wait_enforced(true)?;
    allocate("other", &other)?;
    refused(give(&unbound), no_node)?;

    // A ServiceAccount of the same name in another namespace is not an agent.
    let create = |arguments: &str| {
        let line = format!("create --namespace {NAMESPACE} {arguments}");
        cluster.control.kubectl_checked(&Vec::from_iter(line.split(' ')))
    };
    create("serviceaccount announcer")?;
    create("role namesake --verb=patch --resource=services/status")?;
    create(&format!("rolebinding namesake --role=namesake --serviceaccount={NAMESPACE}:announcer"))?;
    let namesake = Api::new(&cluster.lab.lan, &cluster.control.kubeconfig_of((NAMESPACE, "announcer"), "namesake")?)?;
    wait_for("an unrelated ServiceAccount can write", Duration::from_secs(10), || give(&namesake).map(|_| true))?;

    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": "gone", "uid": "1"});
    for metadata in [
        json!({"annotations": {"theirs": null}}),
        json!({"annotations": {"theirs": "2"}}),
        json!({"annotations": {"new": "1"}}),
        json!({"labels": {"new": "1"}}),
        json!({"finalizers": [names::CLEANUP_FINALIZER, "example.com/new"]}),
        json!({"ownerReferences": [owner]}),
    ] {
        refused(write(&other, json!({"metadata": metadata})), metadata_changed)?;
    }
    let marks = json!({"annotations": {"metallb.io/ip-allocated-from-pool": null}, "finalizers": null});
    let left = write(&other, json!({"metadata": marks}))?;
    ensure!(left["metadata"]["annotations"] == json!({"theirs": "1"}), "{left}");
    Ok(())
}

fn secrets(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = cluster(scope)?;
    let kubeconfig = cluster.control.kubeconfig_of((SYSTEM, "announcer"), "secrets")?.display().to_string();
    // Returns kubectl's error output.
    let create = |name: &str, kind: &str| {
        let annotations = json!({"kubernetes.io/service-account.name": "announcer"});
        let metadata = json!({"name": name, "namespace": SYSTEM, "annotations": annotations});
        let file = cluster.lab.run.directory().join("secret.json");
        fs::write(
            &file,
            json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "type": kind}).to_string(),
        )?;
        let file = file.display().to_string();
        let output =
            cluster.control.kubectl(&["create", "--kubeconfig", &kubeconfig, "--dry-run=server", "-f", &file])?;
        anyhow::Ok(String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let token = "kubernetes.io/service-account-token";
    for (name, kind) in [("announcer-bgp", token), ("announcer-peers", token), ("announcer-bgp", "Opaque")] {
        wait_for(&format!("the policy denies Secret {name} of type {kind}"), Duration::from_secs(10), || {
            Ok(create(name, kind)?.contains("announcer-secrets"))
        })?;
    }
    // Admission precedes the check for an existing object.
    let errors = create("announcer-peers", "Opaque")?;
    ensure!(errors.is_empty() || errors.contains("AlreadyExists"), "{errors}");
    Ok(())
}
