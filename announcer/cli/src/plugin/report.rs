//! `kubectl announcer report`: collects the state and logs of all agents for a bug report.
//!
//! The archive contains names and IP addresses, but no Secrets. A report is most useful when something is broken, so a
//! part that cannot be collected is listed in `errors.txt` instead of failing the command.

use std::{
    fs::File,
    io::{IsTerminal, Write, stdout},
    path::PathBuf,
    process::ExitCode,
    time::Duration,
};

use announcer_cli::{cluster::ClusterAccess, show, style};
use anyhow::{Context, ensure};
use flate2::{Compression, write::GzEncoder};
use futures::{StreamExt, stream};
use k8s_openapi::api::core::v1::Event;
use kube::{
    Api, Client,
    api::{DynamicObject, ListParams},
};
use tokio::time::timeout;

use crate::agents::{AgentPod, Agents};

const MAX_LOG_LINES: i64 = 5_000;
const MAX_CONCURRENT_PODS: usize = 16;
const LIST_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Output file (a .tar.gz archive), or `-` for standard output
    #[arg(long, short, value_name = "FILE", default_value = "-")]
    write: PathBuf,
}

/// A file name, and the file's content or the reason why it is missing.
type Part = (String, anyhow::Result<String>);

impl Args {
    pub(crate) async fn run(self, access: &ClusterAccess) -> anyhow::Result<ExitCode> {
        let is_stdout = self.write.as_os_str() == "-";
        ensure!(
            !(is_stdout && stdout().is_terminal()),
            "refusing to write an archive to a terminal: use --write report.tar.gz"
        );
        let api = access.connect().await?;
        let agents = Agents::find(&api, access.announcer_namespace()).await?;
        let files = files(style::progress("Collecting state and logs", collect(&api.client, &agents)).await);
        if let Some((_, errors)) = files.iter().find(|(name, _)| name == ERRORS_FILE) {
            anstream::eprint!("{} the report is incomplete:\n{errors}", style::paint(style::WARNING, "warning:"));
        }
        let written = if is_stdout {
            archive(&files, stdout())
        } else {
            File::create(&self.write).and_then(|file| archive(&files, file))
        };
        written.with_context(|| format!("cannot write to {}", self.write.display()))?;
        Ok(ExitCode::SUCCESS)
    }
}

async fn collect(client: &Client, agents: &Agents) -> Vec<Part> {
    let pods: Vec<_> = agents.pods().iter().map(|pod| pod_parts(agents, pod)).collect();
    let pools = async {
        let pod = agents.any().await?;
        Ok(agents.run(pod, &["pools", "--output=yaml"]).await?.success(pod)?)
    };
    let (mut parts, pools, objects, events) = tokio::join!(
        stream::iter(pods).buffered(MAX_CONCURRENT_PODS).concat(),
        pools,
        bounded(objects(client)),
        bounded(events(client)),
    );
    let cluster = [("pools.yaml", pools), ("objects.yaml", objects), ("events.txt", events)];
    parts.extend(cluster.map(|(name, content)| (name.to_owned(), content)));
    parts
}

async fn bounded(list: impl Future<Output = anyhow::Result<String>>) -> anyhow::Result<String> {
    timeout(LIST_TIMEOUT, list).await.context("the API server did not respond")?
}

async fn pod_parts(agents: &Agents, pod: &AgentPod) -> Vec<Part> {
    let (state, log, previous) = tokio::join!(
        async { agents.run(pod, &["report"]).await?.success(pod) },
        agents.log(pod, MAX_LOG_LINES, false),
        agents.log(pod, MAX_LOG_LINES, true),
    );
    // Only a container that has restarted has a previous log.
    let previous = previous.is_ok().then_some(("previous.log", previous));
    let parts = [("yaml", state), ("log", log)].into_iter().chain(previous);
    parts.map(|(extension, content)| (format!("{}.{extension}", pod.name), content.map_err(Into::into))).collect()
}

/// Returns all of announcer's custom resources as YAML documents.
async fn objects(client: &Client) -> anyhow::Result<String> {
    let mut text = String::new();
    for (resource, _) in kube::discovery::group(client, "announcer.dev").await?.recommended_resources() {
        for object in Api::<DynamicObject>::all_with(client.clone(), &resource).list(&ListParams::default()).await? {
            text += &format!("---\n{}", serde_saphyr::to_string(&object)?);
        }
    }
    Ok(text)
}

/// Returns the Events of all Services, one per line, oldest first.
async fn events(client: &Client) -> anyhow::Result<String> {
    let of_services = ListParams::default().fields("involvedObject.kind=Service");
    let line = |event: Event| {
        let observed = event.series.and_then(|series| series.last_observed_time).or(event.event_time);
        let time = observed.map(|time| time.0).or(event.last_timestamp.map(|time| time.0)).unwrap_or_default();
        let service = event.involved_object;
        let [kind, reason, namespace, name, message] =
            [event.type_, event.reason, service.namespace, service.name, event.message].map(Option::unwrap_or_default);
        format!("{time:.0} {kind} {reason} {namespace}/{name}: {message}\n")
    };
    let mut lines: Vec<_> = Api::<Event>::all(client.clone()).list(&of_services).await?.into_iter().map(line).collect();
    lines.sort();
    Ok(lines.concat())
}

const ERRORS_FILE: &str = "errors.txt";

/// Returns the names and contents of the archive's files.
fn files(parts: Vec<Part>) -> Vec<(String, String)> {
    let (mut files, mut errors) = (Vec::new(), String::new());
    for (name, content) in parts {
        match content {
            Ok(content) => files.push((name, content)),
            Err(error) => errors += &format!("{name}: {}\n", show::error_message(&error)),
        }
    }
    files.extend((!errors.is_empty()).then(|| (ERRORS_FILE.to_owned(), errors)));
    files
}

fn archive(files: &[(String, String)], to: impl Write) -> std::io::Result<()> {
    let mut tar = tar::Builder::new(GzEncoder::new(to, Compression::default()));
    for (name, content) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        header.set_mtime(jiff::Timestamp::now().as_second().unsigned_abs());
        tar.append_data(&mut header, format!("report/{name}"), content.as_bytes())?;
    }
    tar.into_inner()?.finish()?.flush()
}
