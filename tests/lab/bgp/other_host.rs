//! A Service that requests the IP of a LAN host, from a pool that is in the nodes' subnet and is also advertised.

use std::net::SocketAddr;

use announcer_core::names;
use anyhow::ensure;
use serde_json::json;

use super::{FETCH_TIMEOUT, WITHIN};
use crate::support::{
    bgp::{Daemon, Routed},
    cluster::pool_address,
    kube::{Kind, objects},
    lab::{
        Process, ROUTER,
        traffic::{fetch, server},
    },
    runner::Scope,
    wait::{wait_for, wait_until},
};

pub(super) fn requested(scope: &mut Scope) -> anyhow::Result<()> {
    let mut routed = Routed::new(scope.run, |cluster, far| Daemon::Bird.start(cluster, far, false), json!({}), &[])?;
    let pods = routed.cluster.add_pods(&[1, 2, 3])?;
    let (cluster, far) = (&routed.cluster, &routed.far);
    cluster.start_pool()?;
    let [taken, free] = [20, 21].map(pool_address);
    let host = cluster.lab.client();
    host.ip(&[format!("addr add {taken}/32 dev eth0"), format!("route replace {} via {ROUTER}", far.v4)])?;
    let _server = server::start(scope.run, host, "host", 80)?;
    let reaches_host =
        || Ok(fetch(&far.client, SocketAddr::from((taken, 80)), FETCH_TIMEOUT).is_ok_and(|seen| seen.pod == "host"));
    wait_for("the routed client reaches the host", WITHIN, reaches_host)?;

    let mut monitor = far.router.command("ip");
    monitor.args(["monitor", "route"]);
    let monitor = Process::start(scope.run, "routes", monitor)?;
    for (name, ip) in [("taken", taken), ("free", free)] {
        cluster.set_pods(name, &pods)?;
        let mut service = objects::service(name);
        service["spec"]["loadBalancerIP"] = ip.to_string().into();
        cluster.api().apply(&service)?;
    }
    let announced = wait_until("the Service has an Announced condition", WITHIN, || {
        let status = cluster.service_status("taken")?;
        let mut conditions = status["conditions"].as_array().into_iter().flatten();
        Ok(conditions.find(|condition| condition["type"] == names::CONDITION_ANNOUNCED).cloned())
    })?;
    routed.wait_next_hops(free.into(), &[1, 2, 3])?;
    wait_for("`ip monitor` records the free IP's route", WITHIN, || Ok(monitor.log().contains(&format!("{free} "))))?;
    ensure!(!monitor.log().contains(&format!("{taken} ")), "the host's IP had a route: {}", monitor.log());
    ensure!(announced["status"] == "False", "{announced}");
    ensure!(reaches_host()?, "the routed client no longer reaches the host");

    // The aggregate of the free IP attracts the host's packets too, so the nodes must pass them on.
    let service = json!({"addresses": ["LoadBalancerIP"], "aggregationLengthIPv4": 28});
    let spec = json!({"spec": {"advertisements": [{"advertisementType": "Service", "service": service}]}});
    cluster.api().merge(Kind::BgpAdvertisement, (None, "all"), spec, false)?;
    wait_for("the router sends the host's packets to a node", WITHIN, || {
        Ok(far.router.text(&format!("ip route get {taken}"))?.contains(" via "))
    })?;
    for _ in 0..12 {
        ensure!(reaches_host()?, "the aggregate route keeps the routed client from reaching the host");
    }

    host.ip(&[format!("addr del {taken}/32 dev eth0")])?;
    ensure!(cluster.address("taken", WITHIN)? == taken, "the Service did not get the released IP");
    routed.wait_answer(taken.into())
}
