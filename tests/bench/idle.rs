//! `announcer-tests bench idle`: the CPU time, wakeups and memory of idle agents with three nodes and ten Services.

use std::{
    collections::BTreeMap,
    fs,
    io::Read,
    net::SocketAddrV4,
    time::{Duration, Instant},
};

use announcer_ebpf::abi::LAYOUT_VERSION;
use anyhow::{Context, Result};
use clap::Args;
use socket2::{Domain, Protocol, SockAddr, Socket, Type};

use super::{cpu, field, resident_mib, scale::pinned};
use crate::support::{
    cluster::{Agent, Cluster},
    kube::objects,
    lab::{RunId, Shape, cgroups, node_address, reaper},
};

const SERVICES: usize = 10;
const CPU_GOAL_MILLICORES: f64 = 5.0;
/// The memory goal, which applies to the maps of a node with less than 7 GiB.
const MEMORY_GOAL_MIB: f64 = 32.0;
/// The memory limit of each node's agent in MiB. The limits select the three sizes of the BPF maps.
const LIMITS: [u64; 3] = [1_024, 256, 96];
/// The largest limit under which the memory goal applies, in MiB.
const SMALL_LIMIT: u64 = 256;
/// Time for the initial gratuitous ARPs to end, and for superseded Maglev tables to be removed.
const SETTLE_TIME: Duration = Duration::from_secs(30);

/// Options of `bench idle`.
#[derive(Debug, Args)]
pub struct Options {
    /// Duration of the measurement in seconds.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
}

/// An agent's totals since its start.
struct Usage {
    cpu: Duration,
    /// CPU nanoseconds and voluntary context switches, by thread ID and name.
    threads: BTreeMap<(u32, String), (u64, u64)>,
}

impl Usage {
    fn of(agent: &Agent) -> Result<Self> {
        let mut threads = BTreeMap::new();
        for entry in fs::read_dir(format!("/proc/{}/task", agent.id()))? {
            let id: u32 = entry?.file_name().to_string_lossy().parse()?;
            let path = |file: &str| format!("/proc/{}/task/{id}/{file}", agent.id());
            // A thread of the blocking pool may have exited.
            let Ok(name) = fs::read_to_string(path("comm")) else { continue };
            if let (Ok(cpu), Ok(wakeups)) =
                (field(&path("schedstat"), ""), field(&path("status"), "voluntary_ctxt_switches:"))
            {
                threads.insert((id, name.trim().to_owned()), (cpu, wakeups));
            }
        }
        Ok(Self { cpu: cpu::time_of(agent.id())?, threads })
    }
}

/// Runs the benchmark and prints the results.
///
/// # Errors
/// Fails if the lab cannot be created or an agent exits.
pub(super) fn run(options: &Options) -> Result<()> {
    reaper::remove_stale();
    let mut cluster = start()?;
    std::thread::sleep(SETTLE_TIME);
    let usage = || cluster.agents.values().map(Usage::of).collect::<Result<Vec<_>>>();
    let (before, begun) = (usage()?, Instant::now());
    std::thread::sleep(Duration::from_secs(options.seconds));
    let (after, seconds) = (usage()?, begun.elapsed().as_secs_f64());
    cluster.ensure_agents_run()?;

    println!("3 nodes, {SERVICES} Services, no client traffic, {seconds:.0} s.");
    let (mut is_cpu_met, mut is_memory_met) = (true, true);
    for (((node, agent), limit), (before, after)) in cluster.agents.iter().zip(LIMITS).zip(before.iter().zip(&after)) {
        println!("\n{node}, memory limit {limit} MiB\n{:<16} {:>10} {:>10}", "thread", "millicores", "wakeups/s");
        let mut all_wakeups = 0.0;
        for (thread @ (_, name), (cpu, wakeups)) in &after.threads {
            let (cpu_before, wakeups_before) = before.threads.get(thread).copied().unwrap_or_default();
            let wakeups = (wakeups - wakeups_before) as f64 / seconds;
            all_wakeups += wakeups;
            println!("{name:<16} {:>10.2} {wakeups:>10.1}", (cpu - cpu_before) as f64 / 1e6 / seconds);
        }
        let millicores = after.cpu.saturating_sub(before.cpu).as_secs_f64() * 1e3 / seconds;
        println!("{:<16} {millicores:>10.2} {all_wakeups:>10.1}", "total");
        let maps = pinned(&agent.bpffs().join(format!("v{LAYOUT_VERSION}")))?;
        let maps = maps.iter().map(|(_, bytes)| *bytes).sum::<u64>() as f64 / f64::from(1 << 20);
        let (anonymous, executable) = resident_mib(agent.id())?;
        let total = maps + anonymous + executable;
        println!("memory: {total:.1} MiB ({maps:.1} of maps, {anonymous:.1} anonymous, {executable:.1} executable)");
        is_cpu_met &= millicores <= CPU_GOAL_MILLICORES;
        is_memory_met &= limit > SMALL_LIMIT || maps + anonymous <= MEMORY_GOAL_MIB;
    }
    let verdict = |is_met: bool| if is_met { "met" } else { "MISSED" };
    println!("\nat most {CPU_GOAL_MILLICORES} millicores: {}", verdict(is_cpu_met));
    println!("at most {MEMORY_GOAL_MIB} MiB of maps and anonymous memory on a small node: {}", verdict(is_memory_met));
    let reference = cluster.lab.node(1).namespace.run(ping_peers)?;
    println!("for comparison, a loop that only pings both peers at the probe interval: {reference:.2} millicores");
    println!("CPU time includes the peers' datapaths, which answer probes on the sender's thread in the lab.");
    Ok(())
}

/// Pings nodes 2 and 3 at the failure detector's rate, and returns this thread's CPU usage in millicores. The result
/// shows what the wakeups and the lab's network cost on this machine, without any of the agent's code.
fn ping_peers() -> Result<f64> {
    const ROUNDS: u32 = 400;
    const PROBE_INTERVAL: Duration = Duration::from_millis(50);
    // Type, code, checksum, identifier and sequence number (RFC 792).
    const ECHO_REQUEST: [u8; 8] = [8, 0, 0xF7, 0xFF, 0, 0, 0, 0];
    let mut socket = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::ICMPV4))?;
    socket.set_read_timeout(Some(Duration::from_secs(1)))?;
    let peers = [2, 3].map(|node| SockAddr::from(SocketAddrV4::new(node_address(node), 0)));
    let (begun, before) = (Instant::now(), cpu::time_here()?);
    for _ in 0..ROUNDS {
        std::thread::sleep(PROBE_INTERVAL);
        peers.iter().try_for_each(|peer| socket.send_to(&ECHO_REQUEST, peer).map(drop))?;
        peers.iter().try_for_each(|_| socket.read(&mut [0; 64]).map(drop)).context("a node does not answer pings")?;
    }
    Ok((cpu::time_here()? - before).as_secs_f64() * 1e3 / begun.elapsed().as_secs_f64())
}

/// Starts the agents under their memory limits, and creates the Services, each with a pod on every node.
fn start() -> Result<Cluster> {
    let run = RunId::new(std::process::id(), 1);
    let mut cluster = Cluster::without_agents(run, Shape { nodes: 3, clients: 1 })?;
    cluster.start_pool()?;
    cluster.api().apply(&objects::policy("all"))?;
    for (node, limit) in (1..).zip(LIMITS) {
        cgroups::with_memory_limit(run, &format!("n{node}"), limit << 20, || cluster.start_agent(node, &[]))?;
    }
    cluster.wait_agents()?;
    let pods = cluster.add_pods(&[1, 2, 3])?;
    for number in 0..SERVICES {
        let vip = cluster.serve(&format!("web-{number}"), &pods)?;
        cluster.wait_served(vip).with_context(|| format!("Service web-{number}"))?;
    }
    Ok(cluster)
}
