//! Checks that `announcer explain` diagnoses realistic misconfigurations of objects, nodes and the LAN.

use std::{net::Ipv4Addr, time::Duration};

use announcer_core::names;
use serde_json::{Value, json};

use super::explain::{self, BROKEN, Dropping, INCONCLUSIVE, WORKS, expect};
use crate::support::{
    cluster::{Cluster, pool_address},
    kube::{
        Kind,
        objects::{self, NAMESPACE, State},
    },
    lab::{
        Namespace, Shape, client_address,
        foreign::{Foreign, Place},
        traffic, wire,
    },
    runner::{Case, Scope, Suite},
    shared_cluster::Served,
    wait::wait_for,
};

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "explain_reports_misconfigured_objects", in_objects).long(),
        Case::new(Suite::Lab, "explain_reports_node_and_lan_faults", on_nodes).long(),
    ]
    .into_iter()
    .map(|case| case.group("explain").limit(180))
    .chain([Case::new(Suite::Lab, "explain_reports_missing_pool_and_xdp_attach_failure", on_a_lone_node)
        .long()
        .limit(120)])
    .collect()
}

/// Tests `explain` on a new single-node installation. The cluster has no IP pool, and another program occupies the
/// node's XDP hook.
fn on_a_lone_node(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 1, clients: 1 })?;
    let _other = Foreign::attach(&cluster.lab.node(1).namespace, "eth0", Place::Xdp)?;
    cluster.start_agent(1, &["--attach-mode", "native"])?;
    cluster.api().apply(&objects::service("web"))?;
    expect(&cluster, "n1", &["default/web:80"], BROKEN, "address/AddressRefused LoadBalancerIPPool")?;
    cluster.start_pool()?;
    let occupied = "address/AddressPending n1 eth0 XDP foreign";
    expect(&cluster, "n1", &["default/web:80"], BROKEN, occupied)
}

/// Builds a Service with additional metadata and spec fields.
fn service(name: &str, metadata: Value, spec: Value) -> Value {
    let mut service = objects::service(name);
    for (part, fields) in [("metadata", metadata), ("spec", spec)] {
        for (key, value) in fields.as_object().into_iter().flatten() {
            service[part][key] = value.clone();
        }
    }
    service
}

fn in_objects(scope: &mut Scope) -> anyhow::Result<()> {
    let scope_directory = scope.run.directory();
    let Served { cluster, vip } = &*Served::of(scope)?;
    let api = cluster.api();
    let node = cluster.agents.keys().next().map_or("", String::as_str);
    let (elsewhere, taken) = (Ipv4Addr::new(203, 0, 113, 7), json!({names::IPS_ANNOTATION: vip.to_string()}));
    // Services with this label use a separate pool, whose only IP is outside the node subnets.
    let lonely = |operator: &str| json!({"matchExpressions": [{"key": "lonely", "operator": operator}]});
    let pools = api.list(Kind::Pool, None)?;
    for pool in pools.iter().filter_map(|pool| pool["metadata"]["name"].as_str()) {
        api.merge(Kind::Pool, (None, pool), json!({"spec": {"serviceSelector": lonely("DoesNotExist")}}), false)?;
    }
    let labels = json!({"labels": {"lonely": "yes"}});
    let expect_of = |name: &str, text: &str| expect(cluster, node, &[&format!("{NAMESPACE}/{name}")], BROKEN, text);

    api.apply(&service("one", labels.clone(), json!({})))?;
    expect_of("one", "address/AddressRefused LoadBalancerIPPool select")?;
    let block = json!({"start": elsewhere.to_string(), "stop": elsewhere.to_string()});
    api.apply(&objects::pool_with("far", block, json!({"serviceSelector": lonely("Exists")})))?;
    cluster.set_pods("one", &[0])?;
    let outside = format!("health/OutsideNodeSubnets {elsewhere}");
    expect(cluster, node, &["default/one"], INCONCLUSIVE, &outside)?;
    api.apply(&service("two", labels, json!({})))?;
    expect_of("two", "address/AddressRefused OutOfIPs far IPv4")?;
    api.apply(&service("greedy", json!({"annotations": taken}), json!({})))?;
    expect_of("greedy", "address/AddressRefused default/web")?;

    // Two allocators both handle a Service without a class, and the other one writes last.
    api.apply(&service("both", json!({}), json!({"loadBalancerClass": null})))?;
    cluster.address("both", Duration::from_secs(20))?;
    let mark = json!({"annotations": {"metallb.io/ip-allocated-from-pool": "theirs"}});
    let theirs = json!({"metadata": mark, "status": {"loadBalancer": {"ingress": [{"ip": pool_address(41)}]}}});
    api.merge(Kind::Service, (Some(NAMESPACE), "both"), theirs, true)?;
    expect_of("both", &format!("address/ForeignAddress {} default/both", pool_address(41)))?;

    // An allocator that ignores the class keeps overwriting the status.
    api.apply(&objects::service("contested"))?;
    let overwritten = json!({"status": {"loadBalancer": {"ingress": [{"ip": elsewhere}]}}});
    for _ in 0..2 {
        wait_for("announcer restores its IP", Duration::from_secs(30), || {
            Ok(cluster.addresses("contested")?.first().is_some_and(|address| *address != elsewhere))
        })?;
        api.merge(Kind::Service, (Some(NAMESPACE), "contested"), overwritten.clone(), true)?;
    }
    expect_of("contested", "address/CompetingAllocator default/contested")?;

    // Another allocator's Service, before and after it is assigned an IP.
    api.apply(&service("foreign", json!({}), json!({"loadBalancerClass": "example.com/other"})))?;
    expect_of("foreign", "address/UnknownClass example.com/other")?;
    let status = json!({"status": {"loadBalancer": {"ingress": [{"ip": pool_address(40).to_string()}]}}});
    api.merge(Kind::Service, (Some(NAMESPACE), "foreign"), status, true)?;
    expect_of("foreign", "address/ForeignAddress")?;
    let gateway = json!({"labels": {"gateway.networking.k8s.io/gateway-name": "home"}});
    let cluster_ip = json!({"type": "ClusterIP", "loadBalancerClass": null, "allocateLoadBalancerNodePorts": null});
    api.apply(&service("cilium-gateway-home", gateway, cluster_ip))?;
    expect_of("cilium-gateway-home", "address/GatewayNotLoadBalancer GatewayClass")?;

    let policy = |spec: Value| api.merge(Kind::Policy, (None, "all"), json!({"spec": spec}), false);
    policy(json!({"loadBalancerIPs": false}))?;
    expect_of("web", "health/NotAnnounced loadBalancerIPs")?;
    // The IP is still advertised over BGP, by the nodes' own routing daemons.
    let all = json!({"advertisements": [{"advertisementType": "Service"}]});
    api.apply(&json!({"kind": "BGPRouteAdvertisement", "metadata": {"name": "all"}, "spec": all}))?;
    api.apply(&json!({"kind": "BGPClusterConfig", "metadata": {"name": "all"}, "spec": {"addressesOnLink": true}}))?;
    expect(cluster, node, &["default/web"], INCONCLUSIVE, &format!("connection/BgpOnly {vip}"))?;
    let rules =
        cluster.lab.nodes.iter().map(|node| Dropping::new(&node.namespace, "ip", "tcp dport != 6443 ct state new"));
    let rules = rules.collect::<anyhow::Result<Vec<_>>>()?;
    expect_of("web", "connection/NoReplyFromPod")?;
    rules.into_iter().try_for_each(Dropping::remove)?;
    api.delete(Kind::BgpCluster, None, "all")?;
    api.delete(Kind::BgpAdvertisement, None, "all")?;
    policy(json!({"loadBalancerIPs": true, "nodeSelector": {"matchLabels": {"role": "egde"}}}))?;
    expect_of("web", "health/NotAnnounced n1 nodeSelector")?;
    policy(json!({"nodeSelector": null, "interfaces": ["^enp.*"]}))?;
    expect_of("web", "health/NotAnnounced interface")?;
    policy(json!({"interfaces": null}))?;

    // No endpoints.
    let gateway = json!({"labels": {"gateway.networking.k8s.io/gateway-name": "home"}});
    api.apply(&service("gateway", gateway, json!({})))?;
    expect_of("gateway", "endpoints/NoEndpoints Gateway home")?;
    api.apply(&service("typo", json!({}), json!({"selector": {"app": "wbe"}})))?;
    expect_of("typo", "endpoints/NoEndpoints selector default/typo")?;
    // The only pod is on a node without announcer, which cannot become the leader.
    api.apply(&service("local", json!({}), json!({"externalTrafficPolicy": "Local"})))?;
    let mut slice = objects::slice("local", &[(&cluster.pods[0], State::Ready)]);
    slice["endpoints"][0]["nodeName"] = "n9".into();
    api.apply(&slice)?;
    expect_of("local", "health/NotAnnounced externalTrafficPolicy")?;

    // Wrong client or target.
    for from in [cluster.pods[0].address, cluster.lab.node(2).address] {
        let from_inside = &["default/web:80", "--from", &from.to_string()];
        expect(cluster, node, from_inside, BROKEN, "client/InClusterClient")?;
    }
    let host = json!({"metadata": {"annotations": {"external-dns.alpha.kubernetes.io/hostname": "web.home.lan"}}});
    api.merge(Kind::Service, (Some(NAMESPACE), "web"), host, false)?;
    let (hosts, old) = (scope_directory.join("hosts"), pool_address(29));
    std::fs::write(&hosts, format!("{old} web.home.lan\n"))?;
    let elsewhere = format!("target/DnsMismatch web.home.lan {old} default/web {vip}");
    explain::expect_of(&["web.home.lan"], BROKEN, &elsewhere, || {
        cluster.agents[node].exec_with_hosts(&hosts, &["explain", "--output", "json", "web.home.lan"])
    })?;

    for name in
        ["one", "two", "greedy", "both", "contested", "foreign", "cilium-gateway-home", "gateway", "typo", "local"]
    {
        api.delete(Kind::Service, Some(NAMESPACE), name)?;
    }
    api.delete(Kind::Pool, None, "far")
}

fn on_nodes(scope: &mut Scope) -> anyhow::Result<()> {
    let served = &*Served::of(scope)?;
    let (vip, cluster) = (served.vip, &served.cluster);
    let leader = cluster.leader(vip)?;
    let others: Vec<&str> = cluster.agents.keys().map(String::as_str).filter(|node| *node != leader).collect();
    let [observer, third] = others[..] else { anyhow::bail!("{others:?}") };
    let expect = |code: i32, text: &str| expect(cluster, observer, &["default/web:80"], code, text);
    let on_third = &cluster.node(third)?.namespace;
    expect(WORKS, "connection/Connected")?;

    // Strict rp_filter is harmless while routing is symmetric.
    on_third.sysctl("ipv4/conf/eth0/rp_filter", "1")?;
    on_third.ip(&["link set eth0 mtu 1400".to_owned()])?;
    expect(BROKEN, &format!("mtu/MtuMismatch {third} 1400"))?;
    on_third.ip(&["link set eth0 mtu 1500".to_owned()])?;

    // This node routes one client through another interface.
    let client = client_address(1).to_string();
    let way = format!("route add {client}/32 dev storage");
    let link = ["link add storage type veth peer name far", "link set far up", "link set storage up", &way];
    on_third.ip(&link.map(str::to_owned))?;
    let arguments = ["explain", "--output", "json", "default/web:80", "--from", &client];
    explain::expect_of(&arguments, BROKEN, "client/StrictRpFilter eth0", || {
        for _ in 0..12 {
            let _may_fail = traffic::fetch(cluster.lab.client(), served.http(), Duration::from_millis(100));
        }
        cluster.agents[observer].exec(&arguments)
    })?;
    on_third.ip(&["link del storage".to_owned()])?;
    // rp_filter is still strict, but must not be blamed for this fault.
    let rule = Dropping::new(on_third, "ip", "tcp dport != 6443 ct state new")?;
    expect(BROKEN, "connection/NoReplyFromPod ForwardingBlocked")?;
    rule.remove()?;
    on_third.sysctl("ipv4/conf/eth0/rp_filter", "0")?;

    // The agent hangs while its datapath keeps forwarding.
    cluster.agents[third].hold(true)?;
    let unseen = expect(INCONCLUSIVE, &format!("nodes/AgentDown {third}"));
    cluster.agents[third].hold(false)?;
    unseen?;

    // Another host on the LAN has the VIP, from static configuration or DHCP.
    let client: &Namespace = cluster.lab.client();
    client.ip(&[format!("addr add {vip}/32 dev eth0")])?;
    let mac = wire::own_mac(client)?;
    let found = expect(BROKEN, &format!("AddressConflict {mac}"));
    client.ip(&[format!("addr del {vip}/32 dev eth0")])?;
    found
}
