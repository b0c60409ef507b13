//! `kubectl announcer connectivity test`: creates Services of each kind, probes them from the LAN, and deletes them.

mod checks;
mod move_leader;
mod objects;
mod report;
mod software;

use std::{fs, io, path::PathBuf, process::ExitCode, time::Duration};

use announcer_cli::{
    cluster::{ClusterAccess, parse_duration},
    show, style,
};
use anyhow::{Context, bail};
use k8s_openapi::api::{
    apps::v1::Deployment,
    core::v1::{Namespace, Service},
};
use kube::{
    Api, Client,
    api::{DeleteParams, ObjectMeta, PostParams},
};
use tokio::time::{Instant, sleep};

use self::{
    checks::{Checker, Outcome},
    objects::{DEPLOYMENT, NAMESPACE},
    report::Report,
};
use crate::{agents::Agents, request::request};

/// Maximum time for the test pods to become ready, which includes pulling the image.
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The exit code that shells report for SIGINT.
const INTERRUPTED: u8 = 130;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Args {
    /// Create test Services, connect to them as a LAN client does, and delete them
    ///
    /// Exits with 1 if a check fails, and with 2 if the test cannot run. Needs permission to create a namespace.
    Test(Test),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Test {
    /// Also move a test IP of each family to another node, and check it again
    #[arg(long)]
    move_leader: bool,
    /// Also write a Markdown report to share: versions, CNI, NIC drivers, attach modes and results, without addresses
    /// or names
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    /// Time after which a check that keeps failing is reported
    #[arg(long, env = "ANNOUNCER_TEST_TIMEOUT", value_name = "DURATION", default_value = "60s", value_parser = parse_duration)]
    timeout: Duration,
}

impl Args {
    pub(crate) async fn run(self, access: &ClusterAccess) -> anyhow::Result<ExitCode> {
        let Self::Test(test) = self;
        let api = access.connect().await?;
        let agents = Agents::find(&api, access.announcer_namespace()).await?;
        style::progress("Connecting to an agent", agents.any()).await?;

        // A signal must not cancel the request that creates the namespace: the API server may already have received it,
        // and only the response shows whether the namespace belongs to this run.
        let interrupt = interrupt().context("cannot install the signal handlers")?;
        create_namespace(&api.client).await?;
        let checker = Checker { api: &api, agents: &agents, announcer_namespace: access.announcer_namespace() };
        let result = tokio::select! {
            result = test.run(&checker) => result,
            () = interrupt => Ok(ExitCode::from(INTERRUPTED)),
        };
        let namespaces = Api::<Namespace>::all(api.client.clone());
        let deleted = request(namespaces.delete(NAMESPACE, &DeleteParams::default())).await;
        deleted.with_context(|| format!("cannot clean up; run `kubectl delete namespace {NAMESPACE}`"))?;
        result
    }
}

impl Test {
    async fn run(&self, checker: &Checker<'_>) -> anyhow::Result<ExitCode> {
        style::progress("Starting the test pods", deploy(&checker.api.client, checker.agents.image())).await?;
        let deadline = Instant::now() + self.timeout;
        let mut results = Vec::new();
        for (service, _) in objects::services() {
            results.extend(checker.service(service, deadline).await?);
        }
        if self.move_leader {
            for address in checker.addresses(objects::DUAL_STACK).await? {
                results.push(move_leader::run(checker, address, self.timeout).await?);
            }
        }
        show::write(&checks::summary(&results))?;
        if let Some(file) = &self.report {
            let report = style::progress("Writing the report", Report::collect(checker, &results)).await;
            fs::write(file, report.to_string()).with_context(|| format!("cannot write {}", file.display()))?;
        }
        let has_failed = results.iter().any(|result| result.outcome == Outcome::Failed);
        Ok(if has_failed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
    }
}

/// Creates the test's namespace, which also prevents two tests from running at once.
async fn create_namespace(client: &Client) -> anyhow::Result<()> {
    let metadata = ObjectMeta { name: Some(NAMESPACE.to_owned()), ..ObjectMeta::default() };
    let (api, namespace) = (Api::<Namespace>::all(client.clone()), Namespace { metadata, ..Namespace::default() });
    match request(api.create(&PostParams::default(), &namespace)).await {
        Err(error) if matches!(error.downcast_ref(), Some(kube::Error::Api(status)) if status.code == 409) => bail!(
            "another test is running, or its namespace is still being deleted. Otherwise, run `kubectl delete \
             namespace {NAMESPACE}`"
        ),
        created => created.map(drop).with_context(|| format!("cannot create namespace {NAMESPACE}")),
    }
}

/// Creates the Deployment and the Services, and waits until all pods are ready.
async fn deploy(client: &Client, image: &str) -> anyhow::Result<()> {
    let deployments = Api::<Deployment>::namespaced(client.clone(), NAMESPACE);
    let (deployment, parameters) = (serde_json::from_value(objects::deployment(image))?, PostParams::default());
    request(deployments.create(&parameters, &deployment)).await.context("cannot create the test Deployment")?;
    let services = Api::<Service>::namespaced(client.clone(), NAMESPACE);
    for (name, service) in objects::services() {
        let service = serde_json::from_value(service)?;
        request(services.create(&parameters, &service))
            .await
            .with_context(|| format!("cannot create Service {name}"))?;
    }
    let deadline = Instant::now() + ROLLOUT_TIMEOUT;
    loop {
        let Deployment { spec, status, .. } = request(deployments.get(DEPLOYMENT)).await?;
        let ready = status.and_then(|status| status.ready_replicas).unwrap_or(0);
        let wanted = spec.and_then(|spec| spec.replicas).unwrap_or(1);
        if ready >= wanted {
            return Ok(());
        }
        if Instant::now() >= deadline {
            bail!(
                "only {ready} of {wanted} test pods became ready; check that pods in namespace {NAMESPACE} can pull \
                 {image}, and watch `kubectl -n {NAMESPACE} get events` during the next run"
            );
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Installs the signal handlers immediately, and returns a future that completes at the first signal.
#[cfg(unix)]
fn interrupt() -> io::Result<impl Future<Output = ()>> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut interrupt = signal(SignalKind::interrupt())?;
    let (mut terminate, mut hangup) = (signal(SignalKind::terminate())?, signal(SignalKind::hangup())?);
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
        }
    })
}

/// Installs the console handlers immediately, and returns a future that completes at the first event.
#[cfg(windows)]
fn interrupt() -> io::Result<impl Future<Output = ()>> {
    use tokio::signal::windows::{ctrl_c, ctrl_close};
    let (mut interrupt, mut close) = (ctrl_c()?, ctrl_close()?);
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = close.recv() => {}
        }
    })
}
