//! Tests of a full `SOURCES` map, and that a pod IP never evicts or replaces a BFD peer's entry in it.

use std::net::{IpAddr, Ipv4Addr};

use announcer_core::forwarding::{Forwarding, Source};
use announcer_ebpf::abi::{MAX_SOURCES, SourceKind};
use ipnet::IpNet;

use super::{Agent, plan};

const ROUTER: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

fn with_router_as(mut plan: Forwarding, kind: SourceKind) -> Forwarding {
    plan.sources.insert(ROUTER.into(), Source { kind, node: None });
    Forwarding { bfd_routers: (kind == SourceKind::Router).then(|| [ROUTER].into()), ..plan }
}

fn pod(n: u32) -> (IpNet, Source) {
    (IpAddr::from(Ipv4Addr::from_bits(0xAC14_0000 + n)).into(), Source { kind: SourceKind::Pod, node: None })
}

fn is_router(agent: &Agent) -> bool {
    agent.fake.0.borrow().sources.get(&ROUTER.into()).is_some_and(|entry| entry.kind == SourceKind::Router as u16)
}

#[test]
fn bfd_peer_address_evicts_pod_address_when_source_ip_map_is_full() {
    let (mut agent, mut full) = (Agent::new(), plan(&[]));
    full.sources.extend((0..MAX_SOURCES).map(pod));
    agent.apply(&full);
    agent.apply(&with_router_as(full, SourceKind::Router));
    assert!(is_router(&agent));
    assert_eq!(agent.fake.0.borrow().sources.len(), MAX_SOURCES as usize);
}

#[test]
fn pod_address_that_replaces_another_in_full_map_is_retried() {
    let (mut agent, mut full) = (Agent::new(), plan(&[]));
    full.sources.extend((0..MAX_SOURCES - full.sources.len() as u32).map(pod));
    agent.settle(&full);
    full.sources.remove(&pod(0).0);
    full.sources.extend([pod(MAX_SOURCES)]);
    agent.settle(&full);
    assert!(agent.fake.0.borrow().sources.contains_key(&pod(MAX_SOURCES).0));
}

#[test]
fn restarted_agent_keeps_bfd_peer_until_bgp_resources_are_synced() {
    let mut agent = Agent::new();
    agent.apply(&with_router_as(plan(&[]), SourceKind::Router));
    agent.restart();
    agent.apply(&with_router_as(plan(&[]), SourceKind::Pod));
    assert!(is_router(&agent));
}
