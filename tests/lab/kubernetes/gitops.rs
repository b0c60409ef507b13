//! Tests that GitOps controllers see no drift while the agents run, and that no field has two managers.

use std::{collections::BTreeSet, fs, path::PathBuf, time::Duration};

use announcer_core::names::{MANAGER_IPAM, MANAGER_NODE};
use anyhow::{Context, ensure};
use serde_json::{Value, json};

use crate::support::{
    cluster::{Cluster, SYSTEM},
    kube::{Kind, objects},
    lab::Shape,
    runner::{Case, Scope, Suite},
    wait::wait_for,
};

const WITHIN: Duration = Duration::from_secs(30);
const KEY_SECRET: &str = "announcer-peers";

/// YAML template of a pool, a policy and a Service, as a user would declare them in Git.
const DECLARED: &str = r#"
apiVersion: announcer.dev/v1alpha1
kind: LoadBalancerIPPool
metadata: {name: NAME}
spec:
  blocks: [{start: ADDRESS}]
  serviceSelector: {matchLabels: {io.kubernetes.service.name: NAME}}
---
apiVersion: announcer.dev/v1alpha1
kind: L2AnnouncementPolicy
metadata: {name: NAME}
spec:
  loadBalancerIPs: true
  serviceSelector: {matchLabels: {io.kubernetes.service.name: NAME}}
---
apiVersion: v1
kind: Service
metadata:
  name: NAME
  namespace: default
  annotations: {announcer.dev/ips: ADDRESS}
spec:
  type: LoadBalancer
  loadBalancerClass: announcer.dev/lb
  selector: {app: NAME}
  ports: [{port: 80, targetPort: 8080}]
"#;

/// A simulated GitOps controller: its kubectl flags, and the name and IP address of its test objects.
#[derive(Clone, Copy)]
struct Controller {
    name: &'static str,
    address: &'static str,
    flags: &'static [&'static str],
}

const FLUX: Controller = Controller {
    name: "flux",
    address: "10.25.150.231",
    flags: &["--server-side", "--field-manager=kustomize-controller"],
};
/// Simulates Argo CD, which defaults to client-side apply and diffs against the last-applied annotation.
const ARGO_CD: Controller =
    Controller { name: "argo-cd", address: "10.25.150.232", flags: &["--field-manager=argocd-controller"] };

pub(crate) fn cases() -> Vec<Case> {
    let case = |name: &str, show: fn(&mut Cluster) -> anyhow::Result<()>| {
        Case::new(Suite::Lab, name, move |scope: &mut Scope| show(cluster(scope)?)).group("gitops").limit(120)
    };
    vec![
        case("running_agents_cause_no_drift_in_flux", |cluster| no_drift(cluster, FLUX)),
        case("running_agents_cause_no_drift_in_argo_cd", |cluster| no_drift(cluster, ARGO_CD)),
        case("git_revert_restores_empty_objects_in_every_kind", reverted),
        case("invalid_pool_reports_stalled_and_not_ready_conditions", waited_for),
        case("agents_are_sole_field_managers_of_leases_and_peer_key_secret", own_objects),
        case("peer_key_secret_is_recreated_until_it_is_mounted", deleted_key).long(),
        Case::new(Suite::Lab, "agents_do_not_overwrite_user_provided_peer_key", declared_key).long(),
    ]
}

/// Returns a single-node cluster that has no peer key at first, so that the agent must generate one.
fn cluster(scope: &mut Scope) -> anyhow::Result<&mut Cluster> {
    scope.shared(|scope| {
        let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 1, clients: 1 })?;
        start_without_key(&mut cluster)?;
        Ok(cluster)
    })
}

/// Starts the agent without a key file, as in a pod whose Secret volume is empty.
fn start_without_key(cluster: &mut Cluster) -> anyhow::Result<()> {
    let missing = cluster.lab.run.directory().join("no-key").display().to_string();
    cluster.start_agent(1, &["--peer-key-file", &missing, "--peer-key-secret", KEY_SECRET])?;
    cluster.wait_agents()
}

fn file(cluster: &Cluster, name: &str, text: &str) -> anyhow::Result<PathBuf> {
    let path = cluster.lab.run.directory().join(format!("{name}.yaml"));
    fs::write(&path, text)?;
    Ok(path)
}

/// Tests the pool's `Ready` and `Stalled` conditions, which Flux (kstatus), `kubectl wait` and the Argo CD health check
/// in docs/guides/gitops.md rely on.
fn waited_for(cluster: &mut Cluster) -> anyhow::Result<()> {
    let wait = |name: &str, condition: &str| {
        let (pool, condition) = (format!("loadbalancerippool/{name}"), format!("--for=condition={condition}"));
        cluster.control.kubectl_checked(&["wait", &pool, &condition, "--timeout=20s"]).map(drop)
    };
    let pool = |block: Value| cluster.api().apply(&objects::pool("waited-for", json!([block])));
    pool(json!({"start": "10.25.150.240"}))?;
    wait("waited-for", "Ready")?;
    pool(json!({"cidr": "10.25.150.241/29"}))?;
    wait("waited-for", "Stalled")?;
    wait("waited-for", "Ready=false")?;
    let stalled = cluster.control.kubectl_checked(&["get", "anpool", "waited-for"])?;
    ensure!(stalled.contains("False") && stalled.contains("PoolInvalid"), "{stalled}");
    cluster.api().delete(Kind::Pool, None, "waited-for")
}

fn no_drift(cluster: &mut Cluster, by: Controller) -> anyhow::Result<()> {
    let declared = DECLARED.replace("NAME", by.name).replace("ADDRESS", by.address);
    let file = file(cluster, by.name, &declared)?.display().to_string();
    let kubectl = |command: &[&str]| cluster.control.kubectl_checked(&[command, &["-f", &file]].concat());
    let apply = || kubectl(&[&["apply"], by.flags].concat());
    let objects = || -> anyhow::Result<Vec<Value>> {
        let list: Value = serde_json::from_str(&kubectl(&["get", "--show-managed-fields", "-o", "json"])?)?;
        list["items"].as_array().cloned().context("kubectl did not return a list")
    };
    apply()?;
    wait_for("the agent has written to every object", WITHIN, || {
        Ok(objects()?.iter().all(|object| !written(object, is_agent).is_empty()))
    })?;

    // The agent may still be making its initial updates. A conflict over a field would never converge.
    wait_for("applying the objects again changes nothing", WITHIN, || {
        let versions = || -> anyhow::Result<Vec<Value>> {
            Ok(objects()?.iter().map(|object| object["metadata"]["resourceVersion"].clone()).collect())
        };
        let before = versions()?;
        apply()?;
        Ok(versions()? == before)
    })?;
    let difference = cluster.control.kubectl(&[&["diff"], by.flags, &["-f", &file]].concat())?;
    let shown = String::from_utf8_lossy(&difference.stdout);
    ensure!(difference.status.success() && shown.is_empty(), "kubectl diff: {shown}");

    for object in objects()? {
        let (theirs, ours) = (written(&object, |manager| !is_agent(manager)), written(&object, is_agent));
        ensure!(!theirs.is_empty(), "no field of {object} is managed by the controller");
        let both: Vec<_> = theirs.intersection(&ours).collect();
        ensure!(
            both.is_empty(),
            "{} {}: both the controller and the agent manage {both:?}",
            object["kind"],
            object["metadata"]["name"]
        );
    }
    Ok(())
}

/// Applies an empty object, fills it, and reverts that. An empty `dhcp` or `poolSelector` differs from an absent one.
fn reverted(cluster: &mut Cluster) -> anyhow::Result<()> {
    let selector = json!({"matchLabels": {"a": "b"}});
    let pool = json!({"disabled": true, "dhcp": {}, "routerAdvertisements": {}, "serviceSelector": {}});
    let policy = json!({"loadBalancerIPs": false, "poolSelector": {}, "nodeSelector": {"matchLabels": {}}});
    let peer = json!({"timers": {}, "transport": {}});
    let sessions = json!({"nodeSelector": {}, "bgpInstances": [{"name": "a", "localASN": 1, "peers": [{"name": "a", "peerAddress": "127.0.0.1"}]}]});
    let routes = json!({"advertisements": [{"advertisementType": "Service", "poolSelector": {}}]});
    let apply = |kind: &str, spec: &Value| {
        let object = json!({"kind": kind, "metadata": {"name": "reverted"}, "spec": spec});
        cluster.api().apply(&object).map(|stored| stored["spec"].clone())
    };
    for (kind, spec, field, value) in [
        ("LoadBalancerIPPool", &pool, "/dhcp", &json!({"servers": ["10.25.150.1"]})),
        ("LoadBalancerIPPool", &pool, "/routerAdvertisements", &json!({"routers": ["fe80::1"]})),
        ("LoadBalancerIPPool", &pool, "/serviceSelector", &selector),
        ("L2AnnouncementPolicy", &policy, "/poolSelector", &selector),
        ("L2AnnouncementPolicy", &policy, "/nodeSelector", &selector),
        ("BGPPeerConfig", &peer, "/timers", &json!({"holdTimeSeconds": 30})),
        ("BGPPeerConfig", &peer, "/transport", &json!({"peerPort": 1_179})),
        ("BGPClusterConfig", &sessions, "/nodeSelector", &selector),
        ("BGPRouteAdvertisement", &routes, "/advertisements/0/poolSelector", &selector),
    ] {
        let before = apply(kind, spec)?;
        let mut edited = spec.clone();
        *edited.pointer_mut(field).context("the spec lacks the field")? = value.clone();
        apply(kind, &edited)?;
        let after = apply(kind, spec)?;
        ensure!(after == before, "{kind}{field} was reverted to {after}, not to {before}");
    }
    // In YAML, deleting the last line below `dhcp:` leaves null.
    let emptied = apply("LoadBalancerIPPool", &json!({"dhcp": null}));
    ensure!(emptied.is_err(), "`dhcp: null` was stored as {emptied:?}");
    cluster.control.kubectl_checked(&["delete", "anpool,anpolicy,anbgp,anbgppeer,anbgpadvert", "reverted"]).map(drop)
}

fn is_agent(manager: &str) -> bool {
    [MANAGER_IPAM, MANAGER_NODE].contains(&manager)
}

/// Returns the paths of the fields in `object` that are owned by a field manager whose name satisfies the predicate
/// `by`.
fn written(object: &Value, by: fn(&str) -> bool) -> BTreeSet<String> {
    fn add(fields: &Value, path: &str, to: &mut BTreeSet<String>) {
        for (name, below) in fields.as_object().into_iter().flatten().filter(|(name, _)| *name != ".") {
            let path = format!("{path}/{name}");
            if below.as_object().is_some_and(serde_json::Map::is_empty) {
                to.insert(path);
            } else {
                add(below, &path, to);
            }
        }
    }
    let mut paths = BTreeSet::new();
    for entry in object["metadata"]["managedFields"].as_array().into_iter().flatten() {
        if entry["manager"].as_str().is_some_and(by) {
            add(&entry["fieldsV1"], "", &mut paths);
        }
    }
    paths
}

fn own_objects(cluster: &mut Cluster) -> anyhow::Result<()> {
    let objects = || -> anyhow::Result<Vec<Value>> {
        let get = ["-n", SYSTEM, "get", "secrets,leases", "--show-managed-fields", "-o", "json"];
        let list: Value = serde_json::from_str(&cluster.control.kubectl_checked(&get)?)?;
        list["items"].as_array().cloned().context("kubectl did not return a list")
    };
    wait_for("the peer key Secret exists", WITHIN, || {
        Ok(objects()?.iter().any(|object| object["metadata"]["name"] == KEY_SECRET))
    })?;
    let objects = objects()?;
    ensure!(objects.len() > 1, "no Lease exists");
    for object in objects {
        let others = written(&object, |manager| !is_agent(manager));
        ensure!(
            others.is_empty(),
            "{} {} has fields from other managers: {others:?}",
            object["kind"],
            object["metadata"]["name"]
        );
    }
    Ok(())
}

/// The agent repeats its request every 30 s.
fn deleted_key(cluster: &mut Cluster) -> anyhow::Result<()> {
    let kubectl = |verb: &str| cluster.control.kubectl_checked(&[verb, "secret", KEY_SECRET, "--namespace", SYSTEM]);
    wait_for("the Secret exists", WITHIN, || kubectl("get").map(|_| true))?;
    kubectl("delete")?;
    wait_for("the Secret is re-created", 2 * WITHIN, || kubectl("get").map(|_| true))
}

fn declared_key(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 1, clients: 1 })?;
    let secret = format!(
        "apiVersion: v1\nkind: Secret\nmetadata: {{name: {KEY_SECRET}, namespace: {SYSTEM}}}\nstringData: {{key: \"{}\"}}\n",
        "5".repeat(64)
    );
    let file = file(&cluster, "key", &secret)?.display().to_string();
    cluster.control.kubectl_checked(&["apply", "--server-side", "-f", &file])?;
    let version = |cluster: &Cluster| {
        cluster.control.kubectl_checked(&["get", "-f", &file, "-o", "jsonpath={.metadata.resourceVersion}"])
    };
    let before = version(&cluster)?;
    start_without_key(&mut cluster)?;
    wait_for("the agent has tried to create the Secret", WITHIN, || {
        let metrics = cluster.api().text("/metrics")?;
        let refused = |line: &str| {
            line.starts_with("apiserver_request_total{")
                && [r#"code="409""#, r#"resource="secrets""#, r#"verb="POST""#].iter().all(|part| line.contains(part))
        };
        Ok(metrics.lines().any(refused))
    })?;
    ensure!(version(&cluster)? == before, "the declared key was changed");
    Ok(())
}
