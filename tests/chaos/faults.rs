//! Injects faults into the lab. The state of each cable, node and agent follows from the set of active faults, so that
//! faults can overlap in any order.

use std::{
    fs,
    sync::Arc,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use announcer_core::names::KIND_LABEL;
use anyhow::{Context, anyhow, bail};

use super::{
    schedule::{Episode, Fault, NodeNumber},
    services::Service,
};
use crate::{
    cluster::{Carrier, Cluster, SYSTEM, agent},
    kube::{
        ApiFault, Gate, Kind,
        objects::{self, NAMESPACE},
    },
    lab::Namespace,
};

const READINESS_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The faults that are in effect.
#[derive(Clone, Default)]
struct Active(Vec<Fault>);

#[derive(Clone, Copy, PartialEq, Eq)]
enum AgentState {
    Running,
    Stalled,
    Killed,
}

impl Active {
    fn has(&self, fault: Fault) -> bool {
        self.0.contains(&fault)
    }

    fn has_power(&self, node: NodeNumber) -> bool {
        !self.0.iter().any(|fault| fault.powers_off(node))
    }

    fn has_carrier(&self, node: NodeNumber) -> bool {
        !self.has(Fault::CableOut(node)) && !self.has(Fault::PowerLoss(node, Carrier::Lost))
    }

    fn agent(&self, node: NodeNumber) -> AgentState {
        let is_killed = |empties_run_dir| self.has(Fault::AgentKilled { node, empties_run_dir });
        if !self.has_power(node) || is_killed(false) || is_killed(true) {
            AgentState::Killed
        } else if self.has(Fault::AgentStalled(node)) {
            AgentState::Stalled
        } else {
            AgentState::Running
        }
    }

    fn api_fault(&self) -> ApiFault {
        let outage = |fault: &Fault| if let Fault::ApiOutage(outage) = fault { Some(*outage) } else { None };
        self.0.iter().find_map(outage).unwrap_or(ApiFault::None)
    }

    fn is_endpoint(&self, service: Service, node: NodeNumber) -> bool {
        self.has(Fault::EndpointAdded(service, node))
            || service.has_pod_on(node) && !self.has(Fault::EndpointRemoved(service, node))
    }

    /// Returns the nftables script that makes the LAN's bridge drop frames according to the active faults.
    ///
    /// The addresses of the gateway and the API server are on the bridge itself. The rules use the prerouting and
    /// postrouting hooks, because these hooks also see the frames to and from those addresses.
    fn switch_rules(&self) -> String {
        let (mut ingress, mut forward, mut egress) = (String::new(), String::new(), String::new());
        for fault in &self.0 {
            let (node, condition) = match *fault {
                Fault::Gap(node) | Fault::PowerLoss(node, _) => (node, String::new()),
                Fault::Loss { node, percent } => (node, format!("numgen random mod 100 < {percent}")),
                Fault::Split(one, other) => {
                    forward += &format!("iifname n{one} oifname n{other} drop; iifname n{other} oifname n{one} drop; ");
                    continue;
                }
                _ => continue,
            };
            ingress += &format!("iifname n{node} {condition} drop; ");
            egress += &format!("oifname n{node} {condition} drop; ");
        }
        let chains = [("prerouting", ingress), ("forward", forward), ("postrouting", egress)]
            .map(|(hook, rules)| format!("chain {hook} {{ type filter hook {hook} priority 0; {rules}}}\n"));
        format!("add table bridge chaos\ndelete table bridge chaos\ntable bridge chaos {{\n{}}}\n", chains.concat())
    }
}

/// Injects faults into a test cluster, and records when each fault was in effect.
pub(super) struct Injector {
    pub(super) cluster: Cluster,
    gate: Gate,
    epoch: Instant,
    active: Active,
    /// The start time of each fault in `active`.
    started: Vec<Duration>,
    finished: Vec<Episode>,
    /// One thread for each agent startup, which waits for the agent to become ready. The threads also exit when
    /// `keeps_waiting` is dropped.
    startups: Vec<JoinHandle<Episode>>,
    keeps_waiting: Arc<()>,
}

impl Injector {
    /// Creates a fault injector for a healthy cluster. The cluster's pod at index `n - 1` must run on node `n`, and the
    /// agents must reach the API server through the proxy `gate`.
    pub(super) fn new(cluster: Cluster, gate: Gate, epoch: Instant) -> Self {
        let (started, finished, startups) = Default::default();
        Self {
            cluster,
            gate,
            epoch,
            active: Active::default(),
            started,
            finished,
            startups,
            keeps_waiting: Arc::new(()),
        }
    }

    pub(super) fn start(&mut self, fault: Fault) -> anyhow::Result<()> {
        let before = self.active.clone();
        self.active.0.push(fault);
        self.started.push(self.epoch.elapsed());
        self.apply(&before, fault).with_context(|| format!("starting {fault:?}"))?;
        match fault {
            Fault::LeasesDeleted(kind) => self.delete_leases(kind),
            Fault::AgentKilled { node, empties_run_dir: true } => {
                let directory = self.cluster.lab.run_dir(self.cluster.lab.node(node));
                fs::remove_dir_all(&directory).and_then(|()| fs::create_dir(&directory)).context("emptying the run dir")
            }
            _ => Ok(()),
        }
    }

    pub(super) fn end(&mut self, fault: Fault) -> anyhow::Result<()> {
        let before = self.active.clone();
        let index = before.0.iter().position(|active| *active == fault).context("the fault has not started")?;
        self.active.0.remove(index);
        self.apply(&before, fault).with_context(|| format!("ending {fault:?}"))?;
        self.finished.push(Episode { during: self.started.remove(index)..self.epoch.elapsed(), fault });
        Ok(())
    }

    /// Returns the periods of all completed faults and agent startups, ordered by start time.
    pub(super) fn finish(self) -> anyhow::Result<Vec<Episode>> {
        drop(self.keeps_waiting);
        let mut episodes = self.finished;
        for startup in self.startups {
            episodes.push(startup.join().map_err(|_| anyhow!("a readiness check panicked"))?);
        }
        episodes.sort_by_key(|episode| episode.during.start);
        Ok(episodes)
    }

    /// Updates the test environment after the fault `changed` has started or ended. `before` lists the faults that were
    /// active before this change.
    fn apply(&mut self, before: &Active, changed: Fault) -> anyhow::Result<()> {
        let now = self.active.clone();
        // A node boots while the switch still blocks it, and is blocked before it loses power. Otherwise, its kernel
        // would reset connections while its pod is not running.
        let nodes = (1..).take(self.cluster.lab.nodes.len());
        let booted = nodes.clone().find(|node| !before.has_power(*node) && now.has_power(*node));
        if let Some(node) = booted {
            self.record_until_ready(node, Fault::Booting(node));
            self.cluster.boot(&format!("n{node}"))?;
        }
        if now.switch_rules() != before.switch_rules() {
            let script = self.cluster.lab.run.directory().join("switch.nft");
            fs::write(&script, now.switch_rules())?;
            self.cluster.lab.lan.text(&format!("nft -f {}", script.display()))?;
        }
        for node in nodes {
            // A boot plugs the cable in.
            if now.has_carrier(node) != (before.has_carrier(node) || booted == Some(node)) {
                self.cluster.lab.set_cable(self.cluster.lab.node(node), now.has_carrier(node))?;
            }
            self.set_agent(node, before.agent(node), now.agent(node))?;
            if before.has_power(node) && !now.has_power(node) {
                let carrier = if now.has_carrier(node) { Carrier::Kept } else { Carrier::Lost };
                self.cluster.power_off(&format!("n{node}"), carrier)?;
            }
        }
        if now.api_fault() != before.api_fault() {
            self.gate.set(now.api_fault());
        }
        match changed {
            Fault::EndpointAdded(service, _) | Fault::EndpointRemoved(service, _) => {
                set_endpoints(&self.cluster, service, |node| now.is_endpoint(service, node))
            }
            Fault::ExtraService(number) if now.has(changed) => {
                self.cluster.api().apply(&objects::service(&format!("extra-{number}"))).map(drop)
            }
            Fault::ExtraService(number) => {
                self.cluster.api().delete(Kind::Service, Some(NAMESPACE), &format!("extra-{number}"))
            }
            _ => Ok(()),
        }
    }

    fn set_agent(&mut self, node: NodeNumber, before: AgentState, now: AgentState) -> anyhow::Result<()> {
        let name = format!("n{node}");
        if before != AgentState::Killed
            && let Some(status) = self.cluster.agent(&name)?.ended()?
        {
            bail!("the agent on {name} exited ({status}): {}", self.cluster.agent(&name)?.last_line());
        }
        if now == before {
            return Ok(());
        }
        if now == AgentState::Killed {
            self.cluster.agent(&name)?.kill();
            return Ok(());
        }
        if before == AgentState::Killed {
            self.record_until_ready(node, Fault::AgentStarting(node));
            self.cluster.start_agent(node, &[])?;
        }
        self.cluster.agent(&name)?.hold(now == AgentState::Stalled)
    }

    /// Records `fault` as active from now until the node's agent is ready. The startup time depends on the load on the
    /// test host, so it is measured rather than assumed.
    fn record_until_ready(&mut self, node: NodeNumber, fault: Fault) {
        let (run, epoch, start) = (self.cluster.lab.run, self.epoch, self.epoch.elapsed());
        let keeps_waiting = Arc::downgrade(&self.keeps_waiting);
        // A reboot replaces the namespace, so look it up each time.
        let is_ready = move || Namespace::find(run, &format!("n{node}")).is_some_and(|node| agent::is_ready(&node));
        self.startups.push(thread::spawn(move || {
            while keeps_waiting.strong_count() > 0 && !is_ready() {
                thread::sleep(READINESS_POLL_INTERVAL);
            }
            Episode { during: start..epoch.elapsed(), fault }
        }));
    }

    fn delete_leases(&self, kind: &str) -> anyhow::Result<()> {
        let api = self.cluster.api();
        let leases = api.list(Kind::Lease, Some(SYSTEM))?;
        let chosen = leases.iter().filter(|lease| lease["metadata"]["labels"][KIND_LABEL] == kind);
        for name in chosen.filter_map(|lease| lease["metadata"]["name"].as_str()) {
            // The allocator may have deleted the Lease since it was listed.
            if let Err(error) = api.delete(Kind::Lease, Some(SYSTEM), name)
                && api.get(Kind::Lease, Some(SYSTEM), name)?.is_some()
            {
                return Err(error);
            }
        }
        Ok(())
    }
}

/// Writes the Service's EndpointSlice. The slice lists the pod of each node for which `is_endpoint` returns true.
pub(super) fn set_endpoints(
    cluster: &Cluster,
    service: Service,
    is_endpoint: impl Fn(NodeNumber) -> bool,
) -> anyhow::Result<()> {
    let nodes = cluster.lab.nodes.iter().enumerate();
    let pods: Vec<usize> = nodes.filter(|(_, node)| is_endpoint(node.number)).map(|(index, _)| index).collect();
    cluster.set_pods(&service.name(), &pods)
}
