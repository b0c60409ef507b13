//! `migrate`: reports what a migration from another load balancer changes, and writes its Git commits.

mod files;
mod read;
mod text;

use std::{path::PathBuf, process::ExitCode};

use serde::Serialize;
use serde_json::Value;

use crate::{
    cluster::ClusterAccess,
    migrate::{
        AddressChange, Commit, Migration, MigrationStep, Note, Provider, Risk, ServiceReport, cluster_state, migrate_to,
    },
    show,
};

/// The arguments of `migrate`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "This command only reads the cluster, and works before announcer is installed. It exits with code 1, \
         and writes no files, if a Service would not keep its IP or the API server would become unreachable."
)]
#[group(skip)]
pub struct Migrate {
    /// Load balancer to migrate from
    #[arg(long, value_enum)]
    from: Provider,
    /// File or directory tree with the other load balancer's objects, or `-` for standard input; can be repeated
    /// [default: read from the cluster]. Include the Services (`kubectl get services -A -o yaml`) to check that they
    /// keep their IPs
    #[arg(long, short, value_name = "FILE")]
    file: Vec<PathBuf>,
    /// Write the files of each Git commit, and a README.md with the rollback, to this new or empty directory
    #[arg(long, value_name = "DIR")]
    output_dir: Option<PathBuf>,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: OutputFormat,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
enum OutputFormat {
    /// The preflight report and the commits
    #[default]
    Text,
    /// The converted objects, with the report as comments
    Yaml,
    /// The report, the commits and their files
    Json,
}

/// The output of `announcer migrate`. The JSON field names are a stable interface.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct MigrationOutput<'a> {
    /// The converted Kubernetes objects of all commits.
    objects: Vec<Value>,
    notes: &'a [Note],
    steps: &'a [MigrationStep],
    /// Services whose load balancer IPs would change as a result of the migration.
    moving: &'a [AddressChange],
    services: &'a [ServiceReport],
    risks: &'a [Risk],
    blockers: &'a [Note],
    retirement_blockers: &'a [Note],
    commits: &'a [Commit],
}

impl Migrate {
    /// Prints the report, and writes the commits if `--output-dir` is set.
    ///
    /// # Errors
    /// Fails if the objects cannot be read, if they include no configuration of the load balancer, or if the files
    /// cannot be written.
    pub async fn run(self, access: &ClusterAccess) -> anyhow::Result<ExitCode> {
        let (objects, unread) = if self.file.is_empty() {
            read::cluster(&access.connect().await?, self.from).await?
        } else {
            read::files(&self.file)?
        };
        anyhow::ensure!(
            self.from.is_configured_in(&objects),
            "found no {} configuration; check --from, and the kubeconfig context or the files, which must be \
             plain YAML",
            self.from.name()
        );
        let mut migration = migrate_to(access.announcer_namespace(), self.from, &objects, &cluster_state(&objects));
        migration.notes.extend(unread);
        let directory = self.output_dir.as_deref().filter(|_| migration.is_safe());
        if let Some(directory) = directory {
            files::write(directory, &text::readme(self.from, &migration), &migration.commits)?;
        }
        let text = text::report(self.from, &migration, directory);
        show::write(&match self.output {
            OutputFormat::Text => text,
            OutputFormat::Yaml => files::yaml(&text, &migration.added_objects())?,
            OutputFormat::Json => serde_json::to_string_pretty(&MigrationOutput::of(&migration))?,
        })?;
        Ok(if migration.is_safe() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

impl<'a> MigrationOutput<'a> {
    fn of(migration: &'a Migration) -> Self {
        let Migration {
            notes,
            steps,
            address_changes: moving,
            services,
            risks,
            blockers,
            retirement_blockers,
            commits,
            ..
        } = migration;
        Self {
            objects: migration.added_objects(),
            notes,
            steps,
            moving,
            services,
            risks,
            blockers,
            retirement_blockers,
            commits,
        }
    }
}
