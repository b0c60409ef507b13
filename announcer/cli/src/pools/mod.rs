//! `announcer pools`: shows allocated and free IPs, and why Services are pending.

mod diff;

use std::{net::IpAddr, process::ExitCode};

use announcer_core::{
    ipam::{
        IpamSettings,
        preview::{AddressPreview, Preview, ServicePreview},
    },
    state::{ClusterState, ObjectName},
    status_reason::StatusReason,
};
use announcer_kube::{
    crd::FamilyCounts,
    view::{DataAge, PoolReport},
    watch::{list::set_lease_ages, request::server_time},
};
use serde::Serialize;

use super::{
    Output,
    cluster::ClusterAccess,
    render, show, style,
    table::{list, table, text, with_notes},
};

#[derive(Debug, clap::Args)]
pub struct Pools {
    #[command(subcommand)]
    command: Option<Command>,
    /// Output format
    #[arg(long, short, global = true, value_enum, default_value_t)]
    output: Output,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Preview which Services would gain, lose or change an IP if the pools were changed
    Diff(diff::Diff),
}

/// The output of `announcer pools`. The JSON field names are a stable interface.
#[derive(Debug, PartialEq, Serialize)]
struct PoolsOutput {
    /// The IP pools, in the order in which the allocator tries them.
    pools: Vec<PoolReport>,
    addresses: Vec<AddressReport>,
    /// Services that are waiting for an IP.
    pending: Vec<Pending>,
}

#[derive(Debug, Serialize)]
struct DatedReport {
    #[serde(flatten)]
    report: PoolsOutput,
    data: DataAge,
}

#[derive(Debug, PartialEq, Serialize)]
struct AddressReport {
    address: IpAddr,
    pool: Option<String>,
    services: Vec<String>,
}

#[derive(Debug, PartialEq, Serialize)]
struct Pending {
    service: String,
    /// IPs that the Service already has.
    addresses: Vec<IpAddr>,
    reason: String,
    message: String,
}

impl Pools {
    pub async fn run(self, access: &ClusterAccess) -> anyhow::Result<ExitCode> {
        if let Some(Command::Diff(diff)) = &self.command {
            return diff.run(access, self.output).await;
        }
        let (mut state, read_at) = read(access).await?;
        let now = set_lease_ages(&mut state, read_at);
        let report = PoolsOutput::new(Preview::new(&state, &IpamSettings::new(&state, read_at.as_second())));
        let dated = DatedReport { report, data: DataAge::new(&state, now, read_at) };
        show::print(self.output, &dated, |dated| format_report(&dated.report) + "\n" + &render::data_age(&dated.data))?;
        Ok(ExitCode::SUCCESS)
    }

    /// Returns the exit code to use if the command fails. The code is 1, except that `pools diff` uses 2, because its
    /// exit code 1 means that it found differences.
    pub fn error_code(&self) -> ExitCode {
        if self.command.is_some() { ExitCode::from(diff::FAILED) } else { ExitCode::FAILURE }
    }
}

/// Returns the cluster state and the API server's time.
async fn read(access: &ClusterAccess) -> anyhow::Result<(ClusterState, jiff::Timestamp)> {
    let api = access.connect().await?;
    let state = style::progress("Reading the cluster state", access.state(&api, &[])).await?;
    Ok((state, server_time(&api.client).await?))
}

impl PoolsOutput {
    fn new(preview: Preview) -> Self {
        let pending = |(name, service): (ObjectName, ServicePreview)| {
            // A Service that exceeds a datapath limit has all its IPs.
            let unmet = service.unmet.filter(|unmet| unmet.reason != StatusReason::LimitExceeded.name())?;
            let addresses = service.addresses.into_iter().collect();
            Some(Pending { service: name.to_string(), addresses, reason: unmet.reason, message: unmet.message })
        };
        let address = |(address, preview): (IpAddr, AddressPreview)| {
            let services = preview.services.iter().map(ToString::to_string).collect();
            AddressReport { address, pool: preview.pool, services }
        };
        Self {
            pools: preview.pools.into_iter().map(PoolReport::new).collect(),
            addresses: preview.addresses.into_iter().map(address).collect(),
            pending: preview.services.into_iter().filter_map(pending).collect(),
        }
    }
}

fn format_report(report: &PoolsOutput) -> String {
    if report.pools.is_empty() && report.addresses.is_empty() && report.pending.is_empty() {
        return "No LoadBalancerIPPools found, and no Service is waiting for an IP.\n".to_owned();
    }
    let mut notes = String::new();
    let mut pools = table(&["POOL", "READY", "FREE IPV4", "FREE IPV6"]);
    for pool in &report.pools {
        let free = |counts: &FamilyCounts| match counts.total {
            0 => "-".to_owned(),
            total => format!("{} of {total}", counts.available),
        };
        let ready = if pool.ready { "yes" } else { "no" };
        pools.add_row([pool.name.clone(), ready.to_owned(), free(&pool.ipv4), free(&pool.ipv6)]);
        if !pool.ready {
            notes += &style::paragraph(0, &format!("pool {}: {} ({})", pool.name, pool.message, pool.reason));
        }
    }
    let mut addresses = table(&["ADDRESS", "POOL", "SERVICES"]);
    for address in &report.addresses {
        addresses.add_row([address.address.to_string(), list(&address.pool), list(&address.services)]);
    }
    for pending in &report.pending {
        let Pending { service, addresses, reason, message } = pending;
        let has = if addresses.is_empty() { String::new() } else { format!(", has {}", list(addresses)) };
        notes += &style::paragraph(0, &format!("{service} is pending{has}: {message} ({reason})"));
    }
    let tables = [(report.pools.len(), &pools), (report.addresses.len(), &addresses)];
    let tables: Vec<String> = tables.into_iter().filter(|(rows, _)| *rows > 0).map(|(_, table)| text(table)).collect();
    with_notes(&tables.join("\n"), &notes)
}

#[cfg(test)]
mod tests;
