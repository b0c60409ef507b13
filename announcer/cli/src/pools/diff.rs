//! `announcer pools diff`: previews how a pool change would affect the Services' IPs.

use std::{collections::BTreeSet, net::IpAddr, path::PathBuf, process::ExitCode};

use announcer_core::{
    health::missing_pool,
    ipam::{
        IpamSettings,
        preview::{Preview, ServicePreview},
    },
    state::{ClusterState, Pool},
};
use announcer_kube::crd::LoadBalancerIPPool;
use anyhow::{Context, bail, ensure};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::JSONSchemaProps;
use kube::{CustomResourceExt, ResourceExt};
use serde::Serialize;
use serde_json::Value;

use super::{super::objects, ClusterAccess, Output, PoolReport, list, show, style, table, text, with_notes};

/// Exit code if any Service's IPs would change. `diff` and `kubectl diff` use the same code to report differences.
const DIFFERENT: u8 = 1;
pub(super) const FAILED: u8 = 2;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "This command does not modify the cluster. Exit codes: 0 if no Service's IPs would change, 1 if any \
         would, 2 on error."
)]
pub(super) struct Diff {
    /// File or directory tree with the LoadBalancerIPPools to apply, or `-` for standard input; can be repeated
    #[arg(long, short, value_name = "FILE", required_unless_present = "delete")]
    file: Vec<PathBuf>,
    /// Name of a pool to delete; can be repeated
    #[arg(long, value_name = "POOL")]
    delete: Vec<String>,
}

/// The output of `announcer pools diff`. The JSON field names are a stable interface.
#[derive(Debug, PartialEq, Serialize)]
pub(super) struct DiffOutput {
    /// Services whose addresses would change.
    pub(super) services: Vec<AddressChange>,
    /// Pools in the input files that would not become ready.
    pub(super) pools: Vec<PoolReport>,
    /// The warning that `status` would show if the change deletes the last pool.
    pub(super) warning: Option<String>,
}

#[derive(Debug, PartialEq, Serialize)]
pub(super) struct AddressChange {
    pub(super) service: String,
    pub(super) now: Vec<IpAddr>,
    pub(super) then: Vec<IpAddr>,
    /// The reasons for the IP change. Each is the message of a Kubernetes Event that the change would cause.
    pub(super) why: Vec<String>,
}

impl Diff {
    pub(super) async fn run(&self, access: &ClusterAccess, output: Output) -> anyhow::Result<ExitCode> {
        let files = objects::read(&self.file)?;
        for file in &files.skipped {
            eprintln!("{}: {}", file.display(), objects::SKIPPED);
        }
        let pools = pools(files.objects)?;
        ensure!(!pools.is_empty() || self.file.is_empty(), "no LoadBalancerIPPool found in the input files");
        let (state, _) = super::read(access).await?;
        let report = compare(&state, &pools, &self.delete)?;
        show::print(output, &report, format_report)?;
        Ok(if report.services.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(DIFFERENT) })
    }
}

/// Extracts the LoadBalancerIPPools from `objects`. Fails if the API server would reject one of them.
pub(super) fn pools(objects: Vec<Value>) -> anyhow::Result<Vec<LoadBalancerIPPool>> {
    let mut pools = Vec::new();
    for object in objects.into_iter().filter(|object| object["kind"] == "LoadBalancerIPPool") {
        let name = object["metadata"]["name"].as_str().unwrap_or_default().to_owned();
        ensure!(!name.is_empty(), "a LoadBalancerIPPool is missing metadata.name");
        let definition = LoadBalancerIPPool::crd();
        let schema =
            definition.spec.versions.first().and_then(|version| version.schema.as_ref()?.open_api_v3_schema.as_ref());
        let spec = schema.and_then(|schema| schema.properties.as_ref()?.get("spec"));
        if let Some(field) = spec.and_then(|spec| unknown_field(spec, &object["spec"], "spec")) {
            bail!(
                "LoadBalancerIPPool {name} has unknown field {field}: see `kubectl explain \
                 loadbalancerippools.announcer.dev.spec`"
            );
        }
        let pool: LoadBalancerIPPool =
            serde_json::from_value(object).with_context(|| format!("cannot parse LoadBalancerIPPool {name}"))?;
        if let Some(error) = Pool::from(&pool).errors.first() {
            bail!("LoadBalancerIPPool {name} is invalid: {error}");
        }
        pools.push(pool);
    }
    Ok(pools)
}

/// Returns the path of the first field in `value` that the schema does not define.
fn unknown_field(schema: &JSONSchemaProps, value: &Value, path: &str) -> Option<String> {
    match value {
        Value::Object(map) => {
            // Without properties, the object is a map with arbitrary keys.
            let properties = schema.properties.as_ref()?;
            map.iter().find_map(|(key, value)| match properties.get(key) {
                Some(schema) => unknown_field(schema, value, &format!("{path}.{key}")),
                None => Some(format!("{path}.{key}")),
            })
        }
        Value::Array(list) => {
            let schema = serde_json::to_value(schema.items.as_ref()?).ok()?;
            let schema: JSONSchemaProps = serde_json::from_value(schema).ok()?;
            list.iter().enumerate().find_map(|(i, value)| unknown_field(&schema, value, &format!("{path}[{i}]")))
        }
        _ => None,
    }
}

/// Computes what would change if `pools` were applied and the pools named in `delete` were deleted.
pub(super) fn compare(
    state: &ClusterState,
    pools: &[LoadBalancerIPPool],
    delete: &[String],
) -> anyhow::Result<DiffOutput> {
    let settings = IpamSettings::new(state, jiff::Timestamp::now().as_second());
    let mut changed = state.clone();
    for name in delete {
        ensure!(changed.objects.pools.remove(name).is_some(), "cannot delete LoadBalancerIPPool {name}: not found");
    }
    for pool in pools {
        let new = Pool::from(pool);
        let new = match changed.objects.pools.get(&pool.name_any()) {
            Some(old) => Pool {
                uid: old.uid.clone(),
                generation: old.generation + 1,
                created: old.created,
                conditions: old.conditions.clone(),
                counts: old.counts,
                ..new
            },
            // Treat it as the newest pool, which is the one that is disabled if two overlap.
            None => Pool { generation: 1, created: i64::MAX, ..new },
        };
        changed.objects.pools.insert(pool.name_any(), new);
    }
    let (now, then) = (Preview::new(state, &settings), Preview::new(&changed, &settings));
    let names: BTreeSet<_> = now.services.keys().chain(then.services.keys()).collect();
    let no_addresses = ServicePreview::default();
    let changes = names.into_iter().filter_map(|name| {
        let [now, then] = [&now, &then].map(|preview| preview.services.get(name).unwrap_or(&no_addresses));
        (now.addresses != then.addresses).then(|| AddressChange {
            service: name.to_string(),
            now: now.addresses.iter().copied().collect(),
            then: then.addresses.iter().copied().collect(),
            why: then.events.iter().filter(|event| !now.events.contains(event)).cloned().collect(),
        })
    });
    let services = changes.collect();
    let is_in_files = |name: &String| pools.iter().any(|pool| pool.name_any() == *name);
    let pools = then.pools.into_iter().filter(|(name, _)| is_in_files(name)).map(PoolReport::new);
    let warning = missing_pool(&changed).map(|problem| problem.message);
    Ok(DiffOutput { services, pools: pools.filter(|pool| !pool.ready).collect(), warning })
}

pub(super) fn format_report(report: &DiffOutput) -> String {
    let mut notes = String::new();
    let mut rows = table(&["SERVICE", "CHANGE", "NOW", "THEN"]);
    for AddressChange { service, now, then, why } in &report.services {
        let change = match (now.is_empty(), then.is_empty()) {
            (true, _) => "gains",
            (_, true) => "loses",
            _ if now.iter().all(|ip| then.contains(ip)) => "gains",
            _ if then.iter().all(|ip| now.contains(ip)) => "loses",
            _ => "moves",
        };
        rows.add_row([service.clone(), change.to_owned(), list(now), list(then)]);
        notes.extend(why.iter().map(|why| style::paragraph(0, &format!("{service}: {why}"))));
    }
    for pool in &report.pools {
        notes += &style::paragraph(0, &format!("pool {}: {} ({})", pool.name, pool.message, pool.reason));
    }
    if let Some(warning) = &report.warning {
        notes += &style::paragraph(0, warning);
    }
    let rows = if report.services.is_empty() { "No Service's IPs would change.\n".to_owned() } else { text(&rows) };
    with_notes(&rows, &notes)
}
