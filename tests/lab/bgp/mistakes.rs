//! Misconfigured BGP objects and routers, and how they are reported.

use std::fs;

use announcer_core::problem::ProblemKind;
use anyhow::{Context, bail, ensure};
use serde_json::{Value, json};

use super::WITHIN;
use crate::support::{
    bgp::{NODES_AS, ROUTER_AS, Routed, advertise, frr, router::Router},
    cluster::Cluster,
    kube::Kind,
    lab::{Far, ROUTER, lan_v6, reaper},
    runner::Scope,
    wait::wait_for,
};

pub(super) fn refused(scope: &mut Scope) -> anyhow::Result<()> {
    let passwords = reaper::create_directory(scope.run)?.join("wrong-passwords");
    fs::create_dir_all(&passwords)?;
    fs::write(passwords.join("wrong"), "not the router's")?;
    let flags = ["--bgp-passwords", &passwords.display().to_string()];
    let start = |cluster: &Cluster, far: &Far| Router::frr(&cluster.lab, &far.router, &frr("")?);
    let mut routed = Routed::new(scope.run, start, json!({"authSecretRef": "other"}), &flags)?;
    let to = routed.serve()?;
    let api = routed.cluster.api();
    let reports = |what: &str| {
        wait_for(&format!("the session error contains {what:?}"), WITHIN, || {
            Ok(routed.cluster.agents["n1"].node_status()?["bgpSessions"][0]["error"]
                .as_str()
                .is_some_and(|why| why.contains(what)))
        })
        .with_context(|| {
            format!("BGP status: {}", routed.cluster.agents["n1"].node_status().unwrap_or_default()["bgpSessions"])
        })
    };
    reports("--from-literal=other=")?;
    api.merge(Kind::BgpPeer, (None, "router"), json!({"spec": {"authSecretRef": "wrong"}}), false)?;
    // A wrong password causes a timeout, whose message lists the settings to check.
    reports("transport.sourceInterface")?;
    api.merge(Kind::BgpPeer, (None, "router"), json!({"spec": {"authSecretRef": null}}), false)?;
    routed.wait_next_hops(to.ip(), &[1, 2, 3])?;

    let instance = |asn: u32, peer_asn: u32, port: u16| {
        let peer = json!({"name": "router", "peerASN": peer_asn, "peerAddress": ROUTER.to_string(), "peerConfigRef": {"name": "router"}});
        api.merge(Kind::BgpPeer, (None, "router"), json!({"spec": {"transport": {"peerPort": port}}}), false)?;
        let instances = json!([{"name": "main", "localASN": asn, "peers": [peer]}]);
        api.merge(Kind::BgpCluster, (None, "lab"), json!({"spec": {"bgpInstances": instances}}), false).map(drop)
    };
    instance(NODES_AS + 1, ROUTER_AS, 179)?;
    reports("NOTIFICATION 2/2")?;
    instance(NODES_AS, ROUTER_AS + 1, 179)?;
    reports("AS 64512")?;
    instance(NODES_AS, ROUTER_AS, 180)?;
    reports("Connection refused")?;
    let ready = |reason: &str, sessions: u64| {
        let status = || -> anyhow::Result<Value> {
            Ok(api.get(Kind::BgpCluster, None, "lab")?.unwrap_or_default()["status"].clone())
        };
        wait_for(&format!("the BGPClusterConfig has reason {reason}"), WITHIN, || {
            let status = status()?;
            let ready = &status["conditions"][0];
            Ok(ready["status"] == "True" && ready["reason"] == reason && status["sessions"] == sessions)
        })
        .with_context(|| format!("last value: {:?}", status()))
    };
    ready("BGPSessionDown", 0)?;
    instance(NODES_AS, 0, 179)?;
    routed.wait_next_hops(to.ip(), &[1, 2, 3])?;
    ready("BGPReady", 3)?;

    // Every node's failure is reported, including that of the node that writes the status.
    for node in &routed.cluster.lab.nodes {
        let rule = |verb: &str| {
            routed.far.router.text(&format!(
                "iptables {verb} INPUT -s {} -p tcp --dport 179 -j REJECT --reject-with tcp-reset",
                node.address
            ))
        };
        rule("-A")?;
        ready("BGPSessionDown", 2)?;
        rule("-D")?;
        ready("BGPReady", 3)?;
    }
    let reports = |kind: Kind, name: &str, reason: &str| {
        let condition = || -> anyhow::Result<Value> {
            Ok(api.get(kind, None, name)?.unwrap_or_default()["status"]["conditions"][0].clone())
        };
        wait_for(&format!("{name} has reason {reason}"), WITHIN, || Ok(condition()?["reason"] == reason))
            .with_context(|| format!("last value: {:?}", condition()))
    };
    reports(Kind::BgpPeer, "router", "BGPConfigReady")?;
    reports(Kind::BgpAdvertisement, "all", "BGPConfigReady")?;
    // The schema validates a community's format but not its range.
    let attributes = json!({"communities": {"standard": ["65536:1"]}});
    let advertisements = json!([{"advertisementType": "Service", "attributes": attributes}]);
    api.merge(Kind::BgpAdvertisement, (None, "all"), json!({"spec": {"advertisements": advertisements}}), false)?;
    reports(Kind::BgpAdvertisement, "all", "BGPConfigInvalid")?;
    let events = routed.cluster.events_about("lab")?;
    ensure!(events.iter().any(|(_, reason, _)| reason == "BGPSessionDown"), "the Events are {events:?}");
    Ok(())
}

pub(super) fn half_configured(scope: &mut Scope) -> anyhow::Result<()> {
    let configuration = frr("")?.replace("  neighbor k8s activate\n", "");
    let start = |cluster: &Cluster, far: &Far| Router::frr(&cluster.lab, &far.router, &configuration);
    let mut routed = Routed::new(scope.run, start, json!({"bfd": {"enabled": true}}), &[])?;
    let cluster = &routed.cluster;
    let silent =
        json!({"kind": "L2AnnouncementPolicy", "metadata": {"name": "silent"}, "spec": {"loadBalancerIPs": false}});
    cluster.api().apply(&silent)?;
    routed.serve_both()?;
    let cluster = &routed.cluster;
    let reports = |who: &str, what: &str, read: &dyn Fn() -> anyhow::Result<String>| {
        wait_for(&format!("{who} reports {what:?}"), 2 * WITHIN, || Ok(read()?.contains(what)))
            .with_context(|| format!("last value: {:?}", read()))
    };
    let problems = |kind| anyhow::Ok(format!("{:?}", cluster.agents["n1"].problems(kind)?));
    reports("the agent", "IPv6", &|| problems(ProblemKind::BGPFamilyMissing))?;
    reports("the Service", "carries no IPv6 routes", &|| Ok(cluster.service_status("both")?.to_string()))?;
    reports("the agent", "BFD", &|| problems(ProblemKind::BFDUnused))?;
    reports("an Event", "BFDUnused", &|| Ok(format!("{:?}", cluster.events_about("lab")?)))
}

/// Tests a dual-stack router that activates only the session's own IP family. That is no mistake.
pub(super) fn session_for_each_family(scope: &mut Scope) -> anyhow::Result<()> {
    let group = |name: &str, range: &str| {
        format!(
            "neighbor {name}-nodes peer-group
             neighbor {name}-nodes remote-as {NODES_AS}
             bgp listen range {range} peer-group {name}-nodes
             address-family {name} unicast
             neighbor {name}-nodes activate
             exit-address-family"
        )
    };
    let configuration = format!(
        "router bgp {ROUTER_AS}
         bgp router-id {ROUTER}
         no bgp ebgp-requires-policy
         no bgp default ipv4-unicast
         {}
         {}\n",
        group("ipv4", "10.25.150.0/24"),
        group("ipv6", "fd00:25:150::/64")
    );
    let start = |cluster: &Cluster, far: &Far| Router::frr(&cluster.lab, &far.router, &configuration);
    let mut routed = Routed::without_agents(scope.run, start)?;
    let api = routed.cluster.api();
    advertise(api, json!({"peerAddress": ROUTER.to_string()}), json!({}))?;
    let peer = |name: &str, address: String| json!({"name": name, "peerASN": ROUTER_AS, "peerAddress": address});
    let peers = [peer("v4", ROUTER.to_string()), peer("v6", lan_v6(ROUTER).to_string())];
    let instances = json!([{"name": "main", "localASN": NODES_AS, "peers": peers}]);
    api.merge(Kind::BgpCluster, (None, "lab"), json!({"spec": {"bgpInstances": instances}}), false)?;
    routed.cluster.restart_agents(&[])?;
    routed.serve_both()?.into_iter().try_for_each(|vip| routed.wait_next_hops(vip, &[1, 2, 3]))?;
    let cluster = &routed.cluster;
    wait_for("all six sessions are reported", WITHIN, || {
        Ok(cluster.api().get(Kind::BgpCluster, None, "lab")?.unwrap_or_default()["status"]["sessions"] == 6)
    })?;
    for agent in cluster.agents.values() {
        let problems = agent.problems(ProblemKind::BGPFamilyMissing)?;
        ensure!(problems.is_empty(), "{problems:?}");
    }
    wait_for("the Service is healthy", WITHIN, || Ok(cluster.agents["n1"].items("services")?[0]["health"] == "healthy"))
}

pub(super) fn bad_fields(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = crate::lab::kubernetes::control_plane::cluster(scope)?;
    let instance = |instance: Value| ("BGPClusterConfig", json!({"bgpInstances": [instance]}));
    let peer = |mut peer: Value| {
        peer["name"] = "router".into();
        instance(json!({"name": "main", "localASN": NODES_AS, "peers": [peer]}))
    };
    let config = |spec: Value| ("BGPPeerConfig", spec);
    let entry = |entry: Value| ("BGPRouteAdvertisement", json!({"advertisements": [entry]}));
    let service = |field: &str, value: Value| {
        let mut service = json!({"addresses": ["LoadBalancerIP"]});
        service[field] = value;
        entry(json!({"advertisementType": "Service", "service": service}))
    };
    let attributes = |attributes: Value| entry(json!({"advertisementType": "Service", "attributes": attributes}));
    for (field, (kind, spec)) in [
        ("bgpInstances", ("BGPClusterConfig", json!({}))),
        ("localASN", instance(json!({"name": "main", "localASN": 0}))),
        ("peerASN", peer(json!({"peerAddress": "10.0.0.1", "peerASN": 1_u64 << 32}))),
        ("peerAddress", peer(json!({"peerAddress": "router"}))),
        ("autoDiscovery", peer(json!({}))),
        ("mode", peer(json!({"autoDiscovery": {"mode": "Guess"}}))),
        ("defaultGateway", peer(json!({"autoDiscovery": {"mode": "DefaultGateway"}}))),
        ("unnumbered", peer(json!({"autoDiscovery": {"mode": "Unnumbered"}}))),
        ("peerInterface", peer(json!({"peerAddress": "fe80::1", "peerInterface": "a-name-that-no-link-has"}))),
        ("peerPort", config(json!({"transport": {"peerPort": 65_536}}))),
        ("sourceInterface", config(json!({"transport": {"sourceInterface": ""}}))),
        ("holdTimeSeconds", config(json!({"timers": {"holdTimeSeconds": 2}}))),
        ("keepAliveTimeSeconds", config(json!({"timers": {"holdTimeSeconds": 9, "keepAliveTimeSeconds": 10}}))),
        ("restartTimeSeconds", config(json!({"gracefulRestart": {"enabled": true, "restartTimeSeconds": 4_096}}))),
        ("ebgpMultihop", config(json!({"ebgpMultihop": 256}))),
        ("afi", config(json!({"families": [{"afi": "l2vpn", "safi": "unicast"}]}))),
        ("advertisementType", entry(json!({"advertisementType": "CiliumPodIPPool"}))),
        ("advertisementType", entry(json!({"advertisementType": "PodCIDR", "pools": ["lan"]}))),
        ("addresses", service("addresses", json!(["ClusterIP"]))),
        ("aggregationLengthIPv4", service("aggregationLengthIPv4", 33.into())),
        ("maxNodes", service("maxNodes", 0.into())),
        ("localPreference", attributes(json!({"localPreference": -1}))),
        ("standard", attributes(json!({"communities": {"standard": ["vpn"]}}))),
        ("wellKnown", attributes(json!({"communities": {"wellKnown": ["no-exit"]}}))),
        ("large", attributes(json!({"communities": {"large": ["1:2"]}}))),
    ] {
        let Err(error) = cluster.api().apply(&json!({"kind": kind, "metadata": {"name": "bad"}, "spec": spec})) else {
            bail!("the API server accepted a {kind} with {spec}")
        };
        let said = format!("{error:#}");
        ensure!(
            said.contains("is invalid") && said.contains(field),
            "the validation error for {kind} with {spec} does not mention {field}: {said}"
        );
    }
    Ok(())
}
