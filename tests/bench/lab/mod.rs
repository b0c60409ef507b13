//! Packets through a lab's LAN, client to leader to backend to pod and back: `announcer-tests bench lab`.
//!
//! Four labs of the same shape stand side by side. In three the nodes run announcer's programs: by XDP, by tc ingress, and by XDP with
//! tunnels in UDP between the nodes, as through firewalls at their ports. In the last one the leader has kube-proxy's rules for nftables.
//! They are measured in turn. Everything runs on one CPU, so that the time of client, server and kernel together is the cost of a
//! packet's whole way.

mod kernel;
mod report;
mod traffic;

use std::{net::SocketAddr, time::Duration};

use announcer::datapath::attach::ModeSetting;
use anyhow::{Context, Result};
use clap::Args;

use super::{Output, cpu};
use crate::{
    cases::datapath,
    lab::{Lab, Pod, RunId, Shape, reaper},
};

use report::{Measured, Report};
use traffic::Meter;

/// How it is measured and shown.
#[derive(Debug, Args)]
pub struct Options {
    /// Rounds; in each every path is measured once.
    #[arg(long, default_value_t = 9, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Milliseconds of each measurement.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u64).range(10..))]
    time: u64,
    /// The CPU to stay on; default: the last one.
    #[arg(long)]
    cpu: Option<usize>,
    #[arg(long, value_enum, default_value_t = Output::Table)]
    output: Output,
}

/// A way from the client to a pod of the second node.
struct Path<'l> {
    name: &'static str,
    lab: &'l Lab,
    pod: &'l Pod,
    to: SocketAddr,
    /// Client and pod leave segments and checksums to their links, which a veth never makes up for.
    offload: bool,
}

/// Measures all paths in turn and prints the table.
///
/// # Errors
/// A lab cannot be made, or a path carries nothing.
pub(super) fn run(options: &Options) -> Result<()> {
    reaper::remove_stale();
    // Whatever is started from here on stays there too.
    let cpu = cpu::pin(options.cpu)?;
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
    kernel::without_xdp(&tc)?;
    kernel::without_xdp(&kernels)?;
    kernel::set_up(&kernels, &pods[2])?;
    let path = |name, lab, pod, offload| Path { name, lab, pod, to: datapath::vip(), offload };
    let paths = [
        path("by XDP", &xdp, &pods[0], false),
        path("by tc", &tc, &pods[1], false),
        path("kube-proxy", &kernels, &pods[2], false),
        path("on veth alone", &kernels, &pods[2], true),
        path("by tunnels", &tunnels, &pods[3], false),
    ];
    let time = Duration::from_millis(options.time);
    let mut measured: [Vec<Measured>; 5] = Default::default();
    for round in 0..=options.rounds {
        eprintln!("round {round} of {}", options.rounds);
        for (path, measured) in paths.iter().zip(&mut measured) {
            let one = path.measure(cpu, time).with_context(|| format!("by the path {:?}", path.name))?;
            // The first one warms up.
            if round > 0 {
                measured.push(one);
            }
        }
    }
    let report = Report::new(cpu, options.rounds, paths.iter().map(|path| path.name).zip(measured).collect());
    match options.output {
        Output::Table => report.print(),
        Output::Json => println!("{}", serde_json::to_string_pretty(&report)?),
    }
    Ok(())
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
