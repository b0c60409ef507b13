//! Tests of the map entries and flows of port ranges and egress.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
};

use announcer_core::{
    forwarding::{
        Vip,
        whole_ip::{Egress, WholeIpPlan},
    },
    state::ObjectName,
};
use announcer_ebpf::{
    abi::{ANY_PORT, DEFAULT_FLOWS, EgressPod, MAX_EGRESS_PODS, POLICY_EGRESS, SERVICE_EGRESS, SERVICE_WILDCARD},
    conntrack::Phase,
};

use super::*;

/// Returns a plan with two local pods and one on n2, and a wildcard frontend for TCP.
fn whole(ranges: &str, has_egress: bool) -> Forwarding {
    let mut plan = plan(&[Pods(80, 1, 2), Pods(80, 2, 1)]);
    let declared = &plan.services[&frontend(80)];
    let whole_ip = WholeIpPlan {
        ranges: ranges.parse().unwrap(),
        pod_nodes: ["n1".into(), "n2".into()].into(),
        egress: has_egress.then(Egress::default),
        ..WholeIpPlan::default()
    };
    let local = declared.local.keys().map(|pod| (SocketAddr::new(pod.ip(), ANY_PORT), true)).collect();
    let wildcard = Backend { local, whole_ip: Some(Arc::new(whole_ip)), ..Backend::clone(declared) };
    plan.services.insert(frontend(ANY_PORT), Arc::new(wildcard));
    plan
}

/// Adds another namespace's Service with egress and `count` unready local pods, whose IPs are higher than those of
/// [`whole`].
fn with_idle_pods(mut plan: Forwarding, count: u32) -> Forwarding {
    let vip = IpAddr::from([10, 25, 150, 223]);
    let pod = |number| (SocketAddr::new(Ipv4Addr::from_bits(0x0AF5_0001 + number).into(), ANY_PORT), false);
    let backend = Backend {
        service: ObjectName { namespace: "other".into(), name: "idle".into() },
        local: (0..count).map(pod).collect(),
        ..Backend::clone(&whole("", true).services[&frontend(ANY_PORT)])
    };
    plan.vips.insert(vip, Vip::default());
    plan.services.insert(Frontend { vip, ..frontend(ANY_PORT) }, Arc::new(backend));
    plan
}

impl Agent {
    fn egress_pods(&self) -> Vec<EgressPod> {
        self.fake.0.borrow().egress.pods.values().copied().collect()
    }

    /// Returns the entry of the first pod of [`whole`].
    fn first_pod(&self) -> EgressPod {
        self.fake.0.borrow().egress.pods[&Addr::from(Ipv4Addr::new(10, 244, 1, 1))]
    }

    /// Adds an established connection between `endpoint` and a port of the VIP.
    fn add_connection(&mut self, endpoint: u16, port: u16) {
        let mut maps = self.fake.0.borrow_mut();
        let (generation, state) = (maps.endpoints[&endpoint.into()].generation, Phase::Established.into());
        let entry =
            FlowEntry { vip: VIP.into(), port: port.to_be(), endpoint, generation, state, ..FlowEntry::default() };
        maps.add_flow(FlowTableKey { client_port: port, protocol: 6, ..FlowTableKey::default() }, entry);
    }

    fn flows_after_scan(&mut self) -> usize {
        self.map_sync.scan(0, 1_000).unwrap();
        self.fake.0.borrow().flows.len()
    }
}

#[test]
fn wildcard_entry_has_ranges_and_nodes_with_pods() {
    let mut agent = Agent::new();
    agent.settle(&whole("21,5000-6000", true));
    let entry = agent.entry(ANY_PORT);
    assert_eq!(entry.flags, SERVICE_WILDCARD | SERVICE_EGRESS);
    assert_eq!(entry.port_ranges[..3], [[21, 21], [5_000, 6_000], [0, 0]]);
    assert_eq!(entry.pod_nodes.iter().take_while(|node| **node != 0).count(), 2);
    assert_eq!(agent.local(&entry), ["10.244.1.1:0", "10.244.1.2:0"]);
    assert_eq!(agent.entry(80).flags, 0, "the declared port keeps the fast path");
}

#[test]
fn outgoing_flows_survive_restart_and_end_with_egress() {
    let (mut agent, plan) = (Agent::new(), whole("all", true));
    agent.settle(&plan);
    let pods = agent.egress_pods();
    agent.add_connection(pods[0].endpoint, 40_000);
    agent.restart();
    agent.settle(&plan);
    assert_eq!((agent.egress_pods(), agent.flows_after_scan()), (pods, 1));
    agent.settle(&whole("all", false));
    assert_eq!((agent.egress_pods(), agent.flows_after_scan()), (Vec::new(), 0));
    assert_eq!(agent.fake.0.borrow().runtime.policy & POLICY_EGRESS, 0);
}

/// The flow table has 1,000 entries. In each round, the first pod uses its whole budget.
#[test]
fn pod_can_use_quarter_of_flow_table_despite_idle_pods() {
    let mut agent = Agent::new();
    agent.settle(&with_idle_pods(whole("", true), 100));
    let mut ports = 40_000..;
    for _ in 0..10 {
        agent.flows_after_scan();
        let busy = agent.first_pod();
        ports.by_ref().take(busy.budget as usize).for_each(|port| agent.add_connection(busy.endpoint, port));
    }
    assert_eq!(agent.flows_after_scan(), 250);
    assert_eq!(agent.egress_pods().iter().filter(|pod| pod.budget > 0).count(), 101, "all other pods can open flows");
}

#[test]
fn idle_pods_of_other_service_leave_budget_for_burst() {
    let mut agent = Agent::new();
    agent.settle(&with_idle_pods(whole("", true), 1_000));
    let half = i64::from(DEFAULT_FLOWS / 2);
    assert_eq!(agent.first_pod().budget, half / 5);
    assert!(agent.egress_pods().iter().map(|pod| pod.budget).sum::<i64>() < half);
}

#[test]
fn pod_changes_between_scans_do_not_renew_budgets() {
    let mut agent = Agent::new();
    let mut spent = 0;
    for count in 1..=10 {
        agent.settle(&with_idle_pods(whole("", true), count));
        for pod in agent.fake.0.borrow_mut().egress.pods.values_mut().filter(|pod| pod.budget > 0) {
            spent += std::mem::take(&mut pod.budget);
        }
    }
    assert!(spent <= i64::from(DEFAULT_FLOWS / 2), "{spent}");
}

#[test]
fn admitted_pod_keeps_egress_when_map_is_full() {
    let mut agent = Agent::new();
    let full = with_idle_pods(plan(&[Gone]), MAX_EGRESS_PODS);
    agent.settle(&full);
    let admitted: Vec<_> = agent.map_sync.egress_pods().collect();
    assert_eq!(admitted.len(), MAX_EGRESS_PODS as usize);
    // The new pods have the lowest IPs.
    agent.apply(&with_idle_pods(whole("", true), MAX_EGRESS_PODS));
    assert_eq!(agent.map_sync.egress_pods().collect::<Vec<_>>(), admitted);
}

#[test]
fn flow_ends_when_its_port_leaves_range() {
    let mut agent = Agent::new();
    agent.settle(&whole("5000-6000", false));
    let endpoint = agent.fake.0.borrow().slots[agent.entry(ANY_PORT).local_endpoints.base as usize];
    [5_000, 6_000].into_iter().for_each(|port| agent.add_connection(endpoint, port));
    assert_eq!(agent.flows_after_scan(), 2);
    agent.settle(&whole("5000-5999", false));
    assert_eq!(agent.flows_after_scan(), 1);
}

#[test]
fn pods_with_earlier_shares_cannot_exceed_half_of_flow_table() {
    let mut agent = Agent::new();
    agent.settle(&whole("", true));
    let busy = agent.egress_pods()[0].endpoint;
    (40_000..40_480).for_each(|port| agent.add_connection(busy, port));
    agent.flows_after_scan();
    let pods = agent.egress_pods();
    assert!(pods[0].budget <= 0 && pods[1].budget == 6, "{pods:?}");
}

#[test]
fn masquerade_exemption_ends_before_translation() {
    let mut agent = Agent::new();
    agent.settle(&whole("", true));
    let pods = agent.egress_pods();
    agent.add_connection(pods[0].endpoint, 40_000);
    agent.apply(&plan(&[Gone]));
    assert_eq!(agent.map_sync.egress_pods().count(), 0);
    assert_eq!((agent.egress_pods(), agent.flows_after_scan()), (pods, 1));
    assert_ne!(agent.fake.0.borrow().runtime.policy & POLICY_EGRESS, 0);
    agent.settle(&plan(&[Gone]));
    assert_eq!((agent.egress_pods(), agent.flows_after_scan()), (Vec::new(), 0));
}

#[test]
fn dual_stack_node_port_has_entry_for_each_family() {
    let mut plan = whole("", true);
    let template = Backend::clone(&plan.services[&frontend(ANY_PORT)]);
    let egress = Some(Egress { sees_node_port_replies: true, ..Egress::default() });
    let whole_ip = Some(Arc::new(WholeIpPlan { egress, ..WholeIpPlan::default() }));
    for (vip, pod) in [("10.25.150.222", "10.244.1.1"), ("fd00::222", "fd00:244::1")] {
        let (vip, pod): (IpAddr, IpAddr) = (vip.parse().unwrap(), pod.parse().unwrap());
        plan.vips.entry(vip).or_default();
        for (protocol, port, node_port) in [(Protocol::Tcp, ANY_PORT, None), (Protocol::Udp, 53, Some(30_053))] {
            let local = [(SocketAddr::new(pod, port), true)].into();
            let backend = Backend { local, node_port, whole_ip: whole_ip.clone(), ..template.clone() };
            plan.services.insert(Frontend { vip, protocol, port }, Arc::new(backend));
        }
    }
    let mut agent = Agent::new();
    agent.settle(&plan);
    assert_eq!(agent.fake.0.borrow().egress.node_ports.len(), 2);
}
