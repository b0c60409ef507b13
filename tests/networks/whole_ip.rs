//! The last step of the twin test: traffic that works to a declared port must also work to a port in a range, and in the
//! opposite direction with egress.

use std::{net::IpAddr, time::Duration};

use announcer_core::names::{EGRESS_ANNOTATION, PORTS_ANNOTATION};
use anyhow::{Context, ensure};
use serde_json::json;

use super::{
    Combination,
    dimensions::{BGP, IPV6, client, topology},
    traffic::{Server, TCP_TIMEOUT, Traffic},
    twins::{Pair, Twins},
};
use crate::{
    kube::{Kind, objects::NAMESPACE},
    lab::{
        Namespace, POD_PORT,
        traffic::{fetch, server},
    },
    wait::wait_for,
};

/// Maximum time until an annotation takes effect and path MTUs are known.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Annotates the Services in `working`, and repeats their traffic.
pub(super) fn check(twins: &Twins, combination: Combination, working: &[(Traffic, Pair)]) -> anyhow::Result<()> {
    let (api, client) = (twins.cluster.api(), twins.cluster.lab.client());
    let pools: &[&str] = if combination.has(BGP) { &["routed"] } else { &["lan", "lan-v6"] };
    for pool in pools {
        api.merge(Kind::Pool, (None, pool), json!({"spec": {"allowEgress": true}}), false)?;
    }
    let _server = server::start(twins.cluster.lab.run, client, "outside", POD_PORT)?;
    let annotations = json!({"metadata": {"annotations": {PORTS_ANNOTATION: "8000-9000", EGRESS_ANNOTATION: "true"}}});
    // The pod is on n3, whose next hop is another node in this topology. Egress does not apply to such packets.
    let has_egress = !combination.has(topology::NAT_NODE);
    let outside = client_ip(client, combination.has(IPV6))?;
    for (traffic, pair) in working {
        let pod = &twins.cluster.pods[pair.last_pod].namespace;
        if *traffic == Traffic::ShortTcp {
            api.merge(Kind::Service, (Some(NAMESPACE), pair.name), annotations.clone(), false)?;
        }
        // Packets from a VPN that ends on a node bypass the datapath.
        if !combination.has(client::VPN) {
            wait_working(*traffic, client, pair.service).with_context(|| format!("port range of {}", pair.name))?;
        }
        if has_egress {
            wait_working(*traffic, pod, outside).with_context(|| format!("egress of {}", pair.name))?;
            let seen = fetch(pod, (outside, POD_PORT).into(), TCP_TIMEOUT)?.client.ip();
            ensure!(twins.cluster.addresses(pair.name)? == [seen], "a pod of {} has the source IP {seen}", pair.name);
        }
    }
    Ok(())
}

fn wait_working(traffic: Traffic, from: &Namespace, to: IpAddr) -> anyhow::Result<()> {
    wait_for(&format!("{traffic:?} to {to} works"), WAIT_TIMEOUT, || {
        let trial = traffic.try_one(from, Server::untranslated(to));
        ensure!(trial.works(), "{trial}");
        Ok(true)
    })
}

/// Returns the client's address, which depends on the combination.
fn client_ip(client: &Namespace, is_ipv6: bool) -> anyhow::Result<IpAddr> {
    let listed = client.text("ip -brief addr show scope global")?;
    let mut ips = listed.split_whitespace().filter_map(|word| word.split_once('/')?.0.parse::<IpAddr>().ok());
    ips.find(|ip| ip.is_ipv6() == is_ipv6).context("the client has no address")
}
