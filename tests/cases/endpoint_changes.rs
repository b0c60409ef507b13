//! Tests adding and removing endpoints while traffic is flowing.

use std::time::Duration;

use announcer_ebpf::abi::UDP_TIMEOUT_MS;
use anyhow::ensure;

use super::shared_cluster::{Served, outcome};
use crate::{
    lab::traffic::{Held, UdpStream},
    runner::{Case, Scope, Suite},
    wait::wait_for,
};

pub(super) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "new_connections_use_current_endpoints_after_scaling", add_and_remove),
        Case::new(Suite::Lab, "500_connections_survive_endpoint_changes_on_other_nodes", hold).limit(120),
        Case::new(Suite::Lab, "service_without_endpoints_recovers_when_pods_are_added", no_pods),
    ]
    .into_iter()
    .map(|case| case.group("serving"))
    .chain([Case::new(Suite::Lab, "active_udp_flows_keep_their_pods_beyond_idle_timeout", calls).limit(240).long()])
    .collect()
}

fn add_and_remove(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    let added = served.cluster.add_pods(&[2])?;
    served.cluster.set_pods("web", &[&[0, 1, 2], added.as_slice()].concat())?;
    served.wait_pods(&["p1-1", "p2-1", "p2-2", "p3-1"])?;
    served.cluster.set_pods("web", &[0, 2, added[0]])?;
    served.wait_pods(&["p1-1", "p2-2", "p3-1"])?;
    served.cluster.set_pods("web", &[0, 1, 2])?;
    served.wait_pods(&["p1-1", "p2-1", "p3-1"])?;
    served.cluster.pods.remove(added[0]).stop()
}

fn hold(scope: &mut Scope) -> anyhow::Result<()> {
    const CONNECTIONS: usize = 500;
    let served = Served::of(scope)?;
    let added = served.cluster.add_pods(&[1, 2, 3, 3])?;
    served.cluster.set_pods("web", &[0, 1])?;
    served.wait_pods(&["p1-1", "p2-1"])?;
    let held = Held::open(served.cluster.lab.client(), served.http(), CONNECTIONS, Duration::from_millis(500))?;
    // Pods 0 and 1 keep their connections; the third node joins, leaves and comes back, and so do second pods.
    for others in [
        vec![2],
        vec![2, added[2]],
        vec![added[0], added[3]],
        vec![],
        vec![2, added[1]],
        vec![added[2], added[3]],
        vec![2],
    ] {
        let now = [&[0, 1], others.as_slice()].concat();
        served.cluster.set_pods("web", &now)?;
        let names: Vec<&str> = now.iter().map(|at| served.cluster.pods[*at].name.as_str()).collect();
        served.wait_pods(&names)?;
    }
    let report = held.finish()?;
    let handed: u64 =
        served.cluster.agents.values().map(|a| outcome(a, "handover_forwarded")).sum::<anyhow::Result<_>>()?;
    eprintln!("{:?} whole, {} exchanges, {handed} packets handed over", report.whole, report.exchanged);
    ensure!(handed > 0, "no packet was handed over, so the changes did not put the connections to the test");
    ensure!(report.broken.is_empty(), "{} of {CONNECTIONS} broken: {:#?}", report.broken.len(), report.broken);
    served.cluster.set_pods("web", &[0, 1, 2])?;
    served.cluster.pods.drain(added[0]..).try_for_each(crate::lab::Pod::stop)
}

fn calls(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    served.cluster.set_pods("web", &[0])?;
    served.wait_pods(&["p1-1"])?;
    let start = |_| UdpStream::start(served.cluster.lab.client(), served.dns(), Duration::from_millis(500));
    let calls: Vec<_> = (0..40).map(start).collect();
    for (pods, names) in [(&[0, 1][..], &["p1-1", "p2-1"][..]), (&[0, 1, 2], &["p1-1", "p2-1", "p3-1"])] {
        served.cluster.set_pods("web", pods)?;
        served.wait_pods(names)?;
    }
    // A real sleep is needed, because the timeout is under test.
    std::thread::sleep(Duration::from_millis(UDP_TIMEOUT_MS + 30_000));
    for call in calls {
        let report = call.finish()?;
        ensure!(report.pods.len() == 1 && report.lost.is_empty(), "{report:?}");
    }
    Ok(())
}

fn no_pods(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    served.cluster.set_pods("web", &[])?;
    wait_for("connections fail", Duration::from_secs(10), || Ok(served.fetch().is_err()))?;
    served.cluster.set_pods("web", &[0, 1, 2])?;
    served.wait_pods(&["p1-1", "p2-1", "p3-1"])
}
