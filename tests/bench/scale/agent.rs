//! Times the stages of one agent's reconciliation.

use std::time::{Duration, Instant, UNIX_EPOCH};

use announcer::datapath::{
    self, Maps,
    sync::{Counters, Datapath, Settings},
};
use announcer_core::{
    problem::ProblemKind,
    state::{
        ClusterState, Moment,
        event::{StateEvent, WatchUpdate},
        limits::CLUSTER_PORTS,
    },
};
use announcer_ebpf::abi::{DEFAULT_FLOWS, LAYOUT_VERSION};
use announcer_node::driver::{self, Action, Driver, Input, Platform, Stage};
use anyhow::{Result, bail, ensure};

use super::{
    super::cpu,
    Row, Steps,
    cluster::{Cluster, LARGE_PORTS},
    field, pinned,
};
use crate::support::{
    datapath as lab_datapath,
    lab::{Lab, RunId, Shape},
};

/// A node with real BPF maps, which discards the driver's actions.
#[derive(Default)]
struct TimedPlatform {
    /// The finished stages of the current reconcile, each with this thread's CPU time at its end.
    stages: Vec<(Stage, Result<Duration>)>,
}

impl Platform for TimedPlatform {
    type Store = Maps;

    fn now(&self) -> Moment {
        Moment(datapath::monotonic())
    }

    fn uptime(&self) -> Duration {
        datapath::monotonic()
    }

    fn unix_time(&self) -> Duration {
        UNIX_EPOCH.elapsed().unwrap_or_default()
    }

    fn perform(&mut self, action: Action, _: &ClusterState) {
        if let Action::RecordDuration(stage, _) = action {
            self.stages.push((stage, cpu::time_here()));
        }
    }
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1_000.0
}

/// Times one iteration of the agent's event loop. `events` must cause an immediate reconcile.
fn time_iteration(driver: &mut Driver<TimedPlatform>, events: Vec<StateEvent>) -> Result<Steps> {
    driver.platform_mut().stages.clear();
    let (begun, started) = (Instant::now(), cpu::time_here()?);
    for event in events {
        driver.handle(Input::State(event), driver.platform().now());
    }
    let folded = cpu::time_here()?;
    driver.poll(driver.platform().now());
    let (clock, finished) = (millis(begun.elapsed()), cpu::time_here()?);
    let (stages, problems) = (&driver.platform().stages, driver.problems());
    let [(Stage::Plan, Ok(planned)), (Stage::WriteMaps { writes: Some(1..) }, Ok(written)), _] = stages[..] else {
        bail!("nothing was written: {stages:?}, {problems:?}");
    };
    for problem in problems {
        ensure!(!matches!(problem.kind, ProblemKind::MapFull | ProblemKind::ForwardingRefused), "{}", problem.message);
    }
    Ok(Steps {
        clock,
        fold: millis(folded - started),
        plan: millis(planned - folded),
        write: millis(written - planned),
        publish: millis(finished - written),
    })
}

/// Measures the first node's agent in a cluster of this size, from a cold start.
pub(super) fn measure(nodes: u8, services: u32, changes: u32) -> Result<Row> {
    let cluster = Cluster { nodes, services };
    let lab = Lab::new(RunId::new(std::process::id(), 1), Shape { nodes: 1, clients: 1 })?;
    let node = lab.node(1);
    let settings = Settings { flows: DEFAULT_FLOWS, ..lab_datapath::settings(&lab, node) };
    let bpffs = settings.bpffs.clone();
    let mut forwarder = Datapath::open(settings)?;
    let link = super::cluster::widened(lab_datapath::link(node)?);
    node.namespace.run(|| forwarder.attach(&link))?;
    let settings = driver::Settings {
        node_name: node.name.clone(),
        datapath_timeout: Duration::from_secs(600),
        max_flows: DEFAULT_FLOWS,
        ..driver::Settings::default()
    };
    let mut driver = Driver::new(settings, forwarder.map_sync, TimedPlatform::default());
    let sync = time_iteration(&mut driver, cluster.lists(link))?;
    // The node has become ready, which causes another full reconcile.
    driver.poll(driver.platform().now());
    let mut steps = Vec::new();
    for change in 0..changes {
        // Spread the changes evenly across the Services.
        let (name, mut slice) = cluster.slice((change + 1) * (services / (changes + 1)));
        slice.endpoints.pop();
        steps.push(time_iteration(&mut driver, vec![StateEvent::EndpointSlices(WatchUpdate::Apply(name, slice))])?);
    }
    steps.sort_by(|a, b| a.clock.total_cmp(&b.clock));
    let counters = Counters::read(driver.maps())?;
    let memory = field("/proc/self/status", "RssAnon:")? << 10;
    let spec_change = time_iteration(&mut driver, cluster.change_spec())?;
    let mut rollout = None;
    if services + u32::from(LARGE_PORTS) <= CLUSTER_PORTS {
        time_iteration(&mut driver, cluster.add_large_service())?;
        rollout = Some(time_iteration(&mut driver, vec![cluster.large_slice(2)])?);
    }
    Ok(Row {
        nodes,
        services,
        endpoints: cluster.endpoints(),
        sync,
        changes: steps,
        spec_change,
        rollout,
        tables: counters.tables,
        slots: counters.slots[0],
        maps: pinned(&bpffs.join(format!("v{LAYOUT_VERSION}")))?,
        memory,
    })
}
