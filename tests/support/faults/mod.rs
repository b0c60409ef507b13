//! Injects the faults of a schedule into the lab, for the chaos tests and the failover benchmarks. The state of each
//! cable, node and agent follows from the set of active faults, so that faults can overlap in any order.

mod active;
mod clock;
pub(crate) mod nat_network;
mod workloads;

use std::{collections::BTreeSet, fs, time::Duration};

use announcer_core::names::{KIND_ALLOCATOR, KIND_LABEL, KIND_NODE, KIND_VIP};
use announcer_schedule::{Change, Fault, NodeId, node_name};
use anyhow::{Context, bail, ensure};
use serde_json::json;

use self::{
    active::{Active, AgentState},
    workloads::Workloads,
};
pub(crate) use self::{clock::Clock, workloads::Workload};
use crate::support::{
    cluster::{Build, Carrier, Cluster, SYSTEM},
    kube::{ApiFault, Gate, Kind},
    lab::{Far, Pod},
};

/// Timeout for an agent's graceful shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(60);
const EXCLUDE_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// Injects faults into a cluster that is healthy at first.
pub(crate) struct Injector {
    /// The proxy through which the agents reach the API server. Without one, an outage stops the API server itself, so
    /// the test cannot change objects meanwhile.
    gate: Option<Gate>,
    active: Active,
    workloads: Workloads,
    /// The nodes whose agent is the build with the next map layout.
    upgraded: BTreeSet<NodeId>,
    /// Whether a booting node needs routes to a [`Far`] client.
    pub(crate) has_far_client: bool,
}

impl Injector {
    /// Creates an injector. `services` exist already, and a schedule refers to them by their index.
    pub(crate) fn new(gate: Option<Gate>, services: Vec<Workload>) -> Self {
        Self {
            gate,
            active: Active::default(),
            workloads: Workloads::new(services),
            upgraded: BTreeSet::new(),
            has_far_client: false,
        }
    }

    /// Checks that the lab can inject a fault.
    ///
    /// # Errors
    /// Fails with the name of the most similar fault, if there is one.
    pub(crate) fn check(fault: Fault) -> anyhow::Result<()> {
        let similar = match fault {
            Fault::Pause(node) => Fault::PauseWithClockJump(node),
            Fault::SlowStart(node) | Fault::SlowReconcile(node) | Fault::FailMapWrites(node) => Fault::StallAgent(node),
            Fault::Drain(node) => Fault::Cordon(node),
            Fault::DelayWatch(node, watch) => Fault::StallWatch(node, watch),
            Fault::AddPool | Fault::EditConfiguration => bail!("only the simulator can apply `{fault}`"),
            Fault::StopBgpDaemon => bail!("only `cargo xtask bench routes` can inject `{fault}`"),
            _ => return Ok(()),
        };
        bail!("the lab cannot inject `{fault}`; the most similar fault is `{similar}`")
    }

    /// Whether the node's agent has a process.
    pub(crate) fn has_agent(&self, node: NodeId) -> bool {
        self.active.agent(node) != AgentState::Stopped
    }

    /// Whether the Service's EndpointSlice lists a pod on the node.
    pub(crate) fn has_endpoint(&self, service: usize, node: NodeId) -> bool {
        self.workloads.endpoint(&self.active, service, node).is_some()
    }

    /// Number of write requests that the agents have sent through the gate.
    pub(crate) fn api_writes(&self) -> u64 {
        self.gate.as_ref().map_or(0, Gate::writes)
    }

    /// Whether all faults that have begun have also ended.
    pub(crate) fn is_idle(&self) -> bool {
        self.active.0.is_empty()
    }

    /// Begins or ends a fault. Does not wait for a started agent to become ready.
    ///
    /// # Errors
    /// Fails if the lab cannot be changed, or if an agent has exited unexpectedly.
    pub(crate) fn apply(&mut self, cluster: &mut Cluster, change: Change) -> anyhow::Result<()> {
        Self::check(change.fault)?;
        let before = self.active.clone();
        if change.begins {
            self.active.0.push(change.fault);
        } else {
            let index = before.0.iter().position(|fault| *fault == change.fault).context("the fault has not begun")?;
            self.active.0.remove(index);
        }
        self.update(cluster, &before, change).with_context(|| format!("cannot {change}"))
    }

    fn update(&mut self, cluster: &mut Cluster, before: &Active, change: Change) -> anyhow::Result<()> {
        for node in (0..cluster.lab.nodes.len()).filter(|node| before.agent(*node) != AgentState::Stopped) {
            let agent = cluster.agent(&node_name(node))?;
            if let Some(status) = agent.ended()? {
                bail!("the agent on {} exited ({status}): {}", node_name(node), agent.last_line());
            }
        }
        // A node boots while the switch still blocks it. Otherwise, its kernel would reset connections while its pods
        // are not running.
        if before.has(change.fault) != self.active.has(change.fault) {
            self.toggle(cluster, change)?;
        }
        if self.active.switch_rules() != before.switch_rules() {
            let script = cluster.lab.run.directory().join("switch.nft");
            fs::write(&script, self.active.switch_rules())?;
            cluster.lab.lan.text(&format!("nft -f {}", script.display()))?;
        }
        for node in 0..cluster.lab.nodes.len() {
            if self.active.has_carrier(node) != before.has_carrier(node) {
                cluster.lab.set_cable(&cluster.lab.nodes[node], self.active.has_carrier(node))?;
            }
            self.update_agent(cluster, node, before.agent(node), change.fault)?;
        }
        if self.active.api_fault() != before.api_fault() {
            match (&self.gate, self.active.api_fault()) {
                (Some(gate), fault) => gate.set(fault),
                (None, ApiFault::None) => cluster.control.start_apiserver(&cluster.lab)?,
                (None, ApiFault::Refuses) => cluster.control.stop_apiserver(),
                (None, _) => bail!("the agents do not reach the API server through a gate"),
            }
        }
        if change.begins {
            delete(cluster, change.fault)?;
        }
        self.workloads.apply(cluster, &self.active, change)
    }

    /// Applies or reverts the effects that no other kind of fault has.
    fn toggle(&mut self, cluster: &mut Cluster, Change { fault, begins, .. }: Change) -> anyhow::Result<()> {
        match fault {
            Fault::PowerLoss(node) if begins => {
                let carrier = if self.active.has_carrier(node) { Carrier::Kept } else { Carrier::Lost };
                cluster.power_off(&node_name(node), carrier)?;
            }
            Fault::PowerLoss(node) => {
                // A boot plugs the cable in.
                cluster.boot(&node_name(node))?;
                if self.has_far_client {
                    Far::add_way_back(&cluster.lab.nodes[node])?;
                }
                if !self.active.has_carrier(node) {
                    cluster.lab.set_cable(&cluster.lab.nodes[node], false)?;
                }
                if self.active.has(Fault::MisrouteProbes) {
                    nat_network::connect(&cluster.lab, &cluster.lab.nodes[node])?;
                }
            }
            Fault::MisrouteProbes if begins => {
                cluster.lab.nodes.iter().try_for_each(|node| nat_network::connect(&cluster.lab, node))?;
            }
            Fault::MisrouteProbes => cluster.lab.nodes.iter().try_for_each(nat_network::disconnect)?,
            Fault::StallWatch(node, watch) => {
                let gate = self.gate.as_ref().context("the agents do not reach the API server through a gate")?;
                gate.stall_watches(cluster.lab.nodes[node].address.into(), watch, begins);
            }
            Fault::KillPods(node) => {
                let mut pods = cluster.pods.iter_mut().filter(|pod| pod.node == node_name(node));
                if begins {
                    pods.try_for_each(Pod::remove)?;
                } else {
                    pods.try_for_each(|pod| pod.start_again(&cluster.lab))?;
                }
            }
            Fault::UpgradeAgent(node) if begins => self.upgraded = &self.upgraded ^ &BTreeSet::from([node]),
            Fault::Cordon(node) => {
                let patch = json!({"spec": {"unschedulable": begins}});
                cluster.api().merge(Kind::Node, (None, &node_name(node)), patch, false)?;
            }
            Fault::Exclude(node) => {
                let patch = json!({"metadata": {"labels": {EXCLUDE_LABEL: begins.then_some("true")}}});
                cluster.api().merge(Kind::Node, (None, &node_name(node)), patch, false)?;
            }
            _ => {}
        }
        Ok(())
    }

    fn update_agent(
        &self,
        cluster: &mut Cluster,
        node: NodeId,
        before: AgentState,
        cause: Fault,
    ) -> anyhow::Result<()> {
        let (name, state) = (node_name(node), self.active.agent(node));
        let is_graceful = matches!(cause, Fault::ReplaceAgent(_) | Fault::UpgradeAgent(_));
        match (before, state) {
            _ if before == state => {}
            (AgentState::Running, AgentState::Stopped) if is_graceful => {
                let status = cluster.agent(&name)?.terminate(SHUTDOWN_TIMEOUT)?;
                ensure!(status.success(), "the agent on {name} exited with {status}");
            }
            (_, AgentState::Stopped) => cluster.agent(&name)?.kill(),
            _ => {
                if before == AgentState::Stopped {
                    let build = if self.upgraded.contains(&node) { Build::NextLayout } else { Build::Usual };
                    cluster.replace_agent(&name, build, &[])?;
                }
                cluster.agent(&name)?.hold(state == AgentState::Stalled)?;
            }
        }
        Ok(())
    }
}

/// Applies `fault` if it deletes Leases or files.
fn delete(cluster: &Cluster, fault: Fault) -> anyhow::Result<()> {
    match fault {
        Fault::DeleteVipLeases => delete_leases(cluster, KIND_VIP),
        Fault::DeleteHeartbeats => delete_leases(cluster, KIND_NODE),
        Fault::DeleteAllocatorLease => delete_leases(cluster, KIND_ALLOCATOR),
        Fault::EmptyRunDirectory(node) => {
            let directory = cluster.lab.run_dir(&cluster.lab.nodes[node]);
            fs::remove_dir_all(&directory)?;
            Ok(fs::create_dir(&directory)?)
        }
        _ => Ok(()),
    }
}

fn delete_leases(cluster: &Cluster, kind: &str) -> anyhow::Result<()> {
    let api = cluster.api();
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
