//! `announcer explain` names causes that are made as they come about in people's clusters: by objects, on a node, and on the LAN.

use std::{net::Ipv4Addr, time::Duration};

use announcer_core::names;
use serde_json::{Value, json};

use super::{
    explain::{self, BROKEN, Dropping, UNSEEN, WORKS, expect},
    shared_cluster::Served,
};
use crate::{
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
    wait::wait_for,
};

pub(super) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "explain_names_what_is_wrong_with_objects", in_objects),
        Case::new(Suite::Lab, "explain_names_what_is_wrong_on_a_node_or_the_lan", on_nodes),
    ]
    .into_iter()
    .map(|case| case.group("explain").limit(180))
    .chain([
        Case::new(Suite::Lab, "explain_names_a_missing_pool_and_a_link_without_programs", on_a_lone_node).limit(120)
    ])
    .collect()
}

/// The first evening: there is no pool yet, and another program has the node's link.
fn on_a_lone_node(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 1, clients: 1 })?;
    let _other = Foreign::attach(&cluster.lab.node(1).namespace, "eth0", Place::Xdp)?;
    cluster.start_agent(1, &["--attach-mode", "native"])?;
    cluster.api().apply(&objects::service("web"))?;
    expect(&cluster, "n1", &["default/web:80"], BROKEN, "there is no LoadBalancerIPPool")?;
    cluster.start_pool()?;
    let occupied = "n1: its datapath is not ready; `announcer status` there says why (link eth0 already has an XDP program (foreign";
    expect(&cluster, "n1", &["default/web:80"], BROKEN, occupied)
}

/// A Service with other fields in its metadata and spec.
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
    // Services with this label have a pool of their own, of one address that is in no node's network.
    let lonely = |operator: &str| json!({"matchExpressions": [{"key": "lonely", "operator": operator}]});
    let pools = api.list(Kind::Pool, None)?;
    for pool in pools.iter().filter_map(|pool| pool["metadata"]["name"].as_str()) {
        api.merge(Kind::Pool, (None, pool), json!({"spec": {"serviceSelector": lonely("DoesNotExist")}}), false)?;
    }
    let labels = json!({"labels": {"lonely": "yes"}});
    let expect_of = |name: &str, text: &str| expect(cluster, node, &[&format!("{NAMESPACE}/{name}")], BROKEN, text);

    api.apply(&service("one", labels.clone(), json!({})))?;
    expect_of("one", "no LoadBalancerIPPool selects this Service")?;
    let block = json!({"start": elsewhere.to_string(), "stop": elsewhere.to_string()});
    api.apply(&objects::pool_with("far", block, json!({"serviceSelector": lonely("Exists")})))?;
    cluster.set_pods("one", &[0])?;
    let outside = format!("{elsewhere}, which is in none of your nodes' networks");
    expect(cluster, node, &["default/one"], UNSEEN, &outside)?;
    api.apply(&service("two", labels, json!({})))?;
    expect_of("two", "pool far has no free IPv4 address")?;
    api.apply(&service("greedy", json!({"annotations": taken}), json!({})))?;
    expect_of("greedy", "is in use by")?;

    // Two allocators in turn: both take a Service without a class for theirs, and the other one writes last.
    api.apply(&service("both", json!({}), json!({"loadBalancerClass": null})))?;
    cluster.address("both", Duration::from_secs(20))?;
    let mark = json!({"annotations": {"metallb.io/ip-allocated-from-pool": "theirs"}});
    let theirs = json!({"metadata": mark, "status": {"loadBalancer": {"ingress": [{"ip": pool_address(41)}]}}});
    api.merge(Kind::Service, (Some(NAMESPACE), "both"), theirs, true)?;
    expect_of("both", &format!("{} of default/both was not given by announcer", pool_address(41)))?;

    // One that heeds no class goes on.
    api.apply(&objects::service("contested"))?;
    let overwritten = json!({"status": {"loadBalancer": {"ingress": [{"ip": elsewhere}]}}});
    for _ in 0..2 {
        wait_for("announcer writes its own address", Duration::from_secs(30), || {
            Ok(cluster.addresses("contested")?.first().is_some_and(|address| *address != elsewhere))
        })?;
        api.merge(Kind::Service, (Some(NAMESPACE), "contested"), overwritten.clone(), true)?;
    }
    expect_of("contested", "overwrite the address of default/contested in turn")?;

    // Another allocator's Service, before and after that one has given it an address.
    api.apply(&service("foreign", json!({}), json!({"loadBalancerClass": "example.com/other"})))?;
    expect_of("foreign", "its loadBalancerClass example.com/other is not served")?;
    let status = json!({"status": {"loadBalancer": {"ingress": [{"ip": pool_address(40).to_string()}]}}});
    api.merge(Kind::Service, (Some(NAMESPACE), "foreign"), status, true)?;
    expect_of("foreign", "was not given by announcer")?;
    let gateway = json!({"labels": {"gateway.networking.k8s.io/gateway-name": "home"}});
    let cluster_ip = json!({"type": "ClusterIP", "loadBalancerClass": null, "allocateLoadBalancerNodePorts": null});
    api.apply(&service("cilium-gateway-home", gateway, cluster_ip))?;
    expect_of("cilium-gateway-home", "is not of type LoadBalancer, so it gets no address: look at the service type")?;

    let policy = |spec: Value| api.merge(Kind::Policy, (None, "all"), json!({"spec": spec}), false);
    policy(json!({"loadBalancerIPs": false}))?;
    expect_of("web", "announces nothing: set its loadBalancerIPs to true")?;
    // It is still announced by BGP, as the nodes' own daemons do it.
    let all = json!({"advertisements": [{"advertisementType": "Service"}]});
    api.apply(&json!({"kind": "BGPServiceAdvertisement", "metadata": {"name": "all"}, "spec": all}))?;
    api.apply(&json!({"kind": "BGPClusterConfig", "metadata": {"name": "all"}, "spec": {"addressesOnLink": true}}))?;
    expect(
        cluster,
        node,
        &["default/web"],
        UNSEEN,
        &format!("Only routers know the way to {vip}, so no packet was tried"),
    )?;
    api.delete(Kind::BgpCluster, None, "all")?;
    api.delete(Kind::BgpAdvertisement, None, "all")?;
    policy(json!({"loadBalancerIPs": true, "nodeSelector": {"matchLabels": {"role": "egde"}}}))?;
    expect_of("web", "n1: not selected by a policy's nodeSelector")?;
    policy(json!({"nodeSelector": null, "interfaces": ["^enp.*"]}))?;
    expect_of("web", "no link that a policy allows")?;
    policy(json!({"interfaces": null}))?;

    // Nobody to serve it.
    let gateway = json!({"labels": {"gateway.networking.k8s.io/gateway-name": "home"}});
    api.apply(&service("gateway", gateway, json!({})))?;
    expect_of("gateway", "Nobody serves Gateway home: `kubectl -n default describe gateway home` says why")?;
    api.apply(&service("typo", json!({}), json!({"selector": {"app": "wbe"}})))?;
    expect_of("typo", "No pod has the labels that default/typo selects")?;
    // Its only pod is on a node without announcer, whose kube-proxy would have to lead.
    api.apply(&service("local", json!({}), json!({"externalTrafficPolicy": "Local"})))?;
    let mut slice = objects::slice("local", &[(&cluster.pods[0], State::Ready)]);
    slice["endpoints"][0]["nodeName"] = "n9".into();
    api.apply(&slice)?;
    expect_of("local", "no ready pod of the Service, which has externalTrafficPolicy Local")?;

    // It is not the path.
    for from in [cluster.pods[0].address, cluster.lab.node(2).address] {
        let from_inside = &["default/web:80", "--from", &from.to_string()];
        expect(cluster, node, from_inside, BROKEN, "from inside the cluster kube-proxy or Cilium serves")?;
    }
    let host = json!({"metadata": {"annotations": {"external-dns.alpha.kubernetes.io/hostname": "web.home.lan"}}});
    api.merge(Kind::Service, (Some(NAMESPACE), "web"), host, false)?;
    let (hosts, old) = (scope_directory.join("hosts"), pool_address(29));
    std::fs::write(&hosts, format!("{old} web.home.lan\n"))?;
    let elsewhere = format!("web.home.lan is {old}, but default/web has {vip}: correct the DNS record");
    explain::expect_of(&["web.home.lan"], BROKEN, &elsewhere, || {
        cluster.agents[node].exec_with_hosts(&hosts, &["explain", "web.home.lan"])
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
    let [asker, third] = others[..] else { anyhow::bail!("{others:?}") };
    let expect = |code: i32, text: &str| expect(cluster, asker, &["default/web:80"], code, text);
    let on_third = &cluster.node(third)?.namespace;
    expect(WORKS, "accept connections")?;

    // A strict rp_filter does no harm as long as there is one way to each host.
    on_third.sysctl("ipv4/conf/eth0/rp_filter", "1")?;
    on_third.ip(&["link set eth0 mtu 1400".to_owned()])?;
    expect(BROKEN, &format!("The link of {third} has an MTU of 1400"))?;
    on_third.ip(&["link set eth0 mtu 1500".to_owned()])?;

    // This node reaches a client by another link.
    let client = client_address(1).to_string();
    let way = format!("route add {client}/32 dev storage");
    let link = ["link add storage type veth peer name far", "link set far up", "link set storage up", &way];
    on_third.ip(&link.map(str::to_owned))?;
    let arguments = ["explain", "default/web:80", "--from", &client];
    explain::expect_of(&arguments, BROKEN, "link eth0 has a strict rp_filter", || {
        for _ in 0..12 {
            let _may_fail = traffic::fetch(cluster.lab.client(), served.http(), Duration::from_millis(100));
        }
        cluster.agents[asker].exec(&arguments)
    })?;
    on_third.ip(&["link del storage".to_owned()])?;
    // The filter is still strict, and has nothing to do with this.
    let rule = Dropping::new(on_third, "ip", "tcp dport != 6443 ct state new")?;
    expect(BROKEN, "no NetworkPolicy applies, so the node's firewall")?;
    rule.remove()?;
    on_third.sysctl("ipv4/conf/eth0/rp_filter", "0")?;

    // An agent that hangs. Its node's programs go on.
    cluster.agents[third].hold(true)?;
    let unseen = expect(UNSEEN, &format!("What {third} does with packets for {vip} could not be seen"));
    cluster.agents[third].hold(false)?;
    unseen?;

    // A machine of the LAN has been given the address, by hand or by DHCP.
    let client: &Namespace = cluster.lab.client();
    client.ip(&[format!("addr add {vip}/32 dev eth0")])?;
    let mac = wire::own_mac(client)?;
    let found = expect(BROKEN, &mac.to_string());
    client.ip(&[format!("addr del {vip}/32 dev eth0")])?;
    found
}
