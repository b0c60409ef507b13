//! Checks that every remedy that `explain` can print fixes the fault for which it is printed, and breaks no other
//! traffic.

use std::{
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use announcer_core::{
    explain::Remedy,
    names::{IPS_ANNOTATION, SOURCE_RANGES_POLICY_ANNOTATION},
};
use anyhow::{Context, ensure};
use ipnet::Ipv4Net;
use serde_json::{Value, json};
use strum::VariantArray;

use super::{
    bystander_traffic::OtherTraffic,
    explain::{Dropping, roles},
};
use crate::{
    networks::commands::set_bridge_netfilter,
    support::{
        cluster::{Cluster, pool_address},
        kube::{
            Kind,
            objects::{self, NAMESPACE},
        },
        lab::{GATEWAY, Namespace, POD_PORT, Pod, Shape, client_address, traffic},
        runner::{Case, Scope, Suite},
        shared_cluster::{FETCH_TIMEOUT, Served},
        wait::wait_for,
    },
};

const TIMEOUT: Duration = Duration::from_secs(40);
/// The IP of a pod in its VPN.
const VPN_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 8, 0, 2);

pub(crate) fn cases() -> Vec<Case> {
    vec![Case::new(Suite::Lab, "explain_prints_remedies_that_work", remedies).long().limit(300)]
}

/// Waits until `explain`, run on `node`, prints `remedy`. `before` runs before each attempt.
pub(crate) fn wait_printed(
    (cluster, node): (&Cluster, &str),
    arguments: &[&str],
    remedy: Remedy,
    before: impl Fn() -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    wait_for(&format!("explain prints {remedy:?}"), TIMEOUT, || {
        before()?;
        let output = cluster.agents[node].exec(&[&["explain", "--output", "json"], arguments].concat())?;
        let report: Value = serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))?;
        let findings = report["findings"].as_array().context("no findings")?;
        let candidates = findings.iter().filter_map(|finding| finding["candidates"].as_array()).flatten();
        ensure!(findings.iter().chain(candidates).any(|one| one["remedy"]["name"] == json!(remedy)), "{report}");
        Ok(true)
    })
}

/// Sets annotations of a Service.
pub(crate) fn annotate(cluster: &Cluster, service: &str, annotations: Value) -> anyhow::Result<()> {
    let patch = json!({"metadata": {"annotations": annotations}});
    cluster.api().merge(Kind::Service, (Some(NAMESPACE), service), patch, false).map(drop)
}

/// Routes a pod's packets to the first client through a VPN, which accepts only the pod's IP in that VPN as the source.
pub(crate) fn add_vpn_sidecar(cluster: &Cluster, pod: &Namespace) -> anyhow::Result<()> {
    let client = cluster.lab.client();
    pod.ip(&[
        format!("link add tun0 up type veth peer name provider netns {}", client.name()),
        format!("addr add {VPN_ADDRESS}/30 dev tun0"),
    ])?;
    client.ip(&["addr add 10.8.0.1/30 dev provider".to_owned(), "link set provider up".to_owned()])?;
    let rule = format!("iifname provider ip saddr != {VPN_ADDRESS} drop");
    client.text(&format!("nft table ip vpn {{ chain vpn {{ type filter hook input priority 0 ; {rule} ; }} ; }}"))?;
    pod.ip(&[format!("route add {} via 10.8.0.1", client_address(1))])
}

fn remedies(scope: &mut Scope) -> anyhow::Result<()> {
    let mut served = Served::on(Cluster::new(scope.run, Shape { nodes: 3, clients: 2 })?)?;
    let [leader, _, backend] = &roles(&served.cluster, served.vip)?;
    served.cluster.pin_leader(leader)?;
    let pod = served.cluster.pods.iter().position(|pod| pod.node == *backend).context("no pod on that node")?;
    served.cluster.set_pods("web", &[pod])?;
    served.wait_pods(&[&served.cluster.pods[pod].name])?;
    let others = OtherTraffic::start(&served.cluster, served.cluster.lab.client(), &[0, 1, 2])?;
    for remedy in Remedy::VARIANTS {
        apply(&served, &others, (leader, backend, pod), *remedy).with_context(|| format!("{remedy:?}"))?;
    }
    use_tunnels(&mut served, leader, backend)?;
    others.wait_working(&served.cluster)
}

/// Checks [`Remedy::UseTunnels`] behind a switch with IP source guard. It restarts the agents, so it runs last.
fn use_tunnels(served: &mut Served, leader: &str, backend: &str) -> anyhow::Result<()> {
    // The rule stays until the lab is removed.
    Dropping::new(&served.cluster.lab.lan, "bridge", &format!("iifname {backend} ip saddr {}", served.vip))?;
    let arguments = ["default/web:80", "--from", &client_address(1).to_string()];
    wait_printed((&served.cluster, leader), &arguments, Remedy::UseTunnels, || {
        ensure!(served.fetch().is_err(), "the fault does not affect the client");
        Ok(())
    })?;
    served.cluster.restart_agents(&["--tunnel", "always"])?;
    wait_for("the client succeeds", TIMEOUT, || served.fetch().map(|_| true))
}

/// Injects the fault for `remedy`, and checks that a client fails, that `explain` prints the remedy, and that the
/// client and the other traffic succeed once the remedy has been applied.
fn apply(
    served: &Served,
    others: &OtherTraffic,
    (leader, backend, pod): (&str, &str, usize),
    remedy: Remedy,
) -> anyhow::Result<()> {
    let Served { cluster, vip } = served;
    let (client, other) = (&cluster.lab.clients[0], &cluster.lab.clients[1]);
    let (node, address) = (cluster.node(backend)?, client_address(1));
    let ip = |machine: &Namespace, line: &str| machine.ip(&[line.to_owned()]);
    let fetch = |from: &Namespace| traffic::fetch(from, served.http(), FETCH_TIMEOUT).map(drop);
    let verify = |number: u8, request: &dyn Fn() -> anyhow::Result<()>, fix: &dyn Fn() -> anyhow::Result<()>| {
        let arguments = ["default/web:80", "--from", &client_address(number).to_string()];
        wait_printed((cluster, leader), &arguments, remedy, || {
            ensure!(request().is_err(), "the fault does not affect the client");
            Ok(())
        })?;
        fix()?;
        wait_for("the client succeeds", TIMEOUT, || request().map(|()| true))?;
        others.wait_working(cluster)
    };
    // Creates a Service that requests a `wrong` IP, and then requests the `right` one.
    let change_ip = |name: &str, [wrong, right]: [Ipv4Addr; 2]| {
        let mut service = objects::service(name);
        service["metadata"]["annotations"] = json!({IPS_ANNOTATION: wrong});
        cluster.api().apply(&service)?;
        cluster.set_pods(name, &[pod])?;
        let request = |ip: Ipv4Addr| traffic::fetch(client, (ip, 80).into(), FETCH_TIMEOUT);
        wait_printed((cluster, leader), &[&format!("{wrong}:80"), "--from", &address.to_string()], remedy, || {
            ensure!(request(wrong).is_err(), "the fault does not affect the client");
            Ok(())
        })?;
        annotate(cluster, name, json!({IPS_ANNOTATION: right}))?;
        wait_for("the client succeeds", TIMEOUT, || request(right).map(|_| true))?;
        others.wait_working(cluster)
    };
    let patch = |name, spec| cluster.api().merge(Kind::Service, (Some(NAMESPACE), name), json!({"spec": spec}), false);
    match remedy {
        Remedy::SetTypeLoadBalancer => {
            let mut service = objects::service("plain");
            service["spec"]["loadBalancerClass"] = Value::Null;
            service["spec"]["type"] = "ClusterIP".into();
            service["spec"]["allocateLoadBalancerNodePorts"] = Value::Null;
            cluster.api().apply(&service)?;
            cluster.set_pods("plain", &[pod])?;
            wait_printed((cluster, leader), &["default/plain"], remedy, || Ok(()))?;
            patch("plain", json!({"type": "LoadBalancer"}))?;
            let to = SocketAddr::from((cluster.address("plain", TIMEOUT)?, 80));
            wait_for("the client succeeds", TIMEOUT, || traffic::fetch(client, to, FETCH_TIMEOUT).map(|_| true))?;
            others.wait_working(cluster)
        }
        Remedy::AllowClient => {
            patch("web", json!({"loadBalancerSourceRanges": ["203.0.113.0/24"]}))?;
            let allowed = json!({"loadBalancerSourceRanges": ["203.0.113.0/24", format!("{address}/32")]});
            verify(1, &|| fetch(client), &|| patch("web", allowed.clone()).map(drop))?;
            // With a deny list, the client must be removed instead.
            annotate(cluster, "web", json!({SOURCE_RANGES_POLICY_ANNOTATION: "deny"}))?;
            let denied = json!({"loadBalancerSourceRanges": ["203.0.113.0/24"]});
            wait_for("the client is denied", TIMEOUT, || Ok(fetch(client).is_err()))?;
            verify(1, &|| fetch(client), &|| patch("web", denied.clone()).map(drop))?;
            annotate(cluster, "web", json!({SOURCE_RANGES_POLICY_ANNOTATION: null}))?;
            patch("web", json!({"loadBalancerSourceRanges": null})).map(drop)
        }
        Remedy::AlignMtu => {
            ip(&node.namespace, "link set eth0 mtu 1300")?;
            // One full-size datagram, because TCP might adapt its segment size.
            let request = [&b"who"[..], &[b' '; 1_400]].concat();
            let send = || traffic::udp_request(client, served.dns(), &request, FETCH_TIMEOUT).map(drop);
            verify(1, &send, &|| ip(&node.namespace, "link set eth0 mtu 1500"))
        }
        Remedy::RemoveDuplicateIp => {
            // A host that has the VIP connects to itself, so it is the client whose failure is certain.
            let squatter = &cluster.lab.lan;
            ip(squatter, &format!("addr add {vip}/32 dev br0"))?;
            let request = || fetch(squatter);
            verify(1, &request, &|| ip(squatter, &format!("addr del {vip}/32 dev br0")))?;
            // The other host had the IP first, and keeps it.
            ip(other, &format!("addr add {}/32 dev eth0", pool_address(20)))?;
            change_ip("taken", [pool_address(20), pool_address(21)])
        }
        Remedy::RestoreRoute => {
            ip(&node.namespace, &format!("route add blackhole {address}/32"))?;
            verify(1, &|| fetch(client), &|| ip(&node.namespace, &format!("route del blackhole {address}/32")))
        }
        Remedy::LoosenRpFilter => {
            // Replies that would leave through the other interface are sent to the gateway.
            cluster.lab.lan.sysctl("ipv4/ip_forward", "1")?;
            for link in ["all", "br0"] {
                cluster.lab.lan.sysctl(&format!("ipv4/conf/{link}/rp_filter"), "0")?;
            }
            cluster.lab.add_link(node, Ipv4Addr::new(10, 25, 150, 60))?;
            node.namespace.sysctl("ipv4/conf/eth0/rp_filter", "1")?;
            ip(&node.namespace, &format!("route add {address}/32 dev eth1"))?;
            verify(1, &|| fetch(client), &|| node.namespace.sysctl("ipv4/conf/eth0/rp_filter", "2"))?;
            ip(&node.namespace, "link del eth1")
        }
        Remedy::DeleteNeighbourEntry => {
            ip(other, &format!("neigh replace {vip} dev eth0 lladdr 02:19:96:00:00:99 nud permanent"))?;
            verify(2, &|| fetch(other), &|| ip(other, &format!("neigh del {vip} dev eth0")))
        }
        Remedy::AllowForwarding => {
            let rule = Dropping::new(&node.namespace, "ip", "ip saddr != 10.244.0.0/16 ct state new")?;
            let allow = format!("nft insert rule ip dropping forward ct original ip saddr {address} accept");
            verify(1, &|| fetch(client), &|| node.namespace.text(&allow).map(drop))?;
            rule.remove()
        }
        Remedy::ReplyThroughNode => {
            // A Multus interface in the subnet of the clients and the nodes.
            let (pod, pod_ip, own) = (&cluster.pods[pod].namespace, cluster.pods[pod].address, client_address(9));
            let subnet = Ipv4Net::new(own, 24)?.trunc();
            ip(&cluster.lab.lan, &format!("link add multus type veth peer name net1 netns {}", pod.name()))?;
            cluster.lab.add_port("br0", "multus")?;
            pod.ip(&[format!("addr add {own}/24 dev net1"), "link set net1 up".to_owned()])?;
            // The `sbr` plugin moves the interface's routes to a table that only the interface's own IP uses.
            let sbr = [
                format!("rule add from {own} table 100"),
                format!("route del {subnet} dev net1"),
                format!("route add {subnet} dev net1 table 100"),
            ];
            verify(1, &|| fetch(client), &|| pod.ip(&sbr))?;
            ensure!(traffic::fetch(client, served.http(), FETCH_TIMEOUT)?.client.ip() == address, "masqueraded");
            traffic::fetch(client, (own, POD_PORT).into(), FETCH_TIMEOUT).context("through the Multus interface")?;
            ip(pod, "link del net1")?;

            add_vpn_sidecar(cluster, pod)?;
            let through_eth0 = [
                format!("{} table 200", Pod::route_through_node("default")),
                format!("rule add from {pod_ip} table 200"),
                // A UDP socket that is bound to no IP gets its source IP from the route.
                format!("rule add ipproto udp sport {POD_PORT} table 200"),
            ];
            verify(1, &|| fetch(client), &|| pod.ip(&through_eth0))?;
            let source = traffic::fetch(pod, OtherTraffic::server(), FETCH_TIMEOUT)?.client.ip();
            ensure!(source == VPN_ADDRESS, "the pod's own connection has bypassed the VPN");
            ip(pod, "link del tun0")
        }
        Remedy::UseNodeSubnet => {
            let (router, [unrouted, routed]) = (&cluster.lab.lan, [7, 8].map(|host| Ipv4Addr::new(203, 0, 113, host)));
            let block = json!([{"start": unrouted, "stop": routed}]);
            cluster.api().apply(&objects::pool("elsewhere", block))?;
            router.sysctl("ipv4/ip_forward", "1")?;
            set_bridge_netfilter(router, false)?;
            for interface in ["all", "br0"] {
                router.sysctl(&format!("ipv4/conf/{interface}/send_redirects"), "0")?;
            }
            ip(client, &format!("route add 203.0.113.0/24 via {GATEWAY}"))?;
            // The pool is in another subnet, to which no router has a route.
            change_ip("unrouted", [unrouted, pool_address(22)])?;
            // A stateful router has a static route, and the replies bypass it.
            ip(router, &format!("route add {routed} via {}", cluster.node(leader)?.address))?;
            let firewall = Dropping::new(router, "ip", "ct state invalid")?;
            change_ip("routed", [routed, pool_address(23)])?;
            firewall.remove()
        }
        // These restart the agents. `handshake_findings_name_workarounds_that_work` applies both, and `use_tunnels` the
        // second.
        Remedy::ReplyThroughLeader | Remedy::UseTunnels => Ok(()),
    }
}
