//! `kubectl announcer cleanup`: runs `announcer cleanup` in a pod on every reachable node.
//!
//! The pods need no object of the installation, and no access to the API server. They are never restarted, so a pod
//! that an interrupted command leaves behind does not keep cleaning its node after a reinstallation.

mod outcome;
mod pod;

use std::{process::ExitCode, time::Duration};

use announcer_cli::{
    Output,
    cluster::{ClusterAccess, parse_duration},
    show, style,
};
use announcer_core::names;
use anyhow::{Context, bail};
use k8s_openapi::api::{
    apps::v1::DaemonSet,
    coordination::v1::Lease,
    core::v1::{Namespace, Node, Pod},
};
use kube::{
    Api, Client, ResourceExt,
    api::{DeleteParams, ListParams, PostParams},
};
use tokio::time::{Instant, sleep};

use self::outcome::{Outcome, State, is_reachable, runs_on};
use crate::{agents, request::request};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum time to wait for the agents to exit. On a node whose agent still runs, the cleanup fails without a change.
const AGENT_EXIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Where the pods run if announcer's namespace has been deleted. Distributions exempt it from Pod Security admission.
const FALLBACK_NAMESPACE: &str = "kube-system";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The agents' image, with its tag or digest
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    image: String,
    /// Secret with the credentials to pull the image, in announcer's namespace or, if that has been deleted, in
    /// kube-system; can be repeated
    #[arg(long, value_name = "NAME")]
    pull_secret: Vec<String>,
    /// The agents' pin directory on the nodes, below /sys/fs/bpf
    #[arg(long, value_name = "DIR", default_value = "/sys/fs/bpf/announcer")]
    bpffs: String,
    /// The agents' run directory on the nodes
    #[arg(long, value_name = "DIR", default_value = "/run/announcer")]
    run_dir: String,
    /// Maximum time to wait for the nodes, which take turns for up to five minutes to detach XDP
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration)]
    timeout: Duration,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: Output,
}

impl Args {
    pub(crate) async fn run(self, access: &ClusterAccess) -> anyhow::Result<ExitCode> {
        let client = &access.connect().await?.client;
        style::progress("Waiting for the agents to exit", wait_for_agents(client)).await?;
        let pods = Api::namespaced(client.clone(), pod_namespace(client, access.announcer_namespace()).await?);
        delete_pods(&pods).await?;
        let outcomes = style::progress("Cleaning the nodes", self.clean(client, &pods)).await;
        let deleted = delete_pods(&pods).await;
        let outcomes = outcomes?;
        show::print(self.output, &outcomes, |outcomes| outcome::table(outcomes))?;
        deleted?;

        let leases = Api::<Lease>::namespaced(client.clone(), access.announcer_namespace());
        for outcome in outcomes.iter().filter(|outcome| outcome.state == State::Clean) {
            let name = names::node_lease(&outcome.node);
            // Unlike a deletion by name, this succeeds if the Lease does not exist.
            let named = ListParams::default().fields(&format!("metadata.name={name}"));
            let deleted = request(leases.delete_collection(&DeleteParams::default(), &named)).await;
            deleted.with_context(|| format!("cannot delete the heartbeat Lease {name}; run the command again"))?;
        }
        let is_clean = outcomes.iter().all(|outcome| outcome.state == State::Clean);
        Ok(if is_clean { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    /// Creates the pods, and waits until no node is pending or the timeout expires.
    async fn clean(&self, client: &Client, pods: &Api<Pod>) -> anyhow::Result<Vec<Outcome>> {
        let nodes = linux_nodes(client).await?;
        let reachable: Vec<String> = nodes.iter().filter(|node| is_reachable(node)).map(Node::name_any).collect();
        for node in &reachable {
            let created = request(pods.create(&PostParams::default(), &pod::new(self, node, &reachable)?)).await;
            created.with_context(|| format!("cannot create the cleanup pod for node {node}"))?;
        }
        let deadline = Instant::now() + self.timeout;
        loop {
            sleep(POLL_INTERVAL).await;
            // Errors are retried, because detaching XDP can interrupt the API server's link.
            let outcomes = outcomes(client, pods).await;
            let is_done = outcomes.as_ref().is_ok_and(|all| all.iter().all(|one| one.state != State::Pending));
            if is_done || Instant::now() >= deadline {
                return outcomes.context(
                    "cannot read the results; if the API server is behind a load balancer IP, run the command again \
                     with --server set to a node's address",
                );
            }
        }
    }
}

/// Waits until no reachable node has an agent pod, for at most [`AGENT_EXIT_TIMEOUT`].
///
/// # Errors
/// Fails if the agents' DaemonSet exists in any namespace, or if a request fails.
async fn wait_for_agents(client: &Client) -> anyhow::Result<()> {
    let selector = ListParams::default().labels(agents::SELECTOR);
    let (daemon_sets, pods) = (Api::<DaemonSet>::all(client.clone()), Api::<Pod>::all(client.clone()));
    let deadline = Instant::now() + AGENT_EXIT_TIMEOUT;
    loop {
        let installed = request(daemon_sets.list(&selector)).await.context("cannot list the DaemonSets")?;
        if let Some(set) = installed.iter().find(|set| set.metadata.deletion_timestamp.is_none()) {
            bail!(
                "announcer is still installed; uninstall it first, or run `kubectl -n {} delete ds/{}`",
                set.namespace().unwrap_or_default(),
                set.name_any()
            );
        }
        let agents = request(pods.list(&selector)).await.context("cannot list the agent pods")?;
        let has_agent = |node: &Node| is_reachable(node) && agents.iter().any(|pod| runs_on(pod, node));
        if !linux_nodes(client).await?.iter().any(has_agent) || Instant::now() >= deadline {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the namespace for the pods: `preferred`, unless it is missing or terminating.
async fn pod_namespace<'n>(client: &Client, preferred: &'n str) -> anyhow::Result<&'n str> {
    let namespace = request(Api::<Namespace>::all(client.clone()).get_opt(preferred)).await;
    let namespace = namespace.with_context(|| format!("cannot read namespace {preferred}"))?;
    let is_active = namespace.is_some_and(|namespace| namespace.metadata.deletion_timestamp.is_none());
    Ok(if is_active { preferred } else { FALLBACK_NAMESPACE })
}

async fn linux_nodes(client: &Client) -> anyhow::Result<Vec<Node>> {
    let selector = ListParams::default().labels("kubernetes.io/os!=windows");
    Ok(request(Api::all(client.clone()).list(&selector)).await.context("cannot list the nodes")?.items)
}

async fn outcomes(client: &Client, pods: &Api<Pod>) -> anyhow::Result<Vec<Outcome>> {
    let pods = request(pods.list(&pod::selector())).await?.items;
    Ok(linux_nodes(client).await?.iter().map(|node| Outcome::of(node, &pods)).collect())
}

/// Deletes the cleanup pods without a grace period, which would never end on an unreachable node.
async fn delete_pods(pods: &Api<Pod>) -> anyhow::Result<()> {
    let deleted = request(pods.delete_collection(&DeleteParams::default().grace_period(0), &pod::selector())).await;
    deleted.map(drop).context("cannot delete the cleanup pods; run the command again")
}
