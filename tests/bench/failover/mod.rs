//! `announcer-tests bench failover`: the impact of faults on clients.
//!
//! A cluster serves a VIP with one pod per node. One client opens a new connection every 20 ms and keeps 1,000 active
//! long-lived connections. Another sends ARP requests for the VIP. Both keep running while a fault is injected and
//! reverted.

mod client;
mod fault;
mod report;

use std::time::Instant;

use anyhow::{Result, bail};
use clap::Args;

use self::{client::Measured, fault::Fault, report::Row};
use super::Output;
use crate::{
    cases::shared_cluster::Served,
    cluster::{Carrier, Cluster},
    lab::{RunId, Shape, reaper},
};

/// Options of `bench failover`.
#[derive(Debug, Args)]
pub struct Options {
    /// Number of rounds per fault.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..))]
    repeat: u32,
    /// Faults to inject. Defaults to all.
    #[arg(long, value_enum, value_name = "FAULT", num_args = 1..)]
    only: Vec<Fault>,
    /// Number of long-lived connections.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    connections: u32,
    #[arg(long, value_enum, default_value_t = Output::Table)]
    output: Output,
}

/// Injects each fault `--repeat` times and prints the report.
///
/// # Errors
/// Fails if a cluster cannot be created, or, after printing the report, if a fault could not be injected or reverted.
pub(super) fn run(options: &Options) -> Result<()> {
    reaper::remove_stale();
    let begun = Instant::now();
    let mut faults = if options.only.is_empty() { Fault::all() } else { options.only.clone() };
    // Faults with the same node count share a cluster.
    faults.sort_by_key(|fault| (fault.nodes(), *fault));
    faults.dedup();
    let mut stage = Stage::default();
    let mut rows = Vec::new();
    for fault in faults {
        let mut row = Row::new(fault);
        for round in 1..=options.repeat {
            let served = stage.with(fault.nodes())?;
            // Alternate between rounds with and without carrier loss at the switch.
            let carrier = if round % 2 == 1 { Carrier::Lost } else { Carrier::Kept };
            let started = Instant::now();
            let measured = once(served, fault, carrier, options.connections);
            let took = started.elapsed().as_secs_f64();
            match measured {
                Ok(measured) => {
                    eprintln!("{fault} {round} of {}: {measured}; {took:.0} s", options.repeat);
                    row.measured.push(measured);
                }
                Err(error) => {
                    eprintln!("{fault} {round} of {}: FAILED: {error:#}", options.repeat);
                    served.cluster.explain();
                    row.failed.push(format!("{error:#}"));
                    stage.clear();
                }
            }
        }
        rows.push(row);
    }
    drop(stage);
    rows.sort_by_key(|row| row.fault);
    match options.output {
        Output::Table => report::print(&rows, options.connections, begun.elapsed()),
        Output::Json => println!("{}", serde_json::to_string_pretty(&rows)?),
    }
    let failed: usize = rows.iter().map(|row| row.failed.len()).sum();
    if failed > 0 {
        bail!("{failed} rounds failed; see the errors above");
    }
    Ok(())
}

/// Holds the current test cluster, so that consecutive benchmark rounds can reuse it.
#[derive(Default)]
struct Stage {
    served: Option<Served>,
    made: u32,
}

impl Stage {
    /// Returns a cluster with `nodes` nodes, reusing the current one if its size matches.
    fn with(&mut self, nodes: u8) -> Result<&mut Served> {
        if self.served.as_ref().is_some_and(|served| served.cluster.lab.nodes.len() != usize::from(nodes)) {
            self.clear();
        }
        let served = match self.served.take() {
            Some(served) => served,
            None => {
                self.made += 1;
                let run = RunId::new(std::process::id(), self.made);
                eprintln!("creating a cluster of {nodes} nodes");
                Served::on(Cluster::new(run, Shape { nodes, clients: 2 })?)?
            }
        };
        Ok(self.served.insert(served))
    }

    fn clear(&mut self) {
        self.served = None;
    }
}

/// Runs one round: injects the fault, waits for clients to recover, reverts it and waits for a healthy cluster.
fn once(served: &mut Served, fault: Fault, carrier: Carrier, connections: u32) -> Result<Measured> {
    fault::wait_healthy(served)?;
    let client = client::Client::start(served, connections)?;
    let damage = fault.inject(served, &client, carrier)?;
    let over = client.wait_recovered();
    client.give_up(&damage.pods);
    fault.revert(served, &damage)?;
    fault::wait_healthy(served)?;
    client.wait_recovered();
    client.finish(&damage.pods, over)
}
