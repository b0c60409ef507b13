//! `announcer-tests bench lab`: end-to-end cost from client through leader and backend node to pod and back.
//!
//! Four labs with the same topology are measured alternately. Three run the datapath: with XDP, with tc ingress, and
//! with XDP and UDP tunnels between nodes, as hypervisor firewalls require. In the fourth, the leader uses kube-proxy's
//! nftables rules. Everything runs on one CPU, so the combined CPU time of client, server and kernel is the cost of the
//! whole path.
//!
//! Afterwards, [`static_route`] compares real agents that have the default settings with nodes that have no announcer.

mod kernel;
mod report;
mod static_route;
mod traffic;

use std::{net::SocketAddr, time::Duration};

use announcer::datapath::attach::ModeSetting;
use anyhow::{Context, Result};
use clap::Args;

use super::{Output, cpu};
use crate::support::{
    datapath,
    lab::{Lab, Pod, RunId, Shape, reaper},
};

use report::{Measured, Report};
use traffic::Meter;

/// Options of `bench lab`.
#[derive(Debug, Args)]
pub struct Options {
    /// Number of rounds. Each round measures every path once.
    #[arg(long, default_value_t = 9, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Duration of each measurement, in milliseconds. For iperf3 and wrk, it is rounded up to whole seconds.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u64).range(10..))]
    time: u64,
    /// CPU to pin to. Defaults to the last allowed CPU.
    #[arg(long)]
    cpu: Option<usize>,
    #[arg(long, value_enum, default_value_t = Output::Table)]
    output: Output,
}

/// A forwarding path from the client to a pod on the second node.
struct Path<'l> {
    name: &'static str,
    lab: &'l Lab,
    pod: &'l Pod,
    to: SocketAddr,
    /// Whether the client and the pod enable segmentation and checksum offload. A veth has no hardware to offload to,
    /// so the kernel then skips this work entirely.
    offload: bool,
}

/// Measures all paths and prints the report.
///
/// # Errors
/// Fails if a lab cannot be created or a path carries no traffic.
pub(super) fn run(options: &Options) -> Result<()> {
    reaper::remove_stale();
    // Child processes and threads inherit the CPU affinity.
    let cpu = cpu::pin(options.cpu)?;
    let time = Duration::from_millis(options.time);
    let paths = measure_paths(cpu, options.rounds, time)?;
    let runs = [5, 6].map(|number| RunId::new(std::process::id(), number));
    let report = Report::new(cpu, options.rounds, paths, static_route::measure(runs, options.rounds, time)?);
    match options.output {
        Output::Table => report.print(),
        Output::Json => println!("{}", serde_json::to_string_pretty(&report)?),
    }
    Ok(())
}

/// Returns the name of each forwarding path and its measurements, one per round.
fn measure_paths(cpu: usize, rounds: u32, time: Duration) -> Result<Vec<(&'static str, Vec<Measured>)>> {
    let shape = Shape { nodes: 2, clients: 1 };
    let [xdp, tc, tunnels, kernels] =
        [1, 2, 3, 4].map(|number| Lab::new(RunId::new(std::process::id(), number), shape));
    let (xdp, tc, tunnels, kernels) = (xdp?, tc?, tunnels?, kernels?);
    let pod = |lab: &Lab| Pod::start(lab, lab.node(2), 1);
    let pods = [pod(&xdp)?, pod(&tc)?, pod(&kernels)?, pod(&tunnels)?];
    let _attached = [
        datapath::start_by(ModeSetting::Native, false, &xdp, 1, &[&pods[0]])?,
        datapath::start_by(ModeSetting::Clsact, false, &tc, 1, &[&pods[1]])?,
        datapath::start_by(ModeSetting::Native, true, &tunnels, 1, &[&pods[3]])?,
    ];
    xdp.prepare_for_xdp()?;
    tunnels.prepare_for_xdp()?;
    kernel::set_up(&kernels, &pods[2])?;
    let path = |name, lab, pod, offload| Path { name, lab, pod, to: datapath::vip(), offload };
    let paths = [
        path("XDP", &xdp, &pods[0], false),
        path("tc", &tc, &pods[1], false),
        path("kube-proxy", &kernels, &pods[2], false),
        path("veth offload", &kernels, &pods[2], true),
        path("tunnels", &tunnels, &pods[3], false),
    ];
    let mut measured: [Vec<Measured>; 5] = Default::default();
    for round in 0..=rounds {
        eprintln!("round {round} of {rounds}");
        for (path, measured) in paths.iter().zip(&mut measured) {
            let one = path.measure(cpu, time).with_context(|| format!("measuring path {:?}", path.name))?;
            // Round 0 is a warm-up.
            if round > 0 {
                measured.push(one);
            }
        }
    }
    Ok(paths.iter().map(|path| path.name).zip(measured).collect())
}

impl Path<'_> {
    fn measure(&self, cpu: usize, time: Duration) -> Result<Measured> {
        let client = self.lab.client();
        for end in [client, &self.pod.namespace] {
            end.text(&format!("ethtool -K eth0 tx {}", if self.offload { "on" } else { "off" }))?;
        }
        let meter = Meter::new(&[self.pod.server(), cpu::ksoftirqd(cpu)?]);
        Ok(Measured {
            small: traffic::exchange(client, self.to, time, &meter)?,
            round_trip: traffic::round_trip(client, self.to, time / 2)?,
            up: traffic::send(client, self.to, time, &meter)?,
            down: traffic::receive(client, self.to, time, &meter)?,
            routers_back: traffic::routers_back(client, self.to)?,
        })
    }
}
