//! `announcer migrate`: converts another load balancer's configuration and prints the migration steps.

use std::{path::PathBuf, process::ExitCode};

use announcer_core::state::Kind;
use anyhow::Context;
use kube::{
    Api, Client,
    api::{ApiResource, DynamicObject, ListParams},
};
use serde::Serialize;
use serde_json::Value;

use super::{cluster::ClusterAccess, objects, show, table::list};
use crate::{
    crd::cilium::discover_kind,
    migrate::{AddressChange, Migration, Note, ObjectQuery, Provider, Step, migrate},
    watch::list,
};

#[derive(Debug, clap::Args)]
#[command(
    after_help = "This command does not modify the cluster. It prints announcer's objects to standard output, and the \
         migration steps to standard error and as YAML comments. It exits with code 1 if a Service would not keep \
         its IP."
)]
pub struct Migrate {
    /// Load balancer to migrate from
    #[arg(long, value_enum)]
    from: Provider,
    /// File with the other load balancer's objects, or `-` for standard input; can be repeated [default: read from the
    /// cluster]. Include the Services (`kubectl get services -A -o yaml`) to check that they keep their IPs
    #[arg(long, short, value_name = "FILE")]
    file: Vec<PathBuf>,
    #[command(flatten)]
    cluster: ClusterAccess,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: OutputFormat,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
enum OutputFormat {
    #[default]
    Yaml,
    Json,
}

/// The output of `announcer migrate`. The JSON field names are a stable interface.
#[derive(Debug, Serialize)]
struct Report<'a> {
    /// The converted Kubernetes objects, which the user applies to the cluster.
    objects: Vec<Value>,
    notes: &'a [Note],
    steps: &'a [Step],
    /// Services whose load balancer IPs would change as a result of the migration.
    moving: &'a [AddressChange],
}

impl Migrate {
    pub fn run(&self) -> anyhow::Result<ExitCode> {
        let (objects, state) = if self.file.is_empty() {
            self.cluster.with_api(async |api| {
                let objects = read_cluster(&api.client, self.from).await?;
                // announcer's CRDs may not be installed yet.
                Ok((objects, self.cluster.state(&api, &[Kind::Pools, Kind::Policies]).await?))
            })?
        } else {
            let objects = objects::read(&self.file)?;
            anyhow::ensure!(
                self.from.is_configured_in(&objects),
                "the input contains no {} configuration; check that the command that produced it succeeded, and that \
                 --from is correct",
                self.from.name()
            );
            let state = list::from_objects(&objects);
            (objects, state)
        };
        let migration = migrate(self.from, &objects, &state);
        let instructions = instructions(self.from, &migration);
        eprint!("{instructions}");
        match self.output {
            OutputFormat::Yaml => show::write(&yaml(&migration, &instructions)?)?,
            OutputFormat::Json => {
                let Migration { notes, steps, address_changes: moving, .. } = &migration;
                let report = Report { objects: migration.objects()?, notes, steps, moving };
                show::write(&serde_json::to_string_pretty(&report)?)?;
            }
        }
        Ok(if migration.address_changes.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

/// Reads the other load balancer's configuration objects from the cluster, skipping kinds whose CRD is not installed.
async fn read_cluster(client: &Client, provider: Provider) -> anyhow::Result<Vec<Value>> {
    let mut objects = Vec::new();
    for ObjectQuery { group, kind, only } in provider.queries() {
        let resource = discover_kind(client, group, kind).await;
        let resource = resource.with_context(|| format!("cannot discover the resources of API group {group}"))?;
        let Some(resource) = resource else { continue };
        let listed = read(client, &resource, *only).await.with_context(|| {
            format!(
                "cannot list {}: run this command as a cluster administrator, or pass the objects with --file",
                resource.plural
            )
        })?;
        for object in listed {
            let mut value = serde_json::to_value(object)?;
            // The items of a list lack these two fields.
            value["apiVersion"] = resource.api_version.clone().into();
            value["kind"] = resource.kind.clone().into();
            objects.push(value);
        }
    }
    Ok(objects)
}

async fn read(
    client: &Client,
    resource: &ApiResource,
    only: Option<(&str, &str)>,
) -> Result<Vec<DynamicObject>, kube::Error> {
    match only {
        Some((namespace, name)) => {
            let api: Api<DynamicObject> = Api::namespaced_with(client.clone(), namespace, resource);
            Ok(api.get_opt(name).await?.into_iter().collect())
        }
        None => {
            let api: Api<DynamicObject> = Api::all_with(client.clone(), resource);
            Ok(api.list(&ListParams::default()).await?.items)
        }
    }
}

fn yaml(migration: &Migration, instructions: &str) -> anyhow::Result<String> {
    let comment = |line: &str| if line.is_empty() { "#\n".to_owned() } else { format!("# {line}\n") };
    let mut text: String = instructions.lines().map(comment).collect();
    for document in migration.objects()? {
        text += &format!("---\n{}", serde_saphyr::to_string(&document)?);
    }
    Ok(text)
}

/// Formats the migration instructions: a summary of the converted objects, the differences in behaviour, and the steps
/// to follow.
fn instructions(provider: Provider, migration: &Migration) -> String {
    let Migration { pools, policies, notes, steps, address_changes: moving, .. } = migration;
    let mut text = format!(
        "Converted from {}: {} LoadBalancerIPPools, {} L2AnnouncementPolicies.\n",
        provider.name(),
        pools.len(),
        policies.len()
    );
    if !moving.is_empty() {
        text += "\nServices that would NOT keep their IPs:\n";
        for AddressChange { service, now, then, why } in moving {
            let why = if why.is_empty() { String::new() } else { format!(" ({})", why.join("; ")) };
            text += &list_item("- ", &format!("{service}: {} would change to {}{why}", list(now), list(then)));
        }
    }
    if !notes.is_empty() {
        text += "\nDifferences in behaviour:\n";
        text.extend(notes.iter().map(|note| list_item("- ", &format!("{}: {}", note.about, note.text))));
    }
    text += "\nSteps to migrate without changing any Service's IP:\n";
    for (i, step) in steps.iter().enumerate() {
        text += &list_item(&format!("{}. ", i + 1), &step.text);
        text.extend(step.commands.iter().map(|command| format!("     {command}\n")));
    }
    text
}

/// Formats a list item with word wrapping.
fn list_item(bullet: &str, text: &str) -> String {
    const WIDTH: usize = 110;
    let mut lines = vec![bullet.to_owned()];
    for word in text.split(' ') {
        match lines.last_mut() {
            Some(line) if line.ends_with(' ') => line.push_str(word),
            Some(line) if line.chars().count() + 1 + word.chars().count() <= WIDTH => *line += &format!(" {word}"),
            _ => lines.push(format!("{}{word}", " ".repeat(bullet.len()))),
        }
    }
    lines.join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crd::LoadBalancerIPPool;

    #[test]
    fn numbered_list_text_wraps_at_word_boundaries() {
        let text = list_item("1. ", &"word ".repeat(30));
        assert!(text.lines().all(|line| line.len() <= 110) && text.lines().count() == 2, "{text}");
        assert!(text.starts_with("1. word word") && text.contains("\n   word"), "{text}");
    }

    #[test]
    fn migration_yaml_omits_defaults_and_includes_instructions_as_comments() {
        let text = "{apiVersion: cilium.io/v2, kind: CiliumLoadBalancerIPPool, metadata: {name: lan}, \
                    spec: {blocks: [{cidr: 10.0.0.0/24}], disabled: false}}";
        let objects: Vec<Value> = serde_saphyr::from_multiple(text).unwrap();
        let migration = migrate(Provider::Cilium, &objects, &list::from_objects(&objects));
        let printed = yaml(&migration, "What to do:\n\n1. this\n").unwrap();
        insta::assert_snapshot!(printed, @r"
        # What to do:
        #
        # 1. this
        ---
        apiVersion: announcer.dev/v1alpha1
        kind: LoadBalancerIPPool
        metadata:
          name: lan
        spec:
          blocks:
          - cidr: 10.0.0.0/24
          maxAddressesPerService: 32
        ");
        let pools: Vec<LoadBalancerIPPool> = serde_saphyr::from_multiple(&printed).unwrap();
        assert_eq!(pools, migration.pools);
    }
}
