//! Dual-stack Services and IPv6 VIPs.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use announcer_core::state::Family;
use anyhow::{Context, bail, ensure};
use serde_json::json;

use crate::{
    networks,
    support::{
        cluster::{Cluster, POOL_V6},
        kube::{
            Kind,
            objects::{self, NAMESPACE, State},
        },
        lab::{
            Node, Shape, client_address, lan_v6,
            ndp::{NdpWatch, ndp_answers, query_group},
            traffic,
        },
        runner::{Case, Scope, Suite},
        shared_cluster::REPLY_TIMEOUT,
        wait::{wait_for, wait_until},
    },
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "dual_stack_service_gets_ips_in_ip_families_order", both_families),
        Case::new(Suite::Lab, "ipv6_vip_has_one_leader_and_preserves_source_ip", carried),
        Case::new(Suite::Lab, "big_tcp_transfers_60_mb_each_way_over_ipv6", big_tcp),
        Case::new(Suite::Lab, "new_leader_sends_unsolicited_neighbour_advertisements", advertised),
        Case::new(Suite::Lab, "mld_query_restores_lost_multicast_table_of_switch", queried),
        Case::new(Suite::Lab, "ipv6_vip_resolves_with_mld_snooping_after_agent_dies", snooped),
        Case::new(Suite::Lab, "solicited_node_multicast_membership_outlives_agent_until_vip_is_deleted", listened_to),
    ]
    .into_iter()
    .map(|case| case.group("ipv6").limit(90))
    .collect()
}

/// A test cluster with three nodes, one pod per node, and the dual-stack Service `web`.
#[derive(Debug)]
pub(crate) struct DualStack {
    pub(crate) cluster: Cluster,
    pub(crate) v4: Ipv4Addr,
    pub(crate) v6: Ipv6Addr,
}

impl DualStack {
    pub(crate) fn of(scope: &mut Scope) -> anyhow::Result<&mut Self> {
        scope.shared(|scope| {
            let mut cluster = Cluster::new(scope.run, Shape::default())?;
            add_pool(&cluster)?;
            cluster.add_pods(&[1, 2, 3])?;
            let (v4, v6) = serve(&cluster, "web")?;
            Ok(Self { cluster, v4, v6 })
        })
    }
}

/// Creates a dual-stack Service backed by all pods and returns its VIPs.
pub(crate) fn serve(cluster: &Cluster, name: &str) -> anyhow::Result<(Ipv4Addr, Ipv6Addr)> {
    cluster.api().apply(&objects::dual_stack_service(name, Family::V4))?;
    set_pods(cluster, name, &Vec::from_iter(0..cluster.pods.len()))?;
    match addresses(cluster, name)?[..] {
        [IpAddr::V4(v4), IpAddr::V6(v6)] => Ok((v4, v6)),
        ref other => bail!("Service {name} has {other:?}"),
    }
}

/// Sets the endpoints of a dual-stack Service. `pods` are indices into [`Cluster::pods`].
pub(crate) fn set_pods(cluster: &Cluster, name: &str, pods: &[usize]) -> anyhow::Result<()> {
    let pods: Vec<_> = pods.iter().map(|at| (&cluster.pods[*at], State::Ready)).collect();
    for family in [Family::V4, Family::V6] {
        cluster.api().apply(&objects::slice_of(name, &pods, family))?;
    }
    Ok(())
}

/// Creates an IPv6 pool in the LAN's subnet.
pub(crate) fn add_pool(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.api().apply(&objects::pool("lan-v6", json!([{"cidr": POOL_V6}]))).map(drop)
}

/// Waits until the Service has two load balancer IPs and returns them.
pub(crate) fn addresses(cluster: &Cluster, name: &str) -> anyhow::Result<Vec<IpAddr>> {
    wait_until(&format!("Service {name} has two addresses"), WAIT_TIMEOUT, || {
        Ok(Some(cluster.addresses(name)?).filter(|addresses| addresses.len() == 2))
    })
    .with_context(|| format!("its condition: {:?}", cluster.condition(name)))
}

fn both_families(scope: &mut Scope) -> anyhow::Result<()> {
    let dual = DualStack::of(scope)?;
    let (state, reason, message) = dual.cluster.condition("web")?.context("the Service has no condition")?;
    ensure!((state.as_str(), reason.as_str()) == ("True", "Satisfied"), "{state} {reason} {message}");
    for vip in [IpAddr::from(dual.v4), dual.v6.into()] {
        ensure!(dual.cluster.lease(vip)?.is_some(), "{vip} has no Lease");
        dual.cluster.leader(vip)?;
    }
    dual.cluster.api().apply(&objects::dual_stack_service("six-first", Family::V6))?;
    let given = addresses(&dual.cluster, "six-first")?;
    ensure!(given[0].is_ipv6() && given[1].is_ipv4(), "{given:?}");
    dual.cluster.api().delete(Kind::Service, Some(NAMESPACE), "six-first")
}

fn carried(scope: &mut Scope) -> anyhow::Result<()> {
    const REQUEST_TIMEOUT: Duration = Duration::from_millis(800);
    let dual = DualStack::of(scope)?;
    let (cluster, client) = (&dual.cluster, dual.cluster.lab.client());
    let leader = cluster.leader(dual.v6)?;
    let http = SocketAddr::from((dual.v6, 80));
    wait_until("the VIP answers", WAIT_TIMEOUT, || traffic::fetch(client, http, REQUEST_TIMEOUT).map(Some))?;
    let answers = ndp_answers(client, dual.v6, Duration::from_millis(300))?;
    ensure!(answers.len() == 1, "one solicitation got the answers {answers:?}");
    ensure!(answers[0].mac == Some(cluster.node(&leader)?.mac) && answers[0].hop_limit == 255, "{answers:?}");
    let own = IpAddr::from(lan_v6(client_address(1)));
    let (mut pods, mut clients) = (BTreeSet::new(), BTreeSet::new());
    // A node is added to the Maglev table shortly after it joins.
    wait_until("pods on all three nodes answer", WAIT_TIMEOUT, || {
        let answer = traffic::fetch(client, http, REQUEST_TIMEOUT)?;
        clients.insert(answer.client.ip());
        pods.insert(answer.pod);
        Ok((pods.len() == 3).then_some(()))
    })?;
    ensure!(clients == [own].into(), "pods saw {clients:?}");
    let (answer, back) = traffic::udp_request(client, (dual.v6, 53).into(), b"question", REPLY_TIMEOUT)?;
    ensure!(answer.client.ip() == own && back == b"question", "{answer:?}");
    Ok(())
}

fn big_tcp(scope: &mut Scope) -> anyhow::Result<()> {
    const BYTES: u64 = 20_000_000;
    let dual = DualStack::of(scope)?;
    let client = dual.cluster.lab.client();
    for node in &dual.cluster.lab.nodes {
        networks::set_up_big_tcp(&dual.cluster, node)?;
    }
    let pods: Vec<_> = dual.cluster.pods.iter().map(|pod| &pod.namespace).collect();
    for pod in &pods {
        for line in [
            "nft add table ip6 large",
            "nft add chain ip6 large out { type filter hook output priority filter ; }",
            "nft add rule ip6 large out meta length > 65600 counter",
        ] {
            pod.text(line)?;
        }
    }
    for _ in 0..3 {
        let http = (dual.v6, 80).into();
        for transfer in [traffic::upload(client, http, BYTES)?, traffic::download(client, http, BYTES)?] {
            ensure!(transfer.sent == transfer.received, "{transfer:?}");
        }
    }
    let counted = pods.iter().map(|pod| pod.text("nft list table ip6 large")).collect::<anyhow::Result<String>>()?;
    ensure!(counted.matches("counter packets 0 ").count() < pods.len(), "no packet had more than 64 KiB: {counted}");
    pods.iter().try_for_each(|pod| pod.text("nft delete table ip6 large").map(drop))
}

fn advertised(scope: &mut Scope) -> anyhow::Result<()> {
    let dual = DualStack::of(scope)?;
    let capture = NdpWatch::start(dual.cluster.lab.client())?;
    let (_, vip) = serve(&dual.cluster, "heard")?;
    let leader = dual.cluster.leader(vip)?;
    let mac = dual.cluster.node(&leader)?.mac;
    let repeated = wait_for("three advertisements are sent", WAIT_TIMEOUT, || Ok(capture.count(vip) >= 3));
    let seen: Vec<_> = capture.finish()?.into_iter().filter(|seen| seen.target == vip).collect();
    repeated.with_context(|| format!("{} advertisements of {vip} by {leader}", seen.len()))?;
    for one in seen {
        ensure!(one.mac == Some(mac) && one.frame_source == mac, "not of {leader}: {one:?}");
        ensure!(one.hop_limit == 255 && one.overrides && !one.solicited, "{one:?}");
    }
    dual.cluster.api().delete(Kind::Service, Some(NAMESPACE), "heard")
}

fn queried(scope: &mut Scope) -> anyhow::Result<()> {
    /// The default of a Linux bridge's `mcast_membership_interval`.
    const MEMBERSHIP_INTERVAL_SECS: f64 = 260.0;
    let dual = DualStack::of(scope)?;
    let lan = &dual.cluster.lab.lan;
    let [.., a, b] = dual.v6.octets();
    let group = format!("ff02::1:ff00:{:x}", u16::from_be_bytes([a, b]));
    // Returns each member port, with the seconds since its last report.
    let members = || -> anyhow::Result<Vec<(String, f64)>> {
        let table = lan.text("bridge -statistics mdb show dev br0")?;
        // Each line reads `dev br0 port PORT grp GROUP temp SECONDS_LEFT`.
        let member = |line: &str| {
            let words: Vec<&str> = line.split_whitespace().collect();
            let left: f64 = words.last()?.parse().ok()?;
            (*words.get(5)? == group).then(|| (words[3].to_owned(), MEMBERSHIP_INTERVAL_SECS - left))
        };
        Ok(table.lines().filter_map(member).collect())
    };
    // The unsolicited reports for a new VIP are at most 2 s apart. After the last one, there is a gap of at least 50 s.
    wait_for("all nodes have sent their unsolicited reports", WAIT_TIMEOUT, || {
        Ok(members()?.iter().filter(|(_, age)| *age > 2.5).count() == 3)
    })?;
    let restores = |what: &str, query: &dyn Fn() -> anyhow::Result<()>| {
        for (port, _) in members()? {
            lan.text(&format!("bridge mdb del dev br0 port {port} grp {group}"))?;
        }
        query()?;
        wait_for(&format!("all nodes have answered {what}"), Duration::from_secs(10), || Ok(members()?.len() == 3))
    };
    restores("the query for the group", &|| query_group(dual.cluster.lab.client(), group.parse()?))?;
    let restored = restores("the General Query", &|| lan.text("ip link set br0 type bridge mcast_querier 1").map(drop));
    lan.text("ip link set br0 type bridge mcast_querier 0")?;
    restored
}

fn snooped(scope: &mut Scope) -> anyhow::Result<()> {
    let dual = DualStack::of(scope)?;
    let (cluster, vip) = (&mut dual.cluster, dual.v6);
    let leader = cluster.leader(vip)?;
    let number = cluster.node(&leader)?.number;
    cluster.agent(&leader)?.kill();
    // With a querier, the bridge forwards a multicast group only to ports that sent an MLD report.
    let lan = cluster.lab.lan.clone();
    lan.text("ip link set br0 type bridge mcast_query_response_interval 100")?;
    lan.text("ip link set br0 type bridge mcast_querier 1")?;
    let [.., a, b] = vip.octets();
    let group = format!(" ff02::1:ff00:{:x} ", u16::from_be_bytes([a, b]));
    // The bridge starts using its multicast database only some time after its first query.
    std::thread::sleep(Duration::from_secs(3));
    let table = lan.text("bridge mdb show dev br0")?;
    let answers = ndp_answers(cluster.lab.client(), vip, Duration::from_millis(300));
    lan.text("ip link set br0 type bridge mcast_querier 0")?;
    ensure!(table.lines().filter(|line| line.contains(&group)).count() == 3, "members of{group}: {table}");
    let answers = answers?;
    ensure!(answers.len() == 1, "one solicitation got the answers {answers:?}");
    cluster.start_agent(number, &[])?;
    cluster.wait_agents()
}

/// Returns the static multicast MAC addresses of the node's interface.
fn groups(node: &Node) -> anyhow::Result<Vec<String>> {
    let text = node.namespace.text("ip maddress show dev eth0")?;
    let fixed = text.lines().filter(|line| line.contains("static"));
    Ok(fixed.filter_map(|line| line.split_whitespace().nth(1)).map(str::to_owned).collect())
}

fn listened_to(scope: &mut Scope) -> anyhow::Result<()> {
    let dual = DualStack::of(scope)?;
    let of = |vip: Ipv6Addr| {
        let [.., a, b, c] = vip.octets();
        format!("33:33:ff:{a:02x}:{b:02x}:{c:02x}")
    };
    let (_, vip) = serve(&dual.cluster, "short")?;
    let (stays, goes) = (of(dual.v6), of(vip));
    for number in 1..=3 {
        wait_for("the interface has joined both VIPs' groups", WAIT_TIMEOUT, || {
            let groups = groups(dual.cluster.lab.node(number))?;
            Ok(groups.contains(&stays) && groups.contains(&goes))
        })?;
    }
    dual.cluster.agent("n2")?.kill();
    ensure!(groups(dual.cluster.lab.node(2))?.contains(&stays), "the group was left when the agent died");
    dual.cluster.api().delete(Kind::Service, Some(NAMESPACE), "short")?;
    // The restarted agent must find and remove the stale membership.
    dual.cluster.start_agent(2, &[])?;
    dual.cluster.wait_agents()?;
    for number in 1..=3 {
        wait_for("a deleted VIP's group is given up, and no other", WAIT_TIMEOUT, || {
            Ok(groups(dual.cluster.lab.node(number))? == [stays.clone()])
        })?;
    }
    let agent = dual.cluster.agent("n3")?;
    agent.terminate(Duration::from_secs(10))?;
    let cleaned = agent.cli(&["cleanup"])?;
    ensure!(cleaned.status.success(), "{}", String::from_utf8_lossy(&cleaned.stderr));
    ensure!(groups(dual.cluster.lab.node(3))?.is_empty(), "cleanup left a group");
    dual.cluster.start_agent(3, &[])?;
    dual.cluster.wait_agents()
}
