//! Tests that a namespace which fills a map does not keep other Services from being updated.

use std::{net::SocketAddr, sync::Arc};

use super::*;

/// Returns 100 Services with distinct Maglev tables, of which about 44 fit.
fn too_many() -> Vec<Change> {
    (1..=100).flat_map(|port| [Pods(port, 2, 1), Pods(port, 3, port.into()), Pods(port, 4, 1)]).collect()
}

/// Builds a plan in which the Service on port 443 is in another namespace than the rest.
fn with_victim(changes: &[&[Change]]) -> Forwarding {
    let mut plan = plan(&changes.concat());
    Arc::make_mut(plan.services.get_mut(&frontend(443)).unwrap()).service.namespace = "victim".to_owned();
    plan
}

#[test]
fn service_without_maglev_slots_uses_one_node_until_there_is_room() {
    let (mut agent, all) = (Agent::new(), too_many());
    let applied = agent.apply(&plan(&all));
    assert!((50..60).contains(&applied.refused.len()), "{}", applied.refused.len());
    assert_eq!(agent.rows(agent.entry(100).newest), [("n3".to_owned(), 1)].into());
    agent.wait(Duration::from_secs(3));
    let again = agent.apply(&plan(&all));
    assert_eq!((again.writes, again.refused), (0, applied.refused));

    let fewer = plan(&all[270..]);
    agent.apply(&fewer);
    agent.wait(Duration::from_secs(3));
    assert!(agent.apply(&fewer).refused.is_empty());
    assert_eq!(agent.rows(agent.entry(100).newest).len(), 3);
    agent.apply(&plan(&[Gone]));
    assert_eq!(agent.map_sync.distinct_tables(), 0, "a reference was leaked");
}

#[test]
fn node_without_pods_gets_no_new_flows_while_maglev_slots_are_exhausted() {
    let (mut agent, mut all) = (Agent::new(), too_many());
    agent.apply(&plan(&all));
    let before = agent.entry(1).newest;
    all.extend([Pods(1, 4, 0), Pods(1, 1, 1)]);
    agent.apply(&plan(&all));
    let entry = agent.entry(1);
    assert_eq!(agent.rows(entry.newest), [("n1".to_owned(), 1)].into());
    assert_eq!(entry.earlier[0].table, before, "open connections still need the previous table");
}

#[test]
fn other_namespace_gets_maglev_table_while_one_fills_arena() {
    let mut agent = Agent::new();
    agent.apply(&plan(&too_many()));
    agent.apply(&with_victim(&[&too_many(), &[Pods(443, 1, 1), Pods(443, 2, 1)]]));
    assert_eq!(agent.rows(agent.entry(443).newest).len(), 2);
}

#[test]
fn other_namespace_gets_endpoint_while_one_fills_endpoint_map() {
    let mut agent = Agent::new();
    let mut plan = with_victim(&[&[Pods(80, 2, 1), Pods(443, 1, 1)]]);
    let endpoint = |n: u32| (SocketAddr::new(std::net::Ipv4Addr::from_bits(n).into(), 80), false);
    Arc::make_mut(plan.services.get_mut(&frontend(80)).unwrap()).local = (1..70_000).map(endpoint).collect();
    assert_eq!(agent.apply(&plan).refused.len(), 1);
    assert_eq!(agent.local(&agent.entry(443)), ["10.244.1.1:8080"]);
}
