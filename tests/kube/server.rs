use std::{
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    process::{Command, Output},
    time::Duration,
};

use anyhow::{Context, bail};

use super::{Api, Binaries, Gate, files, keys};
use crate::{
    lab::{API_SERVER, Lab, Namespace, Node, Process},
    wait::{wait_for, wait_until},
};

const PORT: u16 = 6443;
/// Where agents find it when a gate is before it.
const GATE: SocketAddr = SocketAddr::new(IpAddr::V4(API_SERVER), 6480);
const READY_WITHIN: Duration = Duration::from_secs(40);
const SIGNING_KEY: &str = "sa.key";

/// Who works with the API server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Company {
    /// Nobody: the lab itself writes Nodes, endpoints and what else others read.
    Alone,
    /// Controllers, a scheduler and kubelets, each with the rights that it has anywhere.
    Cluster,
}

/// Where etcd runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Etcd {
    /// Beside the API server.
    Alone,
    /// A member on every node, as where all are control planes. It outlives a node.
    OnNodes,
}

/// Kubernetes' own users beside the kubelets, whose names end with their nodes'.
const USERS: [&str; 2] = ["system:kube-controller-manager", "system:kube-scheduler"];

/// etcd and kube-apiserver, and what one needs to talk to them.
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
    company: Company,
    etcd_servers: String,
    /// What agents are told of the API server.
    server: String,
    apiserver: Process,
    etcd: Vec<Process>,
}

impl ControlPlane {
    /// Starts both in the LAN's namespace and waits until the API server is ready.
    pub fn start(lab: &Lab) -> anyhow::Result<Self> {
        Self::start_for(lab, Company::Alone, Etcd::Alone)
    }

    /// The same for others to work with it.
    pub fn start_for(lab: &Lab, company: Company, place: Etcd) -> anyhow::Result<Self> {
        let binaries = Binaries::find()?;
        let directory = lab.run.directory().join("kube");
        let certificates = directory.join("certificates");
        fs::create_dir_all(&certificates).with_context(|| certificates.display().to_string())?;
        let (mut etcd, etcd_servers) = start_etcd(lab, &binaries, &directory, place)?;
        let token = keys::token()?;
        let start =
            Start { binaries: &binaries, directory: &directory, token: &token, company, etcd_servers: &etcd_servers };
        let mut apiserver = start.apiserver(lab, None)?;
        // The API server makes itself a certificate for its address; the file ends with the authority's.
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
            company,
            etcd_servers,
            server,
            apiserver,
            etcd,
        })
    }

    /// Starts another API server on a node, with the certificate of the first.
    pub fn start_on(&self, lab: &Lab, node: &Node) -> anyhow::Result<Process> {
        self.starting().apiserver(lab, Some(node))
    }

    fn starting(&self) -> Start<'_> {
        let Self { binaries, directory, token, etcd_servers, .. } = self;
        Start { binaries, directory, token, company: self.company, etcd_servers }
    }

    /// Applies the project's manifests: CRDs, namespace, ServiceAccount, RBAC, DaemonSet (which nothing here runs).
    pub fn apply_manifests(&self) -> anyhow::Result<()> {
        let base = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/base");
        // The demo of a release has that release's manifests.
        let (flag, source) =
            std::env::var("ANNOUNCER_MANIFESTS").map_or(("-k", base.display().to_string()), |file| ("-f", file));
        self.kubectl_checked(&["apply", "--server-side", flag, &source])?;
        wait_until("the API server serves pools and policies", Duration::from_secs(10), || {
            self.api.list(super::Kind::Pool, None)?;
            self.api.list(super::Kind::Policy, None).map(Some)
        })?;
        Ok(())
    }

    /// Takes the API server away, as by a crash; etcd keeps what it knew.
    pub fn stop_apiserver(&mut self) {
        self.apiserver.kill();
    }

    /// Brings it back and waits until it is ready.
    pub fn start_apiserver(&mut self, lab: &Lab) -> anyhow::Result<()> {
        self.apiserver = self.starting().apiserver(lab, None)?;
        wait_for("the API server is ready again", READY_WITHIN, || Ok(self.api.text("/readyz")? == "ok"))
    }

    /// Puts a gate before the API server, by which the agents reach it that are started from now on.
    pub fn put_gate(&mut self) -> anyhow::Result<Gate> {
        let gate = Gate::start(&self.lan, GATE, &self.server, &self.authority)?;
        self.server = format!("http://{GATE}");
        Ok(gate)
    }

    /// A kubeconfig with a token of the agents' ServiceAccount: what an agent's Pod on this node has.
    pub fn agent_kubeconfig(&self, node: &str) -> anyhow::Result<PathBuf> {
        self.kubeconfig_with(&self.api.token("announcer-system", "announcer", Some(node))?, node)
    }

    /// The same for a ServiceAccount that is given by its namespace and name.
    pub fn kubeconfig_of(&self, account: (&str, &str), name: &str) -> anyhow::Result<PathBuf> {
        self.kubeconfig_with(&self.api.token(account.0, account.1, None)?, name)
    }

    fn kubeconfig_with(&self, token: &str, name: &str) -> anyhow::Result<PathBuf> {
        let path = self.directory.join(format!("{name}.kubeconfig"));
        write_kubeconfig(&path, &self.server, &self.authority, token)?;
        Ok(path)
    }

    /// The same for one of Kubernetes' own users, such as `system:node:n1`.
    pub fn kubeconfig_as(&self, user: &str) -> anyhow::Result<PathBuf> {
        let path = self.directory.join(format!("{}.kubeconfig", user.replace(':', "-")));
        write_kubeconfig(&path, &self.server, &self.authority, &token_of(&self.token, user))?;
        Ok(path)
    }

    #[must_use]
    pub fn kubectl_program(&self) -> &Path {
        &self.binaries.kubectl
    }

    /// The key that signs ServiceAccounts' tokens.
    #[must_use]
    pub fn signing_key(&self) -> PathBuf {
        self.directory.join(SIGNING_KEY)
    }

    /// The file by which a client can check the API server's certificate.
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

    /// The same; its standard output, or an error with what it wrote to standard error.
    pub fn kubectl_checked(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let output = self.kubectl(arguments)?;
        if !output.status.success() {
            bail!("kubectl {}: {}", arguments.join(" "), String::from_utf8_lossy(&output.stderr).trim());
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// The command line by which a person runs kubectl against this API server.
    #[must_use]
    pub fn kubectl_line(&self) -> String {
        format!(
            "nsenter --net=/run/netns/{} {} --kubeconfig {}",
            self.lan.name(),
            self.binaries.kubectl.display(),
            self.kubeconfig.display()
        )
    }

    /// Lets both processes live on after this value.
    pub fn detach(&mut self) {
        self.apiserver.detach();
        self.etcd.iter_mut().for_each(Process::detach);
    }
}

fn alive(process: &mut Process, name: &str) -> anyhow::Result<()> {
    if let Some(status) = process.ended()? {
        bail!("{name} ended ({status}): {}", process.log_end(5));
    }
    Ok(())
}

/// Starts the members; their clients' URLs.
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

/// The token of one of Kubernetes' own users, made from the administrator's.
fn token_of(token: &str, user: &str) -> String {
    format!("{token}-{user}")
}

/// What all API servers of the cluster have in common.
struct Start<'c> {
    binaries: &'c Binaries,
    directory: &'c Path,
    token: &'c str,
    company: Company,
    etcd_servers: &'c str,
}

impl Start<'_> {
    /// Starts one on the LAN, or on a node, which must be a later one.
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
        // On a node it asks its own member, as anywhere.
        let own = format!("http://{address}:2379");
        let etcd_servers = if node.is_some() { &own } else { self.etcd_servers };
        command.args([format!("--etcd-servers={etcd_servers}"), format!("--advertise-address={address}")]);
        set_up_apiserver(&mut command, lab, self.directory, self.token, self.company)?;
        let name = node.map_or("kube-apiserver".to_owned(), |node| format!("kube-apiserver-{}", node.name));
        Process::start(lab.run, &name, command)
    }
}

fn set_up_apiserver(
    command: &mut Command,
    lab: &Lab,
    directory: &Path,
    token: &str,
    company: Company,
) -> anyhow::Result<()> {
    let (private, public) = (directory.join(SIGNING_KEY), directory.join("sa.pub"));
    // The same over a restart, or the agents' tokens were void.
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
        .arg("--token-auth-file")
        .arg(tokens)
        .arg("--service-account-signing-key-file")
        .arg(private)
        .arg("--service-account-key-file")
        .arg(public)
        .args([
            // On every address: its certificate then names localhost too, by which Talos' nodes reach it.
            "--bind-address=0.0.0.0",
            &format!("--secure-port={PORT}"),
            "--service-account-issuer=https://kubernetes.default.svc",
            "--service-cluster-ip-range=10.96.0.0/16,fd00:96::/112",
            // Its own Lease would be counted among the agents' requests.
            "--feature-gates=APIServerIdentity=false",
            "--profiling=false",
            "--v=0",
        ]);
    command.args(match company {
        Company::Alone => &[
            "--authorization-mode=RBAC",
            // No controller manager runs that would make default ServiceAccounts and endpoints.
            "--disable-admission-plugins=ServiceAccount",
            "--endpoint-reconciler-type=none",
        ][..],
        Company::Cluster => &[
            "--authorization-mode=Node,RBAC",
            "--enable-admission-plugins=NodeRestriction",
            "--endpoint-reconciler-type=lease",
            // Nobody knows the nodes by their names.
            "--kubelet-preferred-address-types=InternalIP",
        ],
    });
    Ok(())
}

fn write_kubeconfig(path: &Path, server: &str, authority: &Path, token: &str) -> anyhow::Result<()> {
    let config = files::kubeconfig(server, authority, token);
    fs::write(path, serde_json::to_string_pretty(&config)?).with_context(|| path.display().to_string())
}
