//! Compares a node whose agent has the default settings with a node without announcer, using iperf3, wrk and nginx.
//!
//! Both labs have plain veth pairs with default offloads, and a pod on the first node. In one, the client connects to
//! a VIP whose leader is that node. In the other, it connects to the pod's IP over a static route. Traffic to the
//! node's own IP shows what announcer costs traffic that it does not handle.

use std::{fs, net::Ipv4Addr, time::Duration};

use anyhow::{Context, Result, ensure};
use serde::Serialize;
use serde_json::{Value, json};

use super::super::median;
use crate::support::{
    cluster::Cluster,
    kube::{
        Binaries,
        objects::{self, State},
    },
    lab::{Lab, Namespace, Pod, Process, RunId, Shape, wire},
    wait::wait_for,
};

const IPERF_PORT: u16 = 5201;
const HTTP_PORT: u16 = 80;
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy)]
enum Destination {
    Node,
    Pod,
}

impl Destination {
    /// Returns the minimum acceptable rate, relative to the lab without announcer.
    fn goal(self) -> f64 {
        match self {
            Self::Node => 0.95,
            Self::Pod => 0.9,
        }
    }
}

/// A client program, with its additional arguments.
#[derive(Debug, Clone, Copy)]
enum Client {
    Iperf(&'static [&'static str]),
    Wrk(&'static [&'static str]),
}

const WORKLOADS: [(&str, Destination, Client); 7] = [
    ("node IP: upload, Mbit/s", Destination::Node, Client::Iperf(&[])),
    ("node IP: download, Mbit/s", Destination::Node, Client::Iperf(&["--reverse"])),
    ("node IP: HTTP requests per second", Destination::Node, Client::Wrk(&[])),
    ("VIP: upload, Mbit/s", Destination::Pod, Client::Iperf(&[])),
    ("VIP: download, Mbit/s", Destination::Pod, Client::Iperf(&["--reverse"])),
    ("VIP: HTTP requests per second", Destination::Pod, Client::Wrk(&[])),
    ("VIP: HTTP connections per second", Destination::Pod, Client::Wrk(&["--header", "Connection: close"])),
];

/// The results of one workload.
#[derive(Debug, Serialize)]
pub(super) struct Row {
    name: &'static str,
    /// The rate with announcer in each round, in the unit that `name` gives.
    announcer: Vec<f64>,
    /// The rate without announcer in each round.
    baseline: Vec<f64>,
    /// The median of the per-round ratios.
    ratio: f64,
    goal: f64,
}

/// Measures each workload in both labs alternately. `time` is rounded up to whole seconds, which the clients require.
pub(super) fn measure(runs: [RunId; 2], rounds: u32, time: Duration) -> Result<Vec<Row>> {
    let shape = Shape { nodes: 2, clients: 1 };
    let cluster = Cluster::new(runs[0], shape)?;
    let backend = Pod::start(&cluster.lab, cluster.lab.node(1), 1)?;
    let with = Site::start(&cluster.lab, &backend, publish(&cluster, &backend)?)?;

    let lab = Lab::new(runs[1], shape)?;
    let pod = Pod::start(&lab, lab.node(1), 1)?;
    lab.client().ip(&[format!("route add {} via {}", pod.address, lab.node(1).address)])?;
    let without = Site::start(&lab, &pod, pod.address)?;

    let (sites, seconds) = ([with, without], time.as_millis().div_ceil(1_000).to_string());
    let mut rows = Vec::new();
    for (name, destination, client) in WORKLOADS {
        eprintln!("measuring {name}");
        let mut rates = [Vec::new(), Vec::new()];
        for round in 0..rounds {
            // Swap the order in each round, so that neither lab benefits from running second.
            for site in if round % 2 == 0 { [0, 1] } else { [1, 0] } {
                rates[site].push(sites[site].rate(destination, client, &seconds).context(name)?);
            }
        }
        let [announcer, baseline] = rates;
        let ratios: Vec<f64> = announcer.iter().zip(&baseline).map(|(with, without)| with / without).collect();
        rows.push(Row {
            name,
            announcer,
            baseline,
            ratio: median(&ratios).unwrap_or_default(),
            goal: destination.goal(),
        });
    }
    Ok(rows)
}

pub(super) fn print(rows: &[Row]) {
    println!(
        "\nDefault settings and the pod on the leader, compared with a static route to a node without announcer.\n"
    );
    println!("{:<36} {:>12} {:>12} {:>6} {:>6}", "", "announcer", "without", "ratio", "goal");
    for Row { name, announcer, baseline, ratio, goal } in rows {
        let [with, without] = [announcer, baseline].map(|rates| median(rates).unwrap_or_default());
        let verdict = if ratio >= goal { "met" } else { "NOT met" };
        println!("{name:<36} {with:>12.0} {without:>12.0} {ratio:>6.2} {goal:>6.2} {verdict}");
    }
}

/// Creates a Service for the servers in `pod`, and returns its VIP once the pod's node is the leader.
fn publish(cluster: &Cluster, pod: &Pod) -> Result<Ipv4Addr> {
    cluster.pin_leader(&pod.node)?;
    let ports = json!([
        {"name": "http", "protocol": "TCP", "port": HTTP_PORT},
        {"name": "iperf", "protocol": "TCP", "port": IPERF_PORT},
    ]);
    let (mut service, mut slice) = (objects::service("web"), objects::slice("web", &[(pod, State::Ready)]));
    service["spec"]["ports"] = ports.clone();
    slice["ports"] = ports;
    cluster.api().apply(&slice)?;
    cluster.api().apply(&service)?;
    let (vip, mac) = (cluster.address("web", TIMEOUT)?, cluster.node(&pod.node)?.mac);
    wait_for("only the pod's node answers for the VIP", TIMEOUT, || {
        let answers = wire::arp_answers(cluster.lab.client(), vip, Duration::from_millis(300))?;
        Ok(answers.iter().map(|answer| answer.sender_mac).eq([mac]))
    })?;
    Ok(vip)
}

/// A lab with nginx on its first node and in that node's pod.
struct Site<'l> {
    lab: &'l Lab,
    pod: &'l Pod,
    /// The IP at which the client reaches the pod.
    frontend: Ipv4Addr,
    _servers: [Process; 2],
}

impl<'l> Site<'l> {
    fn start(lab: &'l Lab, pod: &'l Pod, frontend: Ipv4Addr) -> Result<Self> {
        let servers = [nginx(lab, &lab.node(1).namespace)?, nginx(lab, &pod.namespace)?];
        Ok(Self { lab, pod, frontend, _servers: servers })
    }

    /// Runs a client once, and returns Mbit/s for iperf3 or requests per second for wrk.
    fn rate(&self, destination: Destination, client: Client, seconds: &str) -> Result<f64> {
        let (server, address) = match destination {
            Destination::Node => (&self.lab.node(1).namespace, self.lab.node(1).address),
            Destination::Pod => (&self.pod.namespace, self.frontend),
        };
        match client {
            Client::Iperf(extra) => {
                // A permanent server would refuse connections for a moment after each test.
                let _server = start_server(self.lab, server, "iperf3", &["--server", "--one-off"], IPERF_PORT)?;
                let arguments = ["--client", &address.to_string(), "--time", seconds, "--json"];
                let report: Value = serde_json::from_str(&self.run("iperf3", &[&arguments, extra].concat())?)?;
                let bits = report["end"]["sum_received"]["bits_per_second"].as_f64();
                Ok(bits.with_context(|| format!("iperf3 reported no throughput: {}", report["error"]))? / 1e6)
            }
            Client::Wrk(extra) => {
                let arguments =
                    ["--threads=1", "--connections=16", "--duration", seconds, &format!("http://{address}/")];
                let report = self.run("wrk", &[extra, &arguments].concat())?;
                ensure!(!report.contains("Socket errors") && !report.contains("Non-2xx"), "requests failed: {report}");
                let rate = report.lines().find_map(|line| line.strip_prefix("Requests/sec:"));
                Ok(rate.with_context(|| format!("wrk reported no rate: {report}"))?.trim().parse()?)
            }
        }
    }

    /// Runs a program on the client, and returns its standard output.
    fn run(&self, program: &str, arguments: &[&str]) -> Result<String> {
        let output = self.lab.client().command(Binaries::program(program)?).args(arguments).output()?;
        ensure!(output.status.success(), "{program} failed: {output:?}");
        Ok(String::from_utf8(output.stdout)?)
    }
}

/// Starts nginx as a single process that sends a short, fixed response.
fn nginx(lab: &Lab, namespace: &Namespace) -> Result<Process> {
    let prefix = lab.run.directory().join(format!("nginx-{}", namespace.name()));
    fs::create_dir_all(&prefix)?;
    let paths =
        ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|kind| format!("{kind}_temp_path temp;")).concat();
    let config = format!(
        "daemon off; master_process off; pid pid; events {{}} \
         http {{ access_log off; {paths} server {{ listen {HTTP_PORT}; return 200 ok; }} }}"
    );
    fs::write(prefix.join("config"), config)?;
    start_server(
        lab,
        namespace,
        "nginx",
        &["-e", "stderr", "-p", &prefix.display().to_string(), "-c", "config"],
        HTTP_PORT,
    )
}

/// Starts a program, and waits until it listens on the TCP port.
fn start_server(lab: &Lab, namespace: &Namespace, program: &str, arguments: &[&str], port: u16) -> Result<Process> {
    let mut command = namespace.command(Binaries::program(program)?);
    command.args(arguments);
    let server = Process::start(lab.run, program, command)?;
    let listens = || Ok(!namespace.text(&format!("ss -Htln sport = :{port}"))?.is_empty());
    wait_for(&format!("{program} listens"), TIMEOUT, listens).with_context(|| server.log())?;
    Ok(server)
}
