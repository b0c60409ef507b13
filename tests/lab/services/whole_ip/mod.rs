//! Tests of port ranges and egress, on nodes that masquerade their pods' traffic.

mod coalesced;
mod egress;
mod port_ranges;
mod port_reuse;
mod recipes;

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use announcer_core::{names, state::Family};
use anyhow::{Context, ensure};
use serde_json::{Value, json};

use crate::support::{
    cluster::{Cluster, POOL_V6},
    kube::{
        Kind, POD_CIDRS, Rules, masquerade,
        objects::{self, NAMESPACE, State},
    },
    lab::{
        Namespace, POD_PORT, Process, RunId, Shape, client_address, lan_v6,
        traffic::{fetch, server},
    },
    runner::{Case, Scope, Suite},
    shared_cluster::FETCH_TIMEOUT,
    wait::{wait_for, wait_until},
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn cases() -> Vec<Case> {
    let shared = |name: &str, test: fn(&mut Masqueraded) -> anyhow::Result<()>| {
        Case::new(Suite::Lab, name, move |scope| test(Masqueraded::of(scope)?)).group("whole IP").limit(180)
    };
    let own = |name: &str, test: fn(&mut Scope) -> anyhow::Result<()>| Case::new(Suite::Lab, name, test).limit(240);
    vec![
        shared("whole_ip_tftp_recipe_serves_client_that_accepts_only_vip", recipes::tftp),
        shared("whole_ip_ftp_recipe_serves_passive_transfers_from_three_pods", recipes::ftp),
        shared("whole_ip_turn_recipe_relays_through_10000_ports", recipes::turn),
        shared("whole_ip_ranges_open_only_listed_ports_to_allowed_clients", port_ranges::listed_ports),
        shared("whole_ip_many_ranges_neither_block_nftables_nor_leak_pod_ip", port_ranges::many_ranges),
        shared("whole_ip_refusal_sets_condition_and_keeps_declared_ports", port_ranges::refusals),
        shared("whole_ip_egress_follows_annotation_and_unready_pods", egress::annotation_changes),
        shared("whole_ip_host_in_connected_subnet_without_vip_sees_node_ip", egress::other_subnet),
        shared("whole_ip_udp_flow_from_before_endpoint_changes_to_vip", egress::early_udp_flow),
        shared("whole_ip_end_of_egress_leaks_no_pod_ip_from_range", egress::ends_within_range).long(),
        shared("whole_ip_egress_survives_repeated_and_overlapping_faults", egress::overlapping_faults).long(),
        shared("whole_ip_egress_survives_agent_restart_and_upgrade", egress::upgrade).upgrades().long(),
        shared("whole_ip_sets_are_repaired_after_ruleset_restore", egress::restored_ruleset).long(),
        shared("whole_ip_connection_to_reserved_address_is_masqueraded", egress::reserved_destination).long(),
        // This case powers off a node, so it is the last of its group.
        shared("whole_ip_egress_survives_leader_power_loss_with_nftables", egress::power_loss),
        own("whole_ip_egress_survives_leader_power_loss_with_cilium_and_xdp", egress::power_loss_with_cilium).long(),
        own("whole_ip_only_replies_from_range_are_exempt_after_conntrack_expiry", port_ranges::late_replies).long(),
        own("whole_ip_resumed_udp_flows_are_masqueraded_after_egress_ends", egress::ends_after_idle_flow).long(),
        own("whole_ip_coalesced_responses_cross_router", coalesced::routed_node).long(),
        own("whole_ip_coalesced_responses_cross_stateful_router", coalesced::stateful_router).long(),
        own("whole_ip_coalesced_responses_cross_udp_tunnels", coalesced::udp_tunnels).long(),
        own("whole_ip_coalesced_responses_cross_ipv6_only_nodes", coalesced::ipv6_nodes).long(),
        own("whole_ip_egress_survives_ecmp_route_changes", egress::route_changes).long(),
        own("whole_ip_egress_reaches_lan_and_port_forward_behind_stateful_router", egress::stateful_router).long(),
        own("whole_ip_pods_on_two_nodes_reuse_ports_of_closed_connections", port_reuse::short_connections).long(),
        own("whole_ip_egress_is_masqueraded_after_datapath_timeout_and_cleanup", egress::datapath_timeout).long(),
    ]
}

/// A cluster whose leader, n1, has no pod. One pod is on n2, and two are on n3.
struct Masqueraded {
    outside: Outside,
    cluster: Cluster,
}

impl Masqueraded {
    fn of(scope: &mut Scope) -> anyhow::Result<&mut Self> {
        scope.shared(|scope| {
            let cluster = Cluster::without_agents(scope.run, Shape::default())?;
            cluster.lab.nodes.iter().try_for_each(|node| masquerade(node, Rules::Nftables))?;
            Self::start(cluster)
        })
    }

    fn start(mut cluster: Cluster) -> anyhow::Result<Self> {
        let blocks = json!([{"cidr": "10.25.150.192/27"}, {"cidr": POOL_V6}]);
        cluster.api().apply(&objects::pool("lan", blocks))?;
        allow_egress(&cluster, "lan", true)?;
        cluster.pin_leader("n1")?;
        cluster.restart_agents(&[])?;
        cluster.add_pods(&[2, 3, 3])?;
        let client = client_address(1);
        let outside = Outside::start(cluster.lab.run, cluster.lab.client(), [client.into(), lan_v6(client).into()])?;
        Ok(Self { outside, cluster })
    }
}

/// A host outside the cluster that runs the test server, and counts the packets that have a pod's IP as their source.
struct Outside {
    host: Namespace,
    /// The server's IPv4 and IPv6 address.
    servers: [SocketAddr; 2],
    _server: Process,
}

impl Outside {
    fn start(run: RunId, host: &Namespace, ips: [IpAddr; 2]) -> anyhow::Result<Self> {
        let [v4, v6] = POD_CIDRS;
        // When a case closes a port, the replies of its open connections are no longer translated, as for any Service.
        host.text(&format!(
            "nft table inet leaks {{ counter pods {{ }} ; chain count {{ type filter hook prerouting priority raw ; \
             tcp sport {POD_PORT} return ; udp sport {POD_PORT} return ; \
             ip saddr {v4} counter name pods ; ip6 saddr {v6} counter name pods ; }} ; }}"
        ))?;
        let server = server::start(run, host, "outside", POD_PORT)?;
        Ok(Self { host: host.clone(), servers: ips.map(|ip| (ip, POD_PORT).into()), _server: server })
    }

    /// Waits until new connections from `pod` have these IPv4 and IPv6 source addresses.
    fn wait_sources(&self, pod: &Namespace, sources: [IpAddr; 2]) -> anyhow::Result<()> {
        self.servers.into_iter().zip(sources).try_for_each(|(server, source)| wait_source(pod, server, source))
    }

    fn ensure_no_pod_ip_leaked(&self) -> anyhow::Result<()> {
        let counter = self.host.text("nft reset counter inet leaks pods")?;
        ensure!(counter.contains("packets 0 "), "packets left the cluster with a pod's IP: {counter}");
        Ok(())
    }
}

/// Waits until `server` sees `source` as the source address of new connections from `pod`.
fn wait_source(pod: &Namespace, server: SocketAddr, source: IpAddr) -> anyhow::Result<()> {
    wait_for(&format!("{} connects from {source}", pod.name()), WAIT_TIMEOUT, || {
        let seen = fetch(pod, server, FETCH_TIMEOUT)?.client.ip();
        ensure!(seen == source, "the server saw {seen}");
        Ok(true)
    })
}

fn allow_egress(cluster: &Cluster, pool: &str, is_allowed: bool) -> anyhow::Result<()> {
    cluster.api().merge(Kind::Pool, (None, pool), json!({"spec": {"allowEgress": is_allowed}}), false).map(drop)
}

/// Creates a dual-stack Service with these annotations and all pods of the cluster. Returns its IPv4 and IPv6 address.
fn serve(cluster: &Cluster, name: &str, annotations: Value) -> anyhow::Result<[IpAddr; 2]> {
    let mut service = objects::dual_stack_service(name, Family::V4);
    service["metadata"]["annotations"] = annotations;
    set_endpoints(cluster, name, State::Ready)?;
    cluster.api().apply(&service)?;
    let mut vips: [IpAddr; 2] =
        wait_until("the Service has both IPs", WAIT_TIMEOUT, || Ok(cluster.addresses(name)?.try_into().ok()))?;
    vips.sort();
    Ok(vips)
}

fn set_endpoints(cluster: &Cluster, name: &str, state: State) -> anyhow::Result<()> {
    let pods: Vec<_> = cluster.pods.iter().map(|pod| (pod, state)).collect();
    let apply = |family| cluster.api().apply(&objects::slice_of(name, &pods, family)).map(drop);
    [Family::V4, Family::V6].into_iter().try_for_each(apply)
}

fn edit(cluster: &Cluster, service: &str, patch: Value) -> anyhow::Result<()> {
    cluster.api().merge(Kind::Service, (Some(NAMESPACE), service), patch, false).map(drop)
}

/// Sets an annotation, or removes it if `value` is `None`.
fn annotate(cluster: &Cluster, service: &str, key: &str, value: Option<&str>) -> anyhow::Result<()> {
    edit(cluster, service, json!({"metadata": {"annotations": {key: value}}}))
}

/// Waits until the Service's condition `SettingsIgnored` contains `fact`, or is absent if `fact` is `None`.
fn wait_ignored(cluster: &Cluster, service: &str, fact: Option<&str>) -> anyhow::Result<()> {
    wait_for(&format!("the condition SettingsIgnored has {fact:?}"), WAIT_TIMEOUT, || {
        let status = cluster.service_status(service)?;
        let conditions = status["conditions"].as_array().context("the Service has no conditions")?;
        let ignored = conditions.iter().find(|condition| condition["type"] == names::CONDITION_SETTINGS_IGNORED);
        let is_expected = match (ignored, fact) {
            (Some(condition), Some(fact)) => condition["message"].to_string().contains(fact),
            (condition, fact) => condition.is_none() && fact.is_none(),
        };
        ensure!(is_expected, "{ignored:?}");
        Ok(true)
    })
}
