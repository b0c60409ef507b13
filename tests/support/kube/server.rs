use std::{
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    process::{Command, Output},
    time::Duration,
};

use anyhow::{Context, bail};

use super::{Api, Binaries, Gate, files, keys};
use crate::support::{
    lab::{API_SERVER, Lab, Namespace, Node, Process},
    wait::{wait_for, wait_until},
};

const PORT: u16 = 6443;
/// Listen address of the fault-injecting proxy.
const GATE: SocketAddr = SocketAddr::new(IpAddr::V4(API_SERVER), 6480);
const READY_WITHIN: Duration = Duration::from_secs(120);
const SIGNING_KEY: &str = "sa.key";

/// The Kubernetes components that run alongside the API server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Components {
    /// No other components run. The lab writes Nodes, EndpointSlices and other objects itself.
    Alone,
    /// The controller manager, the scheduler and kubelets also run, with their standard permissions.
    Cluster,
}

/// Where etcd runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Etcd {
    /// A single etcd member runs alongside the API server.
    Alone,
    /// One etcd member runs on each node, as in a stacked control plane, so etcd survives the loss of a node.
    OnNodes,
}

/// Kubernetes system users, other than the per-node kubelet users.
const USERS: [&str; 2] = ["system:kube-controller-manager", "system:kube-scheduler"];

/// etcd and kube-apiserver, with a client and credentials.
#[derive(Debug)]
pub struct ControlPlane {
    pub api: Api,
    directory: PathBuf,
    authority: PathBuf,
    /// An administrator's kubeconfig.
    pub kubeconfig: PathBuf,
    binaries: Binaries,
    lan: Namespace,
    token: String,
    components: Components,
    etcd_servers: String,
    /// The API server URL in the agents' kubeconfigs.
    server: String,
    apiserver: Process,
    etcd: Vec<Process>,
}

impl ControlPlane {
    /// Starts etcd and kube-apiserver in the LAN namespace and waits until the API server is ready.
    pub fn start(lab: &Lab) -> anyhow::Result<Self> {
        Self::start_for(lab, Components::Alone, Etcd::Alone)
    }

    /// Starts the control plane for the given components and etcd topology, and waits until it is ready.
    pub fn start_for(lab: &Lab, components: Components, place: Etcd) -> anyhow::Result<Self> {
        let binaries = Binaries::find()?;
        let directory = lab.run.directory().join("kube");
        let certificates = directory.join("certificates");
        fs::create_dir_all(&certificates).with_context(|| certificates.display().to_string())?;
        let (mut etcd, etcd_servers) = start_etcd(lab, &binaries, &directory, place)?;
        let token = keys::token()?;
        let start = Start {
            binaries: &binaries,
            directory: &directory,
            token: &token,
            components,
            etcd_servers: &etcd_servers,
        };
        let mut apiserver = start.apiserver(lab, None)?;
        // The API server generates its own serving certificate. The file ends with the CA certificate.
        let authority = certificates.join("apiserver.crt");
        wait_for("the API server has its certificate", READY_WITHIN, || {
            etcd.iter_mut().try_for_each(|member| alive(member, "etcd"))?;
            alive(&mut apiserver, "kube-apiserver")?;
            Ok(fs::read_to_string(&authority).is_ok_and(|text| text.matches("END CERTIFICATE").count() > 1))
        })?;
        let kubeconfig = directory.join("admin.kubeconfig");
        let server = format!("https://{API_SERVER}:{PORT}");
        write_kubeconfig(&kubeconfig, &server, &authority, &token)?;
        let api = Api::new(&lab.lan, &kubeconfig)?;
        wait_for("the API server is ready", READY_WITHIN, || {
            alive(&mut apiserver, "kube-apiserver")?;
            Ok(api.text("/readyz")? == "ok")
        })?;
        let lan = lab.lan.clone();
        Ok(Self {
            api,
            directory,
            authority,
            kubeconfig,
            binaries,
            lan,
            token,
            components,
            etcd_servers,
            server,
            apiserver,
            etcd,
        })
    }

    /// Starts an additional API server on a node, reusing the first server's certificate.
    pub fn start_on(&self, lab: &Lab, node: &Node) -> anyhow::Result<Process> {
        self.starting().apiserver(lab, Some(node))
    }

    fn starting(&self) -> Start<'_> {
        let Self { binaries, directory, token, etcd_servers, .. } = self;
        Start { binaries, directory, token, components: self.components, etcd_servers }
    }

    /// Applies announcer's manifests: the CRDs, namespace, ServiceAccount, RBAC rules and DaemonSet. The DaemonSet
    /// starts no pods here.
    pub fn apply_manifests(&self) -> anyhow::Result<()> {
        let base = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/base");
        // A release's demo uses that release's manifests.
        let (flag, source) =
            std::env::var("ANNOUNCER_MANIFESTS").map_or(("-k", base.display().to_string()), |file| ("-f", file));
        // Validation would make the API server build its OpenAPI documents. Server-side apply rejects unknown fields
        // regardless, and `tests/lab/kubernetes/kustomizations.rs` applies the manifests with validation.
        self.kubectl_checked(&["apply", "--server-side", "--validate=false", flag, &source])?;
        wait_until("the API server serves pools and policies", Duration::from_secs(10), || {
            self.api.list(super::Kind::Pool, None)?;
            self.api.list(super::Kind::Policy, None).map(Some)
        })?;
        Ok(())
    }

    /// Kills the API server to simulate a crash. etcd keeps its data.
    pub fn stop_apiserver(&mut self) {
        self.apiserver.kill();
    }

    /// Sends a signal to all etcd members, for example to pause them.
    pub fn signal_etcd(&self, signal: nix::sys::signal::Signal) -> anyhow::Result<()> {
        self.etcd.iter().try_for_each(|member| member.signal(signal))
    }

    /// Returns the PIDs of the API server and of the etcd members.
    pub fn process_ids(&self) -> impl Iterator<Item = u32> {
        self.etcd.iter().chain([&self.apiserver]).map(Process::id)
    }

    /// Restarts the API server and waits until it is ready.
    pub fn start_apiserver(&mut self, lab: &Lab) -> anyhow::Result<()> {
        self.apiserver = self.starting().apiserver(lab, None)?;
        wait_for("the API server is ready again", READY_WITHIN, || Ok(self.api.text("/readyz")? == "ok"))
    }

    /// Starts a fault-injecting proxy. Agents started afterwards reach the API server through it.
    pub fn put_gate(&mut self) -> anyhow::Result<Gate> {
        let gate = Gate::start(&self.lan, GATE, &self.server, &self.authority)?;
        self.server = format!("http://{GATE}");
        Ok(gate)
    }

    /// Writes a kubeconfig with the ServiceAccount token that an agent pod on `node` would have, and returns its path.
    pub fn agent_kubeconfig(&self, node: &str) -> anyhow::Result<PathBuf> {
        self.kubeconfig_with(&self.api.token("announcer-system", "announcer", Some(node))?, node)
    }

    /// Writes a kubeconfig for the ServiceAccount `account` (namespace, name), and returns its path.
    pub fn kubeconfig_of(&self, account: (&str, &str), name: &str) -> anyhow::Result<PathBuf> {
        self.kubeconfig_with(&self.api.token(account.0, account.1, None)?, name)
    }

    fn kubeconfig_with(&self, token: &str, name: &str) -> anyhow::Result<PathBuf> {
        let path = self.directory.join(format!("{name}.kubeconfig"));
        write_kubeconfig(&path, &self.server, &self.authority, token)?;
        Ok(path)
    }

    /// Writes a kubeconfig for a Kubernetes system user, such as `system:node:n1`, and returns its path.
    pub fn kubeconfig_as(&self, user: &str) -> anyhow::Result<PathBuf> {
        let path = self.directory.join(format!("{}.kubeconfig", user.replace(':', "-")));
        write_kubeconfig(&path, &self.server, &self.authority, &token_of(&self.token, user))?;
        Ok(path)
    }

    #[must_use]
    pub fn kubectl_program(&self) -> &Path {
        &self.binaries.kubectl
    }

    /// Returns the path of the ServiceAccount token signing key.
    #[must_use]
    pub fn signing_key(&self) -> PathBuf {
        self.directory.join(SIGNING_KEY)
    }

    /// Path of the CA bundle that verifies the API server's certificate.
    #[must_use]
    pub fn authority(&self) -> &Path {
        &self.authority
    }

    /// Runs kubectl as administrator.
    pub fn kubectl(&self, arguments: &[&str]) -> anyhow::Result<Output> {
        self.lan
            .command(&self.binaries.kubectl)
            .arg("--kubeconfig")
            .arg(&self.kubeconfig)
            .arg("--cache-dir")
            .arg(self.directory.join("kubectl-cache"))
            .args(arguments)
            .output()
            .context("running kubectl")
    }

    /// Runs kubectl as administrator and returns its stdout, or an error containing its stderr.
    pub fn kubectl_checked(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let output = self.kubectl(arguments)?;
        if !output.status.success() {
            bail!("kubectl {}: {}", arguments.join(" "), String::from_utf8_lossy(&output.stderr).trim());
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Returns the command line for running kubectl manually against this API server.
    #[must_use]
    pub fn kubectl_line(&self) -> String {
        format!(
            "nsenter --net=/run/netns/{} {} --kubeconfig {}",
            self.lan.name(),
            self.binaries.kubectl.display(),
            self.kubeconfig.display()
        )
    }

    /// Keeps etcd and the API server running after this value is dropped.
    pub fn detach(&mut self) {
        self.apiserver.detach();
        self.etcd.iter_mut().for_each(Process::detach);
    }
}

fn alive(process: &mut Process, name: &str) -> anyhow::Result<()> {
    if let Some(status) = process.ended()? {
        bail!("{name} exited ({status}): {}", process.log_end(5));
    }
    Ok(())
}

/// Starts the etcd members and returns them with their client URLs.
fn start_etcd(lab: &Lab, binaries: &Binaries, directory: &Path, place: Etcd) -> anyhow::Result<(Vec<Process>, String)> {
    let members: Vec<(&str, &Namespace, Ipv4Addr)> = match place {
        Etcd::Alone => vec![("lab", &lab.lan, Ipv4Addr::LOCALHOST)],
        Etcd::OnNodes => lab.nodes.iter().map(|node| (node.name.as_str(), &node.namespace, node.address)).collect(),
    };
    let url = |address: Ipv4Addr, port: u16| format!("http://{address}:{port}");
    let cluster: Vec<String> = members.iter().map(|(name, _, ip)| format!("{name}={}", url(*ip, 2380))).collect();
    let start = |(name, namespace, address): &(&str, &Namespace, Ipv4Addr)| {
        let mut command = namespace.command(&binaries.etcd);
        command.arg("--data-dir").arg(directory.join(format!("etcd-{name}"))).args([
            format!("--name={name}"),
            format!("--listen-client-urls={}", url(*address, 2379)),
            format!("--advertise-client-urls={}", url(*address, 2379)),
            format!("--listen-peer-urls={}", url(*address, 2380)),
            format!("--initial-advertise-peer-urls={}", url(*address, 2380)),
            format!("--initial-cluster={}", cluster.join(",")),
            "--unsafe-no-fsync".to_owned(),
            "--log-level=warn".to_owned(),
        ]);
        Process::start(lab.run, &format!("etcd-{name}"), command)
    };
    let servers: Vec<String> = members.iter().map(|(_, _, address)| url(*address, 2379)).collect();
    Ok((members.iter().map(start).collect::<anyhow::Result<_>>()?, servers.join(",")))
}

/// Derives a Kubernetes system user's token from the administrator's token.
fn token_of(token: &str, user: &str) -> String {
    format!("{token}-{user}")
}

/// Configuration shared by all API servers of the cluster.
struct Start<'c> {
    binaries: &'c Binaries,
    directory: &'c Path,
    token: &'c str,
    components: Components,
    etcd_servers: &'c str,
}

impl Start<'_> {
    /// Starts an API server on `node`, or in the LAN namespace if `node` is `None`. Start the server in the LAN
    /// namespace first, because it generates the certificate that all servers use.
    fn apiserver(&self, lab: &Lab, node: Option<&Node>) -> anyhow::Result<Process> {
        let (namespace, address) = node.map_or((&lab.lan, API_SERVER), |node| (&node.namespace, node.address));
        let mut command = namespace.command(&self.binaries.kube_apiserver);
        let certificates = self.directory.join("certificates");
        match node {
            None => command.arg("--cert-dir").arg(certificates),
            Some(_) => {
                command.arg("--tls-cert-file").arg(certificates.join("apiserver.crt"));
                command.arg("--tls-private-key-file").arg(certificates.join("apiserver.key"))
            }
        };
        // An API server on a node uses the local etcd member.
        let own = format!("http://{address}:2379");
        let etcd_servers = if node.is_some() { &own } else { self.etcd_servers };
        command.args([format!("--etcd-servers={etcd_servers}"), format!("--advertise-address={address}")]);
        set_up_apiserver(&mut command, lab, self.directory, self.token, self.components)?;
        let name = node.map_or("kube-apiserver".to_owned(), |node| format!("kube-apiserver-{}", node.name));
        Process::start(lab.run, &name, command)
    }
}

fn set_up_apiserver(
    command: &mut Command,
    lab: &Lab,
    directory: &Path,
    token: &str,
    components: Components,
) -> anyhow::Result<()> {
    let (private, public) = (directory.join(SIGNING_KEY), directory.join("sa.pub"));
    // Keep the key across restarts, so that the agents' tokens stay valid.
    if !private.exists() {
        keys::signing_key(&private, &public)?;
    }
    let tokens = directory.join("tokens.csv");
    let mut lines = format!("{token},admin,admin,system:masters\n");
    lines.extend(USERS.map(|user| format!("{},{user},{user},\n", token_of(token, user))));
    for node in &lab.nodes {
        let user = format!("system:node:{}", node.name);
        lines += &format!("{},{user},{user},system:nodes\n", token_of(token, &user));
    }
    fs::write(&tokens, lines)?;
    command
        // Garbage collection is a large part of the API server's CPU time, and the lab is CPU-bound.
        .env("GOGC", "300")
        .arg("--token-auth-file")
        .arg(tokens)
        .arg("--service-account-signing-key-file")
        .arg(private)
        .arg("--service-account-key-file")
        .arg(public)
        .args([
            // With a wildcard bind address, the certificate also covers localhost, which Talos nodes connect to.
            "--bind-address=0.0.0.0",
            &format!("--secure-port={PORT}"),
            "--service-account-issuer=https://kubernetes.default.svc",
            "--service-cluster-ip-range=10.96.0.0/16,fd00:96::/112",
            // The API server's own Lease would be counted as agent requests. The second feature depends on the first.
            "--feature-gates=APIServerIdentity=false,UnknownVersionInteroperabilityProxy=false",
            "--profiling=false",
            "--v=0",
        ]);
    command.args(match components {
        Components::Alone => &[
            "--authorization-mode=RBAC",
            // There is no controller manager to create default ServiceAccounts and endpoints.
            "--disable-admission-plugins=ServiceAccount",
            "--endpoint-reconciler-type=none",
            // With the default of one hour, the number of Events would not reach a steady state in a soak test.
            "--event-ttl=5m",
            // The stand-in for the kubelet implements exec over WebSocket, but not over SPDY.
            "--feature-gates=TranslateStreamCloseWebsocketRequests=false",
        ][..],
        Components::Cluster => &[
            "--authorization-mode=Node,RBAC",
            "--enable-admission-plugins=NodeRestriction",
            "--endpoint-reconciler-type=lease",
            // Node names do not resolve.
            "--kubelet-preferred-address-types=InternalIP",
        ],
    });
    Ok(())
}

fn write_kubeconfig(path: &Path, server: &str, authority: &Path, token: &str) -> anyhow::Result<()> {
    let config = files::kubeconfig(server, authority, token);
    fs::write(path, serde_json::to_string_pretty(&config)?).with_context(|| path.display().to_string())
}
