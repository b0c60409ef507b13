//! BGP lab cases: VIPs outside the nodes' subnets, advertised to real routing daemons.

mod absences;
mod aggregates;
mod attributes;
mod bfd;
mod failover;
mod gateway;
mod host_daemon;
mod links;
mod mistakes;
mod other_host;
mod other_speaker;
mod passthrough;
pub(crate) mod pod_cidrs;
mod reserved_ips;
mod router_faults;
mod subnets;
mod unready;
mod which_nodes;

use std::{
    fs,
    net::{IpAddr, Ipv4Addr},
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use super::{coexistence::cilium_objects, diagnosis::explain};
use crate::support::{
    bgp::{Daemon, NODES_AS, ROUTER_AS, Routed, from_page, frr, router::Router},
    cluster::Cluster,
    kube::{Kind, objects::NAMESPACE},
    lab::{
        Far, Process, ROUTER, reaper,
        traffic::{Held, Prober, download, fetch},
    },
    pages::blocks::ROUTER_BIRD,
    runner::{Case, Scope, Suite},
    shared_cluster::FETCH_TIMEOUT,
    wait::{wait_for, wait_until},
};

const WITHIN: Duration = Duration::from_secs(20);

pub(super) fn cases() -> Vec<Case> {
    let soak = Case::new(Suite::Lab, "bfd_sessions_survive_cpu_load_restart_and_upgrade", bfd::soak);
    let mut cases: Vec<Case> = vec![
        Case::new(Suite::Lab, "connections_survive_ecmp_next_hop_changes", changing_routes),
        Case::new(Suite::Lab, "frr_without_bfd_avoids_failed_nodes_and_prefers_local_endpoints", |scope| {
            failover::by_med(scope, Daemon::Frr)
        }),
        Case::new(Suite::Lab, "bird_without_bfd_avoids_failed_nodes_and_prefers_local_endpoints", |scope| {
            failover::by_med(scope, Daemon::Bird)
        })
        .long(),
        Case::new(Suite::Lab, "med_failover_works_again_after_spoofed_epoch_is_reset", failover::spoofed_epoch).long(),
        Case::new(Suite::Lab, "frr_removes_dead_next_hop_on_bfd_timeout", dead_node),
        Case::new(Suite::Lab, "frr_accepts_ipv4_and_ipv6_routes_over_unnumbered_bgp", links::unnumbered).long(),
        Case::new(Suite::Lab, "host_routing_daemon_redistributes_vips_into_bgp_and_ospf", host_daemon::own_daemon)
            .limit(180)
            .long(),
        Case::new(Suite::Lab, "only_selected_nodes_advertise_vip_over_bgp", which_nodes::chosen).long(),
        Case::new(Suite::Lab, "packets_to_unused_ips_of_aggregate_route_do_not_loop", aggregates::unused_ips).long(),
        Case::new(
            Suite::Lab,
            "passthrough_vip_is_advertised_only_by_nodes_that_can_forward_it",
            passthrough::advertised,
        )
        .long(),
        Case::new(Suite::Lab, "pool_skips_ips_of_bgp_peer_and_moving_control_plane_vip", reserved_ips::skipped).long(),
        Case::new(Suite::Lab, "lan_host_stays_reachable_when_service_requests_its_ip", other_host::requested).long(),
        Case::new(Suite::Lab, "routed_connections_survive_failing_readiness_probe", unready::only_pod).long(),
        Case::new(Suite::Lab, "explain_in_plugin_finds_faults_of_bgp_router", router_faults::explained).long(),
        Case::new(Suite::Lab, "failed_bgp_session_reports_its_cause", mistakes::refused).long(),
        Case::new(Suite::Lab, "bgp_peer_without_ipv6_family_or_bfd_is_reported", mistakes::half_configured).long(),
        Case::new(Suite::Lab, "bgp_session_for_each_ip_family_is_no_finding", mistakes::session_for_each_family).long(),
        Case::new(Suite::Lab, "traffic_avoids_dead_node_when_nodes_are_on_separate_subnets", subnets::dead_node).long(),
        Case::new(Suite::Lab, "gobgp_receives_aggregated_dual_stack_routes_with_communities", attributes::external),
        Case::new(Suite::Lab, "multihop_ibgp_peer_receives_routes_with_loopback_next_hops", attributes::internal)
            .long(),
        Case::new(Suite::Lab, "typical_cilium_bgp_objects_work_unchanged", ciliums_objects).long(),
        Case::new(Suite::Lab, "bgp_session_starts_only_after_other_speaker_on_node_stops", other_speaker::takeover)
            .long(),
    ]
    .into_iter()
    .map(|case| case.group("bgp").limit(180))
    .collect();
    let gateway =
        Case::new(Suite::Lab, "gateway_keeps_requests_through_rollout_drain_and_power_loss", gateway::keeps_requests);
    cases.push(gateway.limit(180));
    cases.extend(absences::cases());
    cases.extend(pod_cidrs::cases());
    cases.push(soak.limit(900).upgrades().long());
    let validation = Case::new(Suite::Lab, "bgp_crd_validation_names_each_invalid_field", mistakes::bad_fields);
    cases.push(validation.group("control-plane"));
    cases
}

/// Returns a BIRD configuration with ECMP that exports 100,000 static routes to the nodes.
fn bird() -> anyhow::Result<String> {
    let route = |n: u32| format!("route {}/32 blackhole;", Ipv4Addr::from(u32::from(Ipv4Addr::new(100, 64, 0, 0)) + n));
    let own: String = (0..100_000).map(route).collect();
    let page = from_page(ROUTER_BIRD)?.replacen("export none", "export all", 1);
    Ok(format!("{page} protocol static {{ ipv4; {own} }}"))
}

/// Waits until `announcer explain` reports that `vip` is advertised over BGP, then checks that repeated runs report
/// the same.
fn wait_explained(routed: &Routed, vip: IpAddr) -> anyhow::Result<()> {
    const KNOWN: &str = "BgpAdvertised";
    let arguments = ["explain", "--quiet", "--all", &vip.to_string()];
    explain::expect(&routed.cluster, "n1", &arguments[1..], explain::WORKS, KNOWN)?;
    for _ in 0..5 {
        let output = routed.cluster.agents["n1"].exec(&[&arguments[..], &["--output", "json"]].concat())?;
        ensure!(String::from_utf8_lossy(&output.stdout).contains(KNOWN), "{output:?}");
    }
    Ok(())
}

fn changing_routes(scope: &mut Scope) -> anyhow::Result<()> {
    let start = |cluster: &Cluster, far: &Far| Router::bird(&cluster.lab, &far.router, &bird()?);
    // Without the MED, only graceful restart and withdrawals change the next hops.
    // On a busy machine, an agent can take longer to start than the default restart time of 15 s.
    let peer = json!({"sendMED": false, "gracefulRestart": {"enabled": true, "restartTimeSeconds": 120}});
    let mut routed = Routed::new(scope.run, start, peer, &[])?;
    let to = routed.serve()?;
    routed.wait_next_hops(to.ip(), &[1, 2, 3])?;
    for vip in routed.serve_both()? {
        routed.wait_next_hops(vip, &[1, 2, 3])?;
    }
    // One node also announces the VIP on the LAN.
    wait_explained(&routed, to.ip())?;
    let client = &routed.far.client;
    let seen = wait_until("a pod answers", WITHIN, || Ok(fetch(client, to, FETCH_TIMEOUT).ok()))?;
    ensure!(seen.client.ip() == routed.far.v4, "the pod saw {}", seen.client);
    // The router may send its ICMP Packet Too Big errors to any node.
    for _ in 0..12 {
        let transfer = download(client, to, 200_000)?;
        ensure!(transfer.sent == transfer.received, "{transfer:?}");
    }

    // Routes survive an agent restart.
    let held = Held::open(client, to, 60, Duration::from_millis(100))?;
    let prober = Prober::start(client, to, Duration::from_millis(20), FETCH_TIMEOUT);
    wait_for("the router has exported its table to each node", WITHIN, || {
        let protocols = Router::query_bird(&routed.cluster.lab, &routed.far.router, "show protocols all")?;
        let numbers = protocols.split(" exported").filter_map(|before| before.rsplit(' ').next()?.parse::<u32>().ok());
        Ok(numbers.filter(|routes| *routes >= 100_000).count() == 3)
    })?;
    // A premature End-of-RIB would make the router flush the routes briefly.
    let mut monitor = routed.far.router.command("ip");
    monitor.args(["monitor", "route"]);
    let monitor = Process::start(scope.run, "routes", monitor)?;
    routed.cluster.agent("n1")?.kill();
    let restart = Instant::now();
    while restart.elapsed() < Duration::from_secs(1) {
        ensure!(routed.next_hops(to.ip())?.len() == 3, "the router lost a next hop during an agent restart");
    }
    routed.cluster.start_agent(1, &[])?;
    routed.cluster.wait_agents()?;
    wait_for("the session is back", WITHIN, || {
        Ok(routed.cluster.agents["n1"].node_status()?["bgpSessions"][0]["routes"] == 3)
    })?;
    ensure!(
        !monitor.log().contains(&format!("{} ", to.ip())),
        "the route changed while an agent restarted: {}",
        monitor.log()
    );

    // A drained node withdraws its routes, and its agent waits for a slow router before it exits.
    const SLOW: Duration = Duration::from_secs(3);
    let spec = |unschedulable: bool| json!({"spec": {"unschedulable": unschedulable}});
    routed.cluster.api().merge(Kind::Node, (None, "n2"), spec(true), false)?;
    let Routed { router, cluster, .. } = &mut routed;
    let asked = Instant::now();
    let took = router.while_paused(SLOW, || cluster.agent("n2")?.terminate(WITHIN).map(|_| asked.elapsed()))?;
    ensure!(took >= SLOW, "the agent exited after {took:.1?}, while its node was still a next hop");
    // Without an explicit withdrawal, graceful restart would retain the route beyond this wait.
    routed.wait_next_hops(to.ip(), &[1, 3])?;
    wait_for("`ip monitor` records the route change", WITHIN, || Ok(monitor.log().contains(&format!("{} ", to.ip()))))?;
    routed.cluster.api().merge(Kind::Node, (None, "n2"), spec(false), false)?;
    routed.cluster.start_agent(2, &[])?;
    routed.cluster.wait_agents()?;
    routed.wait_next_hops(to.ip(), &[1, 2, 3])?;

    let (held, prober) = (held.finish()?, prober.finish()?);
    ensure!(held.broken_but_for(&[]).is_empty(), "connections broke: {held:?}");
    ensure!(prober.lost().is_empty(), "new connections failed: {}", prober.summary());

    // The route is withdrawn when the Service has no endpoints.
    routed.cluster.api().delete(Kind::EndpointSlice, Some(NAMESPACE), "web-lab")?;
    routed.wait_next_hops(to.ip(), &[])
}

/// FRR settings for BFD at 100 ms intervals and a TCP MD5 password.
const BFD: &str = "neighbor k8s bfd 3 100 100\n neighbor k8s password geheim";

fn dead_node(scope: &mut Scope) -> anyhow::Result<()> {
    let passwords = reaper::create_directory(scope.run)?.join("passwords");
    fs::create_dir_all(&passwords)?;
    fs::write(passwords.join("frr"), "geheim\n")?;
    // FRR drops its BFD sessions if other cases keep it off the CPUs for longer than the detection time.
    let start = |cluster: &Cluster, far: &Far| Router::frr(&cluster.lab, &far.router, &frr(BFD)?)?.undisturbed();
    // Without the MED, only BFD can remove a next hop in time.
    let peer =
        json!({"authSecretRef": "frr", "bfd": {"enabled": true}, "timers": {"holdTimeSeconds": 90}, "sendMED": false});
    let flags = ["--bgp-passwords", &passwords.display().to_string()];
    let mut routed = Routed::new(scope.run, start, peer, &flags)?;
    // Disable L2 announcements.
    let silent =
        json!({"kind": "L2AnnouncementPolicy", "metadata": {"name": "silent"}, "spec": {"loadBalancerIPs": false}});
    routed.cluster.api().apply(&silent)?;
    let to = routed.serve()?;
    routed.wait_next_hops(to.ip(), &[1, 2, 3])?;
    for vip in routed.serve_both()? {
        routed.wait_next_hops(vip, &[1, 2, 3])?;
        routed.wait_answer(vip)?;
    }
    wait_for("the Service's condition reports the BGP advertisement", WITHIN, || {
        let conditions = routed.cluster.service_status("web")?["conditions"].as_array().cloned().unwrap_or_default();
        Ok(conditions.iter().any(|one| one["reason"] == "Announced" && one["message"].to_string().contains("BGP")))
    })
    .with_context(|| format!("its status is {}", routed.cluster.service_status("web").unwrap_or_default()))?;

    wait_explained(&routed, to.ip())?;
    let lab = &routed.cluster.lab;
    wait_for("FRR has received End-of-RIB and a restart time from each node", WITHIN, || {
        let known = Router::restarts_known_to_frr(lab)?;
        Ok(known == [(15, true); 3])
    })
    .with_context(|| format!("FRR reports {:?}", Router::restarts_known_to_frr(lab)))?;

    wait_for("the status reports BFD as active", WITHIN, || {
        Ok(routed.cluster.agents["n1"].node_status()?["bfd"] == true)
    })?;

    let wait_bfd = |routed: &Routed| {
        wait_for("all BFD sessions are up", WITHIN, || Ok(Router::bfd_sessions_of_frr(&routed.cluster.lab)? >= 3))?;
        routed.wait_next_hops(to.ip(), &[1, 2, 3])
    };
    wait_bfd(&routed)?;
    bfd::survives_endpoint_changes(&routed)?;

    // BFD stays up while the agent is down.
    routed.cluster.agent("n3")?.kill();
    let restart = Instant::now();
    while restart.elapsed() < Duration::from_secs(2) {
        ensure!(routed.next_hops(to.ip())?.len() == 3, "the router lost a next hop during an agent restart");
    }
    routed.cluster.start_agent(3, &flags)?;
    routed.cluster.wait_agents()?;

    // Without BFD, the route to a dead node would remain for the BGP hold time of 90 s.
    wait_for("all sessions are back", WITHIN, || {
        Ok(routed.cluster.agents["n3"].node_status()?["bgpSessions"][0]["routes"] == 3)
    })?;
    wait_bfd(&routed)?;
    let node = routed.cluster.lab.node(2);
    routed.cluster.lab.set_cable(node, false)?;
    let cut = Instant::now();
    routed.wait_next_hops(to.ip(), &[1, 3])?;
    eprintln!("the router removed the dead next hop after {} ms", cut.elapsed().as_millis());
    routed.cluster.lab.set_cable(node, true)?;
    routed.wait_next_hops(to.ip(), &[1, 2, 3])?;

    // Connections survive a restart of the router's bgpd.
    let held = Held::open_with_timeout(&routed.far.client, to, 60, Duration::from_millis(100), WITHIN)?;
    routed.router.stop_bgp_daemon();
    routed.wait_next_hops(to.ip(), &[])?;
    let Routed { router, far, cluster } = &mut routed;
    router.restart_bgpd(&cluster.lab, &far.router)?;
    routed.wait_next_hops(to.ip(), &[1, 2, 3])?;
    let held = held.finish()?;
    ensure!(held.broken_but_for(&[]).is_empty(), "connections broke: {held:?}");
    Ok(())
}

fn ciliums_objects(scope: &mut Scope) -> anyhow::Result<()> {
    // Many home routers do not set `maximum-paths`.
    let configuration = frr("")?.replace("maximum-paths 8", "neighbor k8s soft-reconfiguration inbound");
    ensure!(!configuration.contains("maximum-paths"), "the router's configuration still has that line");
    let start = |cluster: &Cluster, far: &Far| Router::frr(&cluster.lab, &far.router, &configuration);
    let mut routed = Routed::without_agents(scope.run, start)?;
    let cluster = &routed.cluster;
    cilium_objects::add_component(cluster)?;
    let kinds = ["ClusterConfig", "PeerConfig", "Advertisement"];
    let definitions = kinds.map(|kind| {
        let plural = format!("ciliumbgp{}s", kind.to_lowercase());
        cilium_objects::definition(&format!("CiliumBGP{kind}"), &plural, &["v2"])
    });
    cilium_objects::apply(cluster, "definitions.json", &json!(definitions))?;
    let object = |kind: &str, name: &str, labels: Value, spec: Value| {
        let metadata = json!({"name": name, "labels": labels});
        json!({"apiVersion": "cilium.io/v2", "kind": format!("CiliumBGP{kind}"), "metadata": metadata, "spec": spec})
    };
    // A typical home cluster has one object of each kind, with a match-all selector because Cilium advertises nothing
    // without one.
    let config = json!({"group": "cilium.io", "kind": "CiliumBGPPeerConfig", "name": "unifi"});
    let peer =
        json!({"name": "unifi", "peerASN": ROUTER_AS, "peerAddress": ROUTER.to_string(), "peerConfigRef": config});
    let instances = json!([{"name": "cilium", "localASN": NODES_AS, "peers": [peer]}]);
    let families = json!([{"afi": "ipv4", "safi": "unicast", "advertisements": {"matchLabels": {"advertise": "bgp"}}}]);
    let all = json!({"matchExpressions": [{"key": "somekey", "operator": "NotIn", "values": ["never-used-value"]}]});
    let services =
        json!({"advertisementType": "Service", "service": {"addresses": ["LoadBalancerIP"]}, "selector": all});
    let pods = json!({"advertisementType": "PodCIDR"});
    let objects = json!([
        object("ClusterConfig", "cluster", json!({}), json!({"bgpInstances": instances})),
        object("PeerConfig", "unifi", json!({}), json!({"families": families})),
        object("Advertisement", "services", json!({"advertise": "bgp"}), json!({"advertisements": [services, pods]})),
    ]);
    wait_until("the API server accepts Cilium's objects", WITHIN, || {
        cilium_objects::apply(cluster, "objects.json", &objects).map(Some)
    })?;
    routed.cluster.restart_agents(&cilium_objects::READ)?;
    let to = routed.serve()?;
    routed.wait_next_hops(to.ip(), &[1, 2, 3])?;
    wait_explained(&routed, to.ip())?;
    // The peer has only the IPv4 family.
    pod_cidrs::wait_routes(&routed, |node| vec![pod_cidrs::of_node(node).remove(0)])?;
    wait_until("a pod answers", WITHIN, || Ok(fetch(&routed.far.client, to, FETCH_TIMEOUT).ok())).map(drop)
}
