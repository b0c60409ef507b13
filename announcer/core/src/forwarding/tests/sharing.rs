//! Tests for Services that share a VIP.

use std::collections::BTreeMap;

use crate::{
    forwarding::{
        Forwarding, Frontend,
        tests::{VIP, claim, cluster, endpoint, plan, web},
    },
    state::{ClusterState, ObjectName, Protocol, Service, ServicePort, Sharing},
};

fn other() -> ObjectName {
    ObjectName { namespace: "a".into(), name: "b".into() }
}

/// Returns the Service that is served on each port of the VIP.
fn served(plan: &Forwarding) -> BTreeMap<u16, &ObjectName> {
    plan.services.iter().map(|(Frontend { port, .. }, backend)| (*port, &backend.service)).collect()
}

/// Adds a newer Service on `port` that shares its VIP with `shop/web`, which uses port 80.
fn share(state: &mut ClusterState, port: u16) {
    let ports = vec![ServicePort { name: "http".into(), protocol: Protocol::Tcp, port, node_port: None }];
    let web_service = state.objects.services.get_mut(&web()).unwrap();
    web_service.annotations.insert("announcer.dev/sharing-key".into(), "x".into());
    let service = Service { created: 9, ports, ..web_service.clone() };
    state.objects.services.insert(other(), service);
    claim(state, VIP, [web(), other()]);
    let terms =
        [web(), other()].map(|name| (name.clone(), Sharing::of(&state.objects.services[&name]).unwrap().terms()));
    state.objects.vip_leases.get_mut(&VIP).unwrap().sharing_terms = terms.into();
    for (name, ip) in [(web(), "10.244.2.1"), (other(), "10.244.3.1")] {
        state.objects.endpoints.insert(name, vec![endpoint("n2", ip)].into());
    }
}

#[test]
fn services_sharing_vip_are_served_independently() {
    let (mut state, election) = cluster();
    share(&mut state, 8080);
    assert_eq!(served(&plan(&state, &election)), [(80, &web()), (8080, &other())].into());
    state.objects.services.remove(&web());
    let left = plan(&state, &election);
    assert_eq!((served(&left), left.vips.len()), ([(8080, &other())].into(), 1));
}

#[test]
fn older_service_wins_port_conflict_on_shared_vip_unless_it_introduced_the_conflict() {
    let (mut state, election) = cluster();
    share(&mut state, 80);
    let both = plan(&state, &election);
    assert_eq!(served(&both), [(80, &web())].into());
    assert!(
        both.refused
            .iter()
            .next()
            .unwrap()
            .to_string()
            .contains("a/b cannot use 10.25.150.222 port 80/TCP because shop/web")
    );
    share(&mut state, 8080);
    state.objects.services.get_mut(&web()).unwrap().ports[0].port = 8080;
    assert_eq!(served(&plan(&state, &election)), [(8080, &other())].into());
}
