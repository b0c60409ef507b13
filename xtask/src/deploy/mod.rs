//! `cargo xtask deploy`: builds the image, pushes it and installs announcer into a kubectl context.
//!
//! All checks and the confirmation prompt come first, because the build takes minutes. `plan` makes the decisions without
//! I/O, `cluster` runs kubectl, and `registry` runs skopeo.

mod cluster;
mod error;
mod plan;
mod pool;
mod registry;

use std::fs;
use std::io::{self, IsTerminal as _, Write as _};
use std::path::PathBuf;

use anyhow::{Context as _, Result};

use crate::image::{self, Builder, Platform};
use crate::release;
use crate::workspace::{Profile, Workspace};
use cluster::Cluster;
use error::Error;
use plan::{Action, Component, Plan, Source};
use pool::Template;
use registry::Image;

/// The namespace that deploy/base installs into.
const NAMESPACE: &str = "announcer-system";
const FIRST_SERVICE: &str = "docs/getting-started/first-service.md";

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Image to push, such as registry.example.com/announcer; the tag defaults to the announcer version
    #[arg(long, value_name = "REGISTRY/NAME[:TAG]")]
    image: Image,
    /// kubectl context to install into [default: the current context]
    #[arg(long, value_name = "NAME")]
    context: Option<String>,
    /// Existing Secret in announcer-system with the credentials to pull the image
    #[arg(long, value_name = "NAME")]
    pull_secret: Option<String>,
    /// Push the image, then write the manifests to standard output instead of applying them
    #[arg(long)]
    print: bool,
    /// Do not prompt for confirmation; required if standard input is not a terminal
    #[arg(long, short)]
    yes: bool,
    /// Comma-separated platforms to build for [default: those of the cluster's nodes]
    #[arg(long, value_delimiter = ',', conflicts_with = "archive")]
    platform: Vec<Platform>,
    /// Where to compile [default: native if its tools are installed, otherwise docker or podman]
    #[arg(long, conflicts_with = "archive")]
    builder: Option<Builder>,
    /// Comma-separated kustomize components, or no value for none [default: detected from the cluster]
    #[arg(long, value_delimiter = ',', num_args = 0..)]
    components: Option<Vec<Component>>,
    /// Push this OCI archive instead of building the image
    #[arg(long, value_name = "FILE")]
    archive: Option<PathBuf>,
    /// Allow a registry that uses plain HTTP or an untrusted certificate
    #[arg(long)]
    insecure_registry: bool,
    /// Maximum time to wait for the rollout
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    timeout: u32,
}

/// Runs `cargo xtask deploy`. Standard output is used only for the manifests from `--print`.
///
/// # Errors
/// Fails with an [`Error`] if a check, the push or the installation fails, or if the user declines the confirmation
/// prompt. Fails with the compiler's output if the build fails.
pub(crate) fn run(workspace: &Workspace, options: &Options) -> Result<()> {
    if !options.yes && !io::stdin().is_terminal() {
        return Err(Error::NoTerminal.into());
    }
    check_host(options)?;
    let cluster = plan::needs_cluster(options).then(|| Cluster::open(options.context.as_deref())).transpose()?;
    let facts = cluster.as_ref().map(Cluster::inspect).transpose()?;
    let plan = Plan::new(options, facts.as_ref())?;
    let source = match &options.archive {
        Some(archive) => Source::Archive(archive.clone()),
        None => Source::Build(Builder::select(options.builder, &plan.platforms)?),
    };
    eprintln!("{plan}{source}\n");
    if !options.yes {
        confirm()?;
    }

    let archive = match source {
        Source::Archive(archive) => archive,
        Source::Build(builder) => image::build_archive(workspace, builder, &plan.platforms, None)?,
    };
    let directory = workspace.binary(Profile::Release, "deploy");
    fs::create_dir_all(&directory).with_context(|| format!("cannot create {}", directory.display()))?;
    let digest = registry::push(&archive, &options.image, options.insecure_registry, &directory.join("digest"))?;
    let manifests = release::kustomize(workspace, |deploy| plan.kustomization(deploy, &digest))?;

    match cluster.filter(|_| plan.action != Action::Print) {
        Some(cluster) => {
            let file = directory.join("announcer.yaml");
            fs::write(&file, manifests).with_context(|| format!("cannot write {}", file.display()))?;
            cluster.apply(&file)?;
            cluster.wait_for_rollout(options.timeout)?;
            print_next_steps(&cluster)?;
        }
        None => {
            io::stdout().write_all(manifests.as_bytes()).context("cannot write the manifests")?;
            eprintln!(
                "\nNext, commit the manifests to your GitOps repository and add an IP pool (see {FIRST_SERVICE})."
            );
        }
    }
    Ok(())
}

fn print_next_steps(cluster: &Cluster) -> Result<(), Error> {
    let kubectl = format!("kubectl --context {}", cluster.context);
    eprintln!(
        "\nannouncer is running. Check it with:\n\n{kubectl} -n {NAMESPACE} exec ds/announcer -- announcer status\n"
    );
    if cluster.has_pool()? {
        return Ok(());
    }
    match Template::new(&cluster.node_reports()?) {
        Some(template) => eprintln!(
            "Next, create a pool. Change the range if it is in use or overlaps your DHCP range:\n\n\
             {kubectl} apply -f - <<EOF\n{template}\nEOF\n"
        ),
        None => eprintln!("Next, create a LoadBalancerIPPool with unused IPs."),
    }
    eprintln!("Then create a Service of type LoadBalancer (see {FIRST_SERVICE}).");
    Ok(())
}

/// Checks that this machine can push the image and render the manifests.
fn check_host(options: &Options) -> Result<(), Error> {
    if let Some(archive) = options.archive.as_ref().filter(|archive| !archive.is_file()) {
        return Err(Error::MissingArchive(archive.clone()));
    }
    let missing = ["kubectl", "skopeo"].into_iter().find(|tool| crate::setup::find_program(tool).is_none());
    missing.map_or(Ok(()), |tool| Err(Error::MissingTool(tool)))
}

fn confirm() -> Result<()> {
    eprint!("Continue? [y/N] ");
    let mut answer = String::new();
    io::stdin().read_line(&mut answer).context("cannot read from the terminal")?;
    if is_yes(&answer) { Ok(()) } else { Err(Error::Declined.into()) }
}

fn is_yes(answer: &str) -> bool {
    matches!(answer.trim().to_lowercase().as_str(), "y" | "yes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn confirmation_prompt_accepts_only_y_or_yes() {
        assert!(["y\n", "YES\n"].into_iter().all(is_yes));
        assert!(!["", "\n", "n\n", "yesterday\n"].into_iter().any(is_yes));
    }
}
