//! The figures as a table or JSON.

use serde::Serialize;

use super::{super::median, traffic::Load};

/// One round of one path.
#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct Measured {
    pub(super) small: Load,
    /// Microseconds.
    pub(super) round_trip: f64,
    pub(super) up: Load,
    pub(super) down: Load,
    pub(super) routers_back: i32,
}

/// All rounds.
#[derive(Debug, Serialize)]
pub(super) struct Report {
    cpu: usize,
    rounds: u32,
    /// By XDP, by tc, the kernel's, and others.
    paths: Vec<(&'static str, Vec<Measured>)>,
}

/// A line of the table: its name, decimals, and where its figure is.
type Line = (&'static str, usize, fn(&Measured) -> f64);

const NOTES: &str = "
by XDP, by tc: announcer on the leader and the backend; the pod's node answers the client itself.
kube-proxy: its rules for nftables on the leader, no XDP anywhere; answers go back through the leader.
ratio: XDP and tc to kube-proxy, the medians of the rounds' own ratios.
on veth alone: kube-proxy's path again, but client and pod send 64 KiB at once without checksums, as no wire takes them.
by tunnels: XDP again, with packets between the nodes in UDP and answers back through the leader, as firewalls at nodes' ports need it.
CPU: of client, server and all machines' kernels together, so the balancer's own share is less than that.

What the lab does to these figures: its links are veth pairs, not NICs. There the kernel hands on a pointer to a packet, while
native XDP has to make a frame of it, and the other end a packet of the frame. On a NIC it is the other way round: XDP runs
before the kernel has made anything of a frame. What a packet costs the programs themselves says `bench datapath`.";

const LINES: [Line; 8] = [
    ("small UDP: exchanges a second", 0, |measured| measured.small.packets),
    ("small UDP: CPU an exchange, us", 2, |measured| measured.small.cost / 1_000.0),
    ("small UDP: round trip, us", 1, |measured| measured.round_trip),
    ("TCP to the pod: packets a second", 0, |measured| measured.up.packets),
    ("TCP to the pod: CPU a packet, ns", 0, |measured| measured.up.cost),
    ("TCP from the pod: packets a second", 0, |measured| measured.down.packets),
    ("TCP from the pod: CPU a packet, ns", 0, |measured| measured.down.cost),
    ("routers on an answer's way", 0, |measured| f64::from(measured.routers_back)),
];

impl Report {
    pub(super) fn new(cpu: usize, rounds: u32, paths: Vec<(&'static str, Vec<Measured>)>) -> Self {
        Self { cpu, rounds, paths }
    }

    pub(super) fn print(&self) {
        println!(
            "Client, leader, backend and pod on CPU {}; medians of {} rounds, the paths in turn.\n",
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
        println!("\ngoal: by tc less CPU than kube-proxy in every row: {}", if is_met { "met" } else { "NOT met" });
        println!("{NOTES}");
    }

    /// One of announcer's paths to the kernel's, round by round.
    fn ratios(&self, ours: usize, of: fn(&Measured) -> f64) -> Vec<f64> {
        let (Some((_, ours)), Some((_, kernels))) = (self.paths.get(ours), self.paths.get(2)) else {
            return Vec::new();
        };
        ours.iter().zip(kernels).map(|(ours, kernels)| of(ours) / of(kernels)).collect()
    }
}
