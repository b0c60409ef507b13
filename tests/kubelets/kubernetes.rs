//! A complete Kubernetes cluster on the lab LAN, with announcer installed from its manifests.

use std::{
    collections::BTreeMap,
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    time::Duration,
};

use anyhow::{Context, bail};
use serde_json::{Value, json};

use super::machine::{GUEST, Machine, program, programs, reference};
use crate::support::{
    cluster::{Cluster, SYSTEM},
    kube::{Components, ControlPlane, Etcd, KubeProxy, Rules, objects},
    lab::{Lab, Process, RunId, Shape, reaper},
    runner::Scope,
    wait::{wait_for, wait_until},
};

/// Name of the test Deployment and its Service.
pub(super) const WEB: &str = "web";
/// Label selector for the agent pods.
pub(super) const AGENTS: &str = "app.kubernetes.io/name=announcer";
/// Timeout flag for `kubectl wait` and `kubectl rollout status`.
const WAIT_TIMEOUT: &str = "--timeout=120s";

/// A control plane, and nodes that each run containerd, a kubelet and kube-proxy.
pub(super) struct Kubernetes {
    // Fields are dropped in order, so the nodes' processes stop before the lab is removed.
    _proxies: Vec<KubeProxy>,
    pub(super) machines: BTreeMap<String, Machine>,
    _managers: [Process; 2],
    pub(super) cluster: Cluster,
}

impl Kubernetes {
    /// Returns the test group's shared cluster, with announcer installed and three pods behind the Service.
    pub(super) fn of(scope: &mut Scope) -> anyhow::Result<&mut Self> {
        let kubernetes = Self::bare(scope)?;
        kubernetes.install()?;
        Ok(kubernetes)
    }

    /// Returns the test group's shared cluster as the previous test left it, without installing announcer.
    pub(super) fn bare(scope: &mut Scope) -> anyhow::Result<&mut Self> {
        Self::with(scope, Etcd::Alone)
    }

    /// Returns the test group's shared cluster. If this is the group's first test, creates the cluster with the given
    /// etcd topology.
    pub(super) fn with(scope: &mut Scope, etcd: Etcd) -> anyhow::Result<&mut Self> {
        if let Err(missing) = programs() {
            bail!("{missing:#}");
        }
        scope.shared(|scope| Self::new(scope.run, etcd))
    }

    /// Creates a cluster of three Ready nodes.
    fn new(run: RunId, etcd: Etcd) -> anyhow::Result<Self> {
        let lab = Lab::new(run, Shape { nodes: 3, clients: 1 })?;
        let control = ControlPlane::start_for(&lab, Components::Cluster, etcd)?;
        for node in &lab.nodes {
            // Create the Node with its pod CIDR, which a CNI or controller would assign. The kubelet fills in the rest.
            control.api.apply(&objects::node(node))?;
        }
        let managers = [controllers(&lab, &control)?, scheduler(&lab, &control)?];
        let mut machines = BTreeMap::new();
        for node in &lab.nodes {
            machines.insert(node.name.clone(), Machine::start(&lab, &control, node)?);
        }
        let proxies: anyhow::Result<_> =
            lab.nodes.iter().map(|node| KubeProxy::start(&lab, &control, node, Rules::Nftables)).collect();
        let cluster = Cluster {
            agents: BTreeMap::new(),
            flags: &[],
            pods: Vec::new(),
            kube_proxies: BTreeMap::new(),
            control,
            lab,
        };
        let kubernetes = Self { _proxies: proxies?, machines, _managers: managers, cluster };
        kubernetes.kubectl(&["wait", "--for=condition=Ready", "nodes", "--all", WAIT_TIMEOUT])?;
        Ok(kubernetes)
    }

    /// Runs kubectl as an administrator and returns its output. Errors include pod status and recent node logs.
    pub(super) fn kubectl(&self, arguments: &[&str]) -> anyhow::Result<String> {
        self.cluster.control.kubectl_checked(arguments).with_context(|| self.explain())
    }

    /// Returns the parsed output of `kubectl get -o json`.
    pub(super) fn get(&self, arguments: &[&str]) -> anyhow::Result<Value> {
        Ok(serde_json::from_str(&self.kubectl(&[&["get", "--output=json"], arguments].concat())?)?)
    }

    fn explain(&self) -> String {
        let pods = self.cluster.control.kubectl(&["get", "pods", "--all-namespaces", "--output=wide"]);
        let events =
            self.cluster.control.kubectl(&["get", "events", "--all-namespaces", "--field-selector=type=Warning"]);
        let shown = [pods, events].into_iter().flatten().map(|o| String::from_utf8_lossy(&o.stdout).into_owned());
        let machines = self.machines.iter().map(|(name, machine)| format!("{name}: {}", machine.log_tails()));
        shown.chain(machines).collect::<Vec<_>>().join("\n")
    }

    /// Applies announcer's manifests as described in docs/getting-started/install.md.
    pub(super) fn apply(&self) -> anyhow::Result<()> {
        self.kubectl(&["apply", "--server-side", "-k", &self.overlay("base")?]).map(drop)
    }

    /// Installs announcer and the test workload, and waits until the Service is reachable.
    pub(super) fn install(&self) -> anyhow::Result<()> {
        self.apply()?;
        self.rolled_out(SYSTEM, "daemonset/announcer")?;
        let web = self.cluster.lab.run.directory().join("web.yaml");
        fs::write(&web, include_str!("web.yaml").replace("IMAGE", &reference(GUEST)))?;
        self.kubectl(&["apply", "--server-side", "-f", &web.display().to_string()])?;
        self.rolled_out(objects::NAMESPACE, "deployment/web")?;
        self.cluster.wait_served(self.vip()?)
    }

    /// Writes a kustomize overlay for the subdirectory `name` of deploy/, and returns the overlay's path. The overlay
    /// selects the image that was imported locally.
    pub(super) fn overlay(&self, name: &str) -> anyhow::Result<String> {
        let directory = self.cluster.lab.run.directory().join("overlays").join(name);
        fs::create_dir_all(&directory)?;
        let deploy = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("deploy").join(name);
        // kustomize rejects absolute paths.
        let up = "../".repeat(directory.canonicalize()?.components().count() - 1);
        // The smallest memory limit documented in docs/reference/limits.md.
        let limit = json!([{
            "op": "add",
            "path": "/spec/template/spec/containers/0/resources/limits",
            "value": {"memory": "96Mi"},
        }]);
        let kustomization = json!({
            "apiVersion": "kustomize.config.k8s.io/v1beta1",
            "kind": "Kustomization",
            "resources": [format!("{up}{}", deploy.canonicalize()?.strip_prefix("/")?.display())],
            "images": [{"name": "announcer", "newTag": env!("CARGO_PKG_VERSION")}],
            "patches": [{"target": {"kind": "DaemonSet", "name": "announcer"}, "patch": limit.to_string()}],
        });
        fs::write(directory.join("kustomization.yaml"), kustomization.to_string())?;
        Ok(directory.display().to_string())
    }

    /// Waits for the rollout of a Deployment or DaemonSet.
    pub(super) fn rolled_out(&self, namespace: &str, what: &str) -> anyhow::Result<()> {
        self.kubectl(&["--namespace", namespace, "rollout", "status", what, WAIT_TIMEOUT]).map(drop)
    }

    /// Scales the Deployment, waits until exactly `replicas` pods exist, and returns their names.
    pub(super) fn scale(&self, replicas: usize) -> anyhow::Result<Vec<String>> {
        self.kubectl(&["scale", "deployment/web", &format!("--replicas={replicas}")])?;
        self.rolled_out(objects::NAMESPACE, "deployment/web")?;
        wait_until(&format!("exactly {replicas} pods exist"), Duration::from_secs(60), || {
            Ok(Some(self.pod_names(objects::NAMESPACE, "app=web", None)?).filter(|pods| pods.len() == replicas))
        })
    }

    /// Returns the names of the matching pods, optionally limited to one node.
    pub(super) fn pod_names(&self, namespace: &str, labels: &str, node: Option<&str>) -> anyhow::Result<Vec<String>> {
        let found = self.get(&["pods", "--namespace", namespace, "--selector", labels])?;
        let pods = found["items"].as_array().into_iter().flatten();
        let pods = pods.filter(|pod| node.is_none_or(|node| pod["spec"]["nodeName"] == node));
        Ok(pods.filter_map(|pod| pod["metadata"]["name"].as_str()).map(str::to_owned).collect())
    }

    /// Waits until fast failure detection is active. This requires that every agent has the peer key and receives probe
    /// replies from all other nodes.
    pub(super) fn wait_for_peers(&self) -> anyhow::Result<()> {
        for pod in self.pod_names(SYSTEM, AGENTS, None)? {
            // The timeout allows for the kubelet's delay in mounting the Secret.
            wait_until(&format!("{pod} reports all peers as alive"), Duration::from_secs(150), || {
                let line = ["--namespace", SYSTEM, "exec", &pod, "--", "announcer", "status", "--output", "json"];
                let status: Value = serde_json::from_str(&self.kubectl(&line)?)?;
                let nodes = status["nodes"].as_array().context("no nodes")?;
                let alive = nodes
                    .iter()
                    .filter(|node| node["name"] == status["local"]["node"] || node["local"]["datapath"] == "alive");
                Ok((alive.count() == self.cluster.lab.nodes.len()).then_some(()))
            })?;
        }
        Ok(())
    }

    /// Waits until a node other than `node` is the leader for the VIP.
    pub(super) fn wait_for_failover(&self, node: &str) -> anyhow::Result<()> {
        let vip = self.vip()?;
        wait_for("the VIP fails over", Duration::from_secs(20), || Ok(self.cluster.leader(vip)? != node))
    }

    /// Simulates a power failure: takes the node's link down and kills its processes without a graceful shutdown.
    pub(super) fn power_off(&self, name: &str) -> anyhow::Result<()> {
        let node = self.cluster.node(name)?;
        self.cluster.lab.set_cable(node, false)?;
        reaper::end_node(self.cluster.lab.run, name);
        Ok(())
    }

    pub(super) fn vip(&self) -> anyhow::Result<Ipv4Addr> {
        self.cluster.address(WEB, Duration::from_secs(20))
    }

    pub(super) fn http(&self) -> anyhow::Result<SocketAddr> {
        Ok((self.vip()?, 80).into())
    }
}

fn controllers(lab: &Lab, control: &ControlPlane) -> anyhow::Result<Process> {
    let mut command = lab.lan.command(program("kube-controller-manager")?);
    command.arg("--kubeconfig").arg(control.kubeconfig_as("system:kube-controller-manager")?);
    command.arg("--service-account-private-key-file").arg(control.signing_key());
    command.arg("--root-ca-file").arg(control.authority());
    command.args(["--use-service-account-credentials=true", "--leader-elect=false", "--bind-address=127.0.0.1"]);
    Process::start(lab.run, "kube-controller-manager", command)
}

fn scheduler(lab: &Lab, control: &ControlPlane) -> anyhow::Result<Process> {
    let mut command = lab.lan.command(program("kube-scheduler")?);
    command.arg("--kubeconfig").arg(control.kubeconfig_as("system:kube-scheduler")?);
    command.args(["--leader-elect=false", "--bind-address=127.0.0.1"]);
    Process::start(lab.run, "kube-scheduler", command)
}
