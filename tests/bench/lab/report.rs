//! Table and JSON output of the lab benchmark.

use serde::Serialize;

use super::{super::median, static_route, traffic::Load};

/// The measurements of one forwarding path in one round.
#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct Measured {
    pub(super) small: Load,
    /// Round-trip time in microseconds.
    pub(super) round_trip: f64,
    pub(super) up: Load,
    pub(super) down: Load,
    pub(super) routers_back: i32,
}

/// The results of all rounds.
#[derive(Debug, Serialize)]
pub(super) struct Report {
    cpu: usize,
    rounds: u32,
    /// The name of each benchmarked forwarding path and its measurements, one per round. The first three entries are
    /// XDP, tc and kube-proxy, in that order.
    paths: Vec<(&'static str, Vec<Measured>)>,
    static_route: Vec<static_route::Row>,
}

/// A row of the report table: its label, the number of decimal places, and a function that extracts the value.
type Line = (&'static str, usize, fn(&Measured) -> f64);

const NOTES: &str = "\nXDP, tc: announcer on the leader and the backend node, with direct server return.\nkube-proxy: nftables \
     rules on the leader and no XDP; replies return through the leader.\nratio: XDP and tc relative to kube-proxy; \
     the median of the per-round ratios.\nveth offload: the kube-proxy path with 64 KiB unchecksummed segments, \
     which a physical link cannot carry.\ntunnels: XDP with UDP encapsulation between nodes and replies through \
     the leader, as hypervisor firewalls require.\nCPU: total of client, server and all kernel work; the load \
     balancer's share is smaller.\nThe lab uses veth pairs, which penalize XDP: the kernel passes an skb by \
     pointer, while native XDP converts it to a\nframe and back. On a NIC, XDP runs before an skb is allocated. \
     For the cost of the datapath alone, run `bench datapath`.";

const LINES: [Line; 8] = [
    ("small UDP: exchanges per second", 0, |measured| measured.small.packets),
    ("small UDP: CPU per exchange, us", 2, |measured| measured.small.cost / 1_000.0),
    ("small UDP: round trip, us", 1, |measured| measured.round_trip),
    ("TCP to pod: packets per second", 0, |measured| measured.up.packets),
    ("TCP to pod: CPU per packet, ns", 0, |measured| measured.up.cost),
    ("TCP from pod: packets per second", 0, |measured| measured.down.packets),
    ("TCP from pod: CPU per packet, ns", 0, |measured| measured.down.cost),
    ("hops on the return path", 0, |measured| f64::from(measured.routers_back)),
];

impl Report {
    pub(super) fn new(
        cpu: usize,
        rounds: u32,
        paths: Vec<(&'static str, Vec<Measured>)>,
        static_route: Vec<static_route::Row>,
    ) -> Self {
        Self { cpu, rounds, paths, static_route }
    }

    pub(super) fn print(&self) {
        println!(
            "Client, leader, backend and pod on CPU {}; medians of {} interleaved rounds.\n",
            self.cpu, self.rounds
        );
        print!("{:<36}", "");
        self.paths.iter().for_each(|(name, _)| print!(" {name:>12}"));
        println!(" {:>9} {:>9}", "XDP ratio", "tc ratio");
        for (name, decimals, of) in LINES {
            print!("{name:<36}");
            for (_, rounds) in &self.paths {
                let figures: Vec<f64> = rounds.iter().map(of).collect();
                print!(" {:>12.decimals$}", median(&figures).unwrap_or_default());
            }
            let [xdp, tc] = [0, 1].map(|ours| median(&self.ratios(ours, of)).unwrap_or_default());
            println!(" {xdp:>9.2} {tc:>9.2}");
        }
        let costs = LINES.iter().filter(|(name, ..)| name.contains("CPU"));
        let is_met =
            costs.map(|(_, _, of)| median(&self.ratios(1, *of))).all(|ratio| ratio.is_some_and(|ratio| ratio < 1.0));
        println!("\ngoal: tc uses less CPU than kube-proxy in every row: {}", if is_met { "met" } else { "NOT met" });
        println!("{NOTES}");
        static_route::print(&self.static_route);
    }

    /// For each round, divides a measurement of the announcer path with index `ours` by the same measurement of the
    /// kube-proxy path. `of` selects the measurement.
    fn ratios(&self, ours: usize, of: fn(&Measured) -> f64) -> Vec<f64> {
        let (Some((_, ours)), Some((_, kernels))) = (self.paths.get(ours), self.paths.get(2)) else {
            return Vec::new();
        };
        ours.iter().zip(kernels).map(|(ours, kernels)| of(ours) / of(kernels)).collect()
    }
}
