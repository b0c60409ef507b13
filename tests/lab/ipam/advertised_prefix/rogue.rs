//! Tests a pool with IPv6 suffixes on a LAN where a host sends rogue router advertisements.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv6Addr},
    time::{Duration, Instant},
};

use announcer_core::{names, state::prefixes::MAX_VALID_LIFETIME_SECS};
use anyhow::{Context, ensure};
use etherparse::PacketBuilder;
use serde_json::{Value, json};

use super::{Router, WITHIN, address, shows};
use crate::support::{
    cluster::{Build, Cluster, SYSTEM, set_clock},
    kube::{Kind, objects},
    lab::{Lab, Shape, wire},
    runner::Scope,
    wait::wait_for,
};

const SUFFIX: u128 = 0x1_0010;
/// The subnet ID of the prefix that the rogue host keeps advertising. The legitimate router's is 1.
const PLANTED: u16 = 0x666;
const FLOOD_DURATION: Duration = Duration::from_secs(10);

/// Sends an advertisement from `fe80::bad:<router>`. The prefixes have an infinite valid lifetime.
fn advertise(lab: &Lab, router: u16, prefixes: &[u16], preferred: u32) -> anyhow::Result<()> {
    let (source, all_nodes) = (Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0xbad, router), 0xff02_u128 << 112 | 1);
    let builder = PacketBuilder::ethernet2(wire::own_mac(lab.client())?.0, [0x33, 0x33, 0, 0, 0, 1])
        .ipv6(source.octets(), all_nodes.to_be_bytes(), 255)
        .icmpv6_raw(134, 0, [0; 4]);
    let mut body = vec![0; 8];
    for prefix in prefixes {
        let lifetimes = [u32::MAX, preferred, 0].map(u32::to_be_bytes).concat();
        body.extend([&[3, 4, 64, 0][..], &lifetimes, &address(*prefix, 0).octets()].concat());
    }
    let mut frame = Vec::new();
    builder.write(&mut frame, &body)?;
    wire::send_all(lab.client(), std::iter::once(frame))
}

fn set_pool(cluster: &Cluster, allowed: &Value) -> anyhow::Result<()> {
    let mut pool = objects::pool("provider", json!([{"start": "::1:10"}]));
    pool["spec"]["routerAdvertisements"] = allowed.clone();
    cluster.api().apply(&pool).map(drop)
}

pub(super) fn contained(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::new(scope.run, Shape { nodes: 1, clients: 1 })?;
    cluster.replace_agent("n1", Build::OwnClock, &[])?;
    cluster.wait_agents()?;
    let lab = &cluster.lab;
    for (field, entry) in [("routers", "2001:db8::1"), ("ranges", "2001:db8::/80")] {
        let error = set_pool(&cluster, &json!({field: [entry]})).err().context("an invalid pool was accepted")?;
        ensure!(format!("{error:#}").contains(&format!("spec.routerAdvertisements.{field}")), "{error:#}");
    }
    set_pool(&cluster, &json!({}))?;
    let _router = Router::start(lab, 1)?;
    let mut service = objects::service("web");
    service["spec"]["ipFamilies"] = json!(["IPv6"]);
    cluster.api().apply(&service)?;
    let [legitimate, planted] = [1, PLANTED].map(|prefix| IpAddr::from(address(prefix, SUFFIX)));
    shows(&cluster, "web", &[legitimate])?;
    let while_attacked = |wanted: &[IpAddr]| {
        wait_for(&format!("web shows {wanted:?} while the rogue host advertises"), WITHIN, || {
            advertise(lab, 0, &[PLANTED], u32::MAX)?;
            Ok(cluster.addresses("web")? == wanted)
        })
        .with_context(|| format!("it shows {:?}", cluster.addresses("web")))
    };

    // Prefixes that are advertised only once are never used. A repeated one is, after the legitimate one.
    for router in 1..=3 {
        advertise(lab, router, &[0, 1, 2, 3].map(|n| router * 0x10 + n), u32::MAX)?;
    }
    while_attacked(&[legitimate, planted])?;

    // Each advertisement of the flood deprecates the prefix or reinstates it.
    let (mut versions, begun, mut sent) = (BTreeSet::new(), Instant::now(), 0);
    wait_for("the flood ends", WITHIN, || {
        sent += 1;
        advertise(lab, 0, &[PLANTED], if sent % 2 == 0 { u32::MAX } else { 0 })?;
        let lease = cluster.api().get(Kind::Lease, Some(SYSTEM), &names::node_lease("n1"))?.context("no heartbeat")?;
        versions.insert(lease["metadata"]["resourceVersion"].to_string());
        Ok(begun.elapsed() >= FLOOD_DURATION && sent >= 30)
    })?;
    let allowed = 4 + begun.elapsed().as_secs() / 3;
    ensure!(versions.len() as u64 <= allowed, "{sent} advertisements caused {} heartbeat writes", versions.len());

    // The rogue host is gone, and its infinite lifetime ends with the cap.
    set_clock(lab, i64::from(MAX_VALID_LIFETIME_SECS) + 1)?;
    shows(&cluster, "web", &[legitimate])?;

    let addresses = lab.lan.text("ip -6 -brief addr show dev br0 scope link")?;
    let routers: Vec<_> = addresses.split_whitespace().filter_map(|word| word.strip_suffix("/64")).collect();
    for allowed in [json!({"routers": routers}), json!({"ranges": ["2001:db8::/56"]})] {
        set_pool(&cluster, &json!({}))?;
        while_attacked(&[legitimate, planted])?;
        set_pool(&cluster, &allowed)?;
        while_attacked(&[legitimate])?;
    }
    Ok(())
}
