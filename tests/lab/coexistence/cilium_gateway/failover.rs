//! Tests that connections to a Cilium Gateway survive changes of the leader, the routes and the set of nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use announcer_core::{names, state::Family};
use anyhow::ensure;
use serde_json::{Value, json};

use super::{Slice, TIMEOUT, gateway_labels};
use crate::{
    lab::{diagnosis::explain, services::ipv6::addresses},
    support::{
        bgp::{Routed, frr, router::Router},
        cluster::{Carrier, Cluster, POOL_V6, cilium},
        kube::{
            Kind,
            objects::{self, NAMESPACE},
        },
        lab::{
            Far, Namespace, Process, Shape,
            traffic::{Held, download, fetch},
        },
        runner::Scope,
        shared_cluster::FETCH_TIMEOUT,
        wait::wait_for,
    },
};

pub(super) const NAME: &str = "cilium-gateway-home";
pub(super) const PORT: u16 = 80;
/// Number of connections in each IP family.
const CONNECTIONS: usize = 1_000;
const MESSAGE_INTERVAL: Duration = Duration::from_secs(2);

/// The Envoy of each node, by node number.
type Envoys = BTreeMap<u8, Process>;

/// Creates a dual-stack Gateway with Envoy on nodes 1 and 2. Node 3 has the redirect rules, but its Envoy is down.
fn create(cluster: &Cluster, annotations: Value) -> anyhow::Result<(Vec<IpAddr>, Envoys)> {
    cluster.lab.nodes.iter().try_for_each(|node| cilium::redirect(node, PORT))?;
    let start = |number| Ok((number, cilium::start_envoy(cluster.lab.run, cluster.lab.node(number))?));
    let envoys = (1..=2).map(start).collect::<anyhow::Result<Envoys>>()?;
    Ok((create_service(cluster, annotations)?, envoys))
}

/// Creates the Service of a dual-stack Gateway, and returns its VIPs.
pub(super) fn create_service(cluster: &Cluster, annotations: Value) -> anyhow::Result<Vec<IpAddr>> {
    let mut service = objects::dual_stack_service(NAME, Family::V4);
    (service["metadata"]["labels"], service["metadata"]["annotations"]) = (gateway_labels("home"), annotations);
    service["spec"]["ports"] = json!([{"name": "port-80", "protocol": "TCP", "port": PORT}]);
    cluster.api().apply(&service)?;
    Slice::Linked.write(cluster, NAME, gateway_labels("home"))?;
    addresses(cluster, NAME)
}

/// Waits until new connections to each VIP succeed and reach exactly these nodes, which must see the client's source IP.
pub(super) fn wait_balanced(client: &Namespace, vips: &[IpAddr], nodes: &[&str]) -> anyhow::Result<()> {
    let own_addresses = client.text("ip address")?;
    vips.iter().try_for_each(|vip| {
        wait_for(&format!("connections to {vip} reach {nodes:?}"), TIMEOUT, || {
            let mut reached = BTreeSet::new();
            for _ in 0..40 {
                let response = fetch(client, SocketAddr::new(*vip, PORT), FETCH_TIMEOUT)?;
                ensure!(own_addresses.contains(&format!(" {}/", response.client.ip())), "Envoy saw {response:?}");
                reached.insert(response.pod);
            }
            ensure!(reached.iter().eq(nodes), "they reach {reached:?}");
            Ok(true)
        })
    })
}

fn hold(client: &Namespace, vips: &[IpAddr], count: usize) -> anyhow::Result<Vec<Held>> {
    vips.iter().map(|vip| Held::open(client, SocketAddr::new(*vip, PORT), count, MESSAGE_INTERVAL)).collect()
}

/// Waits until every connection has completed an exchange that began after this call.
fn wait_exchanges<'h>(held: impl IntoIterator<Item = &'h Held>) -> anyhow::Result<()> {
    let before: Vec<_> = held.into_iter().map(|held| (held, held.progress())).collect();
    wait_for("every connection exchanges messages", 3 * TIMEOUT, || {
        let counts = before.iter().flat_map(|(held, before)| held.progress().into_iter().zip(before));
        let stalled = counts.filter(|(now, before)| *now < **before + 2).count();
        ensure!(stalled == 0, "{stalled} connections have stalled");
        Ok(true)
    })
}

/// Closes the connections, and checks that only those to the node `lost` have broken. Returns the number of the others.
fn finish(held: Vec<Held>, lost: &str) -> anyhow::Result<usize> {
    let mut intact = 0;
    for held in held {
        held.give_up(&[lost.to_owned()]);
        let report = held.finish()?;
        let broken = report.broken_but_for(&[lost]);
        ensure!(broken.is_empty(), "{} connections broke, such as: {}", broken.len(), broken[0]);
        ensure!(!report.whole.is_empty(), "all connections were on {lost}");
        intact += report.whole.values().sum::<usize>();
    }
    Ok(intact)
}

pub(super) fn over_l2(scope: &mut Scope, flags: &'static [&'static str]) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape::default())?;
    cluster.set_flags(flags)?;
    cluster.start()?;
    cluster.api().apply(&objects::pool("lan-v6", json!([{"cidr": POOL_V6}])))?;
    cluster.pin_leader("n1")?;
    let (vips, mut envoys) = create(&cluster, json!({names::FORWARDING_ANNOTATION: "passthrough"}))?;
    cluster.move_leader(&vips, "n1")?;
    let client = cluster.lab.client();

    // The datapath has no flow entries for connections from passthrough mode, as for those from before a migration.
    wait_balanced(client, &vips, &["n1"])?;
    let untracked = hold(client, &vips, 50)?;
    let default_mode = json!({"metadata": {"annotations": {names::FORWARDING_ANNOTATION: null}}});
    cluster.api().merge(Kind::Service, (Some(NAMESPACE), NAME), default_mode, false)?;
    wait_balanced(client, &vips, &["n1", "n2"])?;
    let held = hold(client, &vips, CONNECTIONS)?;

    envoys.insert(3, cilium::start_envoy(scope.run, cluster.lab.node(3))?);
    wait_balanced(client, &vips, &["n1", "n2", "n3"])?;
    wait_exchanges(held.iter().chain(&untracked))?;
    cluster.move_leader(&vips, "n2")?;
    wait_exchanges(held.iter().chain(&untracked))?;
    for vip in &vips {
        let transfer = download(client, SocketAddr::new(*vip, PORT), 2_000_000)?;
        ensure!(transfer.sent == transfer.received, "{transfer:?}");
    }

    cluster.power_off("n2", Carrier::Kept)?;
    envoys.remove(&2);
    wait_balanced(cluster.lab.client(), &vips, &["n1", "n3"])?;
    finish(untracked, "n2")?;
    scope.note(format!(
        "{} of {} connections were not on the lost node, and none broke",
        finish(held, "n2")?,
        2 * CONNECTIONS
    ));
    Ok(())
}

pub(super) fn explained(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = Cluster::new(scope.run, Shape::default())?;
    cluster.api().apply(&objects::pool("lan-v6", json!([{"cidr": POOL_V6}])))?;
    let (vips, _envoys) = create(&cluster, json!({}))?;
    // A node without Envoy would make the Service degraded.
    let _third_envoy = cilium::start_envoy(cluster.lab.run, cluster.lab.node(3))?;
    cluster.move_leader(&vips, "n1")?;
    wait_balanced(cluster.lab.client(), &vips, &["n1", "n2", "n3"])?;
    for vip in &vips {
        explain::expect(&cluster, "n3", &[&vip.to_string()], explain::WORKS, "datapath/Delivered Envoy n1 n2")?;
    }
    let firewall = format!("type filter hook input priority 0 ; tcp dport {PORT} drop ;");
    cluster.lab.node(2).namespace.text(&format!("nft table inet firewall {{ chain input {{ {firewall} }} ; }}"))?;
    explain::expect(&cluster, "n3", &[&vips[0].to_string()], explain::BROKEN, "connection/ProxyUnresponsive n2")
}

pub(super) fn over_bgp(scope: &mut Scope) -> anyhow::Result<()> {
    let start = |cluster: &Cluster, far: &Far| {
        Router::frr(&cluster.lab, &far.router, &frr("neighbor k8s bfd 3 300 300")?)?.undisturbed()
    };
    let mut routed = Routed::new(scope.run, start, json!({"bfd": {"enabled": true}}), &[])?;
    // Disable L2 announcements.
    let silent =
        json!({"kind": "L2AnnouncementPolicy", "metadata": {"name": "silent"}, "spec": {"loadBalancerIPs": false}});
    routed.cluster.api().apply(&silent)?;
    let (vips, mut envoys) = create(&routed.cluster, json!({}))?;
    let wait_routes =
        |routed: &Routed, nodes: &[u8]| vips.iter().try_for_each(|vip| routed.wait_next_hops(*vip, nodes));
    let exclude = |routed: &Routed, value: Value| {
        let labels =
            json!({"metadata": {"labels": {"node.kubernetes.io/exclude-from-external-load-balancers": value}}});
        routed.cluster.api().merge(Kind::Node, (None, "n3"), labels, false)
    };
    exclude(&routed, "".into())?;
    wait_routes(&routed, &[1, 2])?;
    wait_balanced(&routed.far.client, &vips, &["n1", "n2"])?;
    let held = hold(&routed.far.client, &vips, CONNECTIONS)?;

    // The node joins first as a next hop, and then with its Envoy.
    exclude(&routed, Value::Null)?;
    wait_routes(&routed, &[1, 2, 3])?;
    wait_exchanges(&held)?;
    envoys.insert(3, cilium::start_envoy(scope.run, routed.cluster.lab.node(3))?);
    wait_balanced(&routed.far.client, &vips, &["n1", "n2", "n3"])?;
    wait_exchanges(&held)?;
    // The path to the client has a smaller MTU, and the router may send its ICMP errors to any node.
    for vip in vips.iter().cycle().take(16) {
        let transfer = download(&routed.far.client, SocketAddr::new(*vip, PORT), 200_000)?;
        ensure!(transfer.sent == transfer.received, "{transfer:?}");
    }

    routed.cluster.power_off("n2", Carrier::Kept)?;
    envoys.remove(&2);
    wait_routes(&routed, &[1, 3])?;
    wait_balanced(&routed.far.client, &vips, &["n1", "n3"])?;
    scope.note(format!(
        "{} of {} connections were not on the lost node, and none broke",
        finish(held, "n2")?,
        2 * CONNECTIONS
    ));
    Ok(())
}
