//! Nodes without a shared L2 segment, as in a routed data center: each has its own subnet behind the router.

use std::time::Duration;

use anyhow::ensure;
use serde_json::json;

use super::WITHIN;
use crate::support::{
    bgp::{Routed, SERVICES, advertise, frr, router::Router},
    cluster::{Carrier, Cluster},
    lab::{Far, RunId, Shape, traffic::Prober},
    runner::Scope,
    wait::wait_for,
};

/// Maximum acceptable outage after a node failure.
///
/// For comparison, `announcer-tests bench routes` measures an outage of 0.5 s on an idle host. If the failure were
/// detected only when the node's heartbeat Lease expires, the outage would last 25 s.
const MAX_OUTAGE: Duration = Duration::from_secs(3);
const QUIET_PERIOD: Duration = Duration::from_secs(1);

impl Routed {
    /// Creates three nodes on separate subnets that peer with their default gateway. The client is on the LAN.
    pub(crate) fn on_subnets(run: RunId) -> anyhow::Result<Self> {
        let mut cluster = Cluster::without_agents(run, Shape::default())?;
        (1..=3).try_for_each(|node| cluster.route_node(node))?;
        let far = Far::on_lan(&cluster.lab, SERVICES)?;
        let group = "bgp listen range 10.25.160.0/20 peer-group k8s";
        let start = |cluster: &Cluster, far: &Far| Router::frr(&cluster.lab, &far.router, &frr(group)?)?.undisturbed();
        let mut routed = Self::between(cluster, far, start)?;
        let by_route = json!({"mode": "DefaultGateway", "defaultGateway": {"addressFamily": "ipv4"}});
        advertise(routed.cluster.api(), json!({"autoDiscovery": by_route}), json!({}))?;
        routed.cluster.restart_agents(&[])?;
        Ok(routed)
    }

    /// Waits until the failure detector reports every node as alive.
    pub(crate) fn wait_watched(&self) -> anyhow::Result<()> {
        self.cluster.agents.values().try_for_each(|agent| {
            wait_for("the node reports all datapaths as alive", WITHIN, || {
                let status = agent.json("status")?;
                Ok(status["nodes"]
                    .as_array()
                    .is_some_and(|nodes| nodes.iter().all(|node| node["local"]["datapath"] == "alive")))
            })
        })
    }
}

pub(super) fn dead_node(scope: &mut Scope) -> anyhow::Result<()> {
    let mut routed = Routed::on_subnets(scope.run)?;
    let to = routed.serve()?;
    routed.wait_next_hops(to.ip(), &[1, 2, 3])?;
    routed.wait_answer(to.ip())?;
    routed.wait_watched()?;
    let prober = Prober::start(&routed.far.client, to, Duration::from_millis(20), Duration::from_millis(900));
    routed.cluster.power_off("n2", Carrier::Kept)?;
    routed.wait_next_hops(to.ip(), &[1, 3])?;
    let made = prober.made();
    wait_for("new connections work again", WITHIN, || {
        Ok(prober.made() > made + 50 && prober.last_lost().is_none_or(|at| at.elapsed() > 2 * QUIET_PERIOD))
    })?;
    let requests = prober.finish()?;
    let outage = requests.longest_disruption(QUIET_PERIOD);
    eprintln!("new connections failed for {} ms", outage.as_millis());
    ensure!(outage < MAX_OUTAGE, "new connections failed for {outage:?}: {}", requests.summary());
    Ok(())
}
