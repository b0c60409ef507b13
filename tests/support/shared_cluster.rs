//! A test cluster shared by several test cases: three nodes, each with an agent and a pod of Service `web`.

use std::{
    net::Ipv4Addr,
    net::SocketAddr,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};

use crate::support::{
    cluster::{Agent, Cluster},
    lab::{Shape, traffic, wire},
    runner::Scope,
    wait::wait_for,
};

/// Request timeout. Shorter than the first SYN retransmission, so that a lost packet fails the request.
pub(crate) const FETCH_TIMEOUT: Duration = Duration::from_millis(800);
/// Timeout for a reply that must arrive. It allows for a pod that the machine does not schedule for a while. A lost
/// datagram still fails the request, because UDP does not retransmit.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct Served {
    pub(crate) cluster: Cluster,
    pub(crate) vip: Ipv4Addr,
}

impl Served {
    /// Returns the test group's shared cluster once its agents are running and Service `web` responds.
    pub(crate) fn of(scope: &mut Scope) -> anyhow::Result<&mut Self> {
        Self::with_flags(scope, &[])
    }

    /// Like [`Self::of`], for a group whose agents all have these flags.
    pub(crate) fn with_flags<'s>(scope: &'s mut Scope, flags: &'static [&'static str]) -> anyhow::Result<&'s mut Self> {
        Self::shared(scope, Shape::default(), flags)
    }

    /// Like [`Self::of`], for a group that needs only one node.
    pub(crate) fn on_one_node(scope: &mut Scope) -> anyhow::Result<&mut Self> {
        Self::shared(scope, Shape { nodes: 1, clients: 1 }, &[])
    }

    fn shared<'s>(scope: &'s mut Scope, shape: Shape, flags: &'static [&'static str]) -> anyhow::Result<&'s mut Self> {
        let served = scope.shared(|scope| {
            let mut cluster = Cluster::without_agents(scope.run, shape)?;
            cluster.set_flags(flags)?;
            cluster.start()?;
            Self::on(cluster)
        })?;
        served.cluster.ensure_agents_run()?;
        served.cluster.wait_served(served.vip)?;
        Ok(served)
    }

    /// Starts a pod on every node and creates Service `web` with these pods as endpoints.
    pub(crate) fn on(mut cluster: Cluster) -> anyhow::Result<Self> {
        let nodes: Vec<u8> = cluster.lab.nodes.iter().map(|node| node.number).collect();
        let pods = cluster.add_pods(&nodes)?;
        let vip = cluster.serve("web", &pods)?;
        Ok(Self { cluster, vip })
    }

    /// Returns the VIP and TCP port of the Service.
    pub(crate) fn http(&self) -> SocketAddr {
        (self.vip, 80).into()
    }

    /// Returns the VIP and UDP port of the Service.
    pub(crate) fn dns(&self) -> SocketAddr {
        (self.vip, 53).into()
    }

    /// Sends one request to the Service.
    pub(crate) fn fetch(&self) -> anyhow::Result<traffic::Response> {
        traffic::fetch(self.cluster.lab.client(), self.http(), FETCH_TIMEOUT)
    }

    /// Waits until new connections reach all of the named pods and no others.
    pub(crate) fn wait_pods(&self, pods: &[&str]) -> anyhow::Result<()> {
        let mut wanted: Vec<&str> = pods.to_vec();
        wanted.sort_unstable();
        wait_for(&format!("new connections reach exactly {wanted:?}"), Duration::from_secs(20), || {
            let mut seen = std::collections::BTreeSet::new();
            // With 6 equally weighted pods, 90 connections miss one with a probability of 1 in 2 million.
            for _ in 0..90 {
                seen.insert(self.fetch()?.pod);
                if seen.iter().any(|pod| !wanted.contains(&pod.as_str())) {
                    return Ok(false);
                }
            }
            Ok(seen.len() == wanted.len())
        })
    }

    /// Checks that exactly one node answers ARP for the VIP and returns its name.
    pub(crate) fn answered_by(&self) -> anyhow::Result<String> {
        let answers = wire::arp_answers(self.cluster.lab.client(), self.vip, Duration::from_millis(300))?;
        ensure!(answers.len() == 1, "one ARP request for {} got the answers {answers:?}", self.vip);
        let answer = answers[0];
        ensure!(answer.frame_source == answer.sender_mac, "the answer names another MAC than its own: {answer:?}");
        let node = self.cluster.lab.nodes.iter().find(|n| n.mac == answer.sender_mac);
        Ok(node.with_context(|| format!("the answer is from no node: {answer:?}"))?.name.clone())
    }
}

/// Checks that restarts of the agents do not move the VIP.
pub(crate) struct Restarts {
    leader: String,
    slowest: Duration,
}

impl Restarts {
    /// A node is Stale, and loses its VIPs by design, 30 s after its agent's last timestamp. That timestamp can precede
    /// the restart by a few seconds on a busy machine.
    const MAY_BECOME_STALE: Duration = Duration::from_secs(25);

    pub(crate) fn begin(served: &Served) -> anyhow::Result<Self> {
        Ok(Self { leader: served.cluster.leader(served.vip)?, slowest: Duration::ZERO })
    }

    /// Runs `restart`, which must replace one agent and wait until the new one is ready.
    pub(crate) fn run<T>(&mut self, restart: impl FnOnce() -> T) -> T {
        let begun = Instant::now();
        let result = restart();
        self.slowest = self.slowest.max(begun.elapsed());
        result
    }

    /// Fails if the VIP has moved although no node can have become Stale. Returns a note for the test's result.
    pub(crate) fn ensure_leader_kept(self, served: &Served) -> anyhow::Result<String> {
        let (leader, now) = (self.leader, served.cluster.leader(served.vip)?);
        let slowest = format!("the slowest restart took {:.1} s", self.slowest.as_secs_f32());
        if now == leader {
            return Ok(slowest);
        }
        let moved = format!("the VIP moved from {leader} to {now}; {slowest}");
        ensure!(self.slowest >= Self::MAY_BECOME_STALE, "{moved}");
        Ok(moved)
    }
}

/// Returns the agent's `announcer_packets_total` counter for one value of the `outcome` label.
pub(crate) fn outcome(agent: &Agent, outcome: &str) -> anyhow::Result<u64> {
    let metrics = agent.metrics()?;
    let series = format!("announcer_packets_total{{outcome=\"{outcome}\"}} ");
    let line = metrics.lines().find_map(|line| line.strip_prefix(&series));
    Ok(line.with_context(|| format!("no metric {series}"))?.trim().parse()?)
}
